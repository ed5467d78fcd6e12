//! `forge invite` and `forge join`.

pub mod node;
mod revoke;
mod tokens;

use crate::arguments::global::Global;
use crate::session::contexts::{self, Context, Contexts};
use crate::session::invitation::{self, Invitation, TEAM};
use crate::session::{Session, ids};
use crate::terminal::fail::{AUTH, CommandResult, Failure};
use crate::terminal::output;
use anyhow::Context as _;
use clap::{ArgGroup, Subcommand};
use forge_api::key;
use forge_api::project::{Key, NewKey, Project};
use forge_api::user::{AcceptRequest, InvitationRequest, User, UserState};
use forge_client::Request;
use forge_event::{Scope, UserRole};
use forge_projections::genesis::DEFAULT_PROJECT;
use serde_json::json;

#[derive(clap::Args)]
#[command(subcommand_negates_reqs = true, disable_help_subcommand = true)]
#[command(group = ArgGroup::new("invitee").required(true).args(["person", "agent", "provider", "node"]))]
#[command(after_help = "Examples:
  forge invite ben                a colleague, until `forge user remove ben`
  forge invite self               yourself, on another computer
  forge invite eva --auditor      someone who reads everything and changes nothing
  forge invite --agent            any number of the team's machines
  forge invite --node             another node of the hub
  forge invite --provider acme    one machine that you need not trust
  forge invite --provider acme --reusable --ttl never -o id > token

A person's invitation works once. A provider's machines run `forge agent run --token-file token`.")]
pub struct Invite {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// The colleague's name, which their jobs show as the owner
    #[arg(value_name = "NAME")]
    person: Option<String>,
    /// Let them manage the project's users, its policy and everybody's jobs
    #[arg(long, conflicts_with_all = MACHINES)]
    admin: bool,
    /// Let them manage the whole hub, including its machines
    #[arg(long, conflicts_with_all = MACHINES)]
    operator: bool,
    /// Let them read the log and every project's jobs and accounts, but no files, and change nothing
    #[arg(long, conflicts_with_all = MACHINES, conflicts_with_all = ["admin", "operator", "again", "project"])]
    auditor: bool,
    /// Give another key to the user who already has this name
    #[arg(long, conflicts_with_all = MACHINES)]
    again: bool,
    /// Invite any number of your own machines to run the project's jobs
    #[arg(long)]
    agent: bool,
    /// Create a token that enrols agents for this provider, who is paid for their work
    ///
    /// With a provider's API key, you can omit the name.
    #[arg(long)]
    provider: Option<Option<String>>,
    /// Create a one-time join token for a new node of the hub
    #[arg(long)]
    node: bool,
    /// How long the invitation works; for agents, also `never` [default: 7d, or 15m for a one-time token]
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Project ID or name [default: your own]
    #[arg(long, conflicts_with_all = ["provider", "node"])]
    project: Option<String>,
    #[command(flatten)]
    token: tokens::TokenOptions,
}

/// The options that invite a machine instead of a person.
const MACHINES: [&str; 3] = ["agent", "provider", "node"];

#[derive(Subcommand)]
enum Verb {
    /// List the tokens with which agents or nodes can join (secrets are not shown)
    List {
        /// List the join tokens with which a node can still join
        #[arg(long, conflicts_with = "state")]
        node: bool,
        /// Filter by state: active, spent, expired or revoked
        #[arg(long)]
        state: Option<String>,
        /// Maximum number of tokens to show
        #[arg(long, default_value_t = 500)]
        limit: usize,
    },
    /// Permanently revoke a token for agents or for a node, and optionally remove the agents that used it
    Revoke(revoke::Options),
}

/// Lists or revokes enrolment tokens if a subcommand says so, and otherwise creates an invitation.
pub async fn invite(session: &Session, mut options: Invite) -> CommandResult {
    let has_invitee = options.person.is_some() || options.agent || options.provider.is_some() || options.node;
    match (options.verb.take(), options.provider.take()) {
        (Some(_), _) if has_invitee => Err(Failure::usage("`list` and `revoke` must directly follow `forge invite`")),
        (Some(Verb::List { node: true, limit, .. }), _) => node::list(session, limit).await,
        (Some(Verb::List { state, limit, .. }), _) => tokens::list(session, state, limit).await,
        (Some(Verb::Revoke(revocation)), _) => revoke::run(session, revocation).await,
        (None, Some(provider)) => tokens::create(session, provider.as_deref(), options.ttl, options.token).await,
        (None, None) if options.node => {
            node::invite(session, options.ttl.as_deref().unwrap_or(node::DEFAULT_TTL)).await
        }
        (None, None) => print_line(session, options).await,
    }
}

/// Prints the command line with which a colleague, or the team's machines, join the hub.
async fn print_line(session: &Session, options: Invite) -> CommandResult {
    let client = &session.client;
    let format = session.global.format;
    let (_, context) = contexts::resolve(&session.global)?;
    let caller: User = client.json(Request::get("/v1/users/self")).await?;
    let project = select_project(session, options.project.clone(), &caller).await?;
    let line = match options.person.as_deref() {
        None => {
            invitation::for_machines(client, &project, options.ttl).await.map_err(|failure| match failure.exit {
                AUTH => failure.with_fix("only an operator can add machines; `forge user list` shows who that is"),
                _ => failure,
            })?
        }
        Some("self") => for_person(session, context, &options, &caller.name, &caller).await?,
        Some(name) => for_person(session, context, &options, name, &caller).await?,
    };
    if format.is_json() {
        output::json(&line);
    } else {
        output::out(&format!("{}\n", line.command));
    }
    output::note(format, &line.notice);
    Ok(0)
}

/// Has the session act in the `named` project, or else in the user's own, and returns that project.
pub async fn select_project(session: &Session, named: Option<String>, caller: &User) -> Result<Project, Failure> {
    let client = &session.client;
    let project = named.or(session.global.in_project.clone()).or(caller.project.clone());
    let id = ids::PROJECT.find(client, project.as_deref().unwrap_or(DEFAULT_PROJECT)).await?;
    let project: Project = client.json(Request::get(format!("/v1/projects/{id}"))).await?;
    client.select_project(&id);
    Ok(project)
}

/// Creates a one-time invitation for the user `name`, and returns the line with which they join.
async fn for_person(
    session: &Session,
    context: Context,
    options: &Invite,
    name: &str,
    caller: &User,
) -> Result<invitation::Line, Failure> {
    let client = &session.client;
    let ca_pem = context.ca.as_ref().map(std::fs::read_to_string).transpose().context("reading the CA certificate")?;
    // An auditor is not among the project's users, and so cannot be mistaken for one of them.
    let users = if options.auditor { Vec::new() } else { client.list::<User>("/v1/users", usize::MAX).await?.data };
    let existing = users.iter().find(|user| user.name == name && user.state != UserState::Removed);
    // Require `--again` for a name in use, so that a namesake does not get that user's account by accident.
    if !options.again && existing.is_some_and(|user| user.state == UserState::Active && user.id != caller.id) {
        let fix = "choose another name or, for the same person, add `--again`";
        return Err(Failure::usage(format!("{name} has already joined")).with_fix(fix));
    }
    if options.again && existing.is_none() {
        return Err(
            Failure::not_found(format!("user `{name}` not found")).with_fix("`forge user list` shows the names")
        );
    }
    let scopes = if options.operator {
        Some(Scope::ALL.to_vec())
    } else if existing.is_some_and(|user| user.id == caller.id) {
        // A user who invites themselves, for another computer, gets the scopes of their current key.
        let id = key::parse(context.key.as_deref().unwrap_or_default()).map_err(Failure::usage)?.id;
        Some(client.json::<Key>(Request::get(format!("/v1/keys/{id}"))).await?.scopes)
    } else {
        None
    };
    let request = InvitationRequest {
        name: name.into(),
        role: if options.admin || options.operator { Some(UserRole::Admin.to_string()) } else { None },
        scopes: scopes.map(|scopes| scopes.iter().map(Scope::to_string).collect()),
        auditor: options.auditor.then_some(true),
        ttl: options.ttl.clone(),
    };
    let NewKey { id, key, expires_at, .. } = client.post("/v1/invitations", &request).await?;
    let key = key.context("the hub's response with the invitation was lost; run the command again")?;
    let urls = Context { discovered: client.discovered(), ..context }.nodes();
    let encoded = Invitation::for_colleague(urls, ca_pem, key).await.encode();
    let command = format!("FORGE_INVITATION={encoded} forge join");
    let whom = existing.map_or(name.into(), |user| format!("{name} (the existing user {})", user.id));
    let notice = format!("Send this line to {whom}, privately. It works once, {}.", invitation::until(&expires_at));
    Ok(invitation::Line { command, id, expires_at, notice })
}

/// Exchanges an invitation for an API key, and saves that in a new context.
pub async fn join(global: Global, invitation: &str) -> CommandResult {
    let format = global.format;
    let preferred_name = global.context.clone().unwrap_or(TEAM.into());
    let invitation = Invitation::decode(invitation)?;
    let id = key::parse(&invitation.key).map_err(Failure::usage)?.id;
    // An invitation works only once. Rewrite the contexts file unchanged first, to be sure that the new key can be
    // saved.
    Contexts::change(|_| true)?;
    let invitation_context = invitation.into_context()?;
    // The client chooses the new key's secret, so it knows the key without seeing the hub's response.
    let secret: [u8; key::SECRET_BYTES] = rand::random();
    let request = AcceptRequest { secret: forge_event::digest::hex(&secret) };
    let session = Session::new(&invitation_context, global)?;
    let accepted = session.client.post::<NewKey>("/v1/invitations/accept", &request).await.map_err(Failure::from);

    // The hub may have accepted the invitation even if its response was lost. So try the new key, and report a failure
    // of the request above only if the key does not work.
    let mut context = Context { key: Some(key::compose(TEAM, id, &secret)), ..invitation_context };
    let session = Session::new(&context, session.global)?;
    let key = session.client.json::<Key>(Request::get(format!("/v1/keys/{id}"))).await.ok();
    if key.is_none() {
        accepted.map_err(explain_refusal)?;
    }
    context.project = key.as_ref().and_then(|key| key.project_name.clone());
    let name = Contexts::add(&preferred_name, context)?;
    let url = session.client.current_node();
    let is_auditor = key.as_ref().is_some_and(|key| key.scopes == Scope::OF_AUDITOR);
    let user = key.and_then(|key| key.user_name);
    let as_user = output::join(&user, "", |user| format!(" as {user}"));
    if format.is_json() {
        output::json(&json!({"context": name, "url": url, "user": user}));
    } else {
        output::note(format, &format!("joined {url}{as_user}; saved as context \"{name}\""));
    }
    if is_auditor {
        output::next_steps(format, &["forge project list".into(), "forge audit events".into()]);
    } else {
        session.warn_of_other_keys().await;
        output::next_steps(format, &["forge run -- echo hello".into()]);
    }
    Ok(0)
}

fn explain_refusal(failure: Failure) -> Failure {
    if failure.exit != AUTH {
        return failure;
    }
    Failure::new(AUTH, failure.code(), "this invitation has already been used, has expired or was revoked").with_fix(
        "ask for a new invitation; if this one is recent and you have not used it, tell the sender, because someone \
         else may have used it",
    )
}
