//! Decides whether a job's results may be delivered as a success.
//!
//! A script that downloads the outputs of four tasks and adds them up gets a wrong sum if one task has failed, is still
//! running, or ran on a machine that was later found to be wrong. It reads no warnings, so the download itself has to
//! fail. The hub, the CLI and the dashboard all ask [`Shortfall::of`], which applies this table:
//!
//! | The request wants | Failed, cancelled or unfinished job | Recalled job |
//! |---|---|---|
//! | [`Wanted::Whole`] | fails | fails |
//! | [`Wanted::Part`] | succeeds | fails |
//! | [`Wanted::Anything`] | succeeds | succeeds |
//!
//! Reading the status of a job or of its tasks is not a delivery, and works in every state.

use crate::job::{Job, JobState};
use crate::remedy::Suggestion;
use crate::{Code, Problem};

/// How much of a job's results a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// The results of all tasks.
    Whole,
    /// The results of some tasks, such as a range of them, or those that have finished so far.
    Part,
    /// Whatever exists, even if it may be wrong. The option `partial` asks for this.
    Anything,
}

impl Wanted {
    /// Returns what the request wants, given whether it has the option `partial`.
    pub fn or_anything_if(self, is_partial: bool) -> Wanted {
        if is_partial { Wanted::Anything } else { self }
    }
}

/// Why a job's results are less than a request wants.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortfall {
    Failed,
    Cancelled,
    Unfinished,
    /// The results depend on an agent that was later found to be wrong.
    Recalled,
}

impl Shortfall {
    /// Returns why the results of a job in `state` are less than is `wanted`, or `None` if they may be delivered.
    pub fn of(state: JobState, is_recalled: bool, wanted: Wanted) -> Option<Shortfall> {
        match (wanted, state) {
            (Wanted::Anything, _) => None,
            (Wanted::Part, _) | (Wanted::Whole, JobState::Succeeded) => is_recalled.then_some(Shortfall::Recalled),
            (Wanted::Whole, JobState::Failed) => Some(Shortfall::Failed),
            (Wanted::Whole, JobState::Cancelled) => Some(Shortfall::Cancelled),
            (Wanted::Whole, _) => Some(Shortfall::Unfinished),
        }
    }

    /// Like [`Shortfall::of`], for a job as the API describes it.
    pub fn of_job(job: &Job, wanted: Wanted) -> Option<Shortfall> {
        Shortfall::of(job.state, job.recall.is_some(), wanted)
    }

    /// Returns the problem code that reports this shortfall.
    pub fn code(self) -> Code {
        match self {
            Shortfall::Failed | Shortfall::Cancelled => Code::NoResult,
            Shortfall::Unfinished => Code::NotFinished,
            Shortfall::Recalled => Code::Recalled,
        }
    }

    /// Says what is wrong with the results of `job`.
    pub fn detail(self, job: &Job) -> String {
        let id = &job.id;
        match self {
            Shortfall::Failed => format!("job {id} failed, so its results are incomplete"),
            Shortfall::Cancelled => format!("job {id} was cancelled, so its results are incomplete"),
            Shortfall::Unfinished => format!("job {id} is {}, so its results are incomplete", job.state.name()),
            Shortfall::Recalled => {
                let cause = job.recall.as_ref().map_or("its results may be wrong", |recall| recall.detail.as_str());
                format!("job {id} was recalled: {cause}")
            }
        }
    }

    /// Returns the steps that lead to the whole results of `job`.
    pub fn remedies(self, job: &Job) -> Vec<Suggestion> {
        match self {
            Shortfall::Failed | Shortfall::Cancelled => {
                job.error.as_ref().map(|error| error.suggestions.clone()).unwrap_or_default()
            }
            Shortfall::Unfinished => vec![Suggestion::wait_for(&job.id)],
            Shortfall::Recalled => job.recall.as_ref().map(|recall| recall.suggestions.clone()).unwrap_or_default(),
        }
    }

    /// Returns the response that refuses to deliver the results of `job`.
    pub fn problem(self, job: &Job) -> Problem {
        let remedies = self.remedies(job).into_iter().chain([Suggestion::accept_partial()]);
        Problem::new(self.code(), self.detail(job)).with_remedies(remedies).with("job", job.id.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_succeeded_job_that_is_not_recalled_is_whole() {
        for (state, is_recalled, expected) in [
            (JobState::Succeeded, false, None),
            (JobState::Succeeded, true, Some(Shortfall::Recalled)),
            (JobState::Failed, true, Some(Shortfall::Failed)),
            (JobState::Cancelled, false, Some(Shortfall::Cancelled)),
            (JobState::Running, false, Some(Shortfall::Unfinished)),
            (JobState::Paused, false, Some(Shortfall::Unfinished)),
        ] {
            assert_eq!(Shortfall::of(state, is_recalled, Wanted::Whole), expected, "{state:?}");
        }
    }

    #[test]
    fn asking_for_a_part_does_not_accept_a_recalled_result() {
        for state in [JobState::Succeeded, JobState::Failed, JobState::Running] {
            assert_eq!(Shortfall::of(state, false, Wanted::Part), None, "{state:?}");
            assert_eq!(Shortfall::of(state, true, Wanted::Part), Some(Shortfall::Recalled), "{state:?}");
            assert_eq!(Shortfall::of(state, true, Wanted::Anything), None, "{state:?}");
        }
    }
}
