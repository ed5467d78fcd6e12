//! A Python process that runs `worker.py`, and the messages that the agent exchanges with it.
//!
//! The agent sends a length (`i64`, little-endian; -1 for nothing) and that many bytes. It starts a batch with a request as
//! JSON and then the pickles of the items, if they are small. Otherwise it only answers questions. The worker sends a [`Tag`], a
//! length (`u64`) and that many bytes, which for the end of a call is its record. It goes on to the next call without waiting.
//!
//! The function can write to the socket too, so nothing that arrives is trusted.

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

/// The first line keeps the job's modules, which are in the working directory, from shadowing the script's imports.
const SCRIPT: &str = concat!("import sys; sys.path[:] = filter(None, sys.path)\n", include_str!("worker.py"));
const BUFFER_BYTES: usize = 128 << 10;
/// About the time that a worker takes for a call that does nothing.
const CALL_TIME_MIN: Duration = Duration::from_micros(5);
/// The bounds on the pause during which the agent lets a worker's replies accumulate. Timers cannot resolve a shorter
/// pause, and during a longer one the replies could fill the socket's buffer.
const PAUSE: Range<Duration> = Duration::from_micros(50)..Duration::from_millis(1);

/// The kind of a message from the worker. The first two are also the statuses of records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tag {
    Returned,
    Raised,
    /// Precedes a record: the fields of a return value, or the summary of an exception.
    Note,
    /// `[name, offset, length]` as JSON. The name is `function`, `items`, the digest of an object or the ID of an
    /// argument job. The reply has at most 1 MiB.
    Read,
    /// The interpreter has started.
    Ready,
    /// Precedes the record of a call after which the worker leaves the rest of the batch.
    Last,
    /// Precedes the record of an exception that may be due to what earlier calls have left behind.
    Leftovers,
    /// Asks whether the next call may start although the [`Cutoff`] has passed. An empty reply permits it, and a length
    /// of -1 ends the batch.
    Late,
    /// `[digest, size, digests]` as JSON: an object to map, and those that are still mapped. The reply is the path of
    /// a read-only file, or nothing if the worker has to read the object instead.
    Map,
    Unknown,
}

/// A worker. Dropping it blocks until it has exited: normally if it is idle, and by force if it is in a call.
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
    /// The worker's files when the job began. `None` once the job has been told that undeclared files are discarded.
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

    /// Returns whether an idle process can take another batch.
    pub fn wake(&mut self) -> bool {
        let has_lost_cache = self.home_cache.as_deref().is_some_and(Installed::is_discarded);
        !has_lost_cache && self.unread.is_empty() && self.worker.wake()
    }

    /// Returns whether the last scan found that another job's calls have changed the worker's writable copy.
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

    /// Lets replies accumulate, for no longer than the worker needs for its remaining calls anyway.
    ///
    /// Waking this thread for each reply would cost both sides more than a short call does.
    pub fn coalesce_replies(&self, remaining_calls: u32) {
        let pause = CALL_TIME_MIN * remaining_calls;
        if self.unread.is_empty() && pause >= PAUSE.start {
            std::thread::sleep(pause.min(PAUSE.end));
        }
    }

    /// Waits for a message or the cutoff. Returns whether there was nothing to read at some time after the cutoff.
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

    /// Returns the next bytes: at least one, and at most `bytes_max`.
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
