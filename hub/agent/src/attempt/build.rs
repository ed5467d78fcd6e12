//! Tracks a task that is waiting for its job's software environment to be built.

use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Tracks whether a task is waiting for its software environment to be built.
///
/// When the agent reports such a wait, the hub may give the task's CPU to another task, and this attempt must then
/// never start. The report and the end of the build can happen at the same time, so both go through this lock.
#[derive(Debug, Default)]
pub(crate) struct BuildWait(Mutex<State>);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    NotWaiting,
    Waiting,
    /// The wait was reported to the hub, which frees the task's CPU, so this attempt must not start. This state is
    /// final.
    Parked,
}

impl BuildWait {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the task is building its software environment, or is waiting for another task to build it.
    pub fn begin(&self) {
        let mut state = self.state();
        if *state == State::NotWaiting {
            *state = State::Waiting;
        }
    }

    /// Returns whether the task should be reported to the hub as waiting for its software to be built. `may_park`
    /// says that the hub frees the task's CPU on such a report, after which this attempt must not start.
    pub fn report(&self, may_park: bool) -> bool {
        let mut state = self.state();
        if *state == State::Waiting && may_park {
            *state = State::Parked;
        }
        *state != State::NotWaiting
    }

    /// Returns whether the task has given up its resources while it waits for its environment to be built.
    pub fn is_parked(&self) -> bool {
        *self.state() == State::Parked
    }

    /// Records that the software is ready.
    ///
    /// # Errors
    /// `not_started_in_time` if the task gave up its CPU while it waited. This hands the task back to the hub.
    pub fn end(&self) -> Result<(), Stop> {
        let mut state = self.state();
        if *state == State::Parked {
            return Err(Stop::failed(
                FailureCode::NotStartedInTime,
                "the task gave up its CPU while the agent built the job's software, and is handed back to be scheduled \
                 again",
            ));
        }
        *state = State::NotWaiting;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_starts_unless_a_report_has_parked_it() {
        for (report, starts) in [(None, true), (Some(false), true), (Some(true), false)] {
            let wait = BuildWait::default();
            assert!(!wait.report(true));
            wait.begin();
            assert!(report.is_none_or(|may_park| wait.report(may_park)));
            assert_eq!(wait.end().is_ok(), starts, "{report:?}");
            assert_eq!(wait.report(true), !starts, "{report:?}");
        }
    }
}
