//! The thresholds for deciding whether a task or its machine is at fault. `hub/docs/explanation/broken-machines.md` has
//! the same table for users.

use forge_event::DurationMs;

// Which failures run again.

/// A job without verification reruns this many of each agent's failed tasks on another agent, plus one more for every
/// `TASKS_PER_RERUN` tasks that the agent has run.
pub const FIRST_RERUNS: u64 = 2;
pub const TASKS_PER_RERUN: u64 = 4;

// When an agent is slowed down.

/// A job gives an agent tasks more slowly while, for each of the agent's CPUs, this many of its reported outcomes are
/// not final yet.
pub const UNSETTLED_PER_CPU_MAX: usize = 2;
/// How long a machine that keeps failing waits for each new task, as long as no other machine has done better on the
/// same work.
pub const SHORT_DELAY: DurationMs = DurationMs(5_000);
/// With this many reported outcomes that are not final yet, an agent is not merely slowed down, but gets no more of the
/// job's tasks until some are decided. This bounds the size of the state.
pub const UNSETTLED_MAX: usize = 1024;

// When a task is settled.

/// A task collects at most this many results beyond the number that have to agree. A program with erratic output would
/// otherwise run on every agent.
pub const EXTRA_VOTES_MAX: usize = 3;
/// Once this many agents have tried a task without delivering a result, no more are asked, and the task is decided on
/// the results that it has.
pub const ABSTENTIONS_MAX: usize = 8;
/// How many attempts an agent gets at checking a task, if they keep ending without a result.
pub const REQUESTS_MAX: u8 = 3;
/// Replaces `REQUESTS_MAX` if the task would fail without a confirming result. With the waits between them, this many
/// attempts take about five minutes.
pub const CRITICAL_REQUESTS_MAX: u8 = 16;
/// A verified job stops once agents have disagreed on this many of its tasks while no task has been confirmed.
pub const FIRST_DISPUTES_MAX: u64 = 3;

// When a job excludes an agent.

/// An agent is suspected of being broken if its rate of contradictions (failed tasks that then did better elsewhere)
/// per success is more than this many times that of the job's other agents.
pub const OUTLIER_FACTOR: u64 = 2;
/// An agent is excluded from a job only if its contradictions (failed tasks that then did better elsewhere) exceed the
/// usual maximum by more than this number. A smaller excess can be due to chance.
pub const CHANCE_MARGIN: u64 = 2;
/// The first time that a job excludes an agent, the exclusion lasts this long, or `LOST_TIME_FACTOR` times as long as
/// the failed attempt took if that is longer.
pub const EXCLUSION_MIN: DurationMs = DurationMs(30_000);
pub const LOST_TIME_FACTOR: u64 = 4;
/// Each further exclusion of an agent from the same job is twice as long, but the time doubles at most this many times.
pub const DOUBLINGS_MAX: u32 = 7;
/// Maximum number of agents that a job excludes at a time.
pub const EXCLUDED_MAX: usize = 1024;

// When an agent is restricted.

/// An agent whose result was outvoted gets only verified work in that project, until this many of its results have been
/// confirmed.
pub const AGREEMENTS_MIN: u8 = 5;

// When tasks in place avoid a machine.

/// A machine has to wait between tasks once this many of a user's tasks that run in the user's own folder have failed
/// on it in a row.
pub const FAILURES_IN_ROW_MIN: u32 = 3;
/// A failure is blamed on its machine once another machine has been running the same program for this many times as
/// long as the failed task lasted.
pub const OUTLASTING_FACTOR: u64 = 10;
/// For tasks that run in the user's own folder, each further exclusion of a machine is four times as long, but the time
/// quadruples at most this many times. That is faster than the doubling for other tasks, because such tasks are never
/// rerun, so every new try costs the user a task.
pub const QUADRUPLINGS_MAX: u32 = 5;
