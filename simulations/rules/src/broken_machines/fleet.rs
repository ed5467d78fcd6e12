//! Runs one job of the fleet matrix to its end.

use super::machine::Machine;
use super::{Case, Onset, TASK_COUNT};
use crate::rng::SimRng;
use crate::setup;
use forge_adapters::{Registry, command};
use forge_event::{DurationMs, Event, JobId, ProjectConsentSet};
use forge_memory_hub::MemoryHub;
use forge_memory_hub::facts::submission;
use forge_projections::Adapters;
use forge_projections::genesis::PROJECT;
use serde_json::json;

/// A job counts as stuck once no attempt has started for this long.
const IDLE_TIME_MAX: DurationMs = DurationMs(500_000);
/// A job also counts as stuck after this many attempts.
const ATTEMPTS_MAX: u64 = 20 * TASK_COUNT;

/// The outcome of a job.
#[derive(Clone, Copy, Debug, Default)]
pub struct Run {
    pub has_ended: bool,
    pub succeeded_count: u64,
    pub attempt_count: u64,
    /// The attempts that machines started while they were broken.
    pub broken_attempt_count: u64,
    pub duration: DurationMs,
}

/// Runs a case, and passes each event to `observe` with the time since the job's submission.
pub(super) fn run(case: Case, mut observe: impl FnMut(DurationMs, &Event)) -> Run {
    let mut hub = setup::hub(case.seed, &Registry);
    let mut machines = enrol(&mut hub, case);
    let job = submit(&mut hub, case);
    let tick = DurationMs((case.task_ms / 20).min(100));
    let submitted = hub.world.at;
    let mut now = submitted;
    let mut last_start = now;
    let mut run = Run::default();
    while !run.has_ended && now.since(last_start) < IDLE_TIME_MAX && run.attempt_count < ATTEMPTS_MAX {
        now = now.after(tick);
        let mut facts = Vec::new();
        for (onset, machine) in &mut machines {
            if onset.take_if(|count| *count <= run.attempt_count).is_some() {
                machine.is_broken = true;
                if case.onset == Onset::Late {
                    facts.push(machine.joined());
                }
            }
            facts.extend(machine.messages(&hub, now));
            while machine.start_next(now) {
                run.attempt_count += 1;
                run.broken_attempt_count += u64::from(machine.is_broken);
                last_start = now;
            }
        }
        if !facts.is_empty() || hub.next_decision_time().is_some_and(|at| at <= now) {
            hub.step(now, facts);
        }
        run.duration = now.since(submitted);
        for batch in hub.take_batches() {
            for (_, event) in batch.events() {
                observe(run.duration, event);
                for (_, machine) in &mut machines {
                    machine.receive(&hub.world, event, now);
                }
            }
        }
        run.succeeded_count = hub.world.jobs[job].task_counts().succeeded;
        run.has_ended = hub.world.jobs[job].ended.is_some() || run.succeeded_count == TASK_COUNT;
    }
    hub.replay();
    run
}

/// Returns the machines, each with the number of the job's attempts after which it is broken, if it ever is.
fn enrol(hub: &mut MemoryHub, case: Case) -> Vec<(Option<u64>, Machine)> {
    let provider = hub.provider("provider");
    hub.request(ProjectConsentSet { project: PROJECT, provider, is_allowed: true }.into());
    let mut rng = SimRng::of(case.seed, "machines");
    // The first wave can be most of the job, so its progress is measured by the tasks that follow.
    let first_wave = case.machine_count * u64::from(case.cpus);
    let mut broken_left = case.broken_count;
    let mut machines = Vec::new();
    for machines_left in (1..=case.machine_count).rev() {
        let machine = Machine::new(hub.enrol(provider, true), case);
        let mut onset = None;
        if rng.below(machines_left) < broken_left {
            broken_left -= 1;
            let percent = if case.is_staggered { rng.between(20, 80) } else { 50 };
            onset = Some(match case.onset {
                Onset::Start => 0,
                Onset::Late => TASK_COUNT * percent / 200,
                Onset::Midway => first_wave + (TASK_COUNT - first_wave) * percent / 100,
            });
        }
        if onset.is_none() || case.onset != Onset::Late {
            hub.commit_one(machine.joined());
        }
        machines.push((onset, machine));
    }
    machines
}

fn submit(hub: &mut MemoryHub, case: Case) -> JobId {
    let adapter = Registry.newest(command::KIND).expect("commands are built in");
    let spec = json!({
        "argv": ["sim"],
        "each": [{"name": "n", "from": 1, "to": TASK_COUNT}],
        "seed": 1,
        "retries": 0,
        "time_limit": format!("{}s", case.time_limit_ms() / 1000),
    });
    let spec = adapter.check_spec(&spec, None).expect("the spec is valid").spec;
    let job = JobId::from_event(hub.request(submission(command::KIND, adapter.version(), spec, None).into()));
    hub.run_effect(job);
    job
}
