//! Groups: jobs that are listed, shown, cancelled and deleted as one, such as those of a sweep or a workflow.
//!
//! A group has no state of its own. It consists of the jobs that one user has submitted with its name.

use crate::job::{Job, JobError, JobState};
use crate::readable::{counted, grouped};
use crate::table::Table;
use crate::{schema, text};
use forge_event::digest::{hex, unhex};
use forge_event::{Credits, Digest, JobGroup, JobSubmitted, UserId};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use utoipa::ToSchema;

/// The label on a sweep's jobs that says how many jobs the whole sweep has. It reveals a sweep that was only partly
/// submitted.
pub const SIZE_LABEL: &str = "sweep.size";
/// The prefix of the labels that hold the varied parameters, as in `each.strike=95`.
pub const PARAMETER_PREFIX: &str = "each.";
/// Maximum number of jobs with which a sweep is submitted.
pub const SIZE_MAX: usize = 1000;
/// Maximum number of jobs that a group's table is built from, including those that have been retried.
pub const JOBS_MAX: usize = 10 * SIZE_MAX;

/// The ID of a group within its project, such as `g7-4b1d90aa41`: its owner, and a hash of its name.
///
/// The owner's ID appears in full, and is not part of the hash. So even a hash collision cannot give a user's group the
/// ID of a colleague's group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct GroupId {
    pub owner: UserId,
    pub hash: [u8; 5],
}

impl GroupId {
    /// Derives a group's ID from its owner and a hash of its name.
    pub fn new(owner: UserId, name: &str) -> GroupId {
        let digest = Digest::of(name.as_bytes());
        GroupId { owner, hash: std::array::from_fn(|at| digest.0[at]) }
    }

    /// Returns the group that a job belongs to.
    pub fn of(job: &JobSubmitted) -> Option<GroupId> {
        job.group.as_ref().map(|group| GroupId::new(group.owner, &group.name))
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g{}-{}", self.owner.0, hex(&self.hash))
    }
}

impl FromStr for GroupId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<GroupId, &'static str> {
        let parts = text.strip_prefix('g').and_then(|rest| rest.split_once('-'));
        let id =
            parts.and_then(|(owner, hash)| Some(GroupId { owner: UserId(owner.parse().ok()?), hash: unhex(hash)? }));
        id.ok_or("expected a group ID such as g7-4b1d90aa41")
    }
}

/// The group that a job belongs to.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Membership {
    #[schema(example = "g7-4b1d90aa41")]
    pub id: String,
    pub name: String,
    /// The totals of the whole group. Present only in a job list that was requested with `collapse`, where one job
    /// represents each group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<GroupSummary>,
}

impl From<&JobGroup> for Membership {
    fn from(JobGroup { owner, name }: &JobGroup) -> Membership {
        Membership { id: GroupId::new(*owner, name).to_string(), name: name.clone(), summary: None }
    }
}

/// The totals of a group, or of the newest 100,000 jobs of a larger one.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupSummary {
    /// The number of jobs in each state. A retry takes the place of the job that it repeats.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_state: BTreeMap<JobState, u64>,
    #[schema(example = "1.400000")]
    pub credits_spent: String,
    /// When the first job was submitted.
    pub created_at: String,
    /// When the last job ended. Null while any is active.
    pub ended_at: Option<String>,
}

impl GroupSummary {
    /// Returns one state to display for the whole group. While any job is active, that is an active state, preferably
    /// `running`. After that, it is `failed` if any job failed, else `cancelled` if any was cancelled, else
    /// `succeeded`.
    pub fn state(&self) -> JobState {
        use JobState::*;
        let mut states = [Running, Verifying, Reducing, Queued, Planning, Paused, Failed, Cancelled].into_iter();
        states.find(|state| self.by_state.contains_key(state)).unwrap_or(Succeeded)
    }

    /// Returns the number of jobs in any state.
    pub fn job_count(&self) -> u64 {
        self.by_state.values().sum()
    }

    /// Returns the number of jobs that have not finished.
    pub fn active_count(&self) -> u64 {
        active_count(&self.by_state)
    }

    /// Returns the percentage of the jobs that have finished.
    pub fn percent(&self) -> u64 {
        100 * (self.job_count() - self.active_count()) / self.job_count().max(1)
    }
}

/// Formats the counts: `500 jobs: 12 running, 488 succeeded`.
impl fmt::Display for GroupSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&counted(self.job_count(), "job"))?;
        let counts = Vec::from_iter(self.by_state.iter().map(|(state, count)| format!("{} {state}", grouped(*count))));
        if counts.len() > 1 { write!(f, ": {}", counts.join(", ")) } else { Ok(()) }
    }
}

fn active_count(by_state: &BTreeMap<JobState, u64>) -> u64 {
    by_state.iter().filter(|(state, _)| !state.is_final()).map(|(_, count)| count).sum()
}

/// How far one request got with cancelling or deleting a group.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupChange {
    /// The number of jobs that the request cancelled or deleted.
    pub jobs: u64,
    /// False if the group is too large for one request, which then has to be repeated.
    pub complete: bool,
}

/// A group as a table, with one row per job.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct Group {
    #[schema(example = "g7-4b1d90aa41")]
    pub id: String,
    pub name: String,
    pub project: String,
    /// The name of the user who has submitted its jobs.
    pub owner: Option<String>,
    /// The number of rows that the group is meant to have. It has fewer if its submission was interrupted, or if some
    /// of its jobs were deleted.
    pub size: u64,
    /// The number of rows in each state.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub by_state: BTreeMap<JobState, u64>,
    /// Total cost so far, including that of jobs that have been retried.
    #[schema(example = "1.400000")]
    pub credits_spent: String,
    /// Whether the project has unlimited credits, in which case clients do not show costs.
    pub unlimited: bool,
    /// The names of the varied parameters, in alphabetical order.
    #[schema(example = json!(["strike"]))]
    pub parameters: Vec<String>,
    /// The names of the numeric results that any row has, starting with the main result.
    #[schema(example = json!(["mean", "stderr"]))]
    pub results: Vec<String>,
    /// One row per job, in order of submission. A retry takes the place of the job that it repeats.
    pub rows: Vec<GroupRow>,
    /// Index of the last event that this data reflects.
    pub as_of_index: u64,
}

/// One job of a group.
#[derive(Clone, PartialEq, Default, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupRow {
    #[schema(example = "j1842")]
    pub job: String,
    pub name: Option<String>,
    pub kind: String,
    #[schema(value_type = schema::JobState)]
    pub state: JobState,
    /// The values of the varied parameters.
    #[schema(example = json!({"strike": "95"}))]
    pub params: BTreeMap<String, String>,
    /// The numeric results, without those that are not finite. Empty unless the job has succeeded.
    #[schema(example = json!({"mean": 13.3465, "stderr": 0.0016}))]
    pub results: BTreeMap<String, f64>,
    /// The result in one line.
    #[schema(example = "13.3465 ± 0.0016 (SE)")]
    pub summary: Option<String>,
    /// Whether the result contains unchecked results from an agent that was later proven wrong.
    pub recalled: bool,
    /// The warnings of the result.
    pub warnings: Vec<String>,
    pub error: Option<JobError>,
    #[schema(example = "0.200000")]
    pub credits_spent: String,
    /// Time from submission to the end of the job. Null while it is active.
    pub elapsed_ms: Option<u64>,
    /// The IDs of the earlier jobs that this job is a retry of, oldest first.
    pub replaces: Vec<String>,
}

impl GroupRow {
    /// Returns whether a retry makes sense: the job failed or was cancelled, or its result relies on an agent that was
    /// later proven wrong.
    pub fn can_be_retried(&self) -> bool {
        self.recalled || matches!(self.state, JobState::Failed | JobState::Cancelled)
    }

    /// Builds a job's row from its numeric results and the parameters in its labels.
    fn of(job: Job, numbers: Vec<(String, f64)>) -> GroupRow {
        let parameter = |(name, value): (String, String)| Some((name.strip_prefix(PARAMETER_PREFIX)?.into(), value));
        let elapsed_ms = match (text::time(&job.created_at), job.ended_at.as_deref().map(text::time)) {
            (Ok(start), Some(Ok(end))) => Some(end.since(start).0),
            _ => None,
        };
        GroupRow {
            job: job.id,
            name: job.name,
            kind: job.kind,
            state: job.state,
            params: job.labels.into_iter().filter_map(parameter).collect(),
            results: numbers.into_iter().collect(),
            recalled: job.result.as_ref().is_some_and(|result| result.recalled_index.is_some()),
            summary: job.result.and_then(|result| result.summary),
            warnings: Vec::new(),
            error: job.error,
            credits_spent: job.credits.spent,
            elapsed_ms,
            replaces: Vec::new(),
        }
    }
}

impl Group {
    /// Builds the table from a group's jobs, oldest first, each with its numeric results.
    pub fn of(jobs: Vec<(Job, Vec<(String, f64)>)>, as_of_index: u64) -> Group {
        let mut group = Group { as_of_index, ..Group::default() };
        let mut row_index_by_job = BTreeMap::new();
        let mut seen_results = BTreeSet::new();
        let mut spent = Credits(0);
        for (job, numbers) in jobs {
            if group.rows.is_empty()
                && let Some(Membership { id, name, .. }) = &job.group
            {
                group.id = id.clone();
                group.name = name.clone();
                group.owner = job.owner.clone();
                group.unlimited = job.credits.unlimited;
                group.project = job.project.clone();
            }
            let size = job.labels.get(SIZE_LABEL).and_then(|size| size.parse().ok());
            group.size = group.size.max(size.unwrap_or(0));
            spent.0 += job.credits.spent.parse().map_or(0, |credits: Credits| credits.0);
            // List the names of the results in order of first appearance.
            for (name, _) in &numbers {
                if seen_results.insert(name.clone()) {
                    group.results.push(name.clone());
                }
            }

            // A retry takes over the row of the job that it retries.
            let retried_row_index =
                job.labels.get(crate::change::RETRY_OF).and_then(|earlier| row_index_by_job.get(earlier).copied());
            let row_index = retried_row_index.unwrap_or(group.rows.len());
            row_index_by_job.insert(job.id.clone(), row_index);
            let row = GroupRow::of(job, numbers);
            match group.rows.get_mut(row_index) {
                None => group.rows.push(row),
                Some(current) => {
                    let earlier = std::mem::replace(current, row);
                    current.replaces = earlier.replaces;
                    current.replaces.push(earlier.job);
                }
            }
        }
        let parameters: BTreeSet<&String> = group.rows.iter().flat_map(|row| row.params.keys()).collect();
        group.parameters = parameters.into_iter().cloned().collect();
        for row in &group.rows {
            *group.by_state.entry(row.state).or_default() += 1;
        }
        Group { size: group.size.max(group.rows.len() as u64), credits_spent: spent.to_string(), ..group }
    }

    /// Returns the ID of each job that a retry of the group repeats, with the body of its request. `changes` is the body
    /// for a job with tasks.
    pub fn retries(&self, changes: &Value) -> Vec<(&str, Value)> {
        let body_for = |row: &GroupRow| {
            let mut body = changes.clone();
            if !forge_tasks::has_tasks(&row.kind) {
                body["failed_only"] = false.into();
            }
            body
        };
        self.rows.iter().filter(|row| row.can_be_retried()).map(|row| (row.job.as_str(), body_for(row))).collect()
    }

    /// Returns the number of rows whose jobs have not finished.
    pub fn active_count(&self) -> u64 {
        active_count(&self.by_state)
    }

    /// Formats the table as CSV, with numbers at full precision.
    pub fn to_csv(&self) -> String {
        let table = Table::of_group(self);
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
        if state.is_final() {
            job.ended_at = Some(Timestamp(1500).to_string());
        }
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
        let group = Group::of(jobs, 9);
        assert_eq!(group.rows[0].replaces, ["j1", "j3"]);
        assert_eq!((group.size, group.active_count(), &*group.credits_spent), (3, 1, "2.000000"));
        let expected = "job,max,state,mean,result.max,credits,elapsed_ms,error\n\
                        j4,9,succeeded,-0.1,7,0.500000,1500,\n\
                        j2,\"1,5\",running,,,0.500000,,\n";
        assert_eq!(group.to_csv(), expected);
    }
}
