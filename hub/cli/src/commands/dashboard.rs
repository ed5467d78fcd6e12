//! `forge dashboard`: opens the dashboard in a browser, already logged in.

use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output;
use clap::Args;
use forge_api::project::LoginLink;
use forge_client::{Request, path};
use forge_event::AgentId;
use serde_json::json;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

#[derive(Args)]
#[command(after_help = "Examples:
  forge dashboard
  forge dashboard last         the page of your latest job
  forge dashboard --no-open    only print the link, e.g. over SSH

The link logs in with your API key, once and within five minutes. $BROWSER selects the browser.")]
pub struct Options {
    /// Job, sweep or agent ID, job name prefix, or `last` [default: the home page]
    id: Option<String>,
    /// Print the link without opening it
    #[arg(long)]
    no_open: bool,
}

pub async fn run(session: &Session, options: &Options) -> CommandResult {
    let client = &session.client;
    let format = session.global.output;
    let page = match options.id.as_deref() {
        None => None,
        Some(id) if ids::is_sweep(id) => Some(format!("sweeps/{id}")),
        Some(id) if id.parse::<AgentId>().is_ok() => Some(format!("agents/{id}")),
        Some(id) => Some(format!("jobs/{}", ids::JOB.find(client, id).await?)),
    };
    if page.is_none() && session.global.in_project.is_some() {
        output::warn("`--in-project` does not carry over; switch projects in the menu at the top right");
    }
    let link: LoginLink = client.json(Request::post("/v1/login-links", &json!({}))).await?;
    // Only the node that has just responded knows the link.
    let url = path(&format!("{}{}", client.current_node(), link.path), &[("next", page)]);
    match format.is_json() {
        true => output::json(&json!({"url": url, "expires_at": link.expires_at})),
        false => output::out(&format!("{url}\n")),
    }
    match browser().filter(|_| format.is_table() && !options.no_open) {
        Some(browser) => open(&browser, &url),
        None => output::hint(format, "open this link in a browser; it works once, within five minutes"),
    }
    Ok(0)
}

/// Returns the program that opens URLs, or `None` if there is no desktop.
fn browser() -> Option<OsString> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    let desktop = match cfg!(target_os = "macos") {
        true => Some("open"),
        false => variable("DISPLAY").or_else(|| variable("WAYLAND_DISPLAY")).map(|_| "xdg-open"),
    };
    variable("BROWSER").or_else(|| desktop.map(OsString::from))
}

/// Starts the browser without waiting for it, since it may run for hours.
fn open(browser: &OsString, url: &str) {
    let mut command = Command::new(browser);
    command.arg(url).env_remove("FORGE_KEY").process_group(0);
    if let Err(error) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        output::warn(&format!("failed to start `{}`: {error}; open the link yourself", browser.to_string_lossy()));
    }
}
