//! An accumulator that keeps the results of all shards.
//!
//! Used by kinds whose results reference blobs that later stages or the reduction read. A shard that was resumed from a
//! checkpoint has several results, in cell order.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use forge_contract::adapter::{Accumulator, FinishedStage};
use forge_event::ShardIndex;
use forge_spec::encoding::{decode, encode};

/// Approximate memory overhead per result.
pub const ENTRY_BYTES: usize = 48;

/// An accumulator that keeps every shard's result unchanged. A shard that was resumed from a checkpoint has one result
/// for each of its parts, in order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardResults {
    parts: BTreeMap<(ShardIndex, u32), Vec<u8>>,
    bytes: usize,
}

impl ShardResults {
    /// Decodes the output of [`Accumulator::encode`]. Returns `None` for anything else.
    pub fn decode(bytes: &[u8]) -> Option<ShardResults> {
        let parts: Vec<(ShardIndex, Vec<u8>)> = decode(bytes)?;
        if !parts.is_sorted_by_key(|(shard, _)| *shard) {
            return None;
        }
        let mut results = ShardResults::default();
        for (shard, part) in &parts {
            results.fold(*shard, part);
        }
        Some(results)
    }

    /// Returns the results of a finished stage.
    ///
    /// # Panics
    /// If the stage uses a different accumulator type.
    pub fn of(stage: &FinishedStage<'_>) -> ShardResults {
        ShardResults::decode(&stage.accumulator.encode()).expect("this stage keeps its results")
    }

    /// Returns the results in shard order.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> {
        self.parts.values().map(Vec::as_slice)
    }

    /// Returns the number of results. A resumed shard has several.
    pub fn len(&self) -> usize {
        self.parts.len()
    }

    /// Returns whether there are no results.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }
}

impl Accumulator for ShardResults {
    fn fold(&mut self, shard: ShardIndex, result: &[u8]) {
        let before = self.parts.range((shard, 0)..=(shard, u32::MAX)).next_back();
        let place = before.map_or(0, |((_, place), _)| place + 1);
        self.parts.insert((shard, place), result.to_vec());
        self.bytes += result.len();
    }

    fn merge(&mut self, other: &[u8]) {
        let other = ShardResults::decode(other).expect("merged accumulators belong to the same stage");
        let is_spread = other.parts.keys().any(|part| self.parts.contains_key(part));
        assert!(!is_spread, "a shard's results are split across accumulators");
        self.bytes += other.bytes;
        self.parts.extend(other.parts);
    }

    fn encode(&self) -> Vec<u8> {
        let parts: Vec<(ShardIndex, &Vec<u8>)> = self.parts.iter().map(|((shard, _), part)| (*shard, part)).collect();
        encode(&parts)
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.bytes + ENTRY_BYTES * self.parts.len()
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(self.clone())
    }
}
