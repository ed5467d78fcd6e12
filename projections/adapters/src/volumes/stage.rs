//! The plans, payloads and results of a job that reads volumes.

use super::hashes::{BLOCK_BYTES, Tables};
use super::reference::Reference;
use crate::shard_size::EqualShards;
use alloc::vec::Vec;
use core::ops::Range;
use forge_event::Digest;
use forge_spec::encoding::{at_most, decode, encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The first byte of these plans and payloads. Those of the kinds themselves start with a small number.
const MARK: u8 = 0xff;
/// The number of files that one shard opens. Its payload has their paths.
pub const SHARD_FILES: usize = 32;

/// A job's files once they have been hashed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hashed {
    /// The blob that lists the [files](super::hashes::File).
    pub listing: Digest,
    /// The digest of each file, in the same order.
    pub digests: Vec<Digest>,
    pub tables: Tables,
}

/// A plan or a payload, with the digest of the name of the job's project.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Marked<T> {
    pub project_name: Digest,
    pub work: T,
}

impl<T: Serialize + DeserializeOwned> Marked<T> {
    /// Encodes the plan or the payload.
    pub fn encode(&self) -> Vec<u8> {
        encode(&(MARK, self))
    }

    /// Decodes a plan or a payload, or returns `None` unless it belongs to a job that reads volumes.
    pub fn decode(bytes: &[u8]) -> Option<Marked<T>> {
        decode(bytes.strip_prefix(&[MARK])?)
    }
}

/// What a stage does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// Finds the size and the first block of each file.
    Open { file_count: u64 },
    /// Hashes the blocks of the files in a listing.
    Hash { listing: Digest, blocks: EqualShards },
    /// Is a stage of the kind itself, which has this plan.
    Compute { files: Hashed, plan: Vec<u8> },
}

/// What a shard does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Work {
    Open(Vec<Reference>),
    Hash { listing: Digest, blocks: Range<u64> },
    Compute { files: Hashed, payload: Vec<u8> },
}

/// The result of a shard that opens or hashes files.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Observation {
    /// The first blocks of the opened files, or the hashes of the blocks.
    pub blob: Digest,
    /// The sizes of the opened files.
    #[serde(deserialize_with = "at_most::<_, _, SHARD_FILES>")]
    pub sizes: Vec<u64>,
}

impl Observation {
    /// Returns the size of each opened file's first block.
    pub fn head_sizes(&self) -> impl Iterator<Item = u64> {
        self.sizes.iter().map(|bytes| BLOCK_BYTES.min(*bytes))
    }
}
