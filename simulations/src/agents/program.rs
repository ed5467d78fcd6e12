//! Stands in for a client's program. What it does depends only on its job, its task, its attempt and its machine.

use super::SimAgent;
use crate::rng::SimRng;
use forge_event::{Digest, JobId, JobSubmitted, ShardIndex};
use forge_projections::World;
use forge_projections::jobs::Independence;
use forge_protocol::Assign;
use forge_tasks::command::{self, EarlierCalls, Log, Outcome, Slice, TaskResult, TaskValue};
use forge_tasks::python::record::{self, Status};

/// A simulated Python worker stops working through its batch of calls after one that takes longer than this.
const SHORT_MS_MAX: u64 = 2;
/// The share of machines on which a job's program always fails.
const BROKEN_PERMILLE: u32 = 100;
/// The share of checked tasks about which a dishonest agent lies.
const LIE_PERMILLE: u32 = 600;

/// The name of a verified job whose program gives another result on every machine.
pub const NON_DETERMINISTIC: &str = "non-deterministic";
/// The name of a verified job whose first task fails on every honest machine.
pub const FAILING: &str = "failing";

/// Returns the record of a Python call.
pub fn value_of(task: u32) -> Vec<u8> {
    record::encode(Status::Returned, &[task as u8])
}

/// Returns the line that a command prints. Some print nothing, and the same tasks of different jobs print the same.
pub fn stdout_of(task: ShardIndex) -> Vec<u8> {
    if task % 3 == 2 { Vec::new() } else { format!("this is task {task}\n").into_bytes() }
}

/// Describes a command's stdout as all of its result's attachment.
fn log_of(task: ShardIndex) -> Option<Log> {
    let stdout = stdout_of(task);
    if stdout.is_empty() {
        return None;
    }
    let digest = Digest::of(&stdout);
    Some(Log { kept: Slice { digest, offset: 0, bytes: stdout.len() as u64 }, digest, ..Log::default() })
}

/// Returns a result with its attachment. A task that was stopped has none, because a real agent uploads its logs.
pub(super) fn attach(task: ShardIndex, result: TaskResult) -> (TaskResult, Vec<u8>) {
    if result.stdout.is_some() && matches!(result.outcome, Outcome::Exited(_) | Outcome::Signalled(_)) {
        (result, stdout_of(task))
    } else {
        (TaskResult { stdout: None, ..result }, Vec::new())
    }
}

pub(super) fn runs_in_place(assign: &Assign, agent: &SimAgent) -> bool {
    agent.oracle.read(|world| world.jobs.get(assign.lease.job).is_some_and(|job| job.in_place().is_some()))
}

/// Returns what a command delivers when the hub stops it, or `None` for a shard that saves no checkpoints.
pub(super) fn last_checkpoint(assign: &Assign, agent: &SimAgent) -> Option<TaskResult> {
    let job = agent.oracle.read(|world| world.jobs.get(assign.lease.job).map(|job| job.submitted.clone()))?;
    if assign.kind != command::KIND || job.asks_for_verification() || runs_in_place(assign, agent) {
        return None;
    }
    let payload = command::Payload::decode(&assign.payload)?;
    Some(TaskResult { outcome: Outcome::Checkpointed(payload.program.digest), ..TaskResult::default() })
}

/// Returns what an honest machine produces for a task of a deterministic job that is verified.
pub fn right_result(job: &JobSubmitted, task: ShardIndex) -> TaskResult {
    variant_of(job, task, 0)
}

/// Returns one of the results that a checked task can have. Variant 0 is the right one.
fn variant_of(job: &JobSubmitted, task: ShardIndex, variant: u32) -> TaskResult {
    let should_fail = task == 0 && job.name.as_deref() == Some(FAILING);
    // Failures agree whatever they have written, so each task has only one wrong variant that fails.
    let has_failed = if variant == 0 { should_fail } else { task == variant };
    let mut result = TaskResult { outcome: Outcome::Exited(has_failed.into()), ..TaskResult::default() };
    if job.kind == command::KIND {
        result.fields = Some(serde_json::json!({"x": variant}).to_string());
        result.stdout = log_of(task);
    } else {
        result.value = Some(TaskValue::Inline(value_of(task + variant)));
        result.earlier = Some(EarlierCalls::default());
    }
    result
}

/// Returns the variant with which an agent lies. Dishonest agents collude unless they could confirm each other.
fn variant_of_lie(world: &World, job: JobId, agent: &SimAgent) -> u64 {
    if world.jobs[job].independence() == Independence::Machine {
        return agent.number;
    }
    let provider = world.agents[agent.id].provider;
    1 + world.agents.iter().take_while(|(_, other)| other.provider != provider).count() as u64
}

/// Returns the result of an attempt in a job that compares them.
fn checked_result(job: &JobSubmitted, assign: &Assign, agent: &SimAgent) -> TaskResult {
    let lease = assign.lease;
    let variant = if job.name.as_deref() == Some(NON_DETERMINISTIC) {
        agent.number
    } else if agent.is_dishonest && SimRng::of(lease.job.0, &format!("lie {}", lease.shard)).chance(LIE_PERMILLE) {
        agent.oracle.read(|world| variant_of_lie(world, lease.job, agent))
    } else {
        0
    };
    let mut result = variant_of(job, lease.shard, variant as u32);
    let rng = &mut SimRng::of(lease.job.0, &format!("task {}.{}", lease.shard, lease.attempt));
    result.duration_ms = if rng.chance(100) { rng.between(2_000, 4_000) } else { rng.between(10, 200) };
    if rng.chance(50) {
        result.outcome = Outcome::Interrupted;
    }
    // At most one machine is broken, because two that fail alike would outvote a sound one.
    let breakage = &mut SimRng::of(lease.job.0, "breakage");
    if agent.number == breakage.between(1, 8) && rng.chance(*breakage.pick(&[300, 1000])) {
        result.outcome = if breakage.chance(500) { Outcome::Timeout } else { Outcome::Signalled(11) };
    }
    result
}

/// Returns the result of an attempt on an agent, or `None` if its shard is not a task.
pub(super) fn result(assign: &Assign, agent: &SimAgent) -> Option<TaskResult> {
    let terms = assign.task.as_ref()?;
    let lease = assign.lease;
    if let Some(job) = agent.oracle.read(|world| world.jobs.get(lease.job).map(|job| job.submitted.clone()))
        && job.asks_for_verification()
    {
        return Some(checked_result(&job, assign, agent));
    }
    let machine = agent.number;
    let rng_of = |task: u32| SimRng::of(lease.job.0, &format!("task {task}.{}", lease.attempt));
    let is_broken = SimRng::of(lease.job.0, &format!("machine {machine}")).chance(BROKEN_PERMILLE);
    let outcome = |rng: &mut SimRng, rarity| match rng.below(rarity) {
        _ if is_broken => Outcome::Exited(1),
        0 => Outcome::Exited(1),
        1 => Outcome::Interrupted,
        _ => Outcome::Exited(0),
    };
    if assign.kind == command::KIND {
        // In one job out of eight, the first 23 attempts of task 0 report a preemption. That exceeds the hub's limit of
        // 20 preemptions, and so exercises it.
        if lease.shard == 0 && lease.job.0.is_multiple_of(8) && lease.attempt <= 23 {
            return Some(TaskResult { outcome: Outcome::Interrupted, duration_ms: 1, ..TaskResult::default() });
        }
        if is_broken {
            return Some(TaskResult { outcome: Outcome::Exited(127), duration_ms: 1, ..TaskResult::default() });
        }
        let rng = &mut rng_of(lease.shard);
        let duration_ms = if rng.chance(300) { rng.between(2_000, 7_000) } else { rng.between(10, 400) };
        let outcome = match command::Payload::decode(&assign.payload)? {
            _ if duration_ms > terms.time_left.0 => Outcome::Timeout,
            // The checkpoint's contents do not matter, so any blob of the job can serve as one.
            payload if rng.chance(200) && !runs_in_place(assign, agent) => {
                Outcome::Checkpointed(payload.program.digest)
            }
            _ => outcome(rng, 7),
        };
        let duration_ms = duration_ms.min(terms.time_left.0);
        return Some(TaskResult { outcome, duration_ms, stdout: log_of(lease.shard), ..TaskResult::default() });
    }
    let mut earlier = EarlierCalls::default();
    loop {
        let rng = &mut rng_of(lease.shard + u32::from(earlier.count));
        let ms = if rng.chance(8) { rng.between(2_000, 5_000) } else { rng.between(0, SHORT_MS_MAX) };
        let outcome = outcome(rng, 40);
        let all = EarlierCalls {
            count: earlier.count + 1,
            duration_ms: earlier.duration_ms + ms,
            value_bytes: earlier.value_bytes + value_of(lease.shard).len() as u64,
        };
        if u32::from(all.count) == terms.batch_size || ms > SHORT_MS_MAX || !outcome.is_success() {
            let value = Some(TaskValue::Inline((lease.shard..).take(all.count.into()).flat_map(value_of).collect()));
            return Some(TaskResult {
                outcome,
                duration_ms: all.duration_ms,
                value,
                earlier: Some(earlier),
                ..TaskResult::default()
            });
        }
        earlier = all;
    }
}
