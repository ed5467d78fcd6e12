//! `forge provider …`

use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{Column, field};
use clap::Subcommand;
use forge_api::agent::Provider;
use forge_api::requests::ProviderRequest;
use forge_client::Request;
use std::path::PathBuf;

#[derive(Subcommand)]
pub enum Verb {
    /// List providers and their earnings
    List {
        /// Show only this provider, given by ID or name
        id: Option<String>,
    },
    /// Save a signed receipt for a provider's balance, which anyone can check with `forge audit receipt`
    Receipt {
        /// Provider ID or name
        id: String,
        /// Destination path, or `-` for stdout (default: ID.receipt.json)
        file: Option<PathBuf>,
    },
    /// Create a provider
    Create {
        /// Provider name
        name: String,
    },
}

const PROVIDER: &[Column<Provider>] = &[
    field!("ID", id),
    field!("NAME", name),
    field!("EARNED", earned),
    field!("HELD", held),
    field!("PAYABLE", payable),
    field!("PAID", paid),
    field!("FORFEITED", forfeited),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::List { id: None } => session.print_list("/v1/providers", usize::MAX, PROVIDER).await,
        Verb::List { id: Some(id) } => {
            let id = ids::PROVIDER.find(&session.client, &id).await?;
            session.print(Request::get(format!("/v1/providers/{id}")), PROVIDER).await
        }
        Verb::Receipt { id, file } => {
            super::receipt::save(session, "providers", &ids::PROVIDER.find(&session.client, &id).await?, file).await
        }
        Verb::Create { name } => {
            session.print(Request::post("/v1/providers", &ProviderRequest { name }), PROVIDER).await
        }
    }
}
