//! Limits of what the log stores.

/// Longest payload of a turn's frame.
pub const BATCH_BYTES_MAX: usize = 256 * 1024;
/// Most bytes of facts in a turn. The rest is for the decisions that follow from them.
pub const BATCH_FACT_BYTES_MAX: usize = BATCH_BYTES_MAX / 2;
/// Longest spec, plan, result or document within an event. Larger ones are blobs.
pub const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Events of an archive segment, and between two state.rooted events.
pub const SEGMENT_EVENTS: u64 = 65_536;
/// Longest log text of a failed attempt.
pub const ATTEMPT_LOG_BYTES_MAX: usize = 4096;
/// Shards of one job, over all stages.
pub const JOB_SHARDS_MAX: u64 = 1 << 32;
/// Checkpoints of one attempt: each must be this fraction of its cells after the one before.
pub const CHECKPOINT_STEPS_MAX: u64 = 16;
/// Longest name of a project, provider or job, and longest key or value of a label.
pub const NAME_BYTES_MAX: usize = 255;
/// Labels of one job.
pub const LABELS_MAX: usize = 64;
/// Names in a list of regions or software.
pub const WORDS_MAX: usize = 64;
