//! `forge audit job`.

use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, VERIFICATION};
use crate::terminal::output::{self, Column, Format, NONE, column, field, wide_if};
use forge_api::audit::{AuditedShard, JobAudit, ProviderPayment};
use forge_api::page::LIMIT_MAX;
use forge_api::readable::{counted, grouped};
use forge_client::path;

/// How many shards a table shows without `-o wide`.
const SHOWN_MAX: usize = 50;

const PAYMENTS: &[Column<ProviderPayment>] = &[
    column("PROVIDER", |paid| named(paid.name.as_ref(), &paid.provider)),
    column("AGENTS", |paid| listed(&paid.agents)),
    column("RESULTS", |paid| grouped(paid.results)),
    field!("EARNED", earned),
];

const SHARDS: &[Column<AuditedShard>] = &[
    field!("ID", id),
    field!("COMPUTED BY", computed_by),
    column("CHECKED BY", |shard| listed(&shard.checked_by)),
    wide_if(column("WRONG", |shard| listed(&shard.wrong)), |shard| shard.wrong.is_empty()),
];

fn named(name: Option<&String>, id: &str) -> String {
    name.map_or_else(|| id.to_owned(), |name| format!("{name} ({id})"))
}

fn listed(agents: &[String]) -> String {
    if agents.is_empty() { NONE.into() } else { agents.join(" ") }
}

/// Prints a finished job's report. The exit code says whether its results have been recalled.
pub async fn run(session: &Session, id: &str) -> CommandResult {
    let format = session.global.format;
    let id = ids::JOB.find(&session.client, id).await?;
    let limit = if format == Format::Table { SHOWN_MAX } else { LIMIT_MAX };
    let first_page = path(&format!("/v1/jobs/{id}/audit"), &[("limit", Some(limit.to_string()))]);
    let mut audit: JobAudit = session.client.get(&first_page).await?;
    while format != Format::Table && audit.next_page_token.is_some() {
        let page: JobAudit = session.client.get(&path(&first_page, &[("page_token", audit.next_page_token)])).await?;
        audit.shards.extend(page.shards);
        audit.next_page_token = page.next_page_token;
    }
    if matches!(format, Format::Table | Format::Wide) {
        output::lines(&summary(&audit));
        if !audit.payments.is_empty() {
            output::out("\n");
            output::list(format, &audit, &audit.payments, PAYMENTS);
        }
        output::out("\n");
    }
    output::list(format, &audit, &audit.shards, SHARDS);
    if audit.next_page_token.is_some() {
        output::hint(
            format,
            &format!("these are the first {SHOWN_MAX} of {}; add `-o wide` for all", grouped(audit.total)),
        );
    }
    Ok(if audit.recall.is_some() { VERIFICATION } else { 0 })
}

fn summary(audit: &JobAudit) -> Vec<(&'static str, String)> {
    let total = counted(audit.total, if forge_tasks::has_tasks(&audit.kind) { "task" } else { "shard" });
    let submitter = audit.submitter.as_deref().unwrap_or("no user");
    let key = audit.key.as_deref().unwrap_or(NONE);
    let lines = [
        ("job", Some(format!("{}, of kind {}", named(audit.name.as_ref(), &audit.job), audit.kind))),
        ("project", Some(named(audit.project_name.as_ref(), &audit.project))),
        ("submitted", Some(format!("{} by {submitter}, with the API key {key}", audit.created_at))),
        ("spec", Some(audit.spec_line())),
        ("ended", Some(format!("{} as {}", audit.ended_at, audit.state))),
        ("figure", audit.figure.clone()),
        ("result", audit.result.clone()),
        ("recalled", audit.recall.as_ref().map(|recall| format!("✗ {recall}"))),
        ("confirmed", Some(format!("{} of {total}", grouped(audit.confirmed)))),
        ("cost", Some(format!("{} credits, including the hub's share", audit.cost))),
        ("not covered", Some(audit.not_covered.join("\n")).filter(|text| !text.is_empty())),
    ];
    lines.into_iter().filter_map(|(label, text)| Some((label, text?))).collect()
}
