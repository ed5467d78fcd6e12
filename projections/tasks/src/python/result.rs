//! The result document of a `python` job. It only identifies the results, which are the values of the tasks.

use crate::command::result::CommandResult;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::Metadata;
use forge_event::Digest;
use forge_spec::fields::{Field, Type, required};
use forge_spec::results::report::{Report, Summary};
use forge_spec::results::{Document, unsigned};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The result document of a `python` job.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PythonResult {
    pub tasks: u64,
    pub contents: Digest,
}

impl Document for PythonResult {
    const KIND: &'static str = super::KIND;

    fn fields() -> Vec<Field> {
        let description = "Number of tasks, all of which succeeded. `GET /v1/jobs/{id}/values` has their values.";
        let contents = "The digest of all tasks' output files and return values.";
        vec![required("tasks", unsigned(), description), required("contents", Type::String, contents)]
    }

    fn summary(&self, _spec_json: &[u8]) -> Summary {
        CommandResult { tasks: self.tasks, contents: self.contents }.summary(&[])
    }

    fn report(&self, spec: &Value, metadata: &Metadata) -> Report {
        CommandResult { tasks: self.tasks, contents: self.contents }.report(spec, metadata)
    }
}
