//! Every number that the judge uses. `hub/docs/explanation/broken-machines.md` has the same table for users.

use forge_event::DurationMs;

// Which failures run again.

/// An unverified job reruns this many of each agent's failures, and one more for every `TASKS_PER_RERUN` tasks.
pub const FIRST_RERUNS: u64 = 2;
pub const TASKS_PER_RERUN: u64 = 4;

// When an agent is slowed down.

/// An agent is backlogged in a job while it has this many unsettled reports for each of its CPUs.
pub const UNSETTLED_PER_CPU_MAX: usize = 2;
/// A machine that keeps failing, but that no other has done better than, waits this long for each task.
pub const SHORT_DELAY: DurationMs = DurationMs(5_000);
/// With this many unsettled reports, a backlogged agent waits for verdicts instead, which bounds the state.
pub const UNSETTLED_MAX: usize = 1024;

// When a task is settled.

/// A task gets at most this many more votes than have to agree. An erratic program would otherwise run everywhere.
pub const EXTRA_VOTES_MAX: usize = 3;
/// A task's results are judged as they are once this many agents have tried it without voting.
pub const ABSTENTIONS_MAX: usize = 8;
/// How often an agent is asked for a result that it fails to deliver.
pub const REQUESTS_MAX: u8 = 3;
/// The same if the task would fail without that result. With their backoff, these take about five minutes.
pub const CRITICAL_REQUESTS_MAX: u8 = 16;
/// A job stops once this many tasks are disputed while none is confirmed.
pub const FIRST_DISPUTES_MAX: u64 = 3;

// When a job excludes an agent.

/// An agent stands out if it has over this many times as many contradictions per success as its peers.
pub const OUTLIER_FACTOR: u64 = 2;
/// An agent is excluded only if it stands out by more than this many contradictions, which chance can explain.
pub const CHANCE_MARGIN: u64 = 2;
/// The first exclusion lasts this long, or `LOST_TIME_FACTOR` times as long as the failure took.
pub const EXCLUSION_MIN: DurationMs = DurationMs(30_000);
pub const LOST_TIME_FACTOR: u64 = 4;
/// Each further exclusion is twice as long, up to this many times.
pub const DOUBLINGS_MAX: u32 = 7;
/// Maximum number of agents that a job excludes at a time.
pub const EXCLUDED_MAX: usize = 1024;

// When an agent is restricted.

/// An outvoted agent gets a project's unchecked work again after this many confirmed results.
pub const AGREEMENTS_MIN: u8 = 5;

// When tasks in place avoid a machine.

/// A machine is delayed after this many failures in a row.
pub const FAILURES_IN_ROW_MIN: u32 = 3;
/// Another machine has done better once it has run the same work this many times as long as the failure took.
pub const OUTLASTING_FACTOR: u64 = 10;
/// Each further exclusion is four times as long, up to this many times. That is faster growth than in a job, because
/// every new try costs the user a task.
pub const QUADRUPLINGS_MAX: u32 = 5;
