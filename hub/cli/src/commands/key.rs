//! `forge key …`

use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, field, with_symbol};
use crate::terminal::prompt::confirm;
use clap::Subcommand;
use forge_api::project::{Key, NewKey};
use forge_api::requests::KeyRequest;
use forge_client::Request;

#[derive(Subcommand)]
pub enum Verb {
    /// List API keys (secrets are not shown)
    List,
    /// Create an API key and print its secret once
    #[command(after_help = "Examples:
  forge key create ci --project ocean --scope jobs:read,jobs:write,blobs
  forge key create acme-ops --provider acme")]
    Create {
        /// Label that identifies the key
        label: String,
        /// Project ID or name; a key without a project needs cluster:admin and --in-project to submit or list jobs
        #[arg(long)]
        project: Option<String>,
        /// Create a provider key, which can only manage this provider's agents and earnings
        #[arg(long, conflicts_with_all = ["project", "scopes"])]
        provider: Option<String>,
        /// Comma-separated scopes: jobs:read, jobs:write, blobs, ledger:read, audit:read, agents:admin, cluster:admin
        #[arg(long = "scope", required_unless_present = "provider", value_delimiter = ',')]
        scopes: Vec<String>,
        /// Expiry time in RFC 3339 format, e.g. 2030-01-01T00:00:00Z
        #[arg(long)]
        expires_at: Option<String>,
    },
    /// Permanently revoke an API key
    #[command(after_help = "The last key that has cluster:admin and does not expire cannot be revoked.")]
    Revoke {
        /// Key ID or label
        id: String,
    },
}

const COLUMNS: &[Column<Key>] = &[
    field!("ID", id),
    field!("LABEL", label),
    field!("PROJECT", project_name),
    field!("PROVIDER", provider_name),
    field!("SCOPES", scopes),
    field!("EXPIRES", expires_at),
    with_symbol(field!("STATE", state)),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::List => session.print_list("/v1/keys", usize::MAX, COLUMNS).await,
        Verb::Create { label, mut project, mut provider, scopes, expires_at } => {
            if let Some(project) = &mut project {
                *project = ids::PROJECT.find(&session.client, project).await?;
            }
            if let Some(provider) = &mut provider {
                *provider = ids::PROVIDER.find(&session.client, provider).await?;
            }
            let scopes = provider.is_none().then_some(scopes);
            let request =
                Request::post("/v1/keys", &KeyRequest { project, provider, user: None, label, scopes, expires_at });
            session.print::<NewKey>(request, &[field!("id", id), field!("key", key)]).await?;
            output::hint(session.global.output, "store this key now; it will not be shown again");
            Ok(0)
        }
        Verb::Revoke { id } => {
            let id = ids::KEY.find(&session.client, &id).await?;
            confirm(session.global.yes, &format!("Revoke {id}"))?;
            session.print(Request::delete(format!("/v1/keys/{id}")), COLUMNS).await
        }
    }
}
