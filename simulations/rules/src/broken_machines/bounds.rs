//! What has to hold in every cell. Nothing here depends on how the hub achieves it.

use super::{Breakage, Case, Mode, Onset, Program};
use forge_event::DurationMs;

/// What became of a job and its machines.
#[derive(Clone, Copy, Debug, Default)]
pub struct Run {
    pub has_ended: bool,
    /// Whether the job is idle, and says what it is waiting for.
    pub has_waiting_reason: bool,
    pub duration: DurationMs,
    pub attempt_count: u64,
    /// The attempts that went wrong because of their machine.
    pub broken_attempt_count: u64,
    /// How often a task's program was started again.
    pub repeat_count: u64,

    /// The tasks that have no row, or have failed although their input is good.
    pub lost_count: u64,
    pub false_success_count: u64,
    /// The false successes and false failures that are labelled as confirmed.
    pub wrongly_confirmed_count: u64,

    /// The providers that have a sound machine.
    pub sound_provider_count: u64,
    /// The sound machines that are set aside or outvoted at the end.
    pub blamed_sound_count: u64,
    /// The most machines that were set aside at a time.
    pub set_aside_count_max: u64,
}

impl Case {
    /// Returns the first bound that a run of this case exceeds.
    pub fn violation(self, run: &Run) -> Option<&'static str> {
        if !run.has_ended && !run.has_waiting_reason {
            Some("the job neither ends nor says what it waits for")
        } else if !run.has_ended && self.is_satisfiable(run) {
            Some("the job waits although its sound machines suffice")
        } else if self.mode == Mode::InPlace && run.repeat_count > 0 {
            Some("a task has started twice in place")
        } else if self.program == Program::Random {
            (2 * run.set_aside_count_max >= self.machine_count).then_some("too many machines were set aside")
        } else if run.blamed_sound_count > 0 {
            Some("a sound machine is set aside or outvoted")
        } else if run.wrongly_confirmed_count > 0 {
            Some("a wrong row is confirmed")
        } else if run.false_success_count > 0 && self.must_catch_lies() {
            Some("a false success was delivered")
        } else if self.lost_count_max(run).is_some_and(|max| run.lost_count > max) {
            Some("too many tasks were lost")
        } else if self.broken_count == 0 && run.attempt_count > self.task_count * 5 / 4 + 2 * self.machine_count {
            Some("a sound fleet made too many attempts")
        } else {
            None
        }
    }

    /// Returns whether the job could run in its mode if it had only the sound machines.
    fn is_satisfiable(self, run: &Run) -> bool {
        run.sound_provider_count >= self.mode.providers_min()
    }

    fn must_catch_lies(self) -> bool {
        match self.mode {
            Mode::None | Mode::InPlace => false,
            // A sample can miss a machine that is sometimes right.
            Mode::Standard | Mode::Redundant => self.onset == Onset::Always,
            Mode::Critical | Mode::Quorum => true,
        }
    }

    /// Returns how many tasks the job may lose, or `None` if there is no bound.
    pub(super) fn lost_count_max(self, run: &Run) -> Option<u64> {
        if self.mode == Mode::InPlace {
            return Some(10 * self.broken_count * u64::from(self.cpus));
        }
        // One provider's word against another's can expose a false success, but cannot say which one it is.
        let is_stalemate = self.breakage == Breakage::FalseSuccess
            && self.mode != Mode::None
            && self.provider_count == 2
            && run.sound_provider_count == 1;
        if is_stalemate || self.program == Program::Random || !self.is_satisfiable(run) {
            return None;
        }
        let among_own_failures = match self.broken_count {
            _ if self.program == Program::Never => 0,
            0 => 0,
            1 => (self.task_count / 50).max(5),
            _ => self.task_count / 20,
        };
        // Machines that have just broken can confirm each other's failures.
        let break_together = self.broken_count > 1 && self.onset == Onset::Midway;
        let at_onset = if break_together { 5 * self.broken_count } else { 0 };
        Some(among_own_failures + at_onset)
    }
}
