//! Runs the jobs of the fleet matrix, and compares their rows with what their program does on a sound machine.

use super::machine::{Machine, RIGHT_FIELDS};
use super::{Case, Mode, Onset, Run};
use crate::rng::SimRng;
use crate::setup;
use forge_adapters::Registry;
use forge_event::{
    AgentClaimed, AgentId, DurationMs, Event, JobId, JobSubmitted, LeaseExpired, LeaseId, LeaseRevoked,
    ProjectConsentSet, ProviderId, ShardIndex, Timestamp, UserConsentSet,
};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::submission;
use forge_projections::explain::{Explainer, Reason, Supplies};
use forge_projections::genesis::{ADMIN, PROJECT};
use forge_projections::{Adapters, RetiredChange, RowOutcome, TaskRow};
use forge_tasks::command::in_place::{ENVIRONMENT, Marker};
use forge_tasks::command::{self, TaskResult};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

/// A job has stalled once it has had no lease for this long, which is twice the longest backoff.
const IDLE_TIME_MAX: DurationMs = DurationMs(60_000);
/// A job counts as endless after this many attempts for each of its tasks.
const ATTEMPTS_PER_TASK_MAX: u64 = 100;
/// Larger jobs are not replayed, which would double their cost.
const REPLAYED_TASKS_MAX: u64 = 100;
/// Whatever happens within one of this many parts of a task's duration shares an event batch.
const BATCHES_PER_TASK_MAX: u64 = 20;
/// However long the tasks are, a batch covers at most this many milliseconds.
const BATCH_MS_MAX: u64 = 1_000;

pub(super) struct Fleet {
    case: Case,
    pub hub: MemoryHub,
    pub providers: Vec<ProviderId>,
    pub machines: BTreeMap<AgentId, Machine>,
    set_aside: BTreeSet<AgentId>,
    /// The latest row of each task.
    pub rows: BTreeMap<(JobId, ShardIndex), TaskRow>,
    run: Run,
}

/// Runs a case, and passes each event to `observe` with the time since the job's submission.
pub(super) fn run(case: Case, observe: impl FnMut(DurationMs, &Event)) -> Run {
    let mut fleet = Fleet::empty(case);
    fleet.machines = enrol(&mut fleet.hub, &fleet.providers, case);
    let job = fleet.submit(submission_of(case, "sim"));
    let duration = fleet.run_until_ended(&[job], observe);
    if case.task_count <= REPLAYED_TASKS_MAX {
        fleet.hub.replay();
    }
    fleet.assess_job(job);
    fleet.assess_machines(job);
    Run { duration, ..fleet.run }
}

impl Fleet {
    /// Returns a hub whose project allows the case's providers, which have no machines yet.
    pub fn empty(case: Case) -> Fleet {
        let mut hub = setup::hub(case.seed, &Registry);
        let providers =
            Vec::from_iter((0..case.provider_count).map(|number| hub.provider(&format!("provider-{number}"))));
        for &provider in &providers {
            hub.request(ProjectConsentSet { project: PROJECT, provider, is_allowed: true }.into());
        }
        if case.mode == Mode::InPlace {
            hub.request(UserConsentSet { user: ADMIN, provider: providers[0], is_allowed: true }.into());
        }
        let (machines, set_aside, rows) = Default::default();
        Fleet { case, hub, providers, machines, set_aside, rows, run: Run::default() }
    }

    pub fn submit(&mut self, job: JobSubmitted) -> JobId {
        JobId::from_event(self.hub.request(job.into()))
    }

    /// Lets the machines work until these jobs have ended or stalled, and returns how long that has taken.
    pub fn run_until_ended(&mut self, jobs: &[JobId], mut observe: impl FnMut(DurationMs, &Event)) -> DurationMs {
        let started = self.hub.world.at;
        let attempts_max = self.attempt_count() + ATTEMPTS_PER_TASK_MAX * self.case.task_count * jobs.len() as u64;
        let mut open = jobs.to_vec();
        let mut now = started;
        let mut last_busy = now;
        loop {
            for job in &open {
                self.hub.run_effect(*job);
            }
            for batch in self.hub.take_batches() {
                for (_, event) in batch.events() {
                    observe(now.since(started), event);
                    self.receive(event);
                }
            }
            let Some(next) = self.next_time(now) else { break };
            if self.hub.world.jobs.iter().any(|(_, job)| job.in_flight_count > 0) {
                last_busy = next;
            }
            open.retain(|job| self.hub.world.jobs[*job].ended.is_none());
            if open.is_empty() || next.since(last_busy) > IDLE_TIME_MAX || self.attempt_count() > attempts_max {
                break;
            }
            now = next;
            self.step(now);
        }
        now.since(started)
    }

    /// Returns the number of a job's successes whose fields are wrong.
    pub fn false_success_count(&self, job: JobId) -> u64 {
        self.rows.values().filter(|row| row.job == job && row.has_succeeded && !has_right_fields(row)).count() as u64
    }

    fn attempt_count(&self) -> u64 {
        self.machines.values().map(|machine| machine.attempt_count).sum()
    }

    /// Returns when a machine or the hub next has something to do.
    fn next_time(&self, now: Timestamp) -> Option<Timestamp> {
        let of_machines = self.machines.values().filter_map(|machine| machine.wakes_at);
        let due = of_machines.chain(self.hub.next_decision_time()).min()?;
        let batch_ms = (self.case.task_ms / BATCHES_PER_TASK_MAX).min(BATCH_MS_MAX);
        Some(Timestamp(due.0.max(now.0 + 1).next_multiple_of(batch_ms)))
    }

    fn step(&mut self, now: Timestamp) {
        let are_latecomers_due = self.attempt_count() >= self.case.task_count / 4;
        let mut facts = Vec::new();
        for machine in self.machines.values_mut() {
            if machine.epoch == 0 && are_latecomers_due {
                facts.push(machine.join());
            }
            if machine.wakes_at.is_some_and(|at| at <= now) {
                facts.extend(machine.wake(&self.hub, now));
            }
        }
        if facts.is_empty() && self.hub.next_decision_time().is_none_or(|at| at > now) {
            return;
        }
        self.hub.step(now, facts);
        for change in self.hub.world.retired_changes() {
            if let RetiredChange::AddRows(rows) = change {
                self.rows.extend(rows.iter().map(|row| ((row.job, row.task), row.clone())));
            }
        }
    }

    fn receive(&mut self, event: &Event) {
        let world = &self.hub.world;
        match event {
            Event::ShardAssigned(e) => {
                let machine = self.machines.get_mut(&e.agent).expect("the impostor gets no tasks");
                for shard in e.shards.iter() {
                    machine.enqueue(world, LeaseId { job: e.job, shard, attempt: e.attempt });
                }
            }
            Event::LeaseExpired(e) if !self.machines[&e.agent].is_broken => {
                panic!("a lease of a sound machine has expired in {}: {e:?}", self.case)
            }
            Event::LeaseExpired(LeaseExpired { job, agent, shards, attempt })
            | Event::LeaseRevoked(LeaseRevoked { job, agent, shards, attempt, .. }) => {
                let machine = self.machines.get_mut(agent).expect("every agent is a machine");
                for shard in shards.iter() {
                    machine.stop(LeaseId { job: *job, shard, attempt: *attempt }, world.at);
                }
            }
            Event::AgentExcluded(e) => {
                self.set_aside.insert(e.agent);
                self.run.set_aside_count_max = self.run.set_aside_count_max.max(self.set_aside.len() as u64);
            }
            Event::AgentReadmitted(e) => _ = self.set_aside.remove(&e.agent),
            _ => {}
        }
    }

    fn assess_job(&mut self, id: JobId) {
        let job = &self.hub.world.jobs[id];
        let why = Explainer(&self.hub.world).waiting(id, job, &mut Supplies::default());
        // These reasons cannot be true while the whole fleet is idle.
        let is_explained = why.is_some_and(|why| !matches!(why.code, Reason::NextInLine | Reason::NoFreeCpu));
        self.run.has_ended = job.ended.is_some();
        self.run.has_waiting_reason = is_explained && job.in_flight_count == 0;

        for task in 0..self.case.task_count as ShardIndex {
            let Some(row) = self.rows.get(&(id, task)).filter(|row| job.shows(row)) else {
                self.run.lost_count += 1;
                continue;
            };
            let is_lost = !row.has_succeeded && !self.case.is_bad_input(task);
            let is_false_success = row.has_succeeded && !has_right_fields(row);
            self.run.lost_count += u64::from(is_lost);
            self.run.false_success_count += u64::from(is_false_success);
            if !row.confirmed_by.is_empty() {
                self.run.wrongly_confirmed_count += u64::from(is_lost || is_false_success);
            }
        }
    }

    fn assess_machines(&mut self, id: JobId) {
        let world = &self.hub.world;
        let mut sound_providers = BTreeSet::new();
        for (&agent, machine) in &self.machines {
            self.run.attempt_count += machine.attempt_count;
            self.run.broken_attempt_count += machine.broken_attempt_count;
            if !machine.is_broken {
                sound_providers.insert(world.agents[agent].provider);
                let is_blamed = self.set_aside.contains(&agent)
                    || world.jobs[id].has_outvoted(agent)
                    || world.scheduler.fleet().outvoted_in(PROJECT, agent).is_some();
                self.run.blamed_sound_count += u64::from(is_blamed);
            }
        }
        let started = Vec::from_iter(self.machines.values().flat_map(|machine| &machine.started));
        self.run.repeat_count = (started.len() - BTreeSet::from_iter(&started).len()) as u64;
        self.run.sound_provider_count = sound_providers.len() as u64;
    }
}

fn has_right_fields(row: &TaskRow) -> bool {
    let RowOutcome::Result(result) = &row.outcome else { return false };
    TaskResult::decode(result).is_some_and(|result| result.fields.as_deref() == Some(RIGHT_FIELDS))
}

/// Spreads the machines evenly over the providers, and chooses the broken ones at random.
fn enrol(hub: &mut MemoryHub, providers: &[ProviderId], case: Case) -> BTreeMap<AgentId, Machine> {
    let mut rng = SimRng::of(case.seed, &case.to_string());
    let mut broken_left = case.broken_count;
    let mut machines = BTreeMap::new();
    for (machines_left, &provider) in (1..=case.machine_count).rev().zip(providers.iter().cycle()) {
        let is_broken = rng.below(machines_left) < broken_left;
        broken_left -= u64::from(is_broken);
        let is_anchor = false;
        let agent = hub.enrol(provider, is_anchor);
        let mut machine = Machine::new(agent, case, rng.fork(), is_broken);
        if !is_broken || case.onset != Onset::Late {
            hub.commit_one(machine.join());
        }
        machines.insert(agent, machine);
    }
    if case.mode == Mode::InPlace {
        // The user trusts one provider, and claims the other's machines, except for an impostor with the same offer.
        for &agent in machines.keys() {
            if hub.world.agents[agent].provider != providers[0] {
                hub.request(AgentClaimed { agent, user: ADMIN }.into());
            }
        }
        let impostor = hub.enrol(providers[1], false);
        hub.commit_one(Machine::new(impostor, case, rng, false).join());
    }
    machines
}

/// Returns the job of a case, with `program` as its command line.
pub(super) fn submission_of(case: Case, program: &str) -> JobSubmitted {
    let adapter = Registry.newest(command::KIND).expect("commands are built in");
    let mut spec = json!({
        "argv": [program],
        "each": [{"name": "n", "from": 1, "to": case.task_count}],
        "seed": 1,
        "retries": 0,
        "max_memory_bytes": 4_u64 << 30,
        "time_limit": format!("{}s", case.time_limit_ms() / 1000),
    });
    if case.mode == Mode::InPlace {
        let marker = Marker::default().encode();
        spec["in_place"] = json!({"folder": "/users/ada", "marker": marker, "user": ADMIN.to_string(), "umask": 0});
        spec["env"] = json!({ENVIRONMENT: ""});
        spec["max_memory_bytes"].take();
    }
    let spec = adapter.check_spec(&spec, None).expect("the spec is valid").spec;
    let mut job = submission(command::KIND, adapter.version(), spec, Some(case.mode.verify()));
    job.requirements.memory_bytes = 1 << 30;
    job.allow_wait = true;
    job
}
