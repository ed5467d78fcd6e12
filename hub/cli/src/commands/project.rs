//! `forge project …`

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, NONE, column, field, text, wide, wide_if};
use clap::{Args, Subcommand};
use forge_api::arguments;
use forge_api::ledger::Transfer;
use forge_api::project::{Project, Quota};
use forge_api::readable::bytes;
use forge_api::requests::{CreditsRequest, ProjectChangeRequest, ProjectRequest, QuotaRequest};
use forge_client::{Client, Request};
use reqwest::Method;
use serde::Serialize;

#[derive(Subcommand)]
pub enum Verb {
    /// List the projects visible to your API key
    List,
    /// Show a project
    Show {
        /// Project ID or name
        id: String,
    },
    /// Create a project
    Create {
        /// Project name
        name: String,
        /// Maximum credits reserved for active jobs
        #[arg(long)]
        quota: Option<String>,
        /// Fair-share weight relative to other projects, from 1 to 1000
        #[arg(long)]
        weight: Option<u16>,
    },
    /// Change a project's name, its fair-share weight, or whether it is unlimited
    #[command(after_help = "Examples:\n  forge project set ocean --weight 300\n  forge project set p7 --name ocean")]
    Set {
        /// Project ID or name
        id: String,
        /// New name
        #[arg(long, required_unless_present_any = ["weight", "unlimited"])]
        name: Option<String>,
        /// Fair-share weight relative to other projects, from 1 to 1000; also applies to running jobs
        #[arg(long)]
        weight: Option<u16>,
        /// Run jobs regardless of the balance, and show no credits; `--unlimited=false` ends that
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        unlimited: Option<bool>,
    },
    /// Show or change a project's quota
    #[command(
        after_help = "Examples:\n  forge project quota ocean\n  forge project quota ocean --shards 200 --credits 500\n  \
                            forge project quota ocean --shards none"
    )]
    Quota {
        /// Project ID or name
        id: String,
        #[command(flatten)]
        changes: QuotaChanges,
    },
    /// Show or set how long a project keeps finished jobs and unused uploads
    #[command(after_help = "Examples:
  forge project retention ocean
  forge project retention ocean 30d
  forge project retention ocean none")]
    Retention {
        /// Project ID or name
        id: String,
        /// New period, e.g. 30d or 12h, or `none`; anything older is deleted at once
        period: Option<String>,
    },
    /// Allow a provider's agents to run a project's commands
    #[command(after_help = "\
The provider can then read the programs and inputs of `forge run`, and their results are not
verified. The owner of each agent has to agree too, with
`forge agent run --allow-commands PROJECT`.

Examples:
  forge project allow ocean v12")]
    Allow(Consent),
    /// Stop a provider's agents from running a project's commands; tasks that they hold are requeued
    #[command(after_help = "Examples:\n  forge project disallow ocean v12")]
    Disallow(Consent),
    /// Delete a project with its jobs, blobs, API keys and remaining credits
    Delete {
        /// Project ID or full name
        id: String,
    },
    /// Issue credits to a project
    #[command(after_help = "Examples:\n  forge project credits ocean 1000 --reference invoice-12")]
    Credits {
        /// Project ID or name
        id: String,
        /// Number of credits
        amount: String,
        /// Reference to record in the ledger, e.g. an invoice number
        #[arg(long)]
        reference: Option<String>,
    },
    /// Take back credits that a project has not spent or reserved
    #[command(after_help = "Examples:\n  forge project revoke-credits ocean 900 --reference 'invoice 12 was for 100'")]
    RevokeCredits {
        /// Project ID or name
        id: String,
        /// Number of credits
        amount: String,
        /// Reference to record in the ledger, e.g. the reason
        #[arg(long)]
        reference: Option<String>,
    },
}

#[derive(Args)]
pub struct Consent {
    /// Project ID or name
    id: String,
    /// Provider ID, or its name if your API key can list providers
    provider: String,
}

impl Consent {
    async fn path(&self, client: &Client) -> Result<String, Failure> {
        let project = ids::PROJECT.find(client, &self.id).await?;
        Ok(format!("/v1/projects/{project}/providers/{}", forge_client::encode(&self.provider)))
    }
}

#[derive(Args, Default, PartialEq)]
pub struct QuotaChanges {
    /// Maximum credits reserved for active jobs, or `none`
    #[arg(long, value_name = "CREDITS")]
    credits: Option<String>,
    /// Maximum concurrently running shards, or `none`
    #[arg(long, value_name = "N")]
    shards: Option<String>,
    /// Maximum total blob size in bytes, e.g. 1e9, or `none` for the default
    #[arg(long, value_name = "BYTES")]
    blob_bytes: Option<String>,
    /// Maximum number of blobs, or `none` for the default
    #[arg(long, value_name = "N")]
    blob_count: Option<String>,
    /// Maximum accumulator memory for active jobs in bytes, or `none` for the default
    #[arg(long, value_name = "BYTES")]
    accumulator_bytes: Option<String>,
    /// Maximum concurrent uploads per node, or `none` for the default
    #[arg(long, value_name = "N")]
    uploads: Option<String>,
    /// Maximum credits reserved per day (UTC), or `none`
    #[arg(long, value_name = "CREDITS")]
    credits_per_day: Option<String>,
    /// Maximum job submissions per minute, or `none`
    #[arg(long, value_name = "N")]
    submissions_per_minute: Option<String>,
}

impl QuotaChanges {
    fn apply(&self, quota: &QuotaRequest) -> Result<QuotaRequest, Failure> {
        let amount = |text: &str| Ok(text.to_owned());
        Ok(QuotaRequest {
            credits: updated(&self.credits, &quota.credits, amount)?,
            shards: updated(&self.shards, &quota.shards, count)?,
            blob_bytes: updated(&self.blob_bytes, &quota.blob_bytes, count)?,
            blob_count: updated(&self.blob_count, &quota.blob_count, count)?,
            accumulator_bytes: updated(&self.accumulator_bytes, &quota.accumulator_bytes, count)?,
            uploads: updated(&self.uploads, &quota.uploads, count)?,
            credits_per_day: updated(&self.credits_per_day, &quota.credits_per_day, amount)?,
            submissions_per_minute: updated(&self.submissions_per_minute, &quota.submissions_per_minute, count)?,
        })
    }
}

/// Returns the new value of a limit: unchanged if its option is absent, and unset if the option is `none`.
fn updated<T: Clone>(
    option: &Option<String>,
    current: &Option<T>,
    parse: fn(&str) -> Result<T, Failure>,
) -> Result<Option<T>, Failure> {
    match option.as_deref() {
        None => Ok(current.clone()),
        Some("none") => Ok(None),
        Some(text) => parse(text).map(Some),
    }
}

fn count<T: TryFrom<u64>>(text: &str) -> Result<T, Failure> {
    let count = arguments::value(text).as_u64().and_then(|count| count.try_into().ok());
    count.ok_or_else(|| Failure::usage(format!("invalid limit `{text}`; expected a non-negative integer or `none`")))
}

const PROJECT: &[Column<Project>] = &[
    field!("ID", id),
    field!("NAME", name),
    column("AVAILABLE", |project| if project.unlimited { "unlimited".into() } else { project.available.clone() }),
    wide_if(field!("RESERVED", escrow), |project| project.unlimited),
    column("QUOTA", |project| overrides(&project.quota_overrides)),
    field!("WEIGHT", weight),
    column("MEMORY", |project| {
        format!("{} / {}", bytes(project.accumulators.charged_bytes), bytes(project.accumulators.budget_bytes))
    }),
    field!("PROVIDERS", allowed_provider_names),
    wide(column("MEMORY USED", |project| bytes(project.accumulators.used_bytes))),
];

const TRANSFER: &[Column<Transfer>] = &[field!("transfer", transfer), field!("amount", amount)];

const QUOTA: &[Column<Quota>] = &[
    field!("project", project),
    wide_if(column("reserved credits", |quota| usage(&quota.used.credits, &quota.limits.credits)), |quota| {
        quota.unlimited && quota.limits.credits.is_none()
    }),
    column("shards", |quota| usage(&quota.used.shards, &quota.limits.shards)),
    column("blob storage", |quota| usage(&bytes(quota.used.blob_bytes), &bytes(quota.limits.blob_bytes))),
    column("blobs", |quota| usage(&quota.used.blob_count, &quota.limits.blob_count)),
    column("memory", |quota| usage(&bytes(quota.used.accumulator_bytes), &bytes(quota.limits.accumulator_bytes))),
    field!("uploads per node", limits.uploads),
    wide_if(
        column("credits per day", |quota| usage(&quota.used.credits_per_day, &quota.limits.credits_per_day)),
        |quota| quota.unlimited && quota.limits.credits_per_day.is_none(),
    ),
    column("submissions per minute", |quota| {
        usage(&quota.used.submissions_per_minute, &quota.limits.submissions_per_minute)
    }),
];

/// Lists the limits that differ from the defaults.
fn overrides(quota: &QuotaRequest) -> String {
    let quota = output::to_json(quota);
    let set = quota.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let listed = output::join(set, ", ", |(name, value)| {
        let size = value.as_u64().filter(|_| name.ends_with("_bytes"));
        format!("{name}={}", size.map_or_else(|| text(value), bytes))
    });
    if listed.is_empty() { NONE.into() } else { listed }
}

/// Formats `used / limit`, where either can be absent.
fn usage(used: &impl Serialize, limit: &impl Serialize) -> String {
    let limit = Some(text(limit)).filter(|limit| limit != NONE).unwrap_or_else(|| "unlimited".into());
    match text(used) {
        used if used == NONE => limit,
        used => format!("{used} / {limit}"),
    }
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let client = &session.client;
    match verb {
        Verb::List => session.print_list("/v1/projects", usize::MAX, PROJECT).await,
        Verb::Show { id } => {
            let id = ids::PROJECT.find(client, &id).await?;
            session.print(Request::get(format!("/v1/projects/{id}")), PROJECT).await
        }
        Verb::Create { name, quota, weight } => {
            session.print(Request::post("/v1/projects", &ProjectRequest { name, quota, weight }), PROJECT).await
        }
        Verb::Set { id, name, weight, unlimited } => {
            let path = format!("/v1/projects/{}", ids::PROJECT.find(client, &id).await?);
            session.print(Request::patch(path, &ProjectChangeRequest { name, weight, unlimited }), PROJECT).await
        }
        Verb::Retention { id, period } => super::deletion::retention(session, &id, period).await,
        Verb::Allow(consent) => {
            let request = Request { method: Method::PUT, ..Request::get(consent.path(client).await?) };
            session.print(request, PROJECT).await
        }
        Verb::Disallow(consent) => session.print(Request::delete(consent.path(client).await?), PROJECT).await,
        Verb::Delete { id } => super::deletion::project(session, &id).await,
        Verb::Quota { id, changes } => {
            let path = format!("/v1/projects/{}/quota", ids::PROJECT.find(client, &id).await?);
            if changes == QuotaChanges::default() {
                return session.print(Request::get(path), QUOTA).await;
            }
            let response = client.send(Request::get(&path)).await?;
            let request = Request::put(path, &changes.apply(&response.json::<Quota>()?.quota)?);
            session.print(Request { if_match: response.header("etag").map(str::to_owned), ..request }, QUOTA).await
        }
        Verb::Credits { id, amount, reference } => {
            let id = ids::PROJECT.find(client, &id).await?;
            let request = Request::post(format!("/v1/projects/{id}/credits"), &CreditsRequest { amount, reference });
            session.print(request, TRANSFER).await
        }
        Verb::RevokeCredits { id, amount, reference } => {
            let path = format!("/v1/projects/{}/credits/revoke", ids::PROJECT.find(client, &id).await?);
            session.print(Request::post(path, &CreditsRequest { amount, reference }), TRANSFER).await
        }
    }
}
