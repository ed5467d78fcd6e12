//! `forge invite` and `forge join`.

use crate::arguments::global::Global;
use crate::session::contexts::{self, Contexts};
use crate::session::invitation::{self, Invitation, TEAM};
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output;
use anyhow::Context as _;
use forge_api::project::{Key, Project};
use forge_client::Request;
use forge_event::Scope;
use forge_projections::genesis::DEFAULT_PROJECT;
use serde_json::json;

const MEMBER: [Scope; 4] = [Scope::JobsRead, Scope::JobsWrite, Scope::Blobs, Scope::LedgerRead];

#[derive(clap::Args)]
#[command(after_help = "Examples:
  forge invite anna       until `forge key revoke anna`
  forge invite --agent    until `forge agents revoke-token ID`

For machines that you do not trust, use `forge agents invite`.")]
pub struct Invite {
    /// The colleague's name, which their jobs show as the owner
    #[arg(required_unless_present = "agent", conflicts_with = "agent")]
    name: Option<String>,
    /// Invite any number of your own machines to run the project's jobs
    #[arg(long)]
    agent: bool,
    /// Project ID or name [default: that of the context, or `default`]
    #[arg(long)]
    project: Option<String>,
}

pub async fn invite(session: &Session, Invite { name, project, .. }: Invite) -> CommandResult {
    let client = &session.client;
    let format = session.global.output;
    let (_, context) = contexts::resolve(&session.global)?;
    let project = project.or(session.global.in_project.clone()).or(context.project.clone());
    let id = ids::PROJECT.find(client, project.as_deref().unwrap_or(DEFAULT_PROJECT)).await?;
    let project: Project = client.json(Request::get(format!("/v1/projects/{id}"))).await?;
    let (command, hint) = match name.as_deref() {
        None => (invitation::agent_command(client, &project).await?, "run this line on each machine".into()),
        Some(name @ ("self" | "*")) => return Err(Failure::usage(format!("`{name}` cannot be the name of a person"))),
        Some(name) => {
            let ca_pem =
                context.ca.as_ref().map(std::fs::read_to_string).transpose().context("reading the CA certificate")?;
            let keys = client.list::<Key>("/v1/keys", usize::MAX).await?.data;
            if let Some(known) = keys.iter().find(|key| key.label == name && key.project.as_ref() == Some(&id)) {
                output::warn(&format!("key {} has this name too, so both stand for the same person", known.id));
            }
            let key = invitation::create_key(client, &project, name, &MEMBER).await?;
            let urls = contexts::Context { discovered: client.discovered(), ..context }.nodes();
            (
                format!("FORGE_INVITATION={} forge join", Invitation { urls, ca_pem, key }.encode()),
                format!("send this line to {name}"),
            )
        }
    };
    match format.is_json() {
        true => output::json(&json!({"command": command})),
        false => output::out(&format!("{command}\n")),
    }
    output::hint(format, &format!("{hint}, and treat it like a password"));
    Ok(0)
}

pub async fn join(global: Global, invitation: &str) -> CommandResult {
    let mut context = Invitation::decode(invitation)?.into_context()?;
    let format = global.output;
    let base = global.context.clone().unwrap_or(TEAM.into());
    let session = Session::new(&context, global)?;
    context.project =
        session.client.list::<Project>("/v1/projects", 1).await?.data.pop().map(|project| project.name.clone());
    let name = Contexts::add(&base, context)?;
    let url = session.client.current_node();
    match format.is_json() {
        true => output::json(&json!({"context": name, "url": url})),
        false => output::note(format, &format!("joined {url}; saved as context \"{name}\"")),
    }
    output::next_steps(format, &["forge run -- echo hello".into()]);
    Ok(0)
}
