//! Size limits for data stored in the log.

/// Maximum payload size of a batch's frame.
pub const BATCH_BYTES_MAX: usize = 256 * 1024;
/// Maximum size of a batch's facts. The remainder is reserved for the decisions derived from them.
pub const BATCH_FACT_BYTES_MAX: usize = BATCH_BYTES_MAX / 2;
/// Maximum size of a spec, plan, result or document stored inside an event. Larger data is stored in blobs.
pub const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Number of events per archive segment, and between two `state.rooted` events.
pub const SEGMENT_EVENTS: u64 = 65_536;
/// Maximum size of a failed attempt's diagnostic output.
pub const ATTEMPT_LOG_BYTES_MAX: usize = 4096;
/// Maximum number of shards in a job, across all stages.
pub const JOB_SHARDS_MAX: u64 = u32::MAX as u64;
/// Maximum number of tasks that a job can reach when tasks are added to it after its submission. Beyond this number,
/// the tasks' random seeds would repeat.
pub const OPEN_JOB_TASKS_MAX: u64 = 1 << 31;
/// Maximum number of checkpoints per attempt. Each checkpoint must cover at least another 1/16 of the attempt's work.
pub const CHECKPOINT_STEPS_MAX: u64 = 16;
/// Maximum number of CPUs that an agent may offer, or a shard may require.
pub const CPUS_MAX: u32 = 4096;
/// Maximum number of shards that a reconnecting agent may report as having run when it crashed. The decisions about all
/// of them have to fit into one batch.
pub const CRASHED_SHARDS_MAX: usize = 256;
/// The highest time limit of a task.
pub const TIME_LIMIT_MS_MAX: u64 = 30 * 86_400_000;
/// The longest that a disconnected agent keeps a lease.
pub const GRACE_MS_MAX: u64 = 600_000;
/// Maximum length of a project, provider or job name, and of a label's key or value.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum number of digests in one `job.inputs_listed` event.
pub const LISTED_INPUTS_MAX: usize = 1024;
/// Maximum number of jobs that one job depends on.
pub const DEPENDENCIES_MAX: usize = 1024;
/// Maximum number of labels on a job.
pub const LABELS_MAX: usize = 64;
/// Maximum total length of the input paths that are recorded with a job, so that users can search for it by path.
pub const INPUT_PATH_BYTES_MAX: usize = 4096;
/// Maximum number of entries in a list of regions or software.
pub const WORDS_MAX: usize = 64;

/// Maximum number of tasks that one request cancels.
pub const CANCELLED_TASKS_MAX: u64 = 4096;
/// Maximum number of attempts that an agent lists in `agent.joined` or `attempts.observed`.
pub const LISTED_ATTEMPTS_MAX: usize = 1024;
/// Maximum size of the result that an agent delivers for a stopped task, in `attempt.salvaged`. That result only says
/// where the logs and any checkpoint are.
pub const SALVAGED_BYTES_MAX: usize = 512;

/// Returns the maximum number of leases that an agent of this size may hold. An agent with high latency needs several
/// per CPU to stay busy.
pub const fn leases_max(cpus: u32) -> u32 {
    match cpus {
        ..=16 => 128,
        17..=128 => 8 * cpus,
        129..=512 => 1024,
        _ => 2 * cpus,
    }
}
