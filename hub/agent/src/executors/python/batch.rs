//! Runs a batch of Python calls, which are the tasks of one lease, in a worker process. For each call it collects a
//! *record*: the pickled return value or exception, or a description of the failure.
//!
//! A batch ends early at the first call that fails or is slow. The hub then queues the remaining calls again.
//!
//! Workers are reused, but the memory and files that earlier calls have left in a worker must not make a later call
//! fail. If a call fails on a used worker in a way that such leftovers could explain, it is repeated once on a new
//! worker, within the same attempt.

mod interruption;
mod mappings;
mod reads;

use super::files;
use super::process::{Process, Tag};
use super::records::{MEMORY_BYTES_MAX, Records};
use super::request::{Cutoff, Request};
use crate::attempt::Identity;
use crate::attempt::mask::Chunk;
use crate::attempt::{Contents, Stream};
use crate::executors::command::{Capture, attempt_of, denials, outcome_of, outputs};
use crate::machine;
use crate::runner::{End, Halt, Observer, Usage};
use forge_contract::adapter::Fault;
use forge_event::{FailureCode, LeaseId};
use forge_kernels::host::Stop;
use forge_tasks::command::undeclared::Discarded;
use forge_tasks::command::{
    CallHasher, CallSums, EarlierCalls, FIELDS_BYTES_MAX, Outcome, PathSet, Pattern, TaskResult, fields_of,
};
use forge_tasks::python::record::{self, Status};
use forge_tasks::python::{Call, Payload, Spec, VALUE_BYTES_MAX};
use interruption::Interruption;
use reads::READ_BYTES_MAX;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long an interpreter may take to start. That does not count towards the time limit of a call.
const START_TIME_MAX: Duration = Duration::from_secs(120);
/// The resource usage of a batch of Python calls is measured only if the batch takes at least this long. CPU time is
/// counted in ticks of 10 ms, so shorter batches cannot be measured accurately.
const MEASURED_TIME_MIN: Duration = Duration::from_millis(10);
/// The maximum size of a control message from a Python worker, such as a request for data. It does not apply to return
/// values and exceptions.
const MESSAGE_BYTES_MAX: u64 = 4 * FIELDS_BYTES_MAX as u64;
/// If a Python interpreter fails to start, the error quotes at most this many bytes from the end of its stderr.
const QUOTED_BYTES_MAX: u64 = 600;
/// The number of bytes by which a worker's limit for return values is below the hub's limit. This leaves room for the
/// description of a failure, which the agent may append.
const ADDED_BYTES_MAX: u64 = 16 << 10;
const REPEAT_NOTICE: &[u8] =
    b"forge: repeating the call on a new worker, without the memory and files of earlier calls\n";

/// The Python calls that one lease covers, with their results and resource usage so far.
pub struct Batch<'a> {
    spec: &'a Spec,
    payload: &'a Payload,
    lease: LeaseId,
    identity: Identity,
    /// The time limit of each call when the lease was assigned.
    time_limit: Duration,
    pub capture: Capture<'a>,
    calls: Vec<Call>,
    /// Totals of the batch's calls before the current one.
    earlier: EarlierCalls,
    /// Whether the latest call has asked the agent for data. The next call then probably will too, so the agent must
    /// not pause to let the worker's replies accumulate.
    has_read: bool,
    records: Records<'a>,
    sums: CallSums,
    patterns: Vec<Pattern>,
    /// The files that the calls wrote but that are not stored, because they are not outputs or cannot be kept. They are
    /// reported to the user.
    discarded: Discarded,
    deleted: Discarded,
    removed: PathSet,
    private: PathSet,
    folder: &'a Path,
    disk_bytes: u64,
    /// The maximum size of a pickled return value or exception that a worker may send.
    value_bytes_max: u64,
    outcome: Outcome,
    /// Whether the current call's failure could be due to state that earlier calls left in the worker.
    suspects_leftovers: bool,
    /// The number of calls that have started. A repeated call counts once.
    started_count: usize,
    fields: Option<String>,
    duration: Duration,
    usage: Usage,
}

impl<'a> Batch<'a> {
    /// Prepares the batch of calls that a lease covers, by looking up where each call's arguments are stored. Large
    /// return values and output files will be kept in `folder`.
    pub fn new(
        spec: &'a Spec,
        payload: &'a Payload,
        lease: LeaseId,
        capture: Capture<'a>,
        folder: &'a Path,
        disk_bytes: u64,
    ) -> Result<Batch<'a>, Stop> {
        let count = attempt_of(capture.host)?.terms().map_or(1, |terms| terms.batch_size);
        let time_left_ms = attempt_of(capture.host)?.terms().map_or(0, |terms| terms.time_left.0);
        Ok(Batch {
            spec,
            payload,
            lease,
            identity: attempt_of(capture.host)?.identity(),
            time_limit: Duration::from_millis(time_left_ms.max(spec.options.time_limit.0)),
            calls: payload.calls(spec, count, capture.host.blobs())?,
            capture,
            earlier: EarlierCalls::default(),
            has_read: false,
            records: Records::new(folder),
            sums: CallSums::default(),
            patterns: spec.output_patterns(lease.shard),
            discarded: Discarded::default(),
            deleted: Discarded::default(),
            removed: PathSet::default(),
            private: PathSet::default(),
            folder,
            disk_bytes,
            value_bytes_max: disk_bytes.clamp(MEMORY_BYTES_MAX as u64, VALUE_BYTES_MAX - ADDED_BYTES_MAX),
            outcome: Outcome::default(),
            suspects_leftovers: false,
            started_count: 0,
            fields: None,
            duration: Duration::ZERO,
            usage: Usage::default(),
        })
    }

    /// Runs the batch's calls in the `warm` worker process, or in a new one from `start` if there is none. Returns the
    /// process for reuse, or `None` if it has ended or is not fit for another call.
    ///
    /// # Errors
    /// Fails if the shard is cancelled, if the interpreter does not start, or if a blob or the agent's disk fails.
    pub fn run(
        &mut self,
        warm: Option<Process>,
        start: impl Fn(&mut Capture<'a>) -> Result<Process, Stop>,
    ) -> Result<Option<Process>, Stop> {
        let mut process = match warm {
            Some(process) => process,
            None => start(&mut self.capture)?,
        };
        let was_used = process.calls > 0;
        self.run_in(&mut process)?;
        let is_stopping = process.worker.is_interrupted || self.capture.stop_within().is_some();
        // What earlier calls have left behind may have failed the last one, so repeat that in a new process.
        if self.suspects_leftovers
            && (was_used || self.earlier.count > 0)
            && !is_stopping
            && self.spec.options.in_place.is_none()
        {
            drop(process);
            self.records.truncate(self.earlier.value_bytes);
            self.calls.truncate(usize::from(self.earlier.count) + 1);
            self.capture.output(Stream::Stderr as usize, REPEAT_NOTICE)?;
            process = start(&mut self.capture)?;
            self.run_in(&mut process)?;
        }
        self.capture.finish()?;
        if attempt_of(self.capture.host)?.end(&self.outcome) || process.worker.is_interrupted {
            self.records.truncate(self.earlier.value_bytes);
            self.outcome = Outcome::Interrupted;
            return Ok(None);
        }
        let is_clean = !self.spec.has_outputs() || self.collect(&mut process)?;
        self.report_discarded(&mut process);
        denials::explain_paths(self.spec.client.as_ref(), &process.worker.workspace, &self.outcome, self.capture.logs)?;
        if process.is_idle && is_clean { Ok(Some(process)) } else { Ok(None) }
    }

    /// Runs the calls from the current one on, until the batch ends.
    fn run_in(&mut self, process: &mut Process) -> Result<(), Stop> {
        // A process that has not been given a job yet is still starting up.
        let readiness = if process.job.is_none() { self.await_start(process) } else { Ok(()) };
        let start = Instant::now();
        let served = readiness.and_then(|()| {
            // Discard what the worker has used before this batch.
            process.worker.take_usage();
            self.serve(process)
        });
        let duration = start.elapsed();
        process.is_idle = served.is_ok();
        if let Err(Interruption::Halt(Halt::Stopped(stop))) = served {
            return Err(stop);
        }
        if duration >= MEASURED_TIME_MIN {
            process.worker.measure(&mut self.capture)?;
        }
        process.worker.flush(&mut self.capture)?;
        // If a call was repeated on a new worker, add up the CPU time of both workers, but keep only the new one's peak
        // memory. The old one's peak includes what earlier calls had left behind.
        let usage = process.worker.take_usage();
        self.usage = Usage { cpu_time: self.usage.cpu_time + usage.cpu_time, ..usage };
        self.duration += duration;
        if let Err(interruption) = served {
            self.suspects_leftovers =
                matches!(interruption, Interruption::Halt(Halt::Ended(End::MemoryExceeded | End::DiskExceeded)));
            self.capture.finish()?;
            let (outcome, detail) = self.explain(interruption, process, usage)?;
            self.fail(outcome, &detail)?;
        }
        Ok(())
    }

    /// Fails the current call with `outcome`. Anything that the worker has sent for the call is replaced by a failure
    /// record with the text `detail`.
    fn fail(&mut self, outcome: Outcome, detail: &str) -> Result<(), Fault> {
        self.records.truncate(self.earlier.value_bytes);
        self.records.append(&record::failed(&outcome, detail))?;
        self.sums.last = Default::default();
        self.outcome = outcome;
        Ok(())
    }

    /// Collects the output files of a call and attaches them to the attempt. A job with output files has only one call
    /// per batch. Returns `false` if files may remain in the worker's folder, where the next call would find them, so
    /// that the worker must not be reused.
    fn collect(&mut self, process: &mut Process) -> Result<bool, Stop> {
        process.worker.workspace.find_changes()?;
        let workspace = &process.worker.workspace;
        let required = &self.patterns[..self.spec.outputs.len()];
        let (found, mut problem) = outputs::collect(workspace, &self.patterns, required)?;
        self.private = outputs::private(workspace, &found);
        if let Some(workdir) = workspace.workdir() {
            self.deleted = workdir.deleted_files();
            self.removed = workdir.removed_paths();
            for path in outputs::lost_changes(workdir, &found) {
                self.discard(&path);
            }
        } else {
            process.collected = found.iter().map(|found| found.entry.path.clone()).collect();
        }
        // Check the outputs' total size before copying them. Sparse files and links take more space as copies, so they
        // could exceed the disk limit although the originals did not.
        let total_bytes: u64 = found.iter().map(|found| found.entry.bytes()).sum();
        let copied = if total_bytes <= self.disk_bytes {
            files::copy(found, workspace, self.folder, self.capture.host)?
        } else {
            Err(Outcome::OutOfDisk)
        };
        match copied {
            Ok(files) => attempt_of(self.capture.host)?.attach(files),
            Err(outcome) => problem = Some(outcome),
        }
        let is_clean = matches!(problem, None | Some(Outcome::MissingOutput { .. }));
        if self.outcome.is_success()
            && let Some(outcome) = problem
        {
            let detail = match &outcome {
                Outcome::MissingOutput { pattern, .. } => format!("wrote no file that matches the output `{pattern}`"),
                Outcome::UnsafeOutput(path) => format!("the output `{path}` is not a plain file, or is still changing"),
                _ => "wrote more output files than can be kept".into(),
            };
            self.fail(outcome, &detail)?;
        }
        Ok(is_clean)
    }

    /// Adds the files that the calls have written, but that are not declared as outputs, to the result's list of
    /// discarded files. Once a worker has reported such files for a job, it is not checked again for that job.
    fn report_discarded(&mut self, process: &mut Process) {
        let Some(before) = &process.files else { return };
        let after =
            process.worker.workspace.written_files(|path| self.patterns.iter().any(|output| output.matches(path)));
        for (path, _) in after.iter().filter(|&(path, version)| before.get(path) != Some(version)) {
            self.discard(path);
        }
        if !self.discarded.is_empty() {
            process.files = None;
        }
    }

    /// Lists a file among the discarded ones, with any secret in its name masked.
    fn discard(&mut self, path: &str) {
        self.discarded.add(&String::from_utf8_lossy(&self.capture.masks[0].whole(path.as_bytes())));
    }

    /// Waits until a new worker reports that its interpreter has started.
    fn await_start(&mut self, process: &mut Process) -> Result<(), Interruption> {
        attempt_of(self.capture.host)?.start_worker()?;
        let start = Instant::now();
        let header = process.header(start + START_TIME_MAX, &mut self.capture);
        self.duration += start.elapsed();
        match header? {
            (Tag::Ready, 0) => Ok(process.worker.measure(&mut self.capture)?),
            _ => Err(Interruption::InvalidReply),
        }
    }

    /// Sends the batch's remaining calls to a worker, and receives the return value or exception of each.
    fn serve(&mut self, process: &mut Process) -> Result<(), Interruption> {
        process.worker.workspace.track_changes()?;
        if process.job.is_none_or(|(job, _)| job != self.lease.job) {
            process.files = Some(process.worker.workspace.written_files(|_| false));
        }
        let worker_calls_left = self.spec.calls_per_worker.unwrap_or(u32::MAX) - process.calls;
        self.calls.truncate(worker_calls_left as usize);
        let [.., scratch] = process.worker.workspace.directories();
        let job = Some((self.lease.job, self.payload.spec));
        let calls = &self.calls[usize::from(self.earlier.count)..];
        let task = self.lease.shard + u32::from(self.earlier.count);
        let items_start = calls[0].pickle.start;
        let items_end = calls[calls.len() - 1].pickle.end;
        // Small items are sent with the request. The worker asks for larger ones itself.
        let mut items = None;
        if let Some(bytes) = items_end.checked_sub(items_start)
            && bytes <= READ_BYTES_MAX
        {
            let mut buffer = vec![0; bytes as usize];
            self.spec.items.read(items_start, &mut buffer, self.capture.host.blobs())?;
            items = Some(buffer);
        }
        let is_new_job = process.job != job;
        process.job = job;
        let cutoff = Cutoff::from_now();
        let request = Request {
            is_new_job,
            is_verified: attempt_of(self.capture.host)?.is_verified(),
            memory_bytes: self.capture.host.resources().memory_bytes,
            disk_bytes: self.disk_bytes,
            scratch,
            workdir: self.spec.folder().map(String::from),
            collected: std::mem::take(&mut process.collected),
            folders: self.patterns.iter().map(|pattern| pattern.folder().into()).collect(),
            variables: self.identity.clone(),
            task,
            has_fields: self.spec.batch_size == 1,
            offsets: [calls[0].pickle.start].into_iter().chain(calls.iter().map(|call| call.pickle.end)).collect(),
            seeds: (task..).take(calls.len()).map(|task| self.spec.item_seed(task)).collect(),
            cutoff,
        };
        let request = serde_json::to_vec(&request).expect("a request is JSON");
        attempt_of(self.capture.host)?.commit_to_start()?;
        attempt_of(self.capture.host)?.record_launch(&self.spec.options);
        process.send(&[Some(&request), items.as_deref()], Instant::now() + START_TIME_MAX, &mut self.capture)?;

        let start = Instant::now();
        loop {
            // A call that is being repeated on a new worker has been counted already.
            if self.started_count == usize::from(self.earlier.count) {
                attempt_of(self.capture.host)?.start();
                self.started_count += 1;
            }
            process.calls += 1;
            self.outcome = self.receive_call(process, cutoff)?;
            let count = self.earlier.count + 1;
            if usize::from(count) == self.calls.len() {
                return Ok(());
            }
            // A worker has to announce a failed call as the last of its batch.
            if !self.outcome.is_success() {
                return Err(Interruption::InvalidReply);
            }
            if attempt_of(self.capture.host)?.is_batch_final() {
                return self.refuse_next(process);
            }

            // The call has succeeded and another follows, so add it to the batch's earlier calls.
            self.sums = CallSums { earlier: self.sums.earlier + self.sums.last, ..CallSums::default() };
            self.earlier = EarlierCalls {
                count,
                duration_ms: (self.duration + start.elapsed()).as_millis() as u64,
                value_bytes: self.records.bytes(),
            };
        }
    }

    /// Ends a batch early by telling the worker not to start its next call. This happens when the time for starting
    /// calls ran out while the worker was sending a result, so that it has to ask for permission to continue.
    fn refuse_next(&mut self, process: &mut Process) -> Result<(), Interruption> {
        let deadline = Instant::now() + START_TIME_MAX;
        match process.header(deadline, &mut self.capture)? {
            (Tag::Late, 0) => Ok(process.send(&[None], deadline, &mut self.capture)?),
            _ => Err(Interruption::InvalidReply),
        }
    }

    /// Receives the return value or exception of the worker's next call, and returns the call's outcome. Meanwhile, it
    /// answers the worker's requests for data.
    fn receive_call(&mut self, process: &mut Process, cutoff: Cutoff) -> Result<Outcome, Interruption> {
        let previous_call_has_read = std::mem::take(&mut self.has_read);
        if !previous_call_has_read && self.earlier.count > 0 {
            process.coalesce_replies(self.calls.len() as u32 - u32::from(self.earlier.count));
        }
        let mut deadline = Instant::now() + self.time_limit;
        let mut note = Vec::new();
        let (status, mut bytes) = loop {
            let is_last = usize::from(self.earlier.count) + 1 == self.calls.len();
            if is_last || process.is_silent_until(cutoff, deadline, &mut self.capture)? {
                attempt_of(self.capture.host)?.finalize_batch();
            }
            let (tag, bytes) = process.header(deadline, &mut self.capture)?;
            match tag {
                Tag::Returned => break (Status::Returned, bytes),
                Tag::Raised => break (Status::Raised, bytes),
                Tag::Last if bytes == 0 => {
                    self.calls.truncate(usize::from(self.earlier.count) + 1);
                    continue;
                }
                Tag::Late if bytes == 0 => {
                    // An empty reply lets the worker start the call.
                    process.send(&[Some(b"".as_slice())], deadline, &mut self.capture)?;
                    continue;
                }
                Tag::Leftovers if bytes == 0 => {
                    self.suspects_leftovers = true;
                    continue;
                }

                // These have a body, which is read below.
                Tag::Note | Tag::Read | Tag::Map if bytes <= MESSAGE_BYTES_MAX => {}
                _ => return Err(Interruption::InvalidReply),
            }
            let mut message = vec![0; bytes as usize];
            process.fill(&mut message, deadline, &mut self.capture)?;
            if tag == Tag::Note {
                note = self.capture.masks[0].whole(&message);
                continue;
            }
            self.has_read = true;
            // Extend the call's deadline by the time that this read takes, so that a slow download does not count
            // towards the function's time limit.
            let start = Instant::now();
            let part = if tag == Tag::Map { self.link(&message, process)? } else { self.read(&message)? };
            deadline += start.elapsed();
            process.send(&[part.as_deref()], deadline, &mut self.capture)?;
        };
        // The size limit is meant for each call's record. Checking the total of the earlier records too stops a
        // misbehaving worker; a correct one ends its batch long before that total is reached.
        if bytes.max(self.earlier.value_bytes) > self.value_bytes_max {
            return Err(Interruption::TooLarge(bytes));
        }
        self.records.append(&record::header(status, bytes))?;
        let mut mask = if status == Status::Raised { Some(self.capture.masks[0].of_same_length()) } else { None };
        let mut hasher = CallHasher::new(self.lease.shard + u32::from(self.earlier.count));
        while bytes > 0 {
            let part = process.part(bytes, deadline, &mut self.capture)?;
            bytes -= part.len() as u64;
            hasher.update(part);
            let chunk = if bytes == 0 { Chunk::Last } else { Chunk::Intermediate };
            let masked = mask.as_mut().map(|mask| mask.push(part, chunk));
            self.records.append(masked.as_deref().unwrap_or(part))?;
        }
        if status == Status::Raised {
            // The summary is shown to the user, whose terminal must not interpret it.
            return Ok(Outcome::Raised(String::from_utf8_lossy(&note).replace(char::is_control, " ")));
        }
        self.sums.last = hasher.finish();
        if self.spec.batch_size == 1 {
            self.fields = fields_of(&note, false);
        }
        Ok(Outcome::default())
    }

    /// Returns the outcome of a call that did not return because its worker ended or misbehaved, and a description for
    /// the user. Returns an error instead if the shard was stopped or the interpreter never started.
    fn explain(&self, interruption: Interruption, process: &Process, usage: Usage) -> Result<(Outcome, String), Stop> {
        let not_started = |why: &str| {
            let stderr = self.capture.logs.of(Stream::Stderr);
            let tail = stderr.read(stderr.written().saturating_sub(QUOTED_BYTES_MAX)).map(|part| part.bytes);
            let tail = String::from_utf8_lossy(&tail.unwrap_or_default()).replace(char::is_control, " ");
            let detail = format!("{} did not start: {why}. {tail}", process.interpreter.program);
            Stop::failed(FailureCode::PythonNotStarted, detail.trim_end())
        };
        let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
        let (outcome, detail) = match interruption {
            Interruption::Halt(Halt::Stopped(stop)) => return Err(stop),
            Interruption::InvalidReply => (Outcome::NoReturn, "the worker sent an invalid reply".into()),
            Interruption::TooLarge(bytes) => {
                let [size, limit] = [bytes, self.value_bytes_max].map(mebibytes);
                (Outcome::OutOfDisk, format!("returned {size} MiB, but a value is limited to {limit} MiB"))
            }
            Interruption::Halt(Halt::Ended(End::Exited(0))) => {
                (Outcome::NoReturn, "exited with code 0 before the function had returned".into())
            }
            Interruption::Halt(Halt::Ended(end)) => {
                let outcome = outcome_of(end).map_err(|errno| not_started(&errno.to_string()))?;
                let detail = match outcome {
                    Outcome::Exited(code) => format!("exited with code {code}"),
                    Outcome::Signalled(signal) => format!("killed by signal {signal}"),
                    Outcome::Timeout if process.job.is_none() => format!("no reply in {} s", START_TIME_MAX.as_secs()),
                    Outcome::Timeout => {
                        let limit = self.time_limit + self.capture.extra_time();
                        format!("stopped at its time limit of {} s", limit.as_millis() as f64 / 1000.0)
                    }
                    Outcome::OutOfMemory => {
                        let limit = self.capture.host.resources().memory_bytes;
                        let [limit, peak] = [limit, usage.peak_memory_bytes].map(mebibytes);
                        format!("exceeded its memory limit of {limit} MiB, with a peak of {peak} MiB")
                    }
                    _ => "ran out of disk space".into(),
                };
                (outcome, detail)
            }
        };
        // If the worker has ended before its first batch, report that the interpreter did not start on this machine.
        // Running out of memory or disk is still the task's failure, because the job has chosen those limits.
        if process.job.is_none() && !matches!(outcome, Outcome::OutOfMemory | Outcome::OutOfDisk) {
            return Err(not_started(&detail));
        }
        Ok((outcome, detail))
    }

    /// Finishes the batch. Returns the task's result without its value, the pickled values and exceptions of all calls,
    /// and the checksums of those values.
    pub fn finish(self) -> Result<(TaskResult, Contents, CallSums), Fault> {
        let result = TaskResult {
            outcome: self.outcome,
            duration_ms: self.duration.as_micros().div_ceil(1000) as u64,
            // Very short batches are not measured, so their CPU time shows up in the worker's next measurement. Cap it
            // at what all CPUs could have used during this batch.
            cpu_ms: self.usage.cpu_time.min(self.duration * machine::cpus()).as_millis() as u64,
            peak_memory_bytes: self.usage.peak_memory_bytes,
            memory_limit_bytes: self.capture.host.resources().memory_bytes,
            fields: self.fields,
            discarded: self.discarded,
            deleted: self.deleted,
            removed: self.removed,
            private: self.private,
            earlier: if self.earlier.count > 0 { Some(self.earlier) } else { None },
            ..TaskResult::default()
        };
        Ok((result, self.records.finish()?, self.sums))
    }
}
