//! A stage together with everything that is needed to interpret its results.

use super::Stage;
use crate::adapter::{Accumulator, Reducer};
use alloc::boxed::Box;
use alloc::vec::Vec;
use forge_event::ShardIndex;

#[derive(Clone, Copy)]
pub(crate) struct BoundStage<'a> {
    /// `None` for tasks.
    pub reducer: Option<&'a dyn Reducer>,
    pub spec: &'a [u8],
    pub stage: &'a Stage,
}

impl BoundStage<'_> {
    /// Returns an empty accumulator for the stage.
    pub fn new_accumulator(&self) -> Box<dyn Accumulator> {
        let Some(reducer) = self.reducer else { return Box::new(OnDisk) };
        reducer.new_accumulator(self.spec, &self.stage.plan_body)
    }

    /// Decodes an accumulator of the stage, or returns `None` if it is invalid.
    pub fn decode_accumulator(&self, bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        let Some(reducer) = self.reducer else { return Some(Box::new(OnDisk)) };
        reducer.decode_accumulator(self.spec, &self.stage.plan_body, bytes)
    }
}

/// The accumulator of verified tasks, whose results are rows on disk. Its partitions only record who computed what.
#[derive(Debug)]
struct OnDisk;

impl Accumulator for OnDisk {
    fn fold(&mut self, _: ShardIndex, _: &[u8]) {}

    fn merge(&mut self, _: &[u8]) {}

    fn encode(&self) -> Vec<u8> {
        Vec::new()
    }

    fn bytes(&self) -> usize {
        0
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(OnDisk)
    }
}
