//! A Python process that runs `worker.py`, and the messages that the agent exchanges with it.
//!
//! The agent sends a length (`i64`, little-endian; -1 for nothing) and that many bytes. It starts a batch by sending a
//! request as JSON, followed by the calls' pickled arguments if they are small. Apart from that, it only answers the
//! worker's requests.
//!
//! The worker sends a [`Tag`], a length (`u64`) and that many bytes. At the end of a call, those bytes are the call's
//! *record*: its pickled return value or exception. The worker then goes on to the next call without waiting.
//!
//! The user's function can write to the socket too, so the agent trusts nothing that it receives.

use super::interpreters::Interpreter;
use super::request::Cutoff;
use crate::executors::environments::Installed;
use crate::runner::{Halt, Observer, Worker};
use forge_event::{Digest, JobId};
use forge_protocol::limits::WORKER_EXIT_MS_MAX;
use forge_tasks::python::record::HEADER_BYTES;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The Python source code of the worker. The line that is prepended removes the working directory from `sys.path`, so
/// that the job's own modules cannot shadow the worker's imports.
const SCRIPT: &str = concat!("import sys; sys.path[:] = filter(None, sys.path)\n", include_str!("worker.py"));
const BUFFER_BYTES: usize = 128 << 10;
/// About the time that a worker takes for a call that does nothing.
const CALL_TIME_MIN: Duration = Duration::from_micros(5);
/// The bounds on the pause during which the agent lets a worker's replies accumulate. Timers cannot resolve a shorter
/// pause, and during a longer one the replies could fill the socket's buffer.
const PAUSE: Range<Duration> = Duration::from_micros(50)..Duration::from_millis(1);

/// The kind of a message from a Python worker to the agent. `Returned` and `Raised` end a call, and carry its pickled
/// return value or exception.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tag {
    Returned,
    Raised,
    /// Sent before a call's pickled result. It carries the JSON fields of the return value, which are shown in the
    /// table of tasks, or a one-line summary of the exception.
    Note,
    /// The worker asks for a byte range of its job's data, as the JSON array `[name, offset, length]`. The name is
    /// `function`, `items` (the calls' arguments), the digest of an uploaded object, or the ID of a job whose result is
    /// an argument. The agent replies with at most 1 MiB.
    Read,
    /// The interpreter has started.
    Ready,
    /// Sent before a call's result, to announce that the worker will not start the remaining calls of the batch.
    Last,
    /// Sent before a call's exception, to say that it may have been caused by memory or files that earlier calls left
    /// in the worker.
    Leftovers,
    /// The worker asks whether it may start the next call although the batch has used up its time (the [`Cutoff`] has
    /// passed). An empty reply permits it, and a length of -1 ends the batch.
    Late,
    /// The worker asks to memory-map an uploaded object. The message is the JSON array `[digest, size, digests]`, where
    /// `digests` lists the objects that are still mapped. The reply is the path of a read-only file, or nothing if the
    /// worker has to read the object instead.
    Map,
    Unknown,
}

/// A Python worker process. Dropping it blocks until the process has exited. An idle worker is first asked to exit, and
/// one that is in a call is killed.
#[derive(Debug)]
pub struct Process {
    /// The running program. Declared first, so that it is dropped before the interpreter's environment is released.
    pub worker: Worker,
    pub interpreter: Arc<Interpreter>,
    home_cache: Option<Arc<Installed>>,
    /// The job whose function the worker has loaded, with the digest of its spec. `None` before the first batch.
    pub job: Option<(JobId, Digest)>,
    /// The number of calls that the worker has made.
    pub calls: u32,
    /// The outputs of the worker's last call, which it deletes before the next call.
    pub collected: Vec<String>,
    /// The files that were in the worker's folder when it began its current job, for detecting files that the job's
    /// calls write without declaring them as outputs. `None` once such files have been reported for that job.
    pub files: Option<crate::runner::Written>,
    /// Whether the worker has finished a batch, and is waiting for the next.
    pub is_idle: bool,
    /// When the worker will be killed. Set once it has been asked to exit.
    kill_at: Option<Instant>,
    buffer: Vec<u8>,
    unread: Range<usize>,
}

impl Process {
    /// Returns the command line of a worker.
    pub fn argv(interpreter: &Interpreter) -> [String; 4] {
        [interpreter.program.as_str(), "-u", "-c", SCRIPT].map(String::from)
    }

    /// Wraps a Python worker that has not run any call yet.
    pub fn new(worker: Worker, interpreter: Arc<Interpreter>, home_cache: Option<Arc<Installed>>) -> Process {
        Process {
            worker,
            interpreter,
            home_cache,
            job: None,
            calls: 0,
            collected: Vec::new(),
            files: None,
            is_idle: false,
            kill_at: None,
            buffer: vec![0; BUFFER_BYTES],
            unread: 0..0,
        }
    }

    /// Checks that an idle worker is still usable, and returns whether it can take another batch of calls.
    pub fn wake(&mut self) -> bool {
        let has_lost_cache = self.home_cache.as_deref().is_some_and(Installed::is_discarded);
        !has_lost_cache && self.unread.is_empty() && self.worker.wake()
    }

    /// Returns whether the worker last ran a job other than `job`, and that job changed the worker's writable copy of
    /// the client's folder. The answer is based on the latest scan of that copy.
    pub fn has_foreign_changes(&self, job: JobId) -> bool {
        let Some(workdir) = self.worker.workspace.workdir() else { return false };
        self.job.is_some_and(|(last, _)| last != job) && !workdir.is_pristine()
    }

    /// Asks an idle process to exit, without waiting for that. Returns the time at which it is due to be killed.
    pub fn retire(&mut self) -> Instant {
        self.worker.close_input();
        *self.kill_at.get_or_insert_with(|| Instant::now() + Duration::from_millis(WORKER_EXIT_MS_MAX))
    }

    /// Sends messages, in one write if they are small. Each is preceded by its length, which is -1 for `None`.
    pub fn send(
        &mut self,
        messages: &[Option<&[u8]>],
        deadline: Instant,
        observer: &mut dyn Observer,
    ) -> Result<(), Halt> {
        let mut bytes = Vec::new();
        for message in messages {
            bytes.extend_from_slice(&message.map_or(-1, |message| message.len() as i64).to_le_bytes());
            let contents = message.unwrap_or_default();
            if contents.len() <= BUFFER_BYTES {
                bytes.extend_from_slice(contents);
            } else {
                // Send what has been gathered, and then the large message without copying it.
                self.worker.send(&std::mem::take(&mut bytes), deadline, observer)?;
                self.worker.send(contents, deadline, observer)?;
            }
        }
        self.worker.send(&bytes, deadline, observer)
    }

    /// Sleeps briefly, so that the results of several short calls can then be read at once. The pause is no longer than
    /// the worker needs for its `remaining_calls` anyway.
    ///
    /// Waking this thread for each reply would cost both sides more than a short call does.
    pub fn coalesce_replies(&self, remaining_calls: u32) {
        let pause = CALL_TIME_MIN * remaining_calls;
        if self.unread.is_empty() && pause >= PAUSE.start {
            std::thread::sleep(pause.min(PAUSE.end));
        }
    }

    /// Waits until the worker sends something or the batch's `cutoff` time passes. Returns `true` if the cutoff has
    /// passed with nothing to read. The worker then cannot start another call without asking the agent.
    pub fn is_silent_until(
        &mut self,
        cutoff: Cutoff,
        deadline: Instant,
        observer: &mut dyn Observer,
    ) -> Result<bool, Halt> {
        loop {
            // Read the clock first. Otherwise a message could arrive between the two checks, just before the cutoff,
            // and the worker would wrongly count as silent.
            let has_passed = cutoff.has_passed();
            if !self.unread.is_empty() || !self.worker.is_silent() {
                return Ok(false);
            }
            if has_passed {
                return Ok(true);
            }
            if self.worker.await_reply(deadline, observer)? {
                return Ok(false);
            }
        }
    }

    /// Returns the kind and the length of the next message.
    pub fn header(&mut self, deadline: Instant, observer: &mut dyn Observer) -> Result<(Tag, u64), Halt> {
        let mut header = [0; HEADER_BYTES];
        self.fill(&mut header, deadline, observer)?;
        let [tag, length @ ..] = header;
        let tag = match tag {
            0 => Tag::Returned,
            1 => Tag::Raised,
            3 => Tag::Note,
            4 => Tag::Read,
            5 => Tag::Ready,
            6 => Tag::Last,
            7 => Tag::Leftovers,
            8 => Tag::Late,
            9 => Tag::Map,
            _ => Tag::Unknown,
        };
        Ok((tag, u64::from_le_bytes(length)))
    }

    /// Reads exactly enough bytes from the worker to fill `buffer`.
    pub fn fill(&mut self, buffer: &mut [u8], deadline: Instant, observer: &mut dyn Observer) -> Result<(), Halt> {
        let mut filled = 0;
        while filled < buffer.len() {
            let part = self.part((buffer.len() - filled) as u64, deadline, observer)?;
            buffer[filled..filled + part.len()].copy_from_slice(part);
            filled += part.len();
        }
        Ok(())
    }

    /// Returns the next bytes that the worker has sent: at least one, and at most `bytes_max`. Waits if there are none
    /// yet.
    pub fn part(&mut self, bytes_max: u64, deadline: Instant, observer: &mut dyn Observer) -> Result<&[u8], Halt> {
        if self.unread.is_empty() {
            self.unread = 0..self.worker.receive(&mut self.buffer, deadline, observer)?;
        }
        let start = self.unread.start;
        self.unread.start += bytes_max.min(self.unread.len() as u64) as usize;
        Ok(&self.buffer[start..self.unread.start])
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if self.is_idle {
            let kill_at = self.retire();
            self.worker.await_end(kill_at);
        }
    }
}
