//! The result document of a `command` job. It only identifies the results by a digest. The results themselves are
//! stored with each task.

use alloc::vec;
use alloc::vec::Vec;
use core::fmt::Debug;
use forge_contract::adapter::Metadata;
use forge_event::Digest;
use forge_spec::fields::{Field, Type, required};
use forge_spec::results::format::grouped;
use forge_spec::results::report::{Report, Summary};
use forge_spec::results::{Document, unsigned};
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
        let contents = "The digest of all tasks' output files and stdout.";
        vec![required("tasks", unsigned(), description), required("contents", Type::String, contents)]
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
        Summary::count(self.tasks, "task")
    }

    fn report(&self, _spec: &Value, _metadata: &Metadata) -> Report {
        let mut report = Report::default();
        report.statistic("Tasks", grouped(self.tasks));
        report
    }
}
