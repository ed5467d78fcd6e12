//! `forge dashboard`: serves the dashboard on loopback, and opens it in a browser.

use crate::local::dashboard::LocalDashboard;
use crate::session::{Session, contexts, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output;
use clap::Args;
use forge_client::Request;
use forge_event::AgentId;
use serde_json::json;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

#[derive(Args)]
#[command(after_help = "Examples:
  forge dashboard
  forge dashboard last         the page of your latest job
  forge dashboard --port 7480  after `ssh -L 7480:127.0.0.1:7480 HOST`

This relays the hub's pages to 127.0.0.1 with your API key, until Ctrl-C. Other users of this
machine cannot connect. $BROWSER selects the browser.")]
pub struct Options {
    /// Job, group or agent ID, job name, or `last` [default: the home page]
    id: Option<String>,
    /// Print the link without opening it
    #[arg(long)]
    no_open: bool,
    /// Local port [default: any free one]
    #[arg(long)]
    port: Option<u16>,
}

/// Serves the hub's dashboard on a local port until Ctrl-C, and opens it in a browser if there is one.
pub async fn run(session: &Session, options: &Options) -> CommandResult {
    let client = &session.client;
    let format = session.global.format;
    let page = match options.id.as_deref() {
        None => None,
        Some(id) if id.parse::<AgentId>().is_ok() => Some(format!("agents/{id}")),
        Some(name) => {
            let id = ids::job_or_group(client, name).await?;
            Some(if ids::is_group(&id) { format!("groups/{id}") } else { format!("jobs/{id}") })
        }
    };
    if page.is_none() && session.global.in_project.is_some() {
        output::warn(
            "`--in-project` does not carry over to the dashboard; switch projects in the menu at the top right",
        );
    }
    // The gateway needs a client of its own, and the API key to add to the browser's requests.
    let (_, context) = contexts::resolve(&session.global)?;
    let client = Session::new(&context, session.global.clone())?.client;
    // A wrong key or an unreachable hub is easier to understand here than in the browser. The response also tells the
    // gateway's client which other nodes it can fail over to.
    client.send(Request::get("/v1/projects?limit=1&consistency=local")).await?;
    let key = context.key.unwrap_or_default();
    let dashboard = LocalDashboard::bind(client, &key, options.port.unwrap_or(0), page).await?;
    let url = dashboard.link();
    if format.is_json() {
        output::json(&json!({"url": url}));
    } else {
        output::out(&format!("{url}\n"));
    }
    if format.is_table()
        && !options.no_open
        && let Some(browser) = browser()
    {
        open(&browser, &url);
    }
    output::note(format, "The dashboard is at this link until you press Ctrl-C.");
    tokio::select! { biased;
        served = dashboard.serve() => served?,
        _ = tokio::signal::ctrl_c() => {}
    }
    Ok(0)
}

/// Returns the program that opens URLs, or `None` if there is no desktop.
fn browser() -> Option<OsString> {
    let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
    if let Some(browser) = variable("BROWSER") {
        Some(browser)
    } else if cfg!(target_os = "macos") {
        Some("open".into())
    } else if variable("DISPLAY").is_some() || variable("WAYLAND_DISPLAY").is_some() {
        Some("xdg-open".into())
    } else {
        None
    }
}

/// Starts the browser without waiting for it, since it may run for hours.
fn open(browser: &OsString, url: &str) {
    let mut command = Command::new(browser);
    command.arg(url).env_remove("FORGE_KEY").process_group(0);
    if let Err(error) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        output::warn(&format!("failed to start `{}`: {error}; open the link yourself", browser.to_string_lossy()));
    }
}
