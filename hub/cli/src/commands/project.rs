//! `forge project …`

use super::{CommandResult, Session};
use crate::client::Request;
use crate::fail::Failure;
use crate::ids;
use crate::output::{self, column, fields, text, wide};
use clap::Subcommand;
use forge_api::arguments;
use forge_api::readable::bytes;
use serde_json::{Value, json};

#[derive(Subcommand)]
pub enum Verb {
    /// List the projects of this API key
    List,
    /// Show a project
    Show { id: String },
    /// Create a project
    Create {
        name: String,
        /// Limit of credits reserved for running jobs
        #[arg(long)]
        quota: Option<String>,
        /// Share of the agents relative to other projects, 1 to 1000
        #[arg(long)]
        weight: Option<u16>,
    },
    /// Show or set a project's limits
    #[command(
        after_help = "Examples:\n  forge project quota p7\n  forge project quota p7 --shards 200 --credits 500\n  \
                            forge project quota p7 --shards none"
    )]
    Quota {
        id: String,
        /// Credits reserved for running jobs, or `none`
        #[arg(long)]
        credits: Option<String>,
        /// Shards that run at the same time, or `none`
        #[arg(long)]
        shards: Option<String>,
        /// Bytes in blobs, e.g. 1e9, or `none` for the hub's default
        #[arg(long)]
        blob_bytes: Option<String>,
        /// Number of blobs, or `none` for the hub's default
        #[arg(long)]
        blob_count: Option<String>,
        /// Memory for the accumulators of open jobs in bytes, or `none` for the hub's default
        #[arg(long)]
        vmem_bytes: Option<String>,
        /// Uploads at once on each node, or `none` for the hub's default
        #[arg(long)]
        uploads: Option<String>,
        /// Credits that jobs may reserve a day (UTC), or `none`
        #[arg(long)]
        credits_per_day: Option<String>,
        /// Jobs submitted a minute, or `none`
        #[arg(long)]
        submissions_per_minute: Option<String>,
    },
    /// Issue credits to a project
    #[command(after_help = "Examples:\n  forge project credits p7 1000 --reference invoice-12")]
    Credits {
        id: String,
        amount: String,
        #[arg(long)]
        reference: Option<String>,
    },
}

const FIELDS: &[output::Column] = &[
    fields("ID NAME AVAILABLE ESCROW"),
    column("QUOTA", quota_of),
    fields("WEIGHT"),
    // For the partial results of open jobs, which every node holds.
    column("MEMORY", |p| format!("{} of {}", size(&p["vmem"]["charged_bytes"]), size(&p["vmem"]["budget_bytes"]))),
    wide("MEMORY USED", |p| size(&p["vmem"]["used_bytes"])),
];

fn size(count: &Value) -> String {
    count.as_u64().map_or_else(|| text(count), bytes)
}

/// The project's own limits; `—` if there are none.
fn quota_of(project: &Value) -> String {
    let set = |(name, value): (&String, &Value)| (!value.is_null()).then(|| format!("{name} {}", text(value)));
    let set: Vec<String> = project["quota_overrides"].as_object().into_iter().flatten().filter_map(set).collect();
    if set.is_empty() { text(&project["quota"]) } else { set.join(", ") }
}

/// How much of a limit is used.
fn limit(quota: &Value, field: &str) -> String {
    let limit = Some(&quota["limits"][field]).filter(|limit| !limit.is_null()).map_or("no limit".into(), text);
    match &quota["used"][field] {
        Value::Null => limit,
        used => format!("{} of {limit}", text(used)),
    }
}

const QUOTA: &[output::Column] = &[
    fields("PROJECT"),
    column("CREDITS", |q| limit(q, "credits")),
    column("SHARDS", |q| limit(q, "shards")),
    column("BLOB BYTES", |q| limit(q, "blob_bytes")),
    column("BLOBS", |q| limit(q, "blob_count")),
    column("MEMORY BYTES", |q| limit(q, "vmem_bytes")),
    column("UPLOADS A NODE", |q| text(&q["limits"]["uploads"])),
    column("CREDITS TODAY", |q| limit(q, "credits_per_day")),
    column("JOBS THIS MINUTE", |q| limit(q, "submissions_per_minute")),
];

/// Reads a project's quota and applies the given changes.
async fn quota(session: &Session, id: &str, changes: [(&str, Option<String>); 8]) -> Result<Value, Failure> {
    let client = &session.client;
    let path = format!("/v1/projects/{}/quota", ids::PROJECT.find(client, id).await?);
    let read = client.send(Request::get(path.as_str())).await?;
    let known = read.json()?;
    let mut body = known["quota"].clone();
    for (field, change) in &changes {
        let Some(change) = change else { continue };
        // The hub rejects wrong values and names the field. Credits are text.
        body[field] = match (change.as_str(), arguments::value(change)) {
            ("none", _) => Value::Null,
            (_, number @ Value::Number(_)) if !field.starts_with("credits") => number,
            (word, _) => word.into(),
        };
    }
    if changes.iter().all(|(_, change)| change.is_none()) {
        return Ok(known);
    }
    let if_match = read.header("etag").map(str::to_owned);
    client.json(Request { if_match, ..Request::put(path, body) }).await
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    let (client, format) = (&session.client, session.global.output);
    match verb {
        Verb::List => output::list(format, &client.all("/v1/projects").await?, FIELDS),
        Verb::Show { id } => {
            let id = ids::PROJECT.find(client, &id).await?;
            output::object(format, &client.json(Request::get(format!("/v1/projects/{id}"))).await?, FIELDS)
        }
        Verb::Create { name, quota, weight } => {
            let mut body = json!({"name": name});
            if let Some(quota) = quota {
                body["quota"] = quota.into();
            }
            if let Some(weight) = weight {
                body["weight"] = weight.into();
            }
            output::object(format, &client.json(Request::post("/v1/projects", body)).await?, FIELDS);
        }
        Verb::Quota {
            id,
            credits,
            shards,
            blob_bytes,
            blob_count,
            vmem_bytes,
            uploads,
            credits_per_day,
            submissions_per_minute,
        } => {
            let changes = [
                ("credits", credits),
                ("shards", shards),
                ("blob_bytes", blob_bytes),
                ("blob_count", blob_count),
                ("vmem_bytes", vmem_bytes),
                ("uploads", uploads),
                ("credits_per_day", credits_per_day),
                ("submissions_per_minute", submissions_per_minute),
            ];
            output::object(format, &quota(session, &id, changes).await?, QUOTA);
        }
        Verb::Credits { id, amount, reference } => {
            let id = ids::PROJECT.find(client, &id).await?;
            let mut body = json!({"amount": amount});
            if let Some(reference) = reference {
                body["reference"] = reference.into();
            }
            let request = Request::post(format!("/v1/projects/{id}/credits"), body);
            output::object(format, &client.json(request).await?, &[fields("transfer amount")]);
        }
    }
    Ok(0)
}
