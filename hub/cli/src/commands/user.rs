//! `forge user …`

use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, column, field, join};
use crate::terminal::prompt::{confirm, some_of};
use clap::Subcommand;
use forge_api::agent::Enrolment;
use forge_api::job::{Job, JobState};
use forge_api::project::{Key, KeyState};
use forge_api::user::{User, UserChangeRequest};
use forge_client::{Body, Client, Request, encode};
use forge_event::UserRole;
use reqwest::Method;

#[derive(Subcommand)]
pub enum Verb {
    /// List the project's users; `forge invite` adds one
    List {
        /// Show only this user, given by name or ID, or `self`
        #[arg(conflicts_with = "all")]
        user: Option<String>,
        /// Include those who have been removed
        #[arg(long)]
        all: bool,
    },
    /// Rename a user, change their role, or choose which providers may run your `--in-place` jobs
    Set {
        /// User name or ID, or `self`
        user: String,
        /// The new name
        #[arg(long, required_unless_present_any = ["role", "consent"], conflicts_with = "consent")]
        name: Option<String>,
        /// The new role; an administrator manages the project's users, its policy and everybody's jobs
        #[arg(long, value_parser = UserRole::ALL.map(UserRole::name), conflicts_with = "consent")]
        role: Option<String>,
        /// Let this provider's agents run your `--in-place` jobs, and so see your environment variables
        #[arg(long, value_name = "PROVIDER", group = "consent")]
        allow_provider: Option<String>,
        /// Stop this provider's agents from running your `--in-place` jobs, including tasks that are running
        #[arg(long, value_name = "PROVIDER", group = "consent")]
        disallow_provider: Option<String>,
    },
    /// Remove a user: revoke their keys, cancel their unfinished jobs, and keep their results
    Remove {
        /// User name or ID
        user: String,
        /// Only show which keys, jobs and invitations would be revoked or cancelled
        #[arg(long)]
        dry_run: bool,
    },
}

const COLUMNS: &[Column<User>] = &[
    field!("ID", id),
    field!("NAME", name),
    column("ROLE", |user| format!("{}{}", user.role, if user.operator { ", operator" } else { "" })),
    field!("STATE", state),
    field!("KEYS", keys),
];

fn path_of(user: &str) -> Result<String, Failure> {
    if user.trim().is_empty() {
        Err(Failure::usage("the user's name or ID is empty"))
    } else {
        Ok(format!("/v1/users/{}", encode(user)))
    }
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::List { user: None, all } => {
            let path = if all { "/v1/users" } else { "/v1/users?state=invited,active,inactive" };
            session.print_list(path, usize::MAX, COLUMNS).await
        }
        Verb::List { user: Some(user), .. } => session.print(Request::get(path_of(&user)?), COLUMNS).await,
        Verb::Set { user, allow_provider: Some(provider), .. } => {
            set_consent(session, &user, Method::PUT, &provider).await
        }
        Verb::Set { user, disallow_provider: Some(provider), .. } => {
            set_consent(session, &user, Method::DELETE, &provider).await
        }
        Verb::Set { user, name, role, .. } => {
            session.print(Request::patch(path_of(&user)?, &UserChangeRequest { name, role }), COLUMNS).await
        }
        Verb::Remove { user, dry_run } => remove(session, &user, dry_run).await,
    }
}

async fn set_consent(session: &Session, user: &str, method: Method, provider: &str) -> CommandResult {
    if user != "self" {
        return Err(Failure::usage(
            "users choose their providers themselves, so you can change this only for yourself",
        )
        .with_fix("use `forge user set self`"));
    }
    let request = Request { method, ..Request::get(format!("/v1/users/self/providers/{}", encode(provider))) };
    session.print::<User>(request, &[field!("ID", id), field!("NAME", name), field!("PROVIDERS", providers)]).await
}

/// Returns the IDs and names of a user's unfinished jobs.
pub async fn unfinished_jobs(client: &Client, user: &User) -> Result<Vec<String>, Failure> {
    let Some(project) = &user.project else { return Ok(Vec::new()) };
    client.select_project(project);
    let states = join(JobState::ALL.into_iter().filter(|state| !state.is_final()), ",", |state| state.name().into());
    let jobs = client.list::<Job>(&format!("/v1/jobs?owner={}&state={states}", user.id), usize::MAX).await?.data;
    Ok(jobs.iter().map(|job| job.id.clone() + &join(&job.name, "", |name| format!(" \"{name}\""))).collect())
}

/// Prints which keys, jobs and invitations end when a user is removed, and which keys and tokens stay valid. Then
/// removes the user, unless this is a dry run.
async fn remove(session: &Session, name: &str, is_dry_run: bool) -> CommandResult {
    let client = &session.client;
    let user: User = client.json(Request::get(path_of(name)?)).await?;
    let User { id, name, .. } = &user;
    let keys = client.list::<Key>("/v1/keys?state=active,invited", usize::MAX).await?.data;
    let issued_to_others = |state| {
        let is_issued = |key: &&Body<Key>| key.issued_by.as_ref() == Some(id) && key.user.as_ref() != Some(id);
        let keys = keys.iter().filter(is_issued).filter(|key| key.state == state);
        Vec::from_iter(keys.map(|key| format!("{} ({})", key.id, key.user_name.as_ref().unwrap_or(&key.label))))
    };
    let jobs = unfinished_jobs(client, &user).await?;
    output::err(&format!("Removing {name} ({id}) keeps their results, and ends:"));
    output::err(&format!("  {}", some_of(&user.keys, "API key")));
    output::err(&format!("  {}", some_of(&jobs, "unfinished job")));
    let invitations = issued_to_others(KeyState::Invited);
    if !invitations.is_empty() {
        output::err(&format!("  {}", some_of(&invitations, "open invitation")));
    }
    let remaining = issued_to_others(KeyState::Active);
    if !remaining.is_empty() {
        output::err(&format!("The keys that they issued to others stay valid: {}", some_of(&remaining, "API key")));
    }
    // The user may have kept a copy of an enrolment token, so name those that are still active. Only operators can list
    // them, so a failure is ignored.
    let tokens = client.list::<Enrolment>("/v1/agents/enrolments?state=active", usize::MAX).await;
    let tokens = Vec::from_iter(tokens.iter().flat_map(|page| &page.data).map(|token| token.id.clone()));
    if !tokens.is_empty() {
        output::err(&format!("Machines can still join with {}", some_of(&tokens, "token")));
        output::err("If this user knows one of these tokens, run `forge invite revoke ID`.");
    }
    if is_dry_run {
        return Ok(0);
    }
    confirm(session.global.yes, &format!("Remove {name}"))?;
    session.print(Request::delete(path_of(id)?), COLUMNS).await
}
