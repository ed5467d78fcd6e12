//! Decides whether a shard failed through its own fault, or because of a *shortage*: its machine ran out of memory,
//! disk space, processes or file descriptors. This applies to every kind of job and every phase of a shard.

use super::host::ShardHost;
use crate::attempt::{AgentHost, Attempt, Stream};
use crate::machine::shortage;
use forge_event::{AttemptNumber, FailureCode};
use forge_kernels::host::Stop;
use forge_tasks::command::{Outcome, TaskResult};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How many bytes at the end of a failed program's stderr are searched for messages such as "No space left on device".
const TAIL_BYTES: u64 = 2048;
/// The last attempt in which a program's complaint about a full disk or too many processes can be blamed on the
/// machine. After that, the task fails, because the program may be hitting a limit of its own.
const BELIEVED_ATTEMPTS_MAX: AttemptNumber = 16;
/// The outcomes of a program that got SIGKILL, and of a shell whose child did.
const KILLED: [Outcome; 2] = [Outcome::Signalled(9), Outcome::Exited(128 + 9)];

/// The failure codes whose detail text comes from the agent's own system calls, and so can be trusted to reveal that
/// the machine has run out of a resource. The details of other failures can contain text that a client has written.
const OWN_FAILURES: [FailureCode; 5] = [
    FailureCode::AgentDisk,
    FailureCode::BlobUnreachable,
    FailureCode::SandboxUnavailable,
    FailureCode::ScratchUnreadable,
    FailureCode::ScratchUnwritable,
];

/// Counts the tasks that run in this process and the kernel's out-of-memory kills, to judge whether a failed task may
/// have been the victim of other tasks.
#[derive(Debug, Default)]
pub(super) struct Tasks(Mutex<Counts>);

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    running: u64,
    started: u64,
    /// When a task last exceeded its own memory limit, which the kernel counts like any other lack of memory.
    limit_exceeded_at: Option<Instant>,
    oom_kills: Option<u64>,
    oom_kills_read_at: Option<Instant>,
}

impl Tasks {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a shard. If it fails because the machine has run out of a resource, such as memory or disk space, the error
    /// has the failure code for that resource.
    pub fn watch(&self, host: &ShardHost, run: impl FnOnce() -> Result<Vec<u8>, Stop>) -> Result<Vec<u8>, Stop> {
        let before = self.with_recent_oom_kills();
        let is_oom_kill = |code| {
            code == FailureCode::AgentOutOfMemory
                && shortage::oom_kill_count() > before.oom_kills
                && self.counts().limit_exceeded_at < before.oom_kills_read_at
        };
        let task = match host.attempt() {
            Some(attempt) if host.is_task() => attempt,
            _ => return judge(run(), None, is_oom_kill),
        };
        let at_start = self.enter()?;
        let result = run();
        let outcome = result.as_deref().ok().and_then(TaskResult::decode).map(|result| result.outcome);
        let at_end = self.leave(outcome);
        let was_alone = at_start.running == 1 && at_end.started == at_start.started;
        let may_blame_others = !was_alone && task.lease().attempt <= BELIEVED_ATTEMPTS_MAX;
        // Do not trust the program's error message alone: a program could print one in order to be rerun for free and
        // slow down other tasks. So check that the machine really is short of the resource.
        judge(result, Some(task), |code| match code {
            FailureCode::AgentDiskFull => {
                may_blame_others && task.blobs().is_some_and(|blobs| shortage::is_low_on_disk(blobs.scratch_folder()))
            }
            FailureCode::AgentOutOfProcesses => may_blame_others && shortage::is_low_on_processes(),
            _ => is_oom_kill(code),
        })
    }

    /// Returns the counts, including the kernel's count of out-of-memory kills. That count may be up to a second old,
    /// because reading it takes longer than running a short shard.
    fn with_recent_oom_kills(&self) -> Counts {
        let mut counts = self.counts();
        if counts.oom_kills_read_at.is_none_or(|at| at.elapsed() >= Duration::from_secs(1)) {
            counts.oom_kills = shortage::oom_kill_count().or(counts.oom_kills);
            counts.oom_kills_read_at = Some(Instant::now());
        }
        *counts
    }

    /// Counts a task as running, and returns the new counts. Fails if one more task might use up the file descriptors
    /// that the running tasks need in order to deliver their results.
    fn enter(&self) -> Result<Counts, Stop> {
        let mut counts = self.counts();
        if counts.running >= shortage::tasks_max() {
            let detail = format!("the agent's limit on open files allows only {} tasks at a time", counts.running);
            return Err(Stop::failed(FailureCode::AgentOutOfFiles, detail));
        }
        counts.running += 1;
        counts.started += 1;
        Ok(*counts)
    }

    fn leave(&self, outcome: Option<Outcome>) -> Counts {
        let mut counts = self.counts();
        if outcome == Some(Outcome::OutOfMemory) {
            counts.limit_exceeded_at = Some(Instant::now());
        }
        counts.running -= 1;
        *counts
    }
}

/// Returns a shard's failure code if it says that the machine ran out of a resource, such as memory or disk space, and
/// otherwise `None`.
pub(super) fn code_of<T>(result: &Result<T, Stop>) -> Option<FailureCode> {
    match result {
        Err(Stop::Failed { code, .. }) if code.shortage().is_some() => Some(*code),
        _ => None,
    }
}

/// If one of the agent's own system calls failed because the machine ran out of a resource, such as disk space,
/// replaces the failure's code with the code for that resource. Other failures are returned unchanged.
pub(super) fn recode(stop: Stop) -> Stop {
    match stop {
        Stop::Failed { code, detail } if OWN_FAILURES.contains(&code) => {
            Stop::Failed { code: shortage::of_error(&detail).unwrap_or(code), detail }
        }
        other => other,
    }
}

/// Checks whether a shard failed because the machine ran out of a resource, and if so returns a failure with the code
/// for that resource in place of `result`. `confirms` is given a suspected code, and returns whether the state of the
/// machine supports that suspicion.
fn judge(
    result: Result<Vec<u8>, Stop>,
    task: Option<&Attempt>,
    confirms: impl Fn(FailureCode) -> bool,
) -> Result<Vec<u8>, Stop> {
    let result = result.map_err(recode);
    let (was_killed, output) = match (&result, task) {
        (Err(Stop::Failed { code, detail }), _) if code.shortage().is_none() => {
            (matches!(code, FailureCode::Killed | FailureCode::SandboxUnavailable), detail.clone())
        }
        // A task that has lost its lease only has to deliver its logs.
        (Ok(bytes), Some(task)) if !task.is_revoked() && !task.is_unrepeatable() => {
            match TaskResult::decode(bytes).map(|result| result.outcome) {
                Some(Outcome::Raised(exception)) => (false, exception),
                Some(outcome @ (Outcome::Exited(1..) | Outcome::Signalled(_))) => {
                    (KILLED.contains(&outcome), stderr_tail(task))
                }
                _ => return result,
            }
        }
        _ => return result,
    };
    if was_killed && confirms(FailureCode::AgentOutOfMemory) {
        let detail = "the program was killed while within its limits, when its machine ran out of memory";
        return Err(Stop::failed(FailureCode::AgentOutOfMemory, detail));
    }
    if let Some((message, code)) = shortage::of_output(&output)
        && confirms(code)
    {
        return Err(Stop::failed(
            code,
            format!("the program failed while sharing its machine's resources with other tasks: {message}"),
        ));
    }
    result
}

fn stderr_tail(task: &Attempt) -> String {
    let Some(logs) = task.logs() else { return String::new() };
    let stderr = logs.of(Stream::Stderr);
    let tail = stderr.read(stderr.written().saturating_sub(TAIL_BYTES)).map(|part| part.bytes);
    String::from_utf8_lossy(&tail.unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureCode::{AgentDiskFull, AgentOutOfFiles, AgentOutOfMemory, AgentOutOfProcesses};
    use forge_event::{JobId, LeaseId};
    use rustix::io::Errno;

    #[test]
    fn system_errors_of_shared_resources_are_shortages() {
        for (step, errno, expected) in [
            ("blob cache", Errno::NOSPC, Some(AgentDiskFull)),
            ("the task's log", Errno::DQUOT, Some(AgentDiskFull)),
            ("cannot read an output", Errno::MFILE, Some(AgentOutOfFiles)),
            ("cannot create a socket", Errno::NFILE, Some(AgentOutOfFiles)),
            ("cannot create a cgroup", Errno::NOMEM, Some(AgentOutOfMemory)),
            ("cannot start the helper process inside the sandbox", Errno::AGAIN, Some(AgentOutOfProcesses)),
            ("cannot create a PID namespace", Errno::NOSPC, Some(AgentOutOfProcesses)),
            ("the input `x (os error 24)`", Errno::PERM, None),
        ] {
            let failure = Stop::failed(FailureCode::AgentDisk, format!("{step}: {errno}"));
            assert_eq!(code_of(&judge(Err(failure), None, |_| false)), expected, "{step}");
        }
        let quoted = Stop::failed(FailureCode::ProgramNotFound, "cannot run `x (os error 24)`");
        assert_eq!(code_of(&judge(Err(quoted), None, |_| true)), None);
    }

    #[test]
    fn program_is_excused_only_with_evidence_of_a_shortage() {
        for (outcome, stderr, expected) in [
            (Outcome::Signalled(9), "", Some(AgentOutOfMemory)),
            (Outcome::Exited(137), "", Some(AgentOutOfMemory)),
            (Outcome::Exited(2), "sh: 1: Cannot fork", Some(AgentOutOfProcesses)),
            (Outcome::Raised("OSError: [Errno 28] No space left on device".into()), "", Some(AgentDiskFull)),
            (Outcome::Exited(1), "Too many open files", None),
            (Outcome::Exited(0), "No space left on device", None),
            (Outcome::OutOfDisk, "No space left on device", None),
            (Outcome::OutOfMemory, "", None),
        ] {
            let task = Attempt::new(LeaseId { job: JobId(1), shard: 0, attempt: 1 }, None);
            task.capture(1 << 20).of(Stream::Stderr).append(stderr.as_bytes()).expect("write the log");
            let result = TaskResult { outcome: outcome.clone(), ..TaskResult::default() }.encode();
            let judged = |has_evidence| code_of(&judge(Ok(result.clone()), Some(&task), |_| has_evidence));
            assert_eq!([judged(true), judged(false)], [expected, None], "{outcome:?}");
        }
    }
}
