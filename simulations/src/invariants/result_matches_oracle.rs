//! Every job's result equals the result of computing it as a single shard. A factorization must yield the factor from
//! which its input was made. Python calls must yield what they would if each ran once, alone.

use super::{Invariant, Observation, ensure};
use crate::agents::program::value_of;
use crate::work;
use forge_event::{Digest, Event, JobId, ShardIndex, Verify};
use forge_projections::adapter::TaskAdapter;
use forge_tasks::command::{TaskResult, TaskValue};
use forge_tasks::python::result::PythonResult;
use forge_tasks::python::{self, Python};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct ResultMatchesOracle {
    specs: BTreeMap<JobId, (String, Vec<u8>)>,
    /// The Python jobs in which nobody lies, or in which every lie has to be caught.
    exact_calls: BTreeSet<JobId>,
    expected: BTreeMap<(String, Vec<u8>), Digest>,
}

impl Invariant for ResultMatchesOracle {
    fn name(&self) -> &'static str {
        "result_matches_oracle"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        if let Observation::Downloaded { digest, bytes } = observation {
            return ensure(Digest::of(bytes) == *digest, || format!("output {digest} has other contents"));
        }
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        for (index, event) in batch.batch.events() {
            match event {
                Event::JobSubmitted(e) => {
                    self.specs.insert(JobId::from_event(index), (e.kind.clone(), e.spec.clone()));
                    if e.kind == python::KIND && (!e.asks_for_verification() || e.verify == Some(Verify::Critical)) {
                        self.exact_calls.insert(JobId::from_event(index));
                    }
                }
                Event::JobSucceeded(e)
                    if self.specs.get(&e.job).is_none_or(|(kind, _)| !forge_tasks::has_tasks(kind)) =>
                {
                    let spec = self.specs.get(&e.job).cloned().ok_or_else(|| format!("{} is unknown", e.job))?;
                    let whole = || Digest::of(&work::expected_document(&spec.0, &spec.1));
                    let expected = *self.expected.entry(spec.clone()).or_insert_with(whole);
                    ensure(e.digest == expected, || format!("result of {} differs from the reference", e.job))?;
                }
                Event::JobReduced(e) if self.exact_calls.contains(&e.job) => {
                    let document = e.document.as_deref().unwrap_or_default();
                    let found: PythonResult = serde_json::from_slice(document).map_err(|error| error.to_string())?;
                    let calls = Vec::from_iter(0..found.tasks as u32);
                    ensure(document == unbatched_document(&calls), || {
                        format!("the digest of {} is not that of its values", e.job)
                    })?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn unbatched_document(calls: &[ShardIndex]) -> Vec<u8> {
    let result = |task| TaskResult { value: Some(TaskValue::Inline(value_of(task))), ..TaskResult::default() };
    Python.document(calls.len() as u64, &mut calls.iter().map(|&task| (task, result(task).encode().into())))
}
