//! What an agent gets for each task.

use super::items;
use super::spec::Spec;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, Slice};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{Digest, FailureCode};
use forge_spec::{encoding, extensible};
use serde::{Deserialize, Serialize};

/// What the hub sends an agent for one Python call, or for a batch of calls that starts with `task`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Payload {
    pub task: u32,
    /// The number of items in the whole job.
    pub items: u32,
    /// The digest of the canonical spec. It is the same for all tasks of a job, so it can be the key of a cache.
    pub spec: Digest,
    /// The spec itself, or `None` if the job is so large that the spec is stored as the blob `spec`.
    pub inline_spec: Option<Vec<u8>>,
    /// For each of [`Spec::argument_jobs`], the blob with the return values of that job's calls.
    pub arguments: Vec<Digest>,
    /// Replaces `arguments` if any of those jobs has its return values in several blobs, and lists the blobs of each
    /// job. Each slice is a whole blob, and no call's record spans two blobs.
    #[serde(deserialize_with = "extensible::appended")]
    pub argument_parts: Vec<Vec<Slice>>,
}

/// One call of the function.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    /// The number of the item, from 0.
    pub item: u32,
    /// Where the item's pickle is in [`Spec::items`]. It directly follows that of the previous item.
    pub pickle: Range<u64>,
}

impl Payload {
    /// Encodes the payload for an agent.
    pub fn encode(&self) -> Vec<u8> {
        encoding::encode(self)
    }

    /// Decodes a payload, or returns `None` if it is malformed.
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        extensible::decode(bytes)
    }

    /// Reads the job's spec. Do that once per job.
    ///
    /// # Errors
    /// Any error from `blobs`, or `bad_payload`.
    pub fn load_spec(&self, blobs: &dyn Blobs) -> Result<Spec, Fault> {
        let spec = match &self.inline_spec {
            Some(spec) => serde_json::from_slice(spec),
            None => serde_json::from_slice(&blobs.whole(&self.spec, INLINE_BYTES_MAX as u64)?),
        };
        let mut spec: Spec =
            spec.map_err(|error| Fault::new(FailureCode::BadPayload, format!("invalid spec: {error}")))?;
        crate::command::variables::reveal(&mut spec.env, spec.env_values, blobs)?;
        Ok(spec)
    }

    /// Returns, in order, the blobs with the return values of the job at `position` in the spec's `argument_jobs`.
    ///
    /// # Errors
    /// Any error from `blobs`, or `bad_payload`.
    pub fn argument(&self, position: usize, blobs: &dyn Blobs) -> Result<Vec<Slice>, Fault> {
        if let Some(&digest) = self.arguments.get(position) {
            return Ok(vec![Slice { digest, offset: 0, bytes: blobs.bytes(&digest)? }]);
        }
        let parts = self.argument_parts.get(position).cloned();
        parts.ok_or_else(|| {
            Fault::new(
                FailureCode::BadPayload,
                "the task's assignment lacks the return values of a job in `argument_jobs`",
            )
        })
    }

    /// Returns the calls of a batch of `count` tasks, starting with this task. There is at least one call. Only the
    /// batch's part of the item index is read.
    ///
    /// # Errors
    /// Any error from `blobs`, or `bad_items`.
    pub fn calls(&self, spec: &Spec, count: u32, blobs: &dyn Blobs) -> Result<Vec<Call>, Fault> {
        let batch = self.task..self.task.saturating_add(count).min(self.items);
        let pickles = items::ranges(&spec.items, batch.clone(), self.items, blobs)?;
        Ok(batch.zip(pickles).map(|(item, pickle)| Call { item, pickle }).collect())
    }
}
