//! A stage together with everything that is needed to interpret its results.

use super::Stage;
use crate::adapter::{Accumulator, Reducer};
use alloc::boxed::Box;
use alloc::vec::Vec;
use forge_event::ShardIndex;

#[derive(Clone, Copy)]
pub(crate) struct BoundStage<'a> {
    /// The code that aggregates the results of a built-in kind. `None` for a job of tasks, whose results are not
    /// aggregated.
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

/// A placeholder accumulator (running aggregate) for a verified job of tasks. It stores nothing, because the results of
/// tasks are kept on disk. It exists so that the stage's partitions can record which agent computed which task.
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
