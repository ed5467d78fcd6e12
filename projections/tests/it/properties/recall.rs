//! Tests that recalling an agent's results from a running job does not change the job's final result.

use super::{Action, Driver, actions};
use crate::harness::Hub;
use crate::harness::fake::{self, ADAPTERS, CELLS};
use forge_event::{
    AgentId, AgentLost, AttemptNumber, DurationMs, EffectId, Failure, FailureCode, JobId, LeaseId, LostReason, NodeId,
    Role, Runs, ShardAssigned, ShardIndex, ShardReportedFailed,
};
use forge_projections::adapter::{Accumulator, Adapter, FinishedStage, JobProgress, NoBlobs, Plan, PlanHints, Reducer};

use proptest::prelude::*;

/// Number of shards in the first stage of a multi-stage job.
const STAGE_SHARDS: u64 = 5;

/// A job that agents work on in random order. The first agent is dishonest.
struct Fixture {
    hub: Hub,
    job: JobId,
    agents: Vec<AgentId>,
    is_resumable: bool,
    /// Later-stage shards below this index may fail, because they were planned from a wrong result.
    impossible_below: u64,
    random: u64,
}

/// Returns an honest agent's result. It depends on the plan, and therefore on all earlier stages.
fn honest_byte(plan: &[u8], shard: ShardIndex) -> u8 {
    ((shard as u8).wrapping_mul(7) ^ plan[0]) & 0x3f
}

impl Fixture {
    fn new(seed: u64) -> Fixture {
        let (mut hub, project, first) = Hub::with_project_and_agent();
        let provider = hub.provider();
        let agents: Vec<AgentId> = core::iter::once(first).chain((0..3).map(|_| hub.agent(provider))).collect();
        let is_resumable = seed.is_multiple_of(3);
        let mut fixture = Fixture { hub, job: JobId(0), agents, is_resumable, impossible_below: 0, random: seed | 1 };
        let mut submission = Hub::submission(project, 1);
        let stages = 1 + fixture.random(3);
        let shards = if stages > 1 { STAGE_SHARDS } else { 1 + fixture.random(40) };
        submission.spec = format!("{{\"shards\":{shards}").into_bytes();
        if stages > 1 {
            submission.spec.extend(format!(",\"stages\":{stages}").bytes());
        }
        // Give a third of the jobs an accumulator that is too large to be partitioned by agent, so that recalls are
        // tested both with and without partitions.
        if fixture.random(3) == 0 {
            submission.spec.extend(*b",\"accumulator_mib\":80");
        }
        submission.spec.extend(if is_resumable { *b",\"resumable\":true}" } else { *b"                 }" });
        let spec: serde_json::Value = serde_json::from_slice(&submission.spec).unwrap();
        submission.spec = ADAPTERS.check_spec(&spec, None).unwrap().spec;
        let fact = fixture.hub.api_fact(submission);
        fixture.job = JobId::from_event(fixture.hub.batch(vec![fact]).unwrap());
        fixture
    }

    /// Returns a pseudorandom number in `0..count`.
    fn random(&mut self, count: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 20) % count
    }

    fn is_finished(&self) -> bool {
        self.hub.leader.world.jobs.get(self.job).unwrap().ended.is_some()
    }

    fn result(&self, agent: AgentId, shard: ShardIndex) -> Vec<u8> {
        let corruption = u8::from(agent == self.agents[0]);
        if self.is_resumable {
            return fake::partial(
                1,
                CELLS - self.hub.leader.world.aggregation.partial_shards().cells_done(self.job, shard),
            );
        }
        let stage = self.hub.leader.world.jobs.get(self.job).unwrap().stage_of(shard).unwrap();
        fake::good(honest_byte(&stage.plan_body, stage.local(shard)) ^ corruption)
    }

    /// Has a random agent perform a random action, unless `is_gone` returns true for it.
    fn step(&mut self, is_gone: impl Fn(AgentId) -> bool) {
        let number = self.random(self.agents.len() as u64) as usize;
        let agent = self.agents[number];
        if is_gone(agent) {
            return;
        }
        let known = self.hub.leader.world.agents.get(agent).unwrap();
        let is_live = known.session.is_some();
        let position = self.hub.leader.position(agent);
        let leases = self.hub.leases(agent);
        let fact = match self.random(12) {
            _ if !is_live => self.hub.joined(agent, NodeId(1), 3, Hub::capabilities()),
            0 => {
                let epoch = self.hub.epoch(agent);
                AgentLost { agent, epoch, reason: LostReason::Left }.into()
            }
            1..3 if self.is_resumable && !leases.is_empty() => {
                let picked = self.random(leases.len() as u64) as usize;
                let lease = leases[picked];
                let cells = 1 + self.random(CELLS);
                self.hub.checkpoint(agent, lease, cells, fake::partial(1, cells))
            }
            1..8 if !leases.is_empty() => {
                let picked = self.random(leases.len() as u64) as usize;
                let LeaseId { job, shard, attempt } = leases[picked];
                let shards = Runs::one(shard);
                if (STAGE_SHARDS..self.impossible_below).contains(&shard.into()) && shard % 3 > 0 {
                    let epoch = self.hub.epoch(agent);
                    let code = FailureCode::BadInput;
                    ShardReportedFailed { job, agent, epoch, attempt, shards, code, never_started: false }.into()
                } else {
                    self.hub.received(agent, job, attempt, shards, self.result(agent, shard))
                }
            }
            _ => self.hub.signed(agent, position),
        };
        self.hub.batch_of_admitted(vec![fact]);
        let ms = self.random(300);
        self.hub.advance(ms, |_| {});
    }

    /// Computes the result document and shard count of an all-honest run, without using a hub.
    fn honest_run(&self) -> (Vec<u8>, u64) {
        let spec = &self.hub.leader.world.jobs.get(self.job).unwrap().submitted.spec;
        let mut done: Vec<(Plan, Box<dyn Accumulator>)> = Vec::new();
        while done.last().is_none_or(|(plan, _)| !plan.last) {
            let stages = done.iter().map(|(plan, results)| FinishedStage {
                plan: &plan.body,
                shard_count: plan.shard_count,
                accumulator: results.as_ref(),
            });
            let past = JobProgress { spec, stages: &stages.collect::<Vec<_>>() };
            let plan = ADAPTERS.plan(&past, PlanHints::default(), &NoBlobs).unwrap();
            let mut results = ADAPTERS.new_accumulator(spec, &plan.body);
            for shard in 0..plan.shard_count as u32 {
                let whole = fake::good(honest_byte(&plan.body, shard));
                results.fold(shard, &if self.is_resumable { fake::partial(1, CELLS) } else { whole });
            }
            done.push((plan, results));
        }
        (done.last().unwrap().1.finish().unwrap(), done.iter().map(|(plan, _)| plan.shard_count).sum())
    }
}

/// The indices of an agent and of the job to recall its results from.
type Recall = (u8, u8);

/// Runs each batch, optionally followed by a recall.
fn run_with_recalls(batches: &[(Vec<Action>, Option<Recall>)]) {
    let mut driver = Driver::new();
    for (actions, recall) in batches {
        driver.run(actions);
        let target = recall
            .and_then(|(agent, job)| Some((super::pick(&driver.agents, agent)?, super::pick(&driver.jobs, job)?)));
        if let Some((agent, job)) = target.filter(|(_, job)| driver.hub.leader.world.jobs.get(*job).is_some()) {
            driver.hub.recall_results(agent, job);
            driver.run(&[Action::Tick(1)]);
        }
    }
    driver.hub.advance(600_000, |_| {});
    driver.check();
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: if forge_test_support::is_full() { 256 } else { 48 },
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn recalling_a_dishonest_agent_yields_the_honest_result(seed in any::<u64>(), steps in 0..160u32, recall_steps in [0..200usize, 0..200]) {
        let mut fixture = Fixture::new(seed);
        let dishonest = fixture.agents[0];
        let job = fixture.job;
        for _ in 0..steps {
            fixture.step(|_| false);
            // Leave the reduce effect running, so that the job cannot finish before the recall.
            if let Some((start, outcome)) = fixture.hub.leader.effect(job) {
                let is_plan = matches!(start.effect, EffectId::Plan { .. });
                fixture.hub.batch(vec![start.into()]).unwrap();
                if is_plan {
                    fixture.hub.batch(vec![outcome.into()]).unwrap();
                }
            }
        }
        let epoch = fixture.hub.epoch(dishonest);
        fixture.hub.batch_of_admitted(vec![AgentLost { agent: dishonest, epoch, reason: LostReason::Left }.into()]);
        let before = fixture.hub.leader.world.jobs.get(job).unwrap();
        let was_folded = before.folded_count;
        let outcome = before.running.map(|running| fixture.hub.leader.outcome(running.effect, running.try_number));
        let first_stage =
            if before.stages.len() > 1 { Some(fixture.hub.leader.accumulator(job, 0).encode()) } else { None };
        let planned = before.shard_count;
        fixture.hub.recall_results(dishonest, job);
        if steps % 2 == 0
            && first_stage.is_some_and(|results| results != fixture.hub.leader.accumulator(job, 0).encode())
        {
            fixture.impossible_below = planned;
        }
        let is_changed = fixture.hub.leader.world.jobs.get(job).unwrap().folded_count < was_folded;
        if let Some(outcome) = outcome {
            let admitted = fixture.hub.batch(vec![outcome.into()]);
            prop_assert_eq!(admitted.is_err(), is_changed, "a document built from recalled results should be rejected");
        }
        for step in 0..20_000 {
            if fixture.is_finished() {
                break;
            }
            // Recall more results while the first ones are being recomputed.
            if recall_steps.contains(&step) {
                fixture.hub.recall_results(fixture.agents[1 + step % 3], job);
            }
            fixture.step(|agent| agent == dishonest);
            fixture.hub.run_effect(job).unwrap();
        }
        let ended = fixture.hub.leader.world.jobs.get(job).unwrap();
        prop_assert_eq!(ended.state.name(), "succeeded", "{:?}", ended.error);
        let document = ended.result.as_ref().and_then(|result| result.document.as_deref()).unwrap();
        let (honest, shard_count) = fixture.honest_run();
        prop_assert_eq!(core::str::from_utf8(document), core::str::from_utf8(&honest));
        let short_shards = if ended.valid_stages().count() == 3 { 3 } else { 0 };
        let price = u128::from(shard_count) * 1_000_000 - short_shards * 500_000;
        // Payments for a discarded stage count towards its replacement. If they cover part of a shard, the rest of it
        // is free, so each discarded stage can lower the total by just under one shard's price (1 credit).
        let waived_max = ended.stages.iter().filter(|stage| stage.discarded).count() as u128 * 999_999;
        let expected = price.saturating_sub(waived_max)..=price;
        prop_assert!(expected.contains(&ended.charged), "{} was charged for shards worth {price}", ended.charged);
        let world = &fixture.hub.leader.world;
        let project = ended.project();
        prop_assert_eq!((world.jobs.load(project), world.ledger.escrow(project)), Default::default());
    }

    /// `Driver` checks all counters after every batch.
    #[test]
    fn counters_stay_consistent_across_recalls(
        batches in proptest::collection::vec((proptest::collection::vec(actions(), 1..4), any::<Option<(u8, u8)>>()), 1..90),
    ) {
        run_with_recalls(&batches);
    }
}

#[test]
fn large_recall_is_requeued_in_chunks() {
    const SHARDS: u64 = 2400;
    let (mut hub, project, first) = Hub::with_project_and_agent();
    hub.issue(project, u128::from(SHARDS) * 2_000_000);
    let provider = hub.provider();
    let agents = [first, hub.agent(provider)];
    let fact = hub.api_fact(Hub::submission(project, SHARDS));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    for agent in agents {
        let joined = hub.joined(agent, NodeId(1), 2, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
    }
    let sign = |hub: &mut Hub| {
        let signatures = agents.iter().map(|agent| hub.signed(*agent, hub.leader.position(*agent))).collect();
        hub.batch_of_admitted(signatures);
    };
    let job_of = |hub: &Hub| hub.leader.world.jobs.get(job).unwrap().clone();
    // Each agent delivers one shard at a time, so their shards interleave.
    while job_of(&hub).accepted_count < SHARDS - 50 {
        for _ in 0..40 {
            let next = |agent| hub.leases(agent).first().map(|lease| (agent, *lease));
            let result = |(agent, lease): (AgentId, LeaseId)| {
                hub.received(agent, job, lease.attempt, Runs::one(lease.shard), fake::good(3))
            };
            let facts = agents.into_iter().filter_map(next).map(result).collect();
            hub.batch(facts).unwrap();
        }
        sign(&mut hub);
    }
    let before = job_of(&hub);
    hub.recall_results(first, job);
    let after = job_of(&hub);
    assert!(before.folded_count - after.folded_count > 1030, "{} {}", before.folded_count, after.folded_count);
    assert!(after.accepted_count > after.folded_count, "some shards should be waiting for the next chunk");
    for _ in 0..4000 {
        let leases =
            agents.into_iter().flat_map(|agent| hub.leases(agent).into_iter().map(move |lease| (agent, lease)));
        let results = leases.map(|(agent, l)| hub.received(agent, job, l.attempt, Runs::one(l.shard), fake::good(3)));
        let results = results.collect();
        hub.batch_of_admitted(results);
        sign(&mut hub);
        hub.run_effect(job).unwrap();
        if job_of(&hub).ended.is_some() {
            break;
        }
    }
    let ended = job_of(&hub);
    assert_eq!((ended.state.name(), ended.folded_count, ended.accepted_count), ("succeeded", SHARDS, SHARDS));
}

#[test]
fn job_fails_before_the_attempt_number_overflows() {
    let (mut hub, project, agent) = Hub::with_project_and_agent();
    let fact = hub.api_fact(Hub::submission(project, 1));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    // Jump to the attempt number that tens of thousands of recalls would have reached.
    let attempt = AttemptNumber::MAX;
    let deadline = hub.now.after(DurationMs(1_000));
    let joined = hub.joined(agent, NodeId(1), 1, Hub::capabilities()).event;
    let assigned = ShardAssigned {
        job,
        agent,
        epoch: 1,
        shards: Runs::one(0),
        attempt,
        role: Role::Work,
        deadline,
        batch_size: 1,
    };
    for world in [&mut hub.leader.world, &mut hub.follower] {
        world.apply(None, &joined, &ADAPTERS);
        world.apply(None, &assigned.clone().into(), &ADAPTERS);
    }
    hub.batch(vec![hub.received(agent, job, attempt, Runs::one(0), fake::good(3))]).unwrap();
    hub.batch(vec![hub.signed(agent, 1)]).unwrap();
    hub.recall_results(agent, job);
    let error = hub.leader.world.jobs.get(job).unwrap().error.clone();
    assert_eq!(error, Some(Failure::TooManyRecalls));
}
