//! Every job's result equals the result of computing it as a single shard. A factorization must yield the factor from
//! which its input was made.

use super::{Invariant, Observation, ensure};
use crate::work;
use forge_event::*;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct ResultMatchesOracle {
    specs: BTreeMap<JobId, (String, Vec<u8>)>,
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
                }
                Event::JobSucceeded(e)
                    if self.specs.get(&e.job).is_none_or(|(kind, _)| !forge_adapters::has_tasks(kind)) =>
                {
                    let spec = self.specs.get(&e.job).cloned().ok_or_else(|| format!("{} is unknown", e.job))?;
                    let whole = || Digest::of(&work::expected_document(&spec.0, &spec.1));
                    let expected = *self.expected.entry(spec.clone()).or_insert_with(whole);
                    ensure(e.digest == expected, || format!("result of {} differs from the reference", e.job))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}
