//! The accumulator of a null job, which only counts results.

use super::result::NullResult;
use alloc::boxed::Box;
use alloc::vec::Vec;
use forge_contract::adapter::Accumulator;
use forge_event::ShardIndex;
use forge_spec::results::Document;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Counter {
    shards: u64,
    folded: u64,
}

impl Counter {
    pub(super) fn new(shards: u64) -> Self {
        Counter { shards, folded: 0 }
    }

    pub(super) fn decode(shards: u64, bytes: &[u8]) -> Option<Self> {
        let folded = u64::from_le_bytes(bytes.try_into().ok()?);
        if folded <= shards { Some(Counter { shards, folded }) } else { None }
    }
}

impl Accumulator for Counter {
    fn fold(&mut self, _shard: ShardIndex, _result: &[u8]) {
        self.folded += 1;
        assert!(self.folded <= self.shards, "a shard is folded once");
    }

    fn fold_many(&mut self, shards: &mut dyn Iterator<Item = ShardIndex>, _result: &[u8]) {
        self.folded += shards.count() as u64;
        assert!(self.folded <= self.shards, "a shard is folded once");
    }

    fn merge(&mut self, other: &[u8]) {
        let other = Counter::decode(self.shards, other).expect("merged accumulators belong to the same stage");
        self.folded += other.folded;
        assert!(self.folded <= self.shards, "a shard is folded once");
    }

    fn encode(&self) -> Vec<u8> {
        self.folded.to_le_bytes().to_vec()
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
    }

    fn finish(&self) -> Option<Vec<u8>> {
        Some(NullResult { shards: self.shards }.encode())
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(*self)
    }
}
