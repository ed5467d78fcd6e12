//! A summary that a node has built from its stored tally agrees with the counts in the state, whatever it has been through.

use super::{Invariant, Observation, ensure};

pub struct SummariesCountEachRow;

impl Invariant for SummariesCountEachRow {
    fn name(&self) -> &'static str {
        "summaries_count_each_row"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Summarized { job, summary } = observation else { return Ok(()) };
        let finished: u64 = summary.by_assurance.values().sum();
        let failed: u64 = summary.failures.iter().map(|group| group.count).sum();
        let counts = summary.counts;
        ensure((finished, failed) == (counts.succeeded + counts.failed, counts.failed), || {
            format!("the summary of {job} has {finished} rows and {failed} failures, but its counts are {counts:?}")
        })
    }
}
