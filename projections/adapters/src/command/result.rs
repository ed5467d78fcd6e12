//! The result document of a `command` job. It only identifies the results, which are the rows of the tasks.

use crate::fields::{Field, Type, required};
use crate::results::format::grouped;
use crate::results::report::{Report, Summary};
use crate::results::{Document, unsigned};
use alloc::vec;
use alloc::vec::Vec;
use core::fmt::Debug;
use forge_contract::adapter::Metadata;
use forge_event::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The result document of a `command` job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommandResult {
    pub tasks: u64,
    pub contents: Digest,
}

impl Document for CommandResult {
    const KIND: &'static str = "command";

    fn fields() -> Vec<Field> {
        let description =
            "Number of tasks, all of which succeeded. `GET /v1/jobs/{id}/tasks` has their results and files.";
        let contents = "The digest of their output files and their stdout.";
        vec![required("tasks", unsigned(), description), required("contents", Type::String, contents)]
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
