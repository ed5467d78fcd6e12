//! The digest of what a job's tasks have produced, as `hub/docs/reference/results.md` specifies it.
//!
//! Agents hash the outputs as they upload them, so the hub reads only the tasks' small result records, however large
//! the outputs are.

use super::{TaskResult, TaskValue};
use crate::python::record::{self, Status};
use alloc::format;
use core::ops::Add;
use forge_contract::adapter::{Product, ProgramId, TaskPolicy, TaskResults};
use forge_event::{Digest, ShardIndex};
use forge_spec::encoding;
use serde::{Deserialize, Serialize};

/// The sum of the hashes of what some Python calls have returned, as a little-endian integer modulo 2^256.
///
/// A sum does not depend on how the calls were batched. Each hash includes its task's number, so their order counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CallSum([u8; 32]);

impl Add for CallSum {
    type Output = CallSum;

    fn add(mut self, other: CallSum) -> CallSum {
        let mut carry = 0;
        for (byte, added) in self.0.iter_mut().zip(other.0) {
            [*byte, carry] = (u16::from(*byte) + u16::from(added) + u16::from(carry)).to_le_bytes();
        }
        self
    }
}

/// The hash sums of a batch of Python calls. The last call is summed separately, because it may get its own row in the
/// task table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CallSums {
    pub earlier: CallSum,
    pub last: CallSum,
}

/// Hashes the pickle that one call has returned.
#[derive(Clone, Debug)]
pub struct CallHasher(blake3::Hasher);

impl CallHasher {
    /// Starts the hash of one task's return value.
    pub fn new(task: ShardIndex) -> CallHasher {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&task.to_le_bytes());
        CallHasher(hasher)
    }

    /// Adds the next part of the pickle.
    pub fn update(&mut self, part: &[u8]) -> &mut CallHasher {
        self.0.update(part);
        self
    }

    /// Returns the hash, in a form that can be added to those of other calls.
    pub fn finish(&self) -> CallSum {
        CallSum(self.0.finalize().into())
    }
}

/// Returns the sum of the hashes of what a batch of calls returned. Its first call is the task `first`.
fn sum_of(value: &TaskValue, first: ShardIndex) -> CallSum {
    let bytes = match value {
        TaskValue::Stored(_, sums) => return sums.earlier + sums.last,
        TaskValue::Inline(bytes) => bytes,
    };
    // Only a faulty agent sends malformed records. They are hashed with a separate key, so that they cannot collide
    // with a valid value.
    let Some(records) = record::decode(bytes) else { return CallSum(blake3::derive_key("malformed records", bytes)) };
    let returned = records.into_iter().filter(|(status, _)| *status == Status::Returned);
    let hashes = returned.zip(first..).map(|((_, pickle), task)| CallHasher::new(task).update(pickle).finish());
    hashes.fold(CallSum::default(), Add::add)
}

impl TaskValue {
    /// Returns the digest of what a single call has returned, wherever that is stored.
    pub fn digest(&self, task: ShardIndex) -> Digest {
        // The two sums are not added, because the hashes of many records can be chosen so that they have any sum.
        let sums = match self {
            TaskValue::Stored(_, sums) => *sums,
            TaskValue::Inline(_) => CallSums { last: sum_of(self, task), ..CallSums::default() },
        };
        Digest::of(&encoding::encode(&sums))
    }
}

/// Returns the part of a task's result that verification [compares](TaskResult::compared) between agents, with its
/// digest.
pub(crate) fn product(policy: &TaskPolicy, task: ShardIndex, result: &[u8]) -> Product {
    let result = TaskResult::decode_or_failure(result).compared(policy.is_stdout_a_log);
    let digest = digest_of_product(task, &result);
    let is_empty = digest == digest_of_product(task, &TaskResult::default());
    Product { digest, is_empty, result: result.encode().into() }
}

fn digest_of_product(task: ShardIndex, result: &TaskResult) -> Digest {
    let value = result.value.as_ref().map(|value| value.digest(task));
    let stdout = result.produced_stdout();
    let stdout = stdout.map(|log| (log.digest, log.omitted_at, log.omitted_bytes, result.kept_stdout));
    let files = (result.outputs.digest(), &result.deleted);
    Digest::of(&encoding::encode(&(result.ending(), value, files, stdout, result.fields_digest())))
}

/// Returns the ID by which the hub recognises the same program in different jobs. It is a hash of the job's kind and of
/// `identity`, such as the command line or the function's name.
pub(crate) fn program_id(kind: &str, identity: &impl Serialize) -> ProgramId {
    let Digest(hash) = Digest::of(&encoding::encode(&(kind, identity)));
    ProgramId(u64::from_le_bytes(*hash.first_chunk().expect("a digest has 32 bytes")))
}

/// Returns the digest of the tasks' output files, of the stdout of commands and of the values of Python calls.
pub(crate) fn digest(results: TaskResults<'_>) -> Digest {
    let mut lines = blake3::Hasher::new();
    // The hashes of Python values are summed, so that the digest does not depend on how the calls were batched.
    let mut values: Option<CallSum> = None;
    for (task, result) in results {
        let result = TaskResult::decode(&result).expect("a task that has succeeded has a valid result");
        if result.outputs.count() > 0 {
            lines.update(format!("{task}\toutputs\t{}\n", result.outputs.digest()).as_bytes());
        }
        if let Some(stdout) = result.stdout_digest() {
            lines.update(format!("{task}\tstdout\t{stdout}\n").as_bytes());
        }
        if let Some(value) = &result.value {
            values = Some(values.unwrap_or_default() + sum_of(value, task));
        }
    }
    if let Some(CallSum(sum)) = values {
        lines.update(&sum);
    }
    Digest(lines.finalize().into())
}
