//! `forge key …`

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, field, with_symbol};
use crate::terminal::prompt::{ask, confirm, is_interactive, some_of};
use clap::Subcommand;
use forge_api::project::{Key, NewKey};
use forge_api::requests::KeyRequest;
use forge_api::user::User;
use forge_client::Request;
use forge_event::Scope;
use reqwest::Method;
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Verb {
    /// List API keys and open invitations (secrets are not shown)
    List,
    /// Create an API key and print its secret once
    #[command(after_help = "Examples:
  forge key create notebook                       another key of your own
  forge key create ci --project ocean             for the user `ci`, who is added if necessary
  forge key create prometheus --scope audit:read  for the whole cluster
  forge key create acme-ops --provider acme
  forge key create --data DIR                     an admin key, when all others are lost

With --data, the node must be running, unless it is the only voter. The key is also saved as
DIR/admin.key. Existing keys stay valid until you revoke them.")]
    Create {
        /// Label that identifies the key
        #[arg(required_unless_present = "data")]
        label: Option<String>,
        /// Name or ID of the user who gets the key [default: yourself]
        ///
        /// With --project, or with one of the scopes for operators, the default is the user named LABEL.
        #[arg(long)]
        user: Option<String>,
        /// ID or name of the project that the key belongs to
        ///
        /// A key without a project can submit or list jobs only if it has the scope cluster:admin and is used with
        /// --in-project.
        #[arg(long)]
        project: Option<String>,
        /// Create a provider key, which can only manage this provider's agents and earnings
        #[arg(long, conflicts_with_all = ["project", "scopes", "user"])]
        provider: Option<String>,
        /// Comma-separated scopes, which say what the key may do [default: jobs:read,jobs:write,blobs,ledger:read]
        ///
        /// The scopes for operators are audit:read, agents:admin and cluster:admin.
        #[arg(long = "scope", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Expiry time in RFC 3339 format, e.g. 2030-01-01T00:00:00Z
        #[arg(long)]
        expires_at: Option<String>,
        /// Create an admin key, using write access to this data directory of a node instead of an API key
        #[arg(long, value_name = "DIR", conflicts_with_all = ["label", "user", "project", "provider", "scopes", "expires_at"])]
        data: Option<PathBuf>,
    },
    /// Let another of your API keys run `--in-place` jobs on your own agents
    #[command(after_help = "Run this with the key that started the agents, or with one that they serve already.
Whoever has the approved key can run commands in your Unix account on those machines.")]
    Approve {
        /// Key ID or label
        id: String,
    },
    /// Permanently revoke an API key, and the open invitations that it has created
    #[command(after_help = "The last key that has cluster:admin and does not expire cannot be revoked.")]
    Revoke {
        /// Key ID or label
        id: String,
    },
}

const COLUMNS: &[Column<Key>] = &[
    field!("ID", id),
    field!("LABEL", label),
    field!("USER", user_name),
    field!("PROJECT", project_name),
    field!("PROVIDER", provider_name),
    field!("SCOPES", scopes),
    field!("CREATED", created_at),
    field!("WITH", created_with),
    field!("EXPIRES", expires_at),
    with_symbol(field!("STATE", state)),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::List => session.print_list("/v1/keys", usize::MAX, COLUMNS).await,
        Verb::Create { label, user, mut project, mut provider, scopes, expires_at, .. } => {
            let label = label.expect("clap requires a label without --data");
            if let Some(project) = &mut project {
                *project = ids::PROJECT.find(&session.client, project).await?;
            }
            if let Some(provider) = &mut provider {
                *provider = ids::PROVIDER.find(&session.client, provider).await?;
            }
            let is_project_scope = |name: &String| Scope::OF_PROJECT.iter().any(|scope| scope.name() == name);
            let defaults_to_caller = project.is_none() && provider.is_none() && scopes.iter().all(is_project_scope);
            let user = if user.is_none() && defaults_to_caller { Some("self".into()) } else { user };
            let scopes = if scopes.is_empty() { None } else { Some(scopes) };
            let request = Request::post("/v1/keys", &KeyRequest { project, provider, user, label, scopes, expires_at });
            session.print::<NewKey>(request, &[field!("id", id), field!("key", key)]).await?;
            output::hint(session.global.format, "store this key now; it will not be shown again");
            Ok(0)
        }
        Verb::Approve { id } => {
            let id = ids::KEY.find(&session.client, &id).await?;
            let key: Key = session.client.json(Request::get(format!("/v1/keys/{id}"))).await?;
            if is_interactive(session.global.yes) {
                ask(&format!(
                    "Let whoever has {id} \"{}\" (created {}) run commands in your Unix account?",
                    key.label, key.created_at
                ))?;
            }
            let request = Request { method: Method::PUT, ..Request::get(format!("/v1/keys/{id}/approval")) };
            session.print(request, COLUMNS).await
        }
        Verb::Revoke { id } => {
            let id = ids::KEY.find(&session.client, &id).await?;
            let key: Key = session.client.json(Request::get(format!("/v1/keys/{id}"))).await?;
            confirm(session.global.yes, &format!("Revoke {id} \"{}\"", key.label))?;
            session.print(Request::delete(format!("/v1/keys/{id}")), COLUMNS).await?;
            // Errors are ignored: if the user has just revoked the key that this command uses, all further requests
            // fail.
            let _ = warn_of_what_remains(session, &key).await;
            Ok(0)
        }
    }
}

/// Warns about what remains after a key is revoked: the keys that were created with it, and its user's other keys and
/// unfinished jobs.
async fn warn_of_what_remains(session: &Session, key: &Key) -> Result<(), Failure> {
    let keys = session.client.list::<Key>("/v1/keys?state=active", usize::MAX).await?.data;
    let child_keys = keys.iter().filter(|other| other.created_with.as_ref() == Some(&key.id));
    let child_names = Vec::from_iter(
        child_keys.map(|child| format!("{} ({})", child.id, child.user_name.as_ref().unwrap_or(&child.label))),
    );
    if !child_names.is_empty() {
        output::warn(&format!("the keys that {} has created stay valid: {}", key.id, some_of(&child_names, "API key")));
    }
    let Some(id) = &key.user else { return Ok(()) };
    let user: User = session.client.json(Request::get(format!("/v1/users/{id}"))).await?;
    let jobs = super::user::unfinished_jobs(&session.client, &user).await?;
    for (remaining, noun) in [(&user.keys, "API key"), (&jobs, "unfinished job")] {
        if !remaining.is_empty() {
            output::warn(&format!("{} still has {}", user.name, some_of(remaining, noun)));
        }
    }
    if !user.keys.is_empty() || !jobs.is_empty() {
        output::hint(
            session.global.format,
            &format!("to revoke all of this user's keys and cancel their jobs as well, run `forge user remove {id}`"),
        );
    }
    Ok(())
}
