//! Enrolment tokens: `forge invite --provider` and `forge invite list`.

use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{Column, column, field, wide};
use forge_api::agent::Enrolment;
use forge_api::requests::EnrolmentRequest;
use forge_client::{Request, path};

#[derive(clap::Args)]
#[group(requires = "provider", conflicts_with_all = ["person", "agent", "node"])]
#[command(next_help_heading = "With --provider")]
pub struct TokenOptions {
    /// Let any number of agents enrol with the token
    #[arg(long)]
    reusable: bool,
    /// Let at most this many agents enrol; implies --reusable
    #[arg(long, value_name = "N")]
    max_uses: Option<u32>,
    /// Name that identifies the token in `forge invite list`
    #[arg(long)]
    name: Option<String>,
    /// Make the agent an anchor, whose results the hub trusts; only for machines that you operate
    ///
    /// When agents disagree about a result of a built-in kind of job, an anchor's result settles the dispute.
    #[arg(long)]
    anchor: bool,
}

const ENROLMENT: &[Column<Enrolment>] = &[
    field!("token", token),
    field!("id", id),
    field!("provider", provider_name),
    column("max uses", uses_max),
    column("expires", expiry),
];

pub const TOKENS: &[Column<Enrolment>] = &[
    field!("ID", id),
    field!("NAME", name),
    field!("PROVIDER", provider_name),
    field!("STATE", state),
    column("USES", Enrolment::usage),
    column("EXPIRES", expiry),
    wide(field!("ANCHOR", anchor)),
];

fn uses_max(token: &Enrolment) -> String {
    token.max_uses.map_or("unlimited".into(), |max| max.to_string())
}

fn expiry(token: &Enrolment) -> String {
    token.expires_at.clone().unwrap_or_else(|| "never".into())
}

/// Creates and prints a token for the agents of `provider`, or of the only provider that the API key sees.
pub async fn create(
    session: &Session,
    provider: Option<&str>,
    ttl: Option<String>,
    options: TokenOptions,
) -> CommandResult {
    let TokenOptions { reusable, max_uses, name, anchor } = options;
    let provider = ids::provider(&session.client, provider).await?;
    let request = EnrolmentRequest { provider, name, reusable: Some(reusable), max_uses, ttl, anchor: Some(anchor) };
    session.print(Request::post("/v1/agents/enrolments", &request), ENROLMENT).await
}

/// Prints up to `limit` tokens, without their secrets.
pub async fn list(session: &Session, state: Option<String>, limit: usize) -> CommandResult {
    session.print_list(&path("/v1/agents/enrolments", &[("state", state)]), limit, TOKENS).await
}
