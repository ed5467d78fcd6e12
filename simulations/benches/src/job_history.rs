//! Appends finished jobs to the log of a stopped node, far faster than clients and agents could run them.
//!
//! The jobs run on a hub in memory, whose batches are copied to the log. Each job has one shard and succeeds.

use anyhow::{Context, Result, anyhow, ensure};
use forge_adapters::Registry;
use forge_event::{
    AgentId, AgentLost, DurationMs, EffectId, EffectStarted, Epoch, Fact, JobId, JobSubmitted, LostReason,
    ResultReceived, ResultsSigned, RetentionChanged, Run, StagePlanned, codec, signing,
};
use forge_hub::node::offline::OfflineLog;
use forge_log::Appended;
use forge_memory_hub::facts::{capabilities, joined, received_alike, request};
use forge_memory_hub::{MemoryHub, NODE};
use forge_network::Identity;
use forge_projections::Adapters;
use forge_projections::adapter::{JobProgress, NoBlobs, Plan, PlanHints};
use forge_projections::genesis::PROJECT;
use serde_json::json;
use std::path::Path;

const EPOCH: Epoch = 1;
/// The number of jobs that one batch submits. A job's facts take about 400 bytes, and must fit into a batch.
const BATCH_JOBS: usize = 250;
/// The CPUs that the emulated agent offers, which are enough for the jobs of several batches.
const CPUS: u32 = 2048;

/// What every job consists of.
struct Template {
    submitted: JobSubmitted,
    plan: Plan,
}

/// Appends `count` jobs that succeed and retire, and takes a snapshot.
///
/// # Errors
/// Fails if the log cannot be opened or rejects a fact.
pub async fn append(data: &Path, count: usize) -> Result<()> {
    let offline = OfflineLog::open(NODE, data).await?;
    let mut hub = MemoryHub::resume(&Registry, offline.lead().await?);
    let template = Template::new()?;
    let identity = Identity::generate();

    hub.request(RetentionChanged { retire_after: Some(DurationMs(0)), ..RetentionChanged::default() }.into());
    let provider = hub.provider(&format!("history-{}", hub.world.head.events));
    let agent = hub.enrol_with_key(provider, true, identity.public_key());
    hub.commit_one(joined(agent, EPOCH, CPUS, capabilities()).into());

    let mut left = count;
    while left > 0 || hub.world.jobs.count() > 0 {
        let new_count = left.min(BATCH_JOBS);
        let facts = template.next_batch(&hub, agent, &identity, new_count);
        ensure!(!facts.is_empty(), "the remaining jobs make no progress");
        hub.commit(facts)?;
        copy_batches(&mut hub, &offline).await?;
        left -= new_count;
    }
    hub.commit_one(AgentLost { agent, epoch: EPOCH, reason: LostReason::Left }.into());
    copy_batches(&mut hub, &offline).await?;
    offline.log.snapshot().await.context("taking a snapshot")?;
    offline.log.shutdown().await;
    Ok(())
}

/// Appends the hub's new batches to the node's log.
async fn copy_batches(hub: &mut MemoryHub, offline: &OfflineLog) -> Result<()> {
    let term = offline.log.role().borrow().term;
    for batch in hub.take_batches() {
        let appended = offline.log.append(term, codec::encode_batch(&batch)).await;
        ensure!(matches!(appended, Appended::Committed { .. }), "failed to append to the log: {appended:?}");
    }
    Ok(())
}

impl Template {
    fn new() -> Result<Template> {
        let body = json!({"kind": "null", "spec": {"shards": 1}, "labels": {"bench": "growth"}});
        let submitted =
            forge_api::submit::read(&body, PROJECT, &Registry).map_err(|faults| anyhow!("{faults:?}"))?.fact;
        let adapter = Registry.newest(&submitted.kind).context("the null kind is built in")?;
        let plan = adapter.plan(&JobProgress { spec: &submitted.spec, stages: &[] }, PlanHints::default(), &NoBlobs);
        let plan = plan.map_err(|fault| anyhow!("{}", fault.detail))?;
        Ok(Template { submitted, plan })
    }

    /// Returns the facts that take every unfinished job one step further, and submit and plan `new_count` more.
    fn next_batch(&self, hub: &MemoryHub, agent: AgentId, identity: &Identity, new_count: usize) -> Vec<Fact> {
        let world = &hub.world;
        let mut facts = Vec::<Fact>::new();
        let chain = &world.aggregation.chains()[agent];
        for (_, job) in world.jobs.with_effects_from(Default::default()) {
            if let Some((started, reduced)) = hub.effect(job) {
                facts.push(started.into());
                facts.push(reduced.into());
            }
        }
        if chain.unsigned_count() > 0 {
            let upto = chain.position();
            let head = chain.head;
            let signature = identity.sign(&signing::message(agent, upto, &head));
            facts.push(ResultsSigned { agent, upto, head, signature }.into());
        }
        for (position, grant) in (chain.position() + 1..).zip(world.scheduler.leases().of(agent)) {
            let received = received_alike((agent, EPOCH), (grant.job, grant.attempt), grant.shards.clone(), Vec::new());
            facts.push(ResultReceived { position, ..received }.into());
        }
        for _ in 0..new_count {
            let job = JobId(world.head.events + facts.len() as u64 + 1);
            let shards = Run { first: 0, last: 0 };
            let plan_body = self.plan.body.clone();
            facts.push(request(self.submitted.clone()));
            facts.push(EffectStarted { effect: EffectId::Plan { job, stage: 0 }, try_number: 1, node: NODE }.into());
            facts.push(StagePlanned { job, stage: 0, try_number: 1, shards, last: true, plan_body }.into());
        }
        facts
    }
}
