//! The agents and the client of one run.

use super::oracle::Oracle;
use super::{Shape, Tally};
use crate::marked::{self, Marked};
use crate::rng::SimRng;
use crate::{START_MS, setup};
use forge_event::{
    AgentId, AgentLost, DurationMs, Epoch, Event, Fact, JobId, LeaseId, LostReason, ShardIndex, Timestamp, Verify,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::{capabilities, joined, received, request, submission};
use forge_projections::explain::{Audience, Explainer};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

const TICK: DurationMs = DurationMs(500);
const JOB_COUNT: u64 = 8;
/// Jobs overlap, so that one can finish while another has a dispute.
const CONCURRENT_JOBS: usize = 3;
/// A run ends after this many ticks without an event, which is longer than the hub waits for an absent agent.
const IDLE_TICKS_MAX: u64 = 700;
const TICKS_MAX: u64 = 20_000;

struct Machine {
    is_culprit: bool,
    /// The chance that the machine finishes its current shard in one tick.
    speed_permille: u32,
    /// The ticks during which the machine is offline.
    absence: Range<u64>,
    epoch: Epoch,
    queue: VecDeque<LeaseId>,
    has_unsigned: bool,
}

struct Run {
    hub: MemoryHub,
    rng: SimRng,
    seed: u64,
    /// The share of shards for which the culprits return a wrong result.
    wrong_permille: u32,
    machines: BTreeMap<AgentId, Machine>,
    unfinished: BTreeSet<JobId>,
    oracle: Oracle,
}

pub(super) fn run(shape: Shape, seed: u64) -> Result<Tally, String> {
    let mut run = Run::new(shape, seed);
    let has_absence = run.machines.values().any(|machine| !machine.absence.is_empty());
    // Most seeds use the default mode.
    let verify = [Some(Verify::None), Some(Verify::Critical)].get((seed % 7) as usize).copied().flatten();
    let mut submitted_count = 0;
    let mut idle_ticks = 0;
    for tick in 0..TICKS_MAX {
        if submitted_count < JOB_COUNT && run.unfinished.len() < CONCURRENT_JOBS {
            run.submit(verify);
            submitted_count += 1;
        }
        let head = run.hub.world.head;
        run.tick(tick)?;
        let awaits_return = run.machines.values().any(|machine| tick < machine.absence.end);
        idle_ticks = if run.hub.world.head == head && !awaits_return { idle_ticks + 1 } else { 0 };
        if submitted_count == JOB_COUNT && run.unfinished.is_empty() || idle_ticks == IDLE_TICKS_MAX {
            break;
        }
    }

    let tally = Tally { waiting: run.unfinished.len() as u64, ..run.oracle.tally() };
    if verify != Some(Verify::Critical) {
        if shape.can_settle() && !has_absence && tally.succeeded < JOB_COUNT {
            return Err(format!("every dispute could be settled, but not every job succeeded: {tally:?}"));
        }
        for job in &run.unfinished {
            let why = Explainer(&run.hub.world).job(*job, Audience::Client).expect("the job is in the state");
            if why.suggestions.is_empty() {
                return Err(format!("{job} waits without naming a remedy: {}", why.headline));
            }
        }
    }
    run.hub.replay();
    Ok(tally)
}

impl Run {
    fn new(shape: Shape, seed: u64) -> Run {
        let mut hub = setup::hub(seed, &Marked);
        let mut rng = SimRng::of(seed, "small fleet");
        let mut roles = Vec::new();
        for (number, count) in shape.machines.into_iter().enumerate() {
            let provider = hub.provider("provider");
            roles.extend((0..count).map(|index| (provider, false, number == 0 && index < shape.culprit_count)));
            if number == 0 && shape.has_anchor {
                let provider = if rng.chance(500) { provider } else { hub.provider("operator") };
                roles.push((provider, true, false));
            }
        }
        let mut machines = BTreeMap::new();
        while !roles.is_empty() {
            // The order of enrolment breaks ties in the scheduler.
            let (provider, is_anchor, is_culprit) = roles.swap_remove(rng.between(0, roles.len() as u64 - 1) as usize);
            let leaves = rng.between(1, 100);
            let absence = if rng.chance(80) { leaves..leaves + rng.between(1, 900) } else { 0..0 };
            let speed_permille = rng.between(200, 900) as u32;
            let machine =
                Machine { is_culprit, speed_permille, absence, epoch: 1, queue: VecDeque::new(), has_unsigned: false };
            machines.insert(hub.agent(provider, is_anchor, 1), machine);
        }
        let culprits = machines.iter().filter(|(_, machine)| machine.is_culprit).map(|(id, _)| *id).collect();
        let oracle = Oracle::new(&hub.world, culprits);
        let wrong_permille = [1000, 300, 50][(seed % 3) as usize];
        Run { hub, rng, seed, wrong_permille, machines, unfinished: BTreeSet::new(), oracle }
    }

    fn submit(&mut self, verify: Option<Verify>) {
        // The result of a job's only shard needs an independent agent, so its disputes take another path.
        let shard_count = if self.rng.chance(250) { 1 } else { self.rng.between(2, 30) };
        let mut submitted = submission(marked::KIND, 1, marked::spec(shard_count), verify);
        submitted.allow_wait = true;
        // A critical job is rejected unless two providers are connected.
        let commit = self.hub.commit_admitted(vec![request(submitted)]);
        if commit.fact_count == 1 {
            self.unfinished.insert(JobId::from_event(commit.first));
        }
    }

    /// Returns the mark of the culprits' result for a shard. Colluders agree, and so does a faulty machine with itself.
    fn culprits_mark(&self, job: JobId, shard: ShardIndex) -> u64 {
        u64::from(SimRng::of(self.seed, &format!("{job}.{shard}")).chance(self.wrong_permille))
    }

    fn tick(&mut self, tick: u64) -> Result<(), String> {
        let mut facts = Vec::new();
        for id in Vec::from_iter(self.machines.keys().copied()) {
            facts.extend(self.act(id, tick));
        }
        let now = Timestamp(START_MS + (tick + 1) * TICK.0);
        // An effect starts from the state before the agents' facts, as it does on a real hub.
        let effects = Vec::from_iter(self.unfinished.iter().filter_map(|job| self.hub.effect(*job)));
        for (started, outcome) in effects {
            facts.extend([started.into(), outcome.into()]);
        }
        self.hub.step(now, facts);
        for batch in self.hub.take_batches() {
            for (index, event) in batch.events() {
                self.oracle.observe(index, event)?;
                self.follow(event);
            }
        }
        Ok(())
    }

    /// Returns what one machine does in a tick.
    fn act(&mut self, agent: AgentId, tick: u64) -> Option<Fact> {
        let machine = self.machines.get_mut(&agent).expect("machines are never dropped");
        let epoch = machine.epoch;
        if machine.absence.contains(&tick) {
            let leaves = tick == machine.absence.start;
            return leaves.then(|| AgentLost { agent, epoch, reason: LostReason::Disconnected }.into());
        }
        if !machine.absence.is_empty() && tick == machine.absence.end {
            machine.epoch += 1;
            return Some(joined(agent, machine.epoch, 1, capabilities()).into());
        }
        if std::mem::take(&mut machine.has_unsigned) {
            return Some(self.hub.signature(agent));
        }
        machine.queue.retain(|lease| self.hub.world.scheduler.leases().holds(agent, *lease));
        if !self.rng.chance(machine.speed_permille) {
            return None;
        }
        let LeaseId { job, shard, attempt } = machine.queue.pop_front()?;
        machine.has_unsigned = true;
        let mark = if machine.is_culprit { self.culprits_mark(job, shard) } else { 0 };
        Some(received((agent, epoch), (job, attempt), &[(shard, marked::result(mark))]).into())
    }

    fn follow(&mut self, event: &Event) {
        match event {
            Event::ShardAssigned(e) => {
                let machine = self.machines.get_mut(&e.agent).expect("machines are never dropped");
                machine.queue.extend(e.shards.iter().map(|shard| LeaseId { job: e.job, shard, attempt: e.attempt }));
            }
            Event::JobSucceeded(e) => _ = self.unfinished.remove(&e.job),
            Event::JobFailed(e) => _ = self.unfinished.remove(&e.job),
            _ => {}
        }
    }
}
