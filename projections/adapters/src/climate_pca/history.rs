//! Looks up what a job's finished stages have produced.

use super::describe::{self, Inputs};
use super::findings::Findings;
use super::memory;
use super::spec::Spec;
use super::stage::{Matrix, ShardResult, Stage, Step};
use crate::shard_results::ShardResults;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, FinishedStage, JobProgress};
use forge_event::{Digest, Runs, ShardIndex};

/// A job's finished stages.
pub struct History<'a> {
    stages: &'a [FinishedStage<'a>],
    /// How many of them describe files.
    described: usize,
}

/// Returns the blobs of all results of a stage, in shard order.
fn results(done: &FinishedStage<'_>) -> Vec<Digest> {
    let decode = |part: &[u8]| ShardResult::decode(part).expect("stored results passed their checks").0;
    ShardResults::of(done).parts().flat_map(decode).collect()
}

impl<'a> History<'a> {
    pub fn of(past: &JobProgress<'a>) -> History<'a> {
        let describes = |done: &&FinishedStage<'_>| matches!(Stage::decode(done.plan), Stage::Describe(_));
        History { stages: past.stages, described: past.stages.iter().take_while(describes).count() }
    }

    /// Returns the blobs of all results of the last stage, in shard order.
    pub fn last_results(&self) -> Vec<Digest> {
        self.stages.last().map(results).unwrap_or_default()
    }

    /// Combines the descriptions of the input files with `findings`.
    ///
    /// # Errors
    /// See [`describe::combine`].
    pub fn inputs(&self, spec: &Spec, findings: &Findings, blobs: &dyn Blobs) -> Result<Inputs, Fault> {
        describe::combine(
            spec,
            &Vec::from_iter(self.stages[..self.described].iter().flat_map(results)),
            findings,
            blobs,
        )
    }

    /// Returns all that is known about the input files once `matrix` has its means, and any warning about the mask.
    ///
    /// # Errors
    /// If the values have a problem that the spec does not tolerate.
    pub fn surveyed(&self, spec: &Spec, matrix: &Matrix, blobs: &dyn Blobs) -> Result<(Inputs, Option<String>), Fault> {
        let first = &self.stages[self.described];
        let is_survey = matches!(Stage::decode(first.plan), Stage::Compute(_, Step::Survey));
        let sums = if is_survey { results(first) } else { Vec::new() };
        memory::reserve(blobs, 16 * Findings::bytes_max(matrix.size, matrix.file_count))?;
        let findings = Findings::of_job(matrix, &sums, blobs)?;
        let inputs = self.inputs(spec, &findings, blobs)?;
        let warning = findings.check_mask(spec, &inputs)?;
        Ok((inputs, warning))
    }

    /// Returns the matrix with its means, and the blob with the modes.
    ///
    /// # Panics
    /// If the modes have not been computed.
    pub fn solution(&self) -> (Matrix, Digest) {
        let solved = self.stages.iter().rev().find_map(|done| match (Stage::decode(done.plan), &results(done)[..]) {
            (Stage::Compute(matrix, Step::Finish { .. }), &[solution]) => Some((*matrix, solution)),
            (Stage::Compute(matrix, Step::Whole { .. }), &[solution, means]) => {
                Some((Matrix { means: vec![means], ..*matrix }, solution))
            }
            _ => None,
        });
        solved.expect("a stage has computed the modes")
    }

    /// Returns the shards that have had a part in computing the modes.
    pub fn computing_shards(&self) -> Runs {
        let count =
            |stages: &[FinishedStage<'_>]| stages.iter().map(|done| done.shard_count).sum::<u64>() as ShardIndex;
        let reconstructs =
            |done: &FinishedStage<'_>| matches!(Stage::decode(done.plan), Stage::Compute(_, Step::Reconstruct { .. }));
        let end = self.stages.len() - usize::from(self.stages.last().is_some_and(reconstructs));
        Runs::span(count(&self.stages[..self.described]), count(&self.stages[..end]) - 1)
    }
}
