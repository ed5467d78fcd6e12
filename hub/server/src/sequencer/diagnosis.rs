//! After the rules (the code that applies events and derives decisions) have panicked, finds a minimal way to avoid the
//! panic: jobs to fail, requests to reject and decision steps to suspend. Does no I/O.
//!
//! The rules are deterministic and the state is cheap to copy, so this is done by experiment: grow the set until a
//! trial run passes, then remove whatever turns out not to be needed.

use forge_event::{JobId, RulesFaulted, Step};
use std::collections::BTreeSet;

/// Maximum number of requests that are identified one by one as triggering a panic in the state machine. If more
/// requests do, all the untried ones are rejected too. This bounds the number of trial runs.
const CULPRITS_MAX: usize = 16;

/// The measures that keep a bug in the state machine from causing another panic.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Containment {
    /// The jobs to fail.
    pub jobs: Vec<JobId>,
    /// The steps of the state machine's decision making to suspend, such as its timers.
    pub steps: Vec<Step>,
    /// The requests to reject, by their position among those that were waiting when the panic happened.
    pub requests: BTreeSet<usize>,
}

/// The job and the request that the rules were handling when a trial run panicked, and which may trigger the bug.
#[derive(Clone, Copy, Debug)]
pub struct Suspects {
    /// The unfinished job that the rules worked on last.
    pub job: Option<JobId>,
    /// The request's position among those that were waiting, or `None` if the panic happened without any request.
    pub request: Option<usize>,
}

/// Returns the jobs to fail, requests to reject and steps to suspend with which `trial` no longer panics, or `None` if
/// no such combination is found.
///
/// `trial` tests a combination on a copy of the state: it derives a batch that records those measures, and then one
/// batch for each request that is not rejected.
pub fn diagnose(request_count: usize, trial: impl Fn(&Containment) -> Result<(), Suspects>) -> Option<Containment> {
    // The second search fails no jobs, in case failing a job is what triggers the bug.
    let mut containment =
        [RulesFaulted::JOBS_MAX, 0].into_iter().find_map(|jobs_max| escalate(request_count, jobs_max, &trial))?;

    // Shrink the containment by dropping each item that the trial passes without. Start with the suspended steps,
    // because they affect every job.
    for step in containment.steps.clone() {
        let mut smaller = containment.clone();
        smaller.steps.retain(|other| *other != step);
        if trial(&smaller).is_ok() {
            containment = smaller;
        }
    }
    for job in containment.jobs.clone() {
        let mut smaller = containment.clone();
        smaller.jobs.retain(|other| *other != job);
        if trial(&smaller).is_ok() {
            containment = smaller;
        }
    }
    Some(containment)
}

/// Adds measures against a panic one at a time, until `trial` passes. Each round fails the suspected job, or else
/// rejects the suspected request, or else suspends all decision steps that can be suspended. Returns `None` if that is
/// not enough.
fn escalate(
    request_count: usize,
    jobs_max: usize,
    trial: impl Fn(&Containment) -> Result<(), Suspects>,
) -> Option<Containment> {
    let mut containment = Containment::default();
    while let Err(suspects) = trial(&containment) {
        let Containment { jobs, steps, requests } = &mut containment;
        if let Some(job) = suspects.job.filter(|job| jobs.len() < jobs_max && !jobs.contains(job)) {
            jobs.push(job);
        } else if let Some(request) = suspects.request {
            // After too many culprits, stop searching for them one by one, and reject all the remaining requests.
            let end = if requests.len() < CULPRITS_MAX { request + 1 } else { request_count };
            requests.extend(request..end);
        } else if steps.is_empty() {
            // Suspending any step also suspends the timers, so put them last: `diagnose` tries to drop the steps in
            // this order.
            steps.extend(Step::ALL.into_iter().filter(|step| *step != Step::Timers).chain([Step::Timers]));
        } else {
            return None;
        }
    }
    Some(containment)
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobId = JobId(7);

    fn panics_if(is_triggered: bool, job: Option<JobId>, request: Option<usize>) -> Result<(), Suspects> {
        if is_triggered { Err(Suspects { job, request }) } else { Ok(()) }
    }

    fn suspending(step: Step) -> Containment {
        Containment { steps: vec![step], ..Containment::default() }
    }

    #[test]
    fn wrongly_suspected_job_is_spared() {
        let found = diagnose(0, |tried| panics_if(!tried.steps.contains(&Step::Holdback), Some(JOB), None));
        assert_eq!(found, Some(suspending(Step::Holdback)));
    }

    #[test]
    fn job_that_cannot_be_failed_suspends_its_step() {
        let found = diagnose(0, |tried| {
            panics_if(tried.jobs.contains(&JOB), Some(JOB), None)?;
            panics_if(!tried.steps.contains(&Step::JobDeadlines), Some(JOB), None)
        });
        assert_eq!(found, Some(suspending(Step::JobDeadlines)));
    }

    #[test]
    fn bug_in_the_cleanup_after_a_failed_job_suspends_only_the_cleanup() {
        let found = diagnose(0, |tried| {
            let step = if tried.jobs.contains(&JOB) { Step::LeaseCleanup } else { Step::Assignment };
            panics_if(!tried.steps.contains(&step), Some(JOB), None)
        });
        assert_eq!(found, Some(Containment { jobs: vec![JOB], ..suspending(Step::LeaseCleanup) }));
    }

    #[test]
    fn bug_that_any_suspension_avoids_is_blamed_on_the_timers() {
        let found = diagnose(0, |tried| panics_if(tried.steps.is_empty(), None, None));
        assert_eq!(found, Some(suspending(Step::Timers)));
    }

    #[test]
    fn flood_of_bad_requests_takes_few_trials() {
        let trial_count = std::cell::Cell::new(0);
        let found = diagnose(1000, |tried| {
            trial_count.update(|count| count + 1);
            let culprit = (1..1000).find(|request| !tried.requests.contains(request));
            panics_if(culprit.is_some(), None, culprit)
        });
        assert_eq!(found.map(|found| found.requests), Some((1..1000).collect()));
        assert_eq!(trial_count.get(), CULPRITS_MAX + 2);
    }

    #[test]
    fn unavoidable_bug_has_no_containment() {
        assert_eq!(diagnose(3, |_| panics_if(true, Some(JOB), None)), None);
    }
}
