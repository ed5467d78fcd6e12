//! Tracks a task that is waiting for its job's software environment to be built.

use forge_event::FailureCode;
use forge_kernels::host::Stop;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Settles the race between a build finishing and the task being reported as building, so that a task never starts
/// after the hub has freed its CPU.
#[derive(Debug, Default)]
pub(crate) struct BuildWait(Mutex<State>);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    NotWaiting,
    Waiting,
    /// The task has given up its CPU. This state is final.
    SetAside,
}

impl BuildWait {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the task is building its software, or is waiting for another to do so.
    pub fn begin(&self) {
        let mut state = self.state();
        if *state == State::NotWaiting {
            *state = State::Waiting;
        }
    }

    /// Returns whether the task should be reported to the hub as waiting for its software to be built. `sets_aside`
    /// says that the hub frees the task's CPU on such a report, after which this attempt must not start.
    pub fn report(&self, sets_aside: bool) -> bool {
        let mut state = self.state();
        if *state == State::Waiting && sets_aside {
            *state = State::SetAside;
        }
        *state != State::NotWaiting
    }

    /// Returns whether the task has given up its resources while it waits for its environment to be built.
    pub fn is_set_aside(&self) -> bool {
        *self.state() == State::SetAside
    }

    /// Records that the software is ready.
    ///
    /// # Errors
    /// `not_started_in_time` if the task gave up its CPU while it waited. This hands the task back to the hub.
    pub fn end(&self) -> Result<(), Stop> {
        let mut state = self.state();
        if *state == State::SetAside {
            return Err(Stop::failed(FailureCode::NotStartedInTime, "the agent has built the job's software"));
        }
        *state = State::NotWaiting;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_starts_unless_a_report_has_set_it_aside() {
        for (report, starts) in [(None, true), (Some(false), true), (Some(true), false)] {
            let wait = BuildWait::default();
            assert!(!wait.report(true));
            wait.begin();
            assert!(report.is_none_or(|sets_aside| wait.report(sets_aside)));
            assert_eq!(wait.end().is_ok(), starts, "{report:?}");
            assert_eq!(wait.report(true), !starts, "{report:?}");
        }
    }
}
