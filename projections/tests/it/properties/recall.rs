//! An agent's results can be taken out of a running job; the job then ends with the document that it would have had anyway.

use super::{Act, Play, acts};
use crate::rig::Hub;
use crate::rig::fake::{self, ADAPTERS, CELLS};
use forge_event::*;
use forge_projections::adapter::{Accumulator, Adapter, FinishedStage, JobProgress, NoBlobs, Plan, PlanHints};

use proptest::prelude::*;

/// Shards of the first stage, if a job has several.
const STAGE_SHARDS: u64 = 5;

/// A job that agents work on in random order. The first agent lies.
struct Scene {
    hub: Hub,
    job: JobId,
    agents: Vec<AgentId>,
    is_resumable: bool,
    /// Shards below this number that are not of the first stage can fail: a lie made them impossible.
    impossible_below: u64,
    random: u64,
}

/// The result of an honest agent. It depends on the plan, and so on all earlier stages.
fn right_byte(plan: &[u8], shard: ShardIndex) -> u8 {
    ((shard as u8).wrapping_mul(7) ^ plan[0]) & 0x3f
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let (mut hub, project, first) = Hub::staffed();
        let provider = hub.provider();
        let agents: Vec<AgentId> = core::iter::once(first).chain((0..3).map(|_| hub.agent(provider))).collect();
        let is_resumable = seed.is_multiple_of(3);
        let mut scene = Scene { hub, job: JobId(0), agents, is_resumable, impossible_below: 0, random: seed | 1 };
        let mut submission = Hub::submission(project, 1);
        let stages = 1 + scene.random(3);
        let shards = if stages > 1 { STAGE_SHARDS } else { 1 + scene.random(40) };
        submission.spec = format!("{{\"shards\":{shards}").into_bytes();
        if stages > 1 {
            submission.spec.extend(format!(",\"stages\":{stages}").bytes());
        }
        // One accumulator for all agents, or one for each.
        if scene.random(3) == 0 {
            submission.spec.extend(*b",\"accumulator_mib\":80");
        }
        submission.spec.extend(if is_resumable { *b",\"resumable\":true}" } else { *b"                 }" });
        let spec: serde_json::Value = serde_json::from_slice(&submission.spec).unwrap();
        submission.spec = ADAPTERS.check_spec(&spec, None).unwrap().spec;
        let fact = scene.hub.asked(submission);
        scene.job = JobId::from_event(scene.hub.batch(vec![fact]).unwrap());
        scene
    }

    /// A number below `count`.
    fn random(&mut self, count: u64) -> u64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 20) % count
    }

    fn is_over(&self) -> bool {
        self.hub.leader.jobs.get(self.job).unwrap().ended.is_some()
    }

    fn result(&self, agent: AgentId, shard: ShardIndex) -> Vec<u8> {
        let lie = u8::from(agent == self.agents[0]);
        if self.is_resumable {
            return fake::part(1, CELLS - self.hub.leader.aggregation.partial_shards().cells_done(self.job, shard));
        }
        let stage = self.hub.leader.jobs.get(self.job).unwrap().stage_of(shard).unwrap();
        fake::good(right_byte(&stage.plan_body, stage.local(shard)) ^ lie)
    }

    /// Something that one of the agents does. An agent that `is_gone` does nothing.
    fn step(&mut self, is_gone: impl Fn(AgentId) -> bool) {
        let number = self.random(self.agents.len() as u64) as usize;
        let agent = self.agents[number];
        if is_gone(agent) {
            return;
        }
        let known = self.hub.leader.agents.get(agent).unwrap();
        let (is_live, position) = (known.session.is_some(), self.hub.position(agent));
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
                self.hub.checkpoint(agent, lease, cells, fake::part(1, cells))
            }
            1..8 if !leases.is_empty() => {
                let picked = self.random(leases.len() as u64) as usize;
                let LeaseId { job, shard, attempt } = leases[picked];
                let shards = Runs::one(shard);
                if (STAGE_SHARDS..self.impossible_below).contains(&shard.into()) && shard % 3 > 0 {
                    let (epoch, code) = (self.hub.epoch(agent), "bad-input".into());
                    ShardReportedFailed { job, agent, epoch, attempt, shards, code }.into()
                } else {
                    self.hub.received(agent, job, attempt, shards, self.result(agent, shard))
                }
            }
            _ => self.hub.sealed(agent, position),
        };
        self.hub.batch_of_admitted(vec![fact]);
        let ms = self.random(300);
        self.hub.pass(ms, |_| {});
    }

    /// The job's document and number of shards if all agents are honest, computed without a hub.
    fn honest_run(&self) -> (Vec<u8>, u64) {
        let spec = &self.hub.leader.jobs.get(self.job).unwrap().submitted.spec;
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
                let whole = fake::good(right_byte(&plan.body, shard));
                results.fold(shard, &if self.is_resumable { fake::part(1, CELLS) } else { whole });
            }
            done.push((plan, results));
        }
        (done.last().unwrap().1.finish().unwrap(), done.iter().map(|(plan, _)| plan.shard_count).sum())
    }
}

/// The numbers of an agent and of a job.
type Taken = (u8, u8);

/// After each turn, the results of an agent in a job may be taken back.
fn play_and_recall(batches: &[(Vec<Act>, Option<Taken>)]) {
    let mut play = Play::new();
    for (acts, taken) in batches {
        play.play(acts);
        let acted =
            taken.and_then(|(agent, job)| Some((super::pick(&play.agents, agent)?, super::pick(&play.jobs, job)?)));
        if let Some((agent, job)) = acted.filter(|(_, job)| play.hub.leader.jobs.get(*job).is_some()) {
            play.hub.recall_results(agent, job);
            play.play(&[Act::Tick(1)]);
        }
    }
    play.hub.pass(600_000, |_| {});
    play.check();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_job_ends_with_the_same_document_without_a_liar(seed in any::<u64>(), steps in 0..160u32, again_at in [0..200usize, 0..200]) {
        let mut scene = Scene::new(seed);
        let (liar, job) = (scene.agents[0], scene.job);
        for _ in 0..steps {
            scene.step(|_| false);
            // An effect may be running when the results are taken back, but the job does not end before.
            if let Some((start, outcome)) = scene.hub.effect(job) {
                let is_plan = matches!(start.effect, EffectId::Plan { .. });
                scene.hub.batch(vec![start.into()]).unwrap();
                if is_plan {
                    scene.hub.batch(vec![outcome.into()]).unwrap();
                }
            }
        }
        let epoch = scene.hub.epoch(liar);
        scene.hub.batch_of_admitted(vec![AgentLost { agent: liar, epoch, reason: LostReason::Left }.into()]);
        let before = scene.hub.leader.jobs.get(job).unwrap();
        let was_folded = before.folded_count;
        let outcome = before.running.map(|running| scene.hub.outcome(running.effect, running.try_number));
        let (first_stage, planned) = ((before.stages.len() > 1).then(|| scene.hub.accumulator(job, 0).encode()), before.shard_count);
        scene.hub.recall_results(liar, job);
        if steps % 2 == 0 && first_stage.is_some_and(|results| results != scene.hub.accumulator(job, 0).encode()) {
            scene.impossible_below = planned;
        }
        let is_changed = scene.hub.leader.jobs.get(job).unwrap().folded_count < was_folded;
        if let Some(outcome) = outcome {
            let admitted = scene.hub.batch(vec![outcome.into()]);
            prop_assert_eq!(admitted.is_err(), is_changed, "a document with results that were taken back does not count");
        }
        for step in 0..20_000 {
            if scene.is_over() {
                break;
            }
            // More results are taken back while the first ones are done again.
            if again_at.contains(&step) {
                scene.hub.recall_results(scene.agents[1 + step % 3], job);
            }
            scene.step(|agent| agent == liar);
            scene.hub.run_effect(job).unwrap();
        }
        let ended = scene.hub.leader.jobs.get(job).unwrap();
        prop_assert_eq!(ended.state.name(), "succeeded", "{:?}", ended.error);
        let document = ended.result.as_ref().and_then(|result| result.document.as_deref()).unwrap();
        let (honest, shard_count) = scene.honest_run();
        prop_assert_eq!(core::str::from_utf8(document), core::str::from_utf8(&honest));
        let short_shards = if ended.valid_stages().count() == 3 { 3 } else { 0 }; let price = u128::from(shard_count) * 1_000_000 - short_shards * 500_000;
        prop_assert_eq!(ended.charged, price, "the job pays for each shard once");
        let (world, project) = (&scene.hub.leader, ended.project());
        prop_assert_eq!((world.jobs.load(project), world.ledger.escrow(project)), Default::default());
    }

    /// `Play` checks all counters after each turn.
    #[test]
    fn counters_stay_right_when_results_are_taken_back(
        batches in proptest::collection::vec((proptest::collection::vec(acts(), 1..4), any::<Option<(u8, u8)>>()), 1..90),
    ) {
        play_and_recall(&batches);
    }
}

#[test]
fn many_shards_are_queued_again_in_portions() {
    const SHARDS: u64 = 2400;
    let (mut hub, project, first) = Hub::staffed();
    hub.issue(project, u128::from(SHARDS) * 2_000_000);
    let provider = hub.provider();
    let agents = [first, hub.agent(provider)];
    let fact = hub.asked(Hub::submission(project, SHARDS));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    for agent in agents {
        let joined = hub.joined(agent, NodeId(1), 2, Hub::capabilities());
        hub.batch(vec![joined]).unwrap();
    }
    let seal = |hub: &mut Hub| {
        let seals = agents.iter().map(|agent| hub.sealed(*agent, hub.position(*agent))).collect();
        hub.batch_of_admitted(seals);
    };
    let job_of = |hub: &Hub| hub.leader.jobs.get(job).unwrap().clone();
    // Both deliver one shard at a time, so that each gets every second one.
    while job_of(&hub).accepted_count < SHARDS - 50 {
        for _ in 0..40 {
            let next = |agent| hub.leases(agent).first().map(|lease| (agent, *lease));
            let result = |(agent, lease): (AgentId, LeaseId)| {
                hub.received(agent, job, lease.attempt, Runs::one(lease.shard), fake::good(3))
            };
            let facts = agents.into_iter().filter_map(next).map(result).collect();
            hub.batch(facts).unwrap();
        }
        seal(&mut hub);
    }
    let before = job_of(&hub);
    hub.recall_results(first, job);
    let after = job_of(&hub);
    assert!(before.folded_count - after.folded_count > 1030, "{} {}", before.folded_count, after.folded_count);
    assert!(after.accepted_count > after.folded_count, "some wait for the next portion");
    for _ in 0..4000 {
        let leases =
            agents.into_iter().flat_map(|agent| hub.leases(agent).into_iter().map(move |lease| (agent, lease)));
        let results = leases.map(|(agent, l)| hub.received(agent, job, l.attempt, Runs::one(l.shard), fake::good(3)));
        let results = results.collect();
        hub.batch_of_admitted(results);
        seal(&mut hub);
        hub.run_effect(job).unwrap();
        if job_of(&hub).ended.is_some() {
            break;
        }
    }
    let ended = job_of(&hub);
    assert_eq!((ended.state.name(), ended.folded_count, ended.accepted_count), ("succeeded", SHARDS, SHARDS));
}

#[test]
fn a_job_fails_before_its_attempts_run_out_of_numbers() {
    let (mut hub, project, agent) = Hub::staffed();
    let fact = hub.asked(Hub::submission(project, 1));
    let job = JobId::from_event(hub.batch(vec![fact]).unwrap());
    hub.run_effect(job).unwrap();
    // Jump to the attempt number that tens of thousands of recalls would have reached.
    let (attempt, deadline) = (AttemptNumber::MAX, hub.now.after(DurationMs(1_000)));
    let joined = hub.joined(agent, NodeId(1), 1, Hub::capabilities()).event;
    let assigned = ShardAssigned { job, agent, epoch: 1, shards: Runs::one(0), attempt, role: Role::Work, deadline };
    for world in [&mut hub.leader, &mut hub.follower] {
        world.apply(None, &joined, &ADAPTERS);
        world.apply(None, &assigned.clone().into(), &ADAPTERS);
    }
    hub.batch(vec![hub.received(agent, job, attempt, Runs::one(0), fake::good(3))]).unwrap();
    hub.batch(vec![hub.sealed(agent, 1)]).unwrap();
    hub.recall_results(agent, job);
    let error = hub.leader.jobs.get(job).unwrap().error.clone();
    assert_eq!(error.map(|error| error.code).as_deref(), Some("attempts-exhausted"));
}
