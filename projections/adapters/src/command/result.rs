//! The result document of a `command` job, and its accumulator. Both only count: the results are the rows of the tasks.

use crate::fields::{Field, required};
use crate::results::format::grouped;
use crate::results::report::{Report, Summary};
use crate::results::{Document, unsigned};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::ShardIndex;
use forge_projections::adapter::{Accumulator, Metadata};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Counter {
    pub tasks: u64,
    /// Stays below `tasks` if the job reuses rows of another.
    pub folded: u64,
}

impl Counter {
    pub fn decode(tasks: u64, bytes: &[u8]) -> Option<Counter> {
        Some(Counter { tasks, folded: u64::from_le_bytes(bytes.try_into().ok()?) })
    }
}

impl Accumulator for Counter {
    fn fold(&mut self, _shard: ShardIndex, _result: &[u8]) {
        self.folded += 1;
    }

    fn merge(&mut self, other: &[u8]) {
        self.folded += Counter::decode(self.tasks, other).expect("merged accumulators belong to the same stage").folded;
    }

    fn encode(&self) -> Vec<u8> {
        self.folded.to_le_bytes().to_vec()
    }

    fn bytes(&self) -> usize {
        size_of::<Self>()
    }

    fn finish(&self) -> Option<Vec<u8>> {
        Some(CommandResult { tasks: self.tasks }.encode())
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(*self)
    }
}
