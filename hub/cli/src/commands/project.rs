//! `forge project …`

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, NONE, column, field, text, wide, wide_if};
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use forge_api::arguments;
use forge_api::ledger::Transfer;
use forge_api::project::{Project, Quota};
use forge_api::readable::bytes;
use forge_api::requests::{CreditsRequest, ProjectChangeRequest, ProjectRequest, QuotaRequest};
use forge_client::{Request, encode};
use reqwest::Method;
use serde::Serialize;

#[derive(Subcommand)]
pub enum Verb {
    /// List the projects visible to your API key
    List,
    /// Show a project, its quota or its retention period
    Show {
        /// Project ID or name
        id: String,
        /// Show each limit of the quota, and how much of it is used
        #[arg(long)]
        quota: bool,
        /// Show how long finished jobs and unused uploads are kept
        #[arg(long, conflicts_with = "quota")]
        settings: bool,
    },
    /// Create a project
    Create {
        /// Project name
        name: String,
        /// Maximum credits reserved for active jobs
        #[arg(long = "reserved-credits", value_name = "CREDITS")]
        quota: Option<String>,
        /// Fair-share weight relative to other projects, from 1 to 1000
        #[arg(long)]
        weight: Option<u16>,
    },
    /// Change a project's name, fair share, quota or retention, or which providers may run its jobs
    #[command(after_help = "Examples:
  forge project set ocean --weight 300
  forge project set ocean --shards 200 --reserved-credits none
  forge project set ocean --retention 30d
  forge project set ocean --allow-provider acme

An allowed provider can read the project's programs and input files. To run programs, each agent's
owner has to agree too, with `forge agent run --allow-project PROJECT`.")]
    Set {
        /// Project ID or name
        id: String,
        #[command(flatten)]
        changes: Box<Changes>,
    },
    /// Delete a project with its jobs, blobs, API keys and remaining credits
    Delete {
        /// Project ID or full name
        id: String,
    },
    /// Issue credits to a project, or take them back
    #[command(after_help = "Examples:\n  forge project credits ocean 1000 --reference invoice-12")]
    Credits {
        /// Project ID or name
        id: String,
        /// Number of credits
        amount: String,
        /// Reference to record in the ledger, e.g. an invoice number
        #[arg(long)]
        reference: Option<String>,
        /// Take back credits that the project has not spent or reserved
        #[arg(long)]
        revoke: bool,
    },
}

#[derive(Args, Default, PartialEq)]
pub struct Changes {
    /// New name
    #[arg(long)]
    name: Option<String>,
    /// Fair-share weight relative to other projects, from 1 to 1000; also applies to running jobs
    #[arg(long)]
    weight: Option<u16>,
    /// Run jobs regardless of the credit balance, and hide costs; `--unlimited=false` undoes this
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    unlimited: Option<bool>,
    /// Delete finished jobs and unused uploads after this long, e.g. 30d, or `none`
    ///
    /// Jobs and uploads that are already older than this are deleted at once. The unit `m` means minutes, and a script
    /// needs --yes for less than a day.
    #[arg(long, value_name = "DURATION")]
    retention: Option<String>,
    /// Let this provider's agents have the project's programs and files; an ID, or a name if your key can list providers
    #[arg(long, value_name = "PROVIDER")]
    allow_provider: Option<String>,
    /// Stop this provider's agents from running any of the project's jobs; their work is requeued
    #[arg(long, value_name = "PROVIDER")]
    disallow_provider: Option<String>,
    /// Let any provider that is not disallowed have the files of built-in jobs; `--any-provider=false` undoes this
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    any_provider: Option<bool>,
    #[command(flatten)]
    quota: QuotaChanges,
}

#[derive(Args, Default, PartialEq)]
#[command(next_help_heading = "Quota")]
pub struct QuotaChanges {
    /// Maximum credits reserved for active jobs, or `none`
    #[arg(long = "reserved-credits", value_name = "CREDITS")]
    credits: Option<String>,
    /// Maximum concurrently running shards, or `none`
    #[arg(long, value_name = "N")]
    shards: Option<String>,
    /// Maximum total blob size, e.g. 50GB, or `none` for the default
    #[arg(long, value_name = "SIZE")]
    blob_bytes: Option<String>,
    /// Maximum number of blobs, or `none` for the default
    #[arg(long, value_name = "N")]
    blob_count: Option<String>,
    /// Maximum hub memory for the partial results of active jobs, e.g. 256MiB, or `none` for the default
    #[arg(long, value_name = "SIZE")]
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
    /// Returns a copy of `quota` in which each limit that has an option on the command line is replaced.
    fn apply(&self, quota: &QuotaRequest) -> Result<QuotaRequest, Failure> {
        let amount = |text: &str| Ok(text.to_owned());
        Ok(QuotaRequest {
            credits: updated(&self.credits, &quota.credits, amount)?,
            shards: updated(&self.shards, &quota.shards, count)?,
            blob_bytes: updated(&self.blob_bytes, &quota.blob_bytes, size)?,
            blob_count: updated(&self.blob_count, &quota.blob_count, count)?,
            accumulator_bytes: updated(&self.accumulator_bytes, &quota.accumulator_bytes, size)?,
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

fn size(text: &str) -> Result<u64, Failure> {
    let size = arguments::value(text).as_u64().or_else(|| text.parse::<ByteSize>().ok().map(|size| size.0));
    size.ok_or_else(|| Failure::usage(format!("invalid limit `{text}`; expected a size such as 50GB, or `none`")))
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
    wide_if(field!("DISALLOWED", disallowed_providers), |project| project.disallowed_providers.is_empty()),
    wide_if(field!("ANY PROVIDER", any_provider), |project| !project.any_provider),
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
    let overridden_limits = quota.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let listed = output::join(overridden_limits, ", ", |(name, value)| match value.as_u64() {
        Some(size) if name.ends_with("_bytes") => format!("{name}={}", bytes(size)),
        _ => format!("{name}={}", text(value)),
    });
    if listed.is_empty() { NONE.into() } else { listed }
}

/// Formats `used / limit`, where either can be absent.
fn usage(used: &impl Serialize, limit: &impl Serialize) -> String {
    let limit = text(limit);
    let limit = if limit == NONE { "unlimited".into() } else { limit };
    match text(used) {
        used if used == NONE => limit,
        used => format!("{used} / {limit}"),
    }
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let client = &session.client;
    match verb {
        Verb::List => session.print_list("/v1/projects", usize::MAX, PROJECT).await,
        Verb::Show { id, settings: true, .. } => super::deletion::retention(session, &id, None).await,
        Verb::Show { id, quota: true, .. } => {
            let id = ids::PROJECT.find(client, &id).await?;
            session.print(Request::get(format!("/v1/projects/{id}/quota")), QUOTA).await
        }
        Verb::Show { id, .. } => {
            let id = ids::PROJECT.find(client, &id).await?;
            session.print(Request::get(format!("/v1/projects/{id}")), PROJECT).await
        }
        Verb::Create { name, quota, weight } => {
            session.print(Request::post("/v1/projects", &ProjectRequest { name, quota, weight }), PROJECT).await
        }
        Verb::Set { id, changes } => set(session, &id, *changes).await,
        Verb::Delete { id } => super::deletion::project(session, &id).await,
        Verb::Credits { id, amount, reference, revoke: false } => {
            let id = ids::PROJECT.find(client, &id).await?;
            let request = Request::post(format!("/v1/projects/{id}/credits"), &CreditsRequest { amount, reference });
            session.print(request, TRANSFER).await
        }
        Verb::Credits { id, amount, reference, revoke: true } => {
            let path = format!("/v1/projects/{}/credits/revoke", ids::PROJECT.find(client, &id).await?);
            session.print(Request::post(path, &CreditsRequest { amount, reference }), TRANSFER).await
        }
    }
}

/// Applies the changes one after another, and prints the outcome of each.
async fn set(session: &Session, project: &str, changes: Changes) -> CommandResult {
    if changes == Changes::default() {
        return Err(Failure::usage("nothing to change").with_fix("`forge project set --help` lists the options"));
    }
    let Changes { name, weight, unlimited, retention, allow_provider, disallow_provider, any_provider, quota } =
        changes;
    let id = ids::PROJECT.find(&session.client, project).await?;
    // Retention comes first because it asks for confirmation, and a refusal should leave everything unchanged.
    if retention.is_some() {
        super::deletion::retention(session, &id, retention).await?;
    }
    if quota != QuotaChanges::default() {
        set_quota(session, &id, &quota).await?;
    }
    if name.is_some() || weight.is_some() || unlimited.is_some() {
        let request = Request::patch(format!("/v1/projects/{id}"), &ProjectChangeRequest { name, weight, unlimited });
        session.print(request, PROJECT).await?;
    }
    for (method, provider) in [(Method::PUT, allow_provider), (Method::DELETE, disallow_provider)] {
        let Some(provider) = provider else { continue };
        let path = format!("/v1/projects/{id}/providers/{}", encode(&provider));
        session.print(Request { method, ..Request::get(path) }, PROJECT).await?;
    }
    if let Some(is_open) = any_provider {
        let method = if is_open { Method::PUT } else { Method::DELETE };
        session.print(Request { method, ..Request::get(format!("/v1/projects/{id}/any-provider")) }, PROJECT).await?;
    }
    Ok(0)
}

/// Changes some limits of a quota. Fails if somebody else changes the quota at the same time.
async fn set_quota(session: &Session, id: &str, changes: &QuotaChanges) -> CommandResult {
    let path = format!("/v1/projects/{id}/quota");
    let response = session.client.send(Request::get(&path)).await?;
    let request = Request::put(path, &changes.apply(&response.json::<Quota>()?.quota)?);
    session.print(Request { if_match: response.header("etag").map(str::to_owned), ..request }, QUOTA).await
}
