//! The result document of a `command` job, and its accumulator. Both only count: the results are the rows of the tasks.

use crate::fields::{Field, required};
use crate::results::format::grouped;
use crate::results::report::{Report, Summary};
use crate::results::{Document, unsigned};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt::Debug;
use forge_event::ShardIndex;
use forge_projections::adapter::{Accumulator, Metadata};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommandResult {
    pub tasks: u64,
}

impl Document for CommandResult {
    const KIND: &'static str = "command";

    fn fields() -> Vec<Field> {
        let description =
            "Number of tasks, all of which succeeded. `GET /v1/jobs/{id}/tasks` has their results and files.";
        vec![required("tasks", unsigned(), description)]
    }

    fn summary(&self) -> Summary {
        Summary::count(self.tasks, "task")
    }

    fn report(&self, _spec: &Value, _metadata: &Metadata) -> Report {
        let mut report = Report::default();
        report.statistic("Tasks", grouped(self.tasks));
        report
    }
}

/// The accumulator of a job with tasks, whose document is known in advance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Counter<D> {
    document: D,
    /// Stays below the number of tasks if the job reuses rows of another.
    folded: u64,
}

impl<D> Counter<D> {
    pub fn new(document: D) -> Counter<D> {
        Counter { document, folded: 0 }
    }

    pub fn decode(document: D, bytes: &[u8]) -> Option<Counter<D>> {
        Some(Counter { document, folded: u64::from_le_bytes(bytes.try_into().ok()?) })
    }
}

impl<D: Document + Copy + Debug + Send + Sync + 'static> Accumulator for Counter<D> {
    fn fold(&mut self, _shard: ShardIndex, _result: &[u8]) {
        self.folded += 1;
    }

    fn merge(&mut self, other: &[u8]) {
        self.folded +=
            Counter::decode(self.document, other).expect("merged accumulators belong to the same stage").folded;
    }

    fn encode(&self) -> Vec<u8> {
        self.folded.to_le_bytes().to_vec()
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
    }

    fn finish(&self) -> Option<Vec<u8>> {
        Some(self.document.encode())
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(*self)
    }
}
