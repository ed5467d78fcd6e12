//! What `forge hub start` does the first time: it creates the hub, and sets it up for one team.

use super::address::Network;
use crate::session::contexts::Contexts;
use crate::session::invitation::{self, Invitation, TEAM};
use crate::terminal::fail::{CONFLICT, Failure, UNAVAILABLE};
use crate::terminal::output;
use anyhow::Context;
use forge_api::project::{NewKey, Project};
use forge_api::requests::{KeyRequest, ProjectChangeRequest};
use forge_api::user::{User, UserChangeRequest};
use forge_client::Request;
use forge_event::{Scope, UserId};
use forge_hub::node::data_dir::{ADMIN_KEY_FILE, CA_FILE, has_tried_to_join, holds_a_node};
use forge_hub::node::init::{self, Settings};
use forge_projections::genesis::PROJECT;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// A marker file that stays in the data directory until a new hub's first-time set-up is complete. If the next start
/// finds it, the set-up is repeated.
const PENDING_FILE: &str = "setup-pending";

pub fn default_directory() -> Result<PathBuf, Failure> {
    let chosen = std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let base = chosen.or_else(|| Some(std::env::home_dir()?.join(".local/share")));
    Ok(base
        .ok_or_else(|| Failure::usage("this user has no home directory").with_fix("pass `--data DIR`"))?
        .join("forge/hub"))
}

/// Fails if the directory `data` should contain a node of an existing hub but does not, because a join has failed or
/// its disk is not mounted. Without this check, `forge hub start` would create a second hub there.
pub fn check_not_missing(data: &Path) -> Result<(), Failure> {
    if has_tried_to_join(data) {
        let detail = format!("{} was meant to join a cluster, but has not joined it", data.display());
        return Err(Failure::new(CONFLICT, "join_unfinished", detail)
            .with_fix("repeat `forge hub init --join` or, for a declared cluster, pass `--nodes` and its secret")
            .with_fix("to create a new hub there instead, first delete the directory"));
    }
    if holds_a_node(data) {
        return Ok(());
    }
    let data = std::path::absolute(data).context("finding the data directory")?;
    let context_of_hub =
        Contexts::load()?.contexts.into_iter().find(|(_, context)| context.hub_data.as_ref() == Some(&data));
    let Some((name, _)) = context_of_hub else { return Ok(()) };
    Err(Failure::new(UNAVAILABLE, "data_missing", format!("the hub that was in {} is missing", data.display()))
        .with_fix("if its disk is not mounted, mount it and run this command again")
        .with_fix(format!("to create a new hub there, first run `forge context remove {name}`")))
}

/// Creates a team's hub, with a marker file that tells [`set_up`] to finish the job once the hub is running.
pub async fn create(data: &Path, mut settings: Settings) -> anyhow::Result<()> {
    if settings.listen.rest.ip().is_unspecified() && settings.advertise.is_none() {
        let own = Network::detect().choose(None).unwrap_or(Ipv4Addr::LOCALHOST.into());
        settings.advertise = Some(own.to_string());
        settings.follow_address = true;
    }
    // Check that the port is free first, or the new hub would record an address on which it cannot start.
    let rest = settings.listen.rest;
    std::net::TcpListener::bind(rest)
        .with_context(|| format!("cannot listen on {rest}; choose another address with `--listen`"))?;
    forge_log::files::private_folder(data)
        .and_then(|_| std::fs::write(data.join(PENDING_FILE), ""))
        .with_context(|| format!("writing to {}", data.display()))?;
    Ok(init::found(data, TEAM, settings).await.map(drop)?)
}

/// What the first-time set-up of a hub has created: a CLI context, and the command that adds agents.
pub struct SetUp {
    pub context: String,
    pub agent_command: String,
    agent_notice: String,
}

/// Performs the first-time set-up of a new hub: creates a token for agents, makes the project's credits unlimited, and
/// saves a CLI context with a key for this user. The hub listens on `listen`, and others reach it at `url`. Returns
/// `None` if no set-up is pending.
pub async fn set_up(data: &Path, listen: SocketAddr, url: String) -> Result<Option<SetUp>, Failure> {
    if !data.join(PENDING_FILE).exists() {
        return Ok(None);
    }
    let read = |name| {
        std::fs::read_to_string(data.join(name)).with_context(|| format!("reading {name} in {}", data.display()))
    };
    // Connect through loopback, which keeps working if the machine's address changes or a proxy intercepts the
    // advertised address.
    let local = if listen.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listen.port()).into() } else { listen };
    let urls = vec![format!("https://{local}")];
    let ca_pem = read(CA_FILE)?;
    let config = forge_client::Config {
        nodes: urls.clone(),
        ca_pem: Some(ca_pem.clone().into()),
        key: Some(read(ADMIN_KEY_FILE)?.trim().into()),
        ..Default::default()
    };
    let client = forge_client::Client::new(config)?;

    let project: Project = client.json(Request::get(format!("/v1/projects/{PROJECT}"))).await?;
    let machines = invitation::for_machines(&client, &project, None).await?;
    let unlimited = ProjectChangeRequest { name: None, weight: None, unlimited: Some(true) };
    client.send(Request::patch(format!("/v1/projects/{PROJECT}"), &unlimited)).await?;
    let key = adopt_first_user(&client).await?;

    let mut context = Invitation { urls, ca_pem: Some(ca_pem), key }.into_context()?;
    context.discovered = vec![url];
    // Record a custom data directory, so that a later start can detect that its disk is not mounted. The default
    // directory is in the home directory like the contexts, so if only it is missing, it was deleted on purpose.
    context.hub_data = std::path::absolute(data).ok().filter(|data| default_directory().ok().as_ref() != Some(data));
    context.project = Some(project.id.clone());
    let context = Contexts::add(TEAM, context)?;
    std::fs::remove_file(data.join(PENDING_FILE)).context("completing the set-up")?;
    Ok(Some(SetUp { context, agent_command: machines.command, agent_notice: machines.notice }))
}

/// Renames the hub's first user to the login name of whoever has started the hub, and returns a new key for that user.
async fn adopt_first_user(client: &forge_client::Client) -> Result<String, Failure> {
    let name = std::env::var("USER").ok().filter(|name| !name.is_empty() && name != "self");
    // A login name such as `u1234` would be taken for an ID.
    let name = name.map(|name| if name.parse::<UserId>().is_ok() { format!("user-{name}") } else { name });
    let user: User = client.json(Request::patch("/v1/users/self", &UserChangeRequest { name, role: None })).await?;
    let scopes = Some(Scope::ALL.map(|scope| scope.to_string()).into());
    let request = KeyRequest { user: Some(user.id), label: user.name, scopes, ..KeyRequest::default() };
    let NewKey { key, .. } = client.post("/v1/keys", &request).await?;
    Ok(key.context("the hub returned no key")?)
}

/// Tells the user what is running, and what to do next.
pub fn print_banner(url: &str, data: &Path, set_up: Option<&SetUp>) {
    output::err(&format!("Forge Hub is running at {url}, with its data in {}. Ctrl-C stops it.", data.display()));
    output::err("To run it as a service that survives logout and reboot, use `forge hub install` instead.\n");
    print_next_steps(set_up);
}

/// Tells the user how machines and colleagues join.
pub fn print_next_steps(set_up: Option<&SetUp>) {
    if let Some(SetUp { agent_command, agent_notice, .. }) = set_up {
        output::err(&format!(
            "On each machine that should compute, run this line:\n\n  {agent_command}\n\n{agent_notice}\n"
        ));
        output::err("Then, in another terminal on this machine:\n\n  forge run -- echo hello\n");
    }
    output::err(
        "`forge invite NAME` adds a colleague, and `forge invite --agent` prints a command that adds machines.",
    );
}
