//! Detects broken machines among those that run tasks *in place*, that is, directly in the user's own folder.
//!
//! Such a task is never run twice, so no other agent can contradict its failure. The judge compares different tasks
//! of the same *work* instead: one user's tasks with the same script or command line, in whichever job.
//!
//! Suppose that Ada submits a ten-minute script a hundred times, and that it fails within a second on machine A. After
//! three failures in a row, A gets one task every five seconds, since the parameters may be to blame. Ten seconds
//! later, machine B has been running the script ten times as long as it lasted on A. That is a comparison, and so is a
//! success on B. A now gets none of that work for 30 seconds, and for four times as long after each further failure.

use super::thresholds::{EXCLUSION_MIN, FAILURES_IN_ROW_MIN, OUTLASTING_FACTOR, QUADRUPLINGS_MAX, SHORT_DELAY};
use crate::collections::CowMap;
use crate::digest::impl_root;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{DurationMs, Elapsed, ProgramId, UserId};
use serde::{Deserialize, Serialize};

/// Maximum number of streaks of failures that are tracked for one user. Beyond that, the streak whose last failure is
/// oldest is dropped.
const USER_RUNS_MAX: usize = 1024;

/// Identifies one user's tasks that run the same program, in whichever job. A machine that fails such tasks is compared
/// with other machines that run them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Work {
    pub user: UserId,
    pub program: ProgramId,
}

/// A streak of consecutive failures on one machine, since its last success.
#[derive(Clone, Copy, Serialize, Deserialize, Debug, Default)]
struct FailureRun {
    count: u32,
    /// When the latest failure happened. `lasted` is how long that task had run.
    failed_at: Elapsed,
    lasted: DurationMs,
    /// Whether another machine has run the same user's program successfully since the streak began.
    is_contradicted: bool,
    /// How often the machine has failed again after it had been barred from this work for a while.
    relapse_count: u32,
}

impl FailureRun {
    /// Returns until when the machine gets no more of this work, or `None` if no other machine has done better at it.
    ///
    /// Another machine has done better if it has succeeded, or if `running_elsewhere`, the time that it has been
    /// running the work, is much longer than the failed task lasted.
    fn excluded_until(&self, running_elsewhere: impl FnOnce() -> DurationMs) -> Option<Elapsed> {
        let outlasting_ms = self.lasted.0.saturating_mul(OUTLASTING_FACTOR).max(SHORT_DELAY.0);
        let is_compared = self.is_contradicted || running_elsewhere().0 >= outlasting_ms;
        let time = DurationMs(EXCLUSION_MIN.0 * 4_u64.pow(self.relapse_count.min(QUADRUPLINGS_MAX)));
        is_compared.then(|| self.failed_at.after(time))
    }
}

/// How long a machine that keeps failing a user's tasks has to wait before it gets another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Delay {
    pub until: Elapsed,
    /// Whether another machine has done better on the same work. If not, the delay is short.
    pub is_compared: bool,
}

/// The streaks of consecutive failures of tasks that run in the user's own folder, by user, machine and program.
///
/// The streak whose program is `None` counts all of a user's tasks on a machine. It only ever causes the short delay,
/// which slows a broken machine down even if every job has a different command line.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct FailureRuns {
    runs: CowMap<(UserId, (String, Option<ProgramId>)), FailureRun>,
}

impl_root!(FailureRuns { runs });

impl FailureRuns {
    /// Returns a machine's streak of failures for a user and a program, if the streak is long enough to delay the
    /// machine.
    fn get(&self, user: UserId, machine: &str, program: Option<ProgramId>) -> Option<&FailureRun> {
        self.runs.get(&(user, (machine.into(), program))).filter(|run| run.count >= FAILURES_IN_ROW_MIN)
    }

    /// Returns whether a machine keeps failing this work, or all of the user's work.
    pub fn is_failing(&self, work: Work, machine: &str) -> bool {
        [Some(work.program), None].into_iter().any(|program| self.get(work.user, machine, program).is_some())
    }

    /// Records that a task has succeeded on `machine`. This ends the machine's own streaks of failures. It also shows
    /// that the program can work, so other machines that keep failing it are marked as being at fault.
    pub fn count_success(&mut self, work: Work, machine: &str) {
        for program in [Some(work.program), None] {
            self.runs.remove(&(work.user, (machine.into(), program)));
        }
        let of_work = self.runs.of(work.user).filter(|((_, program), _)| *program == Some(work.program));
        let keys = of_work.filter(|(_, run)| !run.is_contradicted).map(|(key, _)| key.clone());
        for key in Vec::from_iter(keys) {
            self.runs.get_or_default((work.user, key)).is_contradicted = true;
        }
    }

    /// Counts the failure of a task that has `lasted` until `now`.
    ///
    /// `running_elsewhere` is the longest time for which a machine that is not failing has been running this work.
    pub fn count_failure(
        &mut self,
        (work, machine): (Work, &str),
        lasted: DurationMs,
        now: Elapsed,
        running_elsewhere: DurationMs,
    ) {
        for program in [Some(work.program), None] {
            let run = self.runs.get_or_default((work.user, (machine.into(), program)));
            // Tasks that were started before the exclusion are no relapse, so those that fail together count once.
            let is_relapse = run.count >= FAILURES_IN_ROW_MIN
                && run.excluded_until(|| running_elsewhere).is_some_and(|until| until.after(lasted) <= now);
            run.relapse_count += u32::from(is_relapse);
            run.count = run.count.saturating_add(1);
            run.failed_at = now;
            run.lasted = lasted;
        }
        while self.runs.of(work.user).count() > USER_RUNS_MAX
            && let Some((stalest, _)) = self.runs.of(work.user).min_by_key(|(_, run)| run.failed_at)
        {
            self.runs.remove(&(work.user, stalest.clone()));
        }
    }

    /// Returns how long a machine that keeps failing has to wait for its next task of `work`, or `None` if it need not
    /// wait.
    ///
    /// `started_at` is when the machine last started one of the user's tasks that is still running. For
    /// `running_elsewhere`, see [`FailureRuns::count_failure`].
    pub fn delay(
        &self,
        (work, machine): (Work, &str),
        started_at: Option<Elapsed>,
        now: Elapsed,
        running_elsewhere: impl FnOnce() -> DurationMs,
    ) -> Option<Delay> {
        let of_program = self.get(work.user, machine, Some(work.program));
        if let Some(until) = of_program.and_then(|run| run.excluded_until(running_elsewhere))
            && now < until
        {
            return Some(Delay { until, is_compared: true });
        }
        let runs = of_program.into_iter().chain(self.get(work.user, machine, None));
        let failed_at = runs.map(|run| run.failed_at).max()?;
        // Counting from the last start too keeps a machine with many CPUs from filling all of them at once.
        let until = failed_at.max(started_at.unwrap_or(failed_at)).after(SHORT_DELAY);
        (now < until).then_some(Delay { until, is_compared: false })
    }
}
