//! Builds the report that traces a finished job's result to the people, machines and payments behind it.

use super::history::{History, IndexKey, Search, history_problem};
use super::{FoundJob, JobSnapshot};
use crate::bodies;
use crate::requester::Requester;
use forge_api::audit::{AuditedShard, JobAudit, ProviderPayment};
use forge_api::page::Page;
use forge_api::readable::{counted, grouped};
use forge_api::receipt::JobFacts;
use forge_api::shard::Shard;
use forge_api::text::signed_credits;
use forge_api::{Code, Problem};
use forge_event::{AgentId, Event, EventIndex, PaidResults, ProviderId};
use forge_projections::ledger::{Account, Payments};
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};

/// Returns a job's report without its shards and payments.
///
/// # Errors
/// 409 if the job has not finished, or 410 if any of its events have been pruned.
pub fn summary(found: FoundJob<'_>) -> Result<JobAudit, Problem> {
    let Some(facts) = bodies::receipt::job_facts(found.id, found.record, found.world) else {
        let detail = format!("job {} is {}, and has a report only once it has finished", found.id, found.record.state);
        return Err(Problem::new(Code::NotFinished, detail));
    };
    let pruned = found.hub.log().pruned();
    if found.id.0 <= pruned.0 {
        let detail = format!("job {} has no report here, because its events have been pruned", found.id);
        let fix = "ask the operator for the export that contains the job, and open it with `forge audit serve`";
        return Err(Problem::new(Code::HistoryPruned, detail).with("pruned_index", pruned.0).with_fix(fix));
    }
    let job = found.detailed();
    Ok(JobAudit {
        not_covered: not_covered(found, &facts, job.progress.total),
        job: job.id,
        name: job.name,
        kind: job.kind,
        project: job.project,
        project_name: job.project_name,
        submitter: job.owner,
        key: found.record.by.key.map(|key| key.to_string()),
        request: facts.request,
        created_at: facts.created_at,
        ended_at: facts.ended_at,
        state: job.state,
        result: job.result.as_ref().map(|result| result.digest.clone()),
        figure: job.result.and_then(|result| result.summary),
        recall: job.recall.map(|recall| recall.detail),
        total: job.progress.total,
        confirmed: facts.confirmed,
        cost: job.credits.spent,
        payments: Vec::new(),
        shards: Vec::new(),
        next_page_token: None,
    })
}

/// Lists what a replay of the log does not establish about a job.
fn not_covered(FoundJob { id, record, world, hub, .. }: FoundJob<'_>, facts: &JobFacts, total: u64) -> Vec<String> {
    let mut gaps = Vec::new();
    let noun = if record.has_tasks() { "task" } else { "shard" };
    if let unconfirmed @ 1.. = total.saturating_sub(facts.confirmed) {
        let total = counted(total, noun);
        gaps.push(format!("no second machine has confirmed {} of {total}", grouped(unconfirmed)));
    }
    gaps.push(format!("a replay runs no {noun} again, so it misses a plausible wrong result that no check has caught"));
    if record.has_tasks()
        || !record.submitted.inputs.is_empty()
        || record.result.as_ref().is_some_and(|result| result.document.is_none())
    {
        gaps.push(
            "the log has only the digests of the job's files, so a replay neither reads them nor rebuilds the result"
                .into(),
        );
    }
    gaps.extend(facts.caveats());
    if world.has_earlier_format() || hub.log().handovers().iter().any(|handover| id.0 <= handover.last().0) {
        gaps.push(
            "decisions that an earlier release has made for the job need its program; `forge audit verify` names it"
                .into(),
        );
    }
    gaps
}

/// Adds a page of a job's shards to its report.
pub fn add_shards(audit: &mut JobAudit, page: Page<Shard>) {
    let describe = |shard: &Shard| AuditedShard {
        id: shard.id.clone(),
        computed_by: shard.accepted_attempt().map(|attempt| attempt.agent.clone()),
        checked_by: shard.checks().map(|attempt| attempt.agent.clone()).collect(),
        wrong: shard.attempts.iter().filter(|attempt| attempt.wrong).map(|attempt| attempt.agent.clone()).collect(),
    };
    audit.shards = page.data.iter().map(describe).collect();
    audit.next_page_token = page.next_page_token;
}

/// What one provider has earned with a job so far.
#[derive(Default)]
struct Earnings {
    agents: BTreeSet<AgentId>,
    result_count: u64,
    amount: i128,
}

/// Adds up what each provider has earned with a job, from the job's events.
///
/// # Errors
/// If the log cannot be read.
pub async fn payments(
    requester: &Requester,
    history: &History,
    snapshot: &JobSnapshot,
    shows_names: bool,
) -> Result<Vec<ProviderPayment>, Problem> {
    let FoundJob { id, record, world, .. } = snapshot.get();
    let _permit = requester.budget.admit_scan(Some(record.project()), requester.user).await;
    let mut batches = history.read(EventIndex(id.0 - 1), Search::default().and([IndexKey::Job(id)]));
    let mut payments = Payments::default();
    let mut earnings: BTreeMap<ProviderId, Earnings> = BTreeMap::new();
    let count = |results: &[PaidResults]| results.iter().map(|paid| paid.shards.count()).sum::<u64>();
    while let Some(read) = batches.next().await {
        let batch = read.map_err(|error| history_problem(&error))?.batch;
        for (index, event) in
            batch.events().filter(|(index, event)| event.job() == Some(id) && *index <= record.updated)
        {
            if let Event::CreditAccrued(e) = event {
                let own = earnings.entry(e.provider).or_default();
                own.agents.extend(e.results.iter().map(|paid| paid.agent));
                own.result_count += count(&e.results);
            }
            for entry in payments.entries(index, event, &world.ledger) {
                let Account::ProviderHeld(provider) = entry.account else { continue };
                let own = earnings.entry(provider).or_default();
                own.amount += entry.amount;
                if let Event::CreditVoided(e) = event {
                    own.result_count -= count(&e.results);
                }
            }
        }
        if batch.last() >= record.updated {
            break;
        }
        // Avoid starving other requests on this thread.
        tokio::task::yield_now().await;
    }
    let describe = |(provider, own): (ProviderId, Earnings)| ProviderPayment {
        provider: provider.to_string(),
        name: world.agents.provider(provider).filter(|_| shows_names).map(|provider| provider.name.clone()),
        agents: own.agents.iter().map(AgentId::to_string).collect(),
        results: own.result_count,
        earned: signed_credits(own.amount),
    };
    Ok(earnings.into_iter().map(describe).collect())
}
