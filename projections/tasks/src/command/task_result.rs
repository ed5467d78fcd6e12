//! What an agent reports about a task whose program has run.

use super::path::PATH_BYTES_MAX;
use super::undeclared::Discarded;
use super::{CallSums, Outputs, PathSet, Slice};
use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_contract::adapter::{TaskOutcome, TaskVerdict};
use forge_event::{Digest, DurationMs, Place};
use forge_spec::{encoding, extensible};
use serde::{Deserialize, Serialize};

/// Maximum size of a [`TaskValue::Inline`].
pub const INLINE_VALUE_BYTES_MAX: usize = 256;
/// If the last Python call of a batch took longer than this, it is recorded separately, with its own measurements.
/// Otherwise it can share one record with the batch's earlier calls.
const SHARED_ROW_MS_MAX: u64 = 100;

/// What was kept of stdout or stderr.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Log {
    /// The head of the stream, directly followed by its tail. At most the spec's `log_limit_bytes`.
    pub kept: Slice,
    /// The length of the head, if anything was omitted.
    pub omitted_at: u64,
    pub omitted_bytes: u64,
    /// The digest of the whole stream, including what was omitted.
    pub digest: Digest,
}

impl Log {
    /// Returns how much the program wrote.
    pub fn written_bytes(&self) -> u64 {
        self.kept.bytes.saturating_add(self.omitted_bytes)
    }
}

/// What the calls of a Python task have produced: a [`record`](crate::python::record) for each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TaskValue {
    /// The records themselves, which total at most [`INLINE_VALUE_BYTES_MAX`] bytes. They stay in the log after
    /// the job has been deleted, so our own agent never uses this form.
    Inline(Vec<u8>),
    Stored(Slice, CallSums),
}

impl TaskValue {
    /// Returns the size of all records.
    pub fn bytes(&self) -> u64 {
        match self {
            TaskValue::Inline(bytes) => bytes.len() as u64,
            TaskValue::Stored(slice, _) => slice.bytes,
        }
    }

    /// Returns the values of the earlier calls, which end `at` this offset, and of the last one.
    fn split_at(&self, at: u64) -> [TaskValue; 2] {
        match self {
            TaskValue::Inline(bytes) => {
                let (head, tail) = bytes.split_at(at as usize);
                [TaskValue::Inline(head.into()), TaskValue::Inline(tail.into())]
            }
            TaskValue::Stored(slice, sums) => {
                let head = Slice { bytes: at, ..*slice };
                let tail = Slice { offset: slice.offset.saturating_add(at), bytes: slice.bytes - at, ..*slice };
                [
                    TaskValue::Stored(head, CallSums { earlier: sums.earlier, ..CallSums::default() }),
                    TaskValue::Stored(tail, CallSums { last: sums.last, ..CallSums::default() }),
                ]
            }
        }
    }
}

/// Where a task's [fields](super::fields_of) are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredFields {
    pub stored: Slice,
    /// What verification compares. See [`StoredFields::digest_of`].
    pub digest: Option<Digest>,
}

impl StoredFields {
    /// Returns the digest of the short form of a line of fields, if it has one.
    pub fn digest_of(line: &str) -> Option<Digest> {
        super::short_fields(line).map(|short| Digest::of(short.as_bytes()))
    }
}

/// How an attempt at a task ended. Only `Exited(0)` is a success.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    Exited(u8),
    Signalled(u8),
    Timeout,
    OutOfMemory,
    OutOfDisk,
    /// The program exited with 0, but nothing matches `pattern`. `written` has the paths of the first few other files
    /// that it wrote, one per line, out of `written_count`.
    MissingOutput {
        pattern: String,
        written: String,
        written_count: u32,
    },
    /// This output is a special file or a link that cannot be kept, its name is not a safe path, or it was still being
    /// written.
    UnsafeOutput(String),
    /// The outputs exceed the limits on the number or the size of a task's output files. Those that fit are kept.
    TooManyOutputs,
    /// A Python function raised an exception, with this type and message: `ValueError: …`. With a
    /// [`TaskResult::stored_exception`], this is only the type.
    Raised(String),
    /// A Python worker exited with 0, or sent an invalid reply, before the function had returned.
    NoReturn,
    /// The hub refused to store what the program wrote, for this reason.
    NotStored(String),
    /// The program or its agent was told to stop, so the exit status is meaningless.
    Interrupted,
    /// The program has saved its state in this [`checkpoint`](super::checkpoint).
    Checkpointed(Digest),
    /// Like [`Outcome::MissingOutput`], but the program asked for a checkpoint, and nothing matches one of its
    /// checkpoint paths.
    MissingCheckpoint {
        pattern: String,
        written: String,
        written_count: u32,
    },
}

impl Outcome {
    /// Cuts each string in the outcome to [`PATH_BYTES_MAX`], and returns whether any was longer.
    pub(super) fn truncate(&mut self) -> bool {
        let cut = |text: &mut String| !text.split_off(text.floor_char_boundary(PATH_BYTES_MAX)).is_empty();
        match self {
            Outcome::MissingOutput { pattern, written, .. } | Outcome::MissingCheckpoint { pattern, written, .. } => {
                // `||` would leave the second string uncut.
                cut(pattern) | cut(written)
            }
            Outcome::UnsafeOutput(text) | Outcome::Raised(text) | Outcome::NotStored(text) => cut(text),
            _ => false,
        }
    }

    /// Returns whether the program exited with 0.
    pub fn is_success(&self) -> bool {
        *self == Outcome::Exited(0)
    }

    /// Returns the checkpoint's blob if the program exited in order to save one.
    pub fn checkpoint(&self) -> Option<Digest> {
        if let Outcome::Checkpointed(digest) = self { Some(*digest) } else { None }
    }

    fn verdict(&self) -> TaskVerdict {
        match self {
            Outcome::Exited(0) => TaskVerdict::Succeeded,
            Outcome::OutOfMemory => TaskVerdict::OutOfMemory,
            Outcome::NotStored(_) => TaskVerdict::Refused,
            Outcome::Interrupted => TaskVerdict::Preempted,
            Outcome::Checkpointed(digest) => TaskVerdict::Checkpointed(*digest),
            _ => TaskVerdict::Failed,
        }
    }

    /// Returns the name of this kind of failure in the REST API.
    pub fn cause(&self) -> &'static str {
        match self {
            Outcome::Exited(_) | Outcome::NoReturn => "exit",
            Outcome::Signalled(_) => "signal",
            Outcome::Timeout => "timeout",
            Outcome::OutOfMemory => "out_of_memory",
            Outcome::OutOfDisk => "out_of_disk",
            Outcome::MissingOutput { .. } => "missing_output",
            Outcome::MissingCheckpoint { .. } => "missing_checkpoint",
            Outcome::UnsafeOutput(_) => "unsafe_output",
            Outcome::TooManyOutputs => "too_many_outputs",
            Outcome::Raised(_) => "exception",
            Outcome::NotStored(_) => "quota_exceeded",
            Outcome::Interrupted | Outcome::Checkpointed(_) => "lost",
        }
    }
}

impl Default for Outcome {
    fn default() -> Outcome {
        Outcome::Exited(0)
    }
}

/// What an agent reports about a task whose program has run, whether it succeeded or failed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TaskResult {
    pub outcome: Outcome,
    pub duration_ms: u64,
    /// User and system time of all of the task's processes.
    pub cpu_ms: u64,
    /// The highest memory use that the agent measured, or 0 if the task ended before the first measurement.
    pub peak_memory_bytes: u64,
    /// The task's memory limit, or 0 if there was none.
    pub memory_limit_bytes: u64,
    /// The JSON object that the program printed as its last line of stdout, if any. Our own agent moves it to
    /// `stored_fields` before it sends the result.
    pub fields: Option<String>,
    /// What was kept of the program's stdout, or `None` if it wrote nothing there.
    pub stdout: Option<Log>,
    pub stderr: Option<Log>,
    pub outputs: Outputs,
    /// The return values of a Python task. Required if such a task has succeeded, and always `None` for a command.
    pub value: Option<TaskValue>,
    /// Set for a batch of Python calls. `outcome` and the logs then belong to the batch's last call.
    pub earlier: Option<EarlierCalls>,
    /// What a command has written besides its `outputs`.
    pub discarded: Discarded,
    /// The checkpoint that a program has saved when it was stopped at its time limit.
    pub final_checkpoint: Option<Digest>,
    /// For a verified command whose stdout was truncated, the digest of the part that was kept. The hub can check this
    /// digest, but not that of the whole stream.
    #[serde(deserialize_with = "extensible::appended")]
    pub kept_stdout: Option<Digest>,
    /// The files that the task has deleted from its copy of the working directory.
    #[serde(deserialize_with = "extensible::appended")]
    pub deleted: Discarded,
    /// Whether stdout counts only as a log, and not as part of the task's product. The hub sets this if verification
    /// has not compared stdout.
    #[serde(deserialize_with = "extensible::appended")]
    pub is_stdout_a_log: bool,
    /// Replaces `fields` with a line that can be erased.
    #[serde(deserialize_with = "extensible::appended")]
    pub stored_fields: Option<StoredFields>,
    /// Where the type and the message of an [`Outcome::Raised`] are stored, so that they can be erased.
    #[serde(deserialize_with = "extensible::appended")]
    pub stored_exception: Option<Slice>,
    /// All of the files and folders that the task has deleted, among those that it was sent and has not written. Empty
    /// if `deleted` names them all, or if they are too scattered.
    #[serde(deserialize_with = "extensible::appended")]
    pub removed: PathSet,
    /// The files among the `outputs` that only their owner may read.
    #[serde(deserialize_with = "extensible::appended")]
    pub private: PathSet,
}

/// The calls of a batch before its last. They have succeeded, because a batch ends with the first call that fails or is
/// slow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EarlierCalls {
    pub count: u16,
    /// How much of the result's duration belongs to the earlier calls. `value_bytes` is their part of its value.
    pub duration_ms: u64,
    pub value_bytes: u64,
}

/// Converts an encoded result to the outcomes that the hub records. A batch of Python calls gets one outcome for its
/// [`EarlierCalls`] and one for its last call if that call failed, was slow or wrote a log. Any other result gets a
/// single outcome.
pub(super) fn outcomes(bytes: &Arc<[u8]>) -> Vec<TaskOutcome> {
    let whole = TaskResult::decode_or_failure(bytes);
    let earlier = whole.earlier.unwrap_or_default();
    let outcome = |count, of: &TaskResult, result| TaskOutcome {
        count,
        verdict: of.outcome.verdict(),
        checkpoint: of.checkpoint(),
        duration: DurationMs(of.duration_ms),
        cpu_time: DurationMs(of.cpu_ms),
        peak_memory_bytes: of.peak_memory_bytes,
        result,
    };
    let last_ms = whole.duration_ms.saturating_sub(earlier.duration_ms);
    let stands_out = earlier.count > 0
        && (!whole.outcome.is_success() || last_ms > SHARED_ROW_MS_MAX || whole.stdout.or(whole.stderr).is_some());
    let value = match &whole.value {
        Some(value) if stands_out => value,
        _ => return alloc::vec![outcome(u32::from(earlier.count) + 1, &whole, bytes.clone())],
    };
    let [head, tail] = value.split_at(earlier.value_bytes.min(value.bytes())).map(Some);
    let first = TaskResult {
        duration_ms: whole.duration_ms - last_ms,
        memory_limit_bytes: whole.memory_limit_bytes,
        value: head,
        ..TaskResult::default()
    };
    let last = TaskResult { duration_ms: last_ms, value: tail, earlier: None, ..whole };
    alloc::vec![outcome(earlier.count.into(), &first, first.encode().into()), outcome(1, &last, last.encode().into())]
}

/// Updates a result whose small logs and files the agent sent along with it, so that it refers to the blob in which the
/// hub has stored them. If the hub has refused to store them, the result loses them and reports that instead.
pub(super) fn place(bytes: &[u8], place: Place) -> Vec<u8> {
    let mut result = TaskResult::decode_or_failure(bytes);
    let Place::Packed { pack, offset } = place else {
        return result.not_stored("its logs and files would exceed the project's blob quota".into()).encode();
    };
    for slice in result.slices_mut() {
        slice.digest = pack;
        slice.offset = slice.offset.saturating_add(offset);
    }
    result.encode()
}

impl TaskResult {
    /// Encodes the result, with the text in its outcome truncated to [`PATH_BYTES_MAX`].
    pub fn encode(&self) -> Vec<u8> {
        let mut result = self.clone();
        result.outcome.truncate();
        let mut bytes = encoding::encode(&result);
        // The hub encodes results again when it replays its log, so the fields that format 4 lacks must add nothing
        // unless one of them is set.
        let added = encoding::encode(&(&self.stored_fields, &self.stored_exception, &self.removed, &self.private));
        if added.iter().all(|byte| *byte == 0) {
            bytes.truncate(bytes.len() - added.len());
        }
        bytes
    }

    /// Decodes a result, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<TaskResult> {
        extensible::decode(bytes)
    }

    pub(super) fn decode_or_failure(bytes: &[u8]) -> TaskResult {
        TaskResult::decode(bytes).unwrap_or_else(|| TaskResult { outcome: Outcome::NoReturn, ..TaskResult::default() })
    }

    /// Returns the result reduced to what verification compares between agents, plus the measurements and the logs.
    ///
    /// For a failure, only the [`TaskResult::ending`] is compared, because what the program had written by then is a
    /// matter of chance.
    pub fn compared(self, is_stdout_a_log: bool) -> TaskResult {
        if self.outcome.is_success() {
            return TaskResult { is_stdout_a_log, ..self };
        }
        let outcome = self.outcome.clone();
        TaskResult { is_stdout_a_log: true, final_checkpoint: None, ..self.without_products(outcome) }
    }

    /// Says how the program has ended, such as `signal 11`, without details that can differ between runs on different
    /// agents.
    pub fn ending(&self) -> String {
        match &self.outcome {
            Outcome::Exited(0) if self.value.is_some() => "returned".into(),
            Outcome::Exited(code) => format!("exit {code}"),
            Outcome::Signalled(signal) => format!("signal {signal}"),
            Outcome::Raised(summary) => {
                let type_name = summary.split(':').next().unwrap_or_default();
                format!("raised {}", type_name.escape_debug())
            }
            other => other.cause().replace('_', " "),
        }
    }

    /// Returns just the measurements and the logs, with another outcome.
    pub fn without_products(self, outcome: Outcome) -> TaskResult {
        TaskResult {
            stored_exception: self.stored_exception.filter(|_| matches!(outcome, Outcome::Raised(_))),
            outcome,
            fields: None,
            stored_fields: None,
            outputs: Outputs::default(),
            value: None,
            discarded: Discarded::default(),
            deleted: Discarded::default(),
            removed: PathSet::default(),
            private: PathSet::default(),
            ..self
        }
    }

    /// Returns what is left of a result whose files the hub has refused for this `reason`. An interrupted task keeps its
    /// outcome, and only loses its logs.
    pub fn not_stored(self, reason: String) -> TaskResult {
        let outcome = match &self.outcome {
            outcome @ (Outcome::Interrupted | Outcome::Checkpointed(_)) => outcome.clone(),
            _ => Outcome::NotStored(reason),
        };
        TaskResult { stdout: None, stderr: None, ..self.without_products(outcome) }
    }

    /// Returns whether the result refers to exactly the bytes that the agent sent along with it (its attachment), which
    /// have this digest and size, and to no other blob. The result must have been validated.
    pub fn describes_attachment(&self, digest: Digest, bytes: u64) -> bool {
        let is_inside = |slice: &Slice| slice.digest == digest && slice.offset + slice.bytes <= bytes;
        matches!(self.outputs, Outputs::Inline(_))
            && self.checkpoint().is_none()
            && self.slices().all(is_inside)
            && self.slices().map(|slice| slice.bytes).sum::<u64>() == bytes
    }

    /// Returns the checkpoint that the attempt has delivered, if any.
    pub fn checkpoint(&self) -> Option<Digest> {
        self.outcome.checkpoint().or(self.final_checkpoint)
    }

    /// Returns the slices of the logs, the outputs, the value, the fields and the exception that are not empty.
    pub fn slices(&self) -> impl Iterator<Item = &Slice> {
        let logs = self.stdout.iter().chain(&self.stderr).map(|log| &log.kept);
        let value = if let Some(TaskValue::Stored(slice, _)) = &self.value { Some(slice) } else { None };
        let texts = self.stored_fields.iter().map(|fields| &fields.stored).chain(&self.stored_exception);
        logs.chain(self.outputs.slices()).chain(value).chain(texts).filter(|slice| slice.bytes > 0)
    }

    /// Like [`TaskResult::slices`], to change them.
    pub fn slices_mut(&mut self) -> impl Iterator<Item = &mut Slice> {
        let logs = self.stdout.iter_mut().chain(&mut self.stderr).map(|log| &mut log.kept);
        let value = if let Some(TaskValue::Stored(slice, _)) = &mut self.value { Some(slice) } else { None };
        let texts = self.stored_fields.iter_mut().map(|fields| &mut fields.stored).chain(&mut self.stored_exception);
        logs.chain(self.outputs.slices_mut()).chain(value).chain(texts).filter(|slice| slice.bytes > 0)
    }

    /// Returns the program's exit code, or `None` if it did not exit, as when a Python function returns.
    pub fn exit_code(&self) -> Option<u8> {
        match self.outcome {
            Outcome::Exited(0) if self.value.is_some() => None,
            Outcome::Exited(code) => Some(code),
            _ => None,
        }
    }

    /// Returns a command's stdout, if it wrote any. Returns `None` for Python calls, because all calls of a batch share
    /// one log.
    pub(super) fn command_stdout(&self) -> Option<Log> {
        if self.value.is_some() { None } else { self.stdout }
    }

    /// Returns what a command has printed, unless that is only a log.
    pub fn produced_stdout(&self) -> Option<Log> {
        if self.is_stdout_a_log { None } else { self.command_stdout() }
    }

    /// Returns the digest of what a command has printed, unless that is nothing or only a log.
    pub fn stdout_digest(&self) -> Option<Digest> {
        Some(self.produced_stdout()?.digest)
    }

    /// Returns the peak memory, or `None` if the task was too short for it to be measured.
    pub fn sampled_memory_bytes(&self) -> Option<u64> {
        Some(self.peak_memory_bytes).filter(|bytes| *bytes > 0)
    }

    /// Returns the digest of the short form of the task's fields, wherever they are.
    pub fn fields_digest(&self) -> Option<Digest> {
        let of_text = self.fields.as_ref().map(|text| Digest::of(text.as_bytes()));
        self.stored_fields.and_then(|fields| fields.digest).or(of_text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::FIELDS_BYTES_MAX;
    use alloc::vec;
    use forge_contract::adapter::{EntryKind, TreeEntry};
    use forge_event::Digest;
    use forge_event::limits::INLINE_BYTES_MAX;

    #[test]
    fn largest_result_fits_into_the_log() {
        let kept = Slice { digest: Digest([1; 32]), offset: u64::MAX, bytes: u64::MAX };
        let log = Some(Log { kept, omitted_at: u64::MAX, omitted_bytes: u64::MAX, digest: kept.digest });
        let long = || "x".repeat(PATH_BYTES_MAX);
        let link = TreeEntry { path: long(), kind: EntryKind::Link { target: long() }, mtime_ns: Some(i64::MIN) };
        let outputs = Outputs::Inline(vec![link; Outputs::INLINE_MAX]);
        let result = TaskResult {
            outcome: Outcome::MissingOutput {
                pattern: "x".repeat(9000),
                written: "x".repeat(9000),
                written_count: u32::MAX,
            },
            duration_ms: u64::MAX,
            cpu_ms: u64::MAX,
            peak_memory_bytes: u64::MAX,
            memory_limit_bytes: u64::MAX,
            fields: Some("x".repeat(FIELDS_BYTES_MAX)),
            stdout: log,
            stderr: log,
            outputs,
            value: None,
            earlier: None,
            discarded: Discarded { names: vec![long()], unnamed_count: u32::MAX },
            final_checkpoint: Some(kept.digest),
            kept_stdout: Some(kept.digest),
            deleted: Discarded { names: vec![long()], unnamed_count: u32::MAX },
            is_stdout_a_log: true,
            stored_fields: None,
            stored_exception: None,
            removed: PathSet::at_least(&[(long().as_str(), true)]),
            private: PathSet::at_least(&[(long().as_str(), true)]),
        };
        assert!(result.encode().len() <= INLINE_BYTES_MAX, "{}", result.encode().len());
    }

    #[test]
    fn fields_that_format_4_lacks_take_no_room_unless_they_are_set() {
        let plain = TaskResult { is_stdout_a_log: true, ..TaskResult::default() };
        assert_eq!(plain.encode().last(), Some(&1));
        for result in [TaskResult { private: PathSet::at_least(&[("key", true)]), ..plain.clone() }, plain] {
            assert_eq!(TaskResult::decode(&result.encode()), Some(result));
        }
    }

    #[test]
    fn task_without_a_sample_has_no_peak_memory() {
        let peak = |peak_memory_bytes| TaskResult { peak_memory_bytes, ..TaskResult::default() }.sampled_memory_bytes();
        assert_eq!([0, 7].map(peak), [None, Some(7)]);
    }
}
