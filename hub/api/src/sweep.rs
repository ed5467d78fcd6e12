//! Sweeps: groups of jobs that differ in a few parameters, and are read as one table.
//!
//! A sweep has no state of its own. It consists of the jobs whose [`LABEL`] is its ID.

use crate::job::{Job, JobError, JobState};
use crate::table::Table;
use crate::{schema, text};
use forge_event::{Credits, JobSubmitted};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use utoipa::ToSchema;

/// The label whose value is the ID of a job's sweep.
pub const LABEL: &str = "sweep";
/// The optional label with the number of jobs that the sweep has once it is completely submitted.
pub const SIZE_LABEL: &str = "sweep.size";
/// The prefix of the labels that hold the varied parameters, as in `each.strike=95`.
pub const PARAMETER_PREFIX: &str = "each.";
/// Maximum number of jobs with which a sweep is submitted.
pub const SIZE_MAX: usize = 1000;
/// Maximum number of jobs that a sweep's table is built from, including those that have been retried.
pub const JOBS_MAX: usize = 10 * SIZE_MAX;

/// Returns the ID of the sweep that a job belongs to.
pub fn id_of(job: &JobSubmitted) -> Option<&str> {
    job.labels.iter().find(|(name, _)| name == LABEL).map(|(_, id)| id.as_str())
}

/// A sweep as a table, with one row per combination of parameters.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Sweep {
    #[schema(example = "s4b1d90aa41")]
    pub id: String,
    pub project: String,
    /// The kind of its first job.
    pub kind: String,
    /// The number of rows that the sweep is meant to have. It has fewer if its submission was interrupted, or if some
    /// of its jobs were deleted.
    pub size: u64,
    /// The number of rows in each state.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_state: BTreeMap<JobState, u64>,
    /// Total cost so far, including that of jobs that have been retried.
    #[schema(example = "1.400000")]
    pub credits_spent: String,
    /// The names of the varied parameters, in alphabetical order.
    #[schema(example = json!(["strike"]))]
    pub parameters: Vec<String>,
    /// The names of the numeric results that any row has, starting with the headline figure.
    #[schema(example = json!(["mean", "stderr"]))]
    pub results: Vec<String>,
    /// In order of submission. A retry takes the place of the job that it repeats.
    pub rows: Vec<SweepRow>,
    pub as_of_index: u64,
}

/// One job of a sweep.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct SweepRow {
    #[schema(example = "j1842")]
    pub job: String,
    #[schema(value_type = schema::JobState)]
    pub state: JobState,
    /// The values of the varied parameters.
    #[schema(example = json!({"strike": "95"}))]
    pub params: BTreeMap<String, String>,
    /// The numeric results, without those that are not finite. Empty unless the job has succeeded.
    #[schema(example = json!({"mean": 13.3465, "stderr": 0.0016}))]
    pub results: BTreeMap<String, f64>,
    /// The result in one line.
    #[schema(example = "13.3465 ± 0.0016")]
    pub summary: Option<String>,
    /// Whether the result contains unchecked results from an agent that was later proven wrong.
    pub recalled: bool,
    pub error: Option<JobError>,
    #[schema(example = "0.200000")]
    pub credits_spent: String,
    /// Time from submission to the end of the job. Null while it is active.
    pub elapsed_ms: Option<u64>,
    /// The earlier jobs of this row, which were retried, oldest first.
    pub replaces: Vec<String>,
}

impl SweepRow {
    /// Returns whether the job failed, was cancelled or has been recalled.
    pub fn can_be_retried(&self) -> bool {
        self.recalled || matches!(self.state, JobState::Failed | JobState::Cancelled)
    }

    fn of(job: Job, numbers: Vec<(String, f64)>) -> SweepRow {
        let parameter = |(name, value): (String, String)| Some((name.strip_prefix(PARAMETER_PREFIX)?.into(), value));
        let [created_at, ended_at] = [Some(&job.created_at), job.ended_at.as_ref()].map(|at| text::time(at?).ok());
        SweepRow {
            job: job.id,
            state: job.state,
            params: job.labels.into_iter().filter_map(parameter).collect(),
            results: numbers.into_iter().collect(),
            recalled: job.result.as_ref().is_some_and(|result| result.recalled_index.is_some()),
            summary: job.result.and_then(|result| result.summary),
            error: job.error,
            credits_spent: job.credits.spent,
            elapsed_ms: ended_at.zip(created_at).map(|(end, start)| end.since(start).0),
            replaces: Vec::new(),
        }
    }
}

impl Sweep {
    /// Builds the table from a sweep's jobs, oldest first, each with its numeric results.
    pub fn of(id: &str, jobs: Vec<(Job, Vec<(String, f64)>)>, as_of_index: u64) -> Sweep {
        let mut sweep = Sweep { id: id.into(), as_of_index, ..Sweep::default() };
        let mut row_of = BTreeMap::new();
        let mut results = BTreeSet::new();
        let mut spent = Credits(0);
        for (job, numbers) in jobs {
            if sweep.rows.is_empty() {
                sweep.project = job.project.clone();
                sweep.kind = job.kind.clone();
            }
            let size = job.labels.get(SIZE_LABEL).and_then(|size| size.parse().ok());
            sweep.size = sweep.size.max(size.unwrap_or(0));
            spent.0 += job.credits.spent.parse().map_or(0, |credits: Credits| credits.0);
            let names = numbers.iter().map(|(name, _)| name);
            sweep.results.extend(names.filter(|name| results.insert(String::clone(name))).cloned());

            let retried = job.labels.get(crate::change::RETRY_OF).and_then(|earlier| row_of.get(earlier).copied());
            let at = retried.unwrap_or(sweep.rows.len());
            row_of.insert(job.id.clone(), at);
            let row = SweepRow::of(job, numbers);
            match sweep.rows.get_mut(at) {
                None => sweep.rows.push(row),
                Some(slot) => {
                    let earlier = std::mem::replace(slot, row);
                    slot.replaces = earlier.replaces;
                    slot.replaces.push(earlier.job);
                }
            }
        }
        let parameters: BTreeSet<&String> = sweep.rows.iter().flat_map(|row| row.params.keys()).collect();
        sweep.parameters = parameters.into_iter().cloned().collect();
        for row in &sweep.rows {
            *sweep.by_state.entry(row.state).or_default() += 1;
        }
        Sweep { size: sweep.size.max(sweep.rows.len() as u64), credits_spent: spent.to_string(), ..sweep }
    }

    /// Returns the number of rows whose jobs have not finished.
    pub fn active_count(&self) -> u64 {
        self.by_state.iter().filter(|(state, _)| !state.is_final()).map(|(_, count)| count).sum()
    }

    /// Formats the table as CSV, with numbers at full precision.
    pub fn to_csv(&self) -> String {
        let table = Table::of_sweep(self);
        table.csv_heading() + &table.csv_rows(&self.rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::{JobId, JobSubmitted, Timestamp};

    fn job(id: u64, state: JobState, labels: &[(&str, &str)], numbers: &[(&str, f64)]) -> (Job, Vec<(String, f64)>) {
        let labels = labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let mut job = Job::at_submission(JobId(id), &JobSubmitted { labels, ..JobSubmitted::default() }, Timestamp(0));
        job.state = state;
        job.credits.spent = "0.500000".into();
        job.ended_at = state.is_final().then(|| Timestamp(1500).to_string());
        (job, numbers.iter().map(|(name, value)| (name.to_string(), *value)).collect())
    }

    #[test]
    fn retry_takes_the_row_of_the_job_that_it_repeats() {
        let jobs = vec![
            job(1, JobState::Failed, &[("each.max", "9"), ("sweep.size", "3")], &[]),
            job(2, JobState::Running, &[("each.max", "1,5")], &[]),
            job(3, JobState::Cancelled, &[("each.max", "9"), ("retry-of", "j1")], &[]),
            job(4, JobState::Succeeded, &[("each.max", "9"), ("retry-of", "j3")], &[("mean", -0.1), ("max", 7.0)]),
        ];
        let sweep = Sweep::of("s1", jobs, 9);
        assert_eq!(sweep.rows[0].replaces, ["j1", "j3"]);
        assert_eq!((sweep.size, sweep.active_count(), &*sweep.credits_spent), (3, 1, "2.000000"));
        let expected = "job,max,state,mean,result.max,credits,elapsed_ms,error\n\
                        j4,9,succeeded,-0.1,7,0.500000,1500,\n\
                        j2,\"1,5\",running,,,0.500000,,\n";
        assert_eq!(sweep.to_csv(), expected);
    }
}
