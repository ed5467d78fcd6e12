//! Appends finished jobs to the log of a stopped node, far faster than clients and agents could run them.
//!
//! It plays client, planner and agent, and the real rules derive every decision. Each job has one shard and succeeds.

use anyhow::{Context, Result, anyhow, ensure};
use forge_adapters::Registry;
use forge_event::{
    AgentEnrolled, AgentId, AgentJoined, AgentLost, Capabilities, Checks, Digest, DurationMs, EffectId, EffectStarted,
    EnrolmentCreated, Epoch, Event, Fact, JobId, JobReduced, JobSubmitted, LostReason, NodeId, ProviderCreated,
    ProviderId, RequestOrigin, ResultReceived, ResultRun, ResultsSigned, RetentionChanged, Run, StagePlanned, signing,
};
use forge_hub::node::offline::OfflineLog;
use forge_network::Identity;
use forge_projections::adapter::{JobProgress, NoBlobs, Plan, PlanHints};
use forge_projections::genesis::{ADMIN_KEY, PROJECT};
use forge_projections::{Adapters, World};
use serde_json::json;
use std::path::Path;

const NODE: NodeId = NodeId(1);
const EPOCH: Epoch = 1;
/// The number of jobs that one batch submits. A job's facts take about 400 bytes, and must fit into a batch.
const BATCH_JOBS: usize = 250;
/// The CPUs that the emulated agent offers, which are enough for the jobs of several batches.
const CPUS: u32 = 2048;

/// What every job consists of.
struct Template {
    submitted: JobSubmitted,
    plan: Plan,
    document: Vec<u8>,
}

/// Appends `count` jobs that succeed and retire, and takes a snapshot.
///
/// # Errors
/// Fails if the log cannot be opened or rejects a fact.
pub async fn append(data: &Path, count: usize) -> Result<()> {
    let offline = OfflineLog::open(NODE, data).await?;
    offline.lead().await?;
    let template = Template::new()?;
    let identity = Identity::generate();
    let commit = async |facts: Vec<Fact>| offline.commit(offline.committed.read(World::clone), facts).await;

    let settings = RetentionChanged { retire_after: Some(DurationMs(0)), ..RetentionChanged::default() };
    let provider = ProviderCreated { name: format!("history-{}", offline.committed.read(|world| world.head.events)) };
    let provider = ProviderId::from_event(commit(vec![request(provider), request(settings)]).await?);
    let public_key = identity.public_key();
    let expires_at = offline.committed.read(|world| world.at.after(DurationMs(1000)));
    let token = EnrolmentCreated::single_use(provider, true, expires_at, Digest::of(&public_key));
    let enrolment = commit(vec![request(token)]).await?;
    let enrolled = AgentEnrolled { provider, anchor: true, public_key, enrolment };
    let agent = AgentId::from_event(commit(vec![enrolled.into()]).await?);
    let capabilities = Capabilities { cpu_class: "avx2".into(), ..Capabilities::default() };
    let joined = AgentJoined {
        agent,
        node: NODE,
        epoch: EPOCH,
        cpus: CPUS,
        capabilities,
        crashed: Vec::new(),
        held: Vec::new(),
    };
    commit(vec![joined.into()]).await?;

    let mut left = count;
    while left > 0 || offline.committed.read(|world| world.jobs.count() > 0) {
        let new_count = left.min(BATCH_JOBS);
        let facts = offline.committed.read(|world| template.next_batch(world, (agent, &identity), new_count));
        ensure!(!facts.is_empty(), "the remaining jobs make no progress");
        commit(facts).await?;
        left -= new_count;
    }
    commit(vec![AgentLost { agent, epoch: EPOCH, reason: LostReason::Left }.into()]).await?;
    offline.log.snapshot().await.context("taking a snapshot")?;
    offline.log.shutdown().await;
    Ok(())
}

/// Returns the fact of an admin's request without an idempotency key.
fn request(event: impl Into<Event>) -> Fact {
    Fact { origin: Some(RequestOrigin { key: Some(ADMIN_KEY), idempotency: None, request: None }), event: event.into() }
}

impl Template {
    fn new() -> Result<Template> {
        let body = json!({"kind": "null", "spec": {"shards": 1}, "labels": {"bench": "growth"}});
        let submitted =
            forge_api::submit::read(&body, PROJECT, &Registry).map_err(|faults| anyhow!("{faults:?}"))?.fact;
        let adapter = Registry.newest(&submitted.kind).context("the null kind is built in")?;
        let plan = adapter.plan(&JobProgress { spec: &submitted.spec, stages: &[] }, PlanHints::default(), &NoBlobs);
        let plan = plan.map_err(|fault| anyhow!("{}", fault.detail))?;
        let mut accumulator =
            adapter.reducer().expect("the kind has no tasks").new_accumulator(&submitted.spec, &plan.body);
        accumulator.fold(0, &[]);
        Ok(Template { document: accumulator.finish().context("the only shard is done")?, submitted, plan })
    }

    /// Returns the facts that take every unfinished job one step further, and submit and plan `new_count` more.
    fn next_batch(&self, world: &World, (agent, identity): (AgentId, &Identity), new_count: usize) -> Vec<Fact> {
        let mut facts = Vec::<Fact>::new();
        let chain = &world.aggregation.chains()[agent];
        let started = |effect| EffectStarted { effect, try_number: 1, node: NODE }.into();
        for (_, job) in world.jobs.with_effects_from(Default::default()) {
            let digest = Digest::of(&self.document);
            let bytes = self.document.len() as u64;
            let document = Some(self.document.clone());
            facts.push(started(EffectId::Reduce { job }));
            facts.push(JobReduced { job, try_number: 1, digest, bytes, document, summary: None }.into());
        }
        if chain.unsigned_count() > 0 {
            let upto = chain.position();
            let head = chain.head;
            let signature = identity.sign(&signing::message(agent, upto, &head));
            facts.push(ResultsSigned { agent, upto, head, signature }.into());
        }
        for (position, grant) in (chain.position() + 1..).zip(world.scheduler.leases().of(agent)) {
            let results = vec![ResultRun { count: 1, digest: Digest::of(&[]), bytes: 0, inline: Some(Vec::new()) }];
            let job = grant.job;
            let attempt = grant.attempt;
            let shards = grant.shards.clone();
            let checks = Checks { bits: 0 };
            facts.push(ResultReceived { job, agent, epoch: EPOCH, attempt, shards, position, results, checks }.into());
        }
        for _ in 0..new_count {
            let job = JobId(world.head.events + facts.len() as u64 + 1);
            let shards = Run { first: 0, last: 0 };
            let plan_body = self.plan.body.clone();
            facts.push(request(self.submitted.clone()));
            facts.push(started(EffectId::Plan { job, stage: 0 }));
            facts.push(StagePlanned { job, stage: 0, try_number: 1, shards, last: true, plan_body }.into());
        }
        facts
    }
}
