//! Runs the sequencer's state machine, and replaces it when the rules (the code that applies events and derives
//! decisions) panic. Does no I/O.
//!
//! A panic leaves the speculative state half changed. The guard waits for the batches in flight, has the bug
//! [diagnosed](super::diagnosis) on copies of the committed state, records the outcome as `rules.faulted`, and submits
//! the discarded batch's requests again. It owns every request until that has a response, so a panic cannot lose one.

use super::diagnosis::{Containment, Suspects, diagnose};
use super::machine::BatchBuilder;
use crate::handle::CommandResult;
use forge_event::{Clocks, Event, Fact, NodeId, RulesFaulted, Timestamp};
use forge_projections::{Adapters, Command, CommandError, World};
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// How many panics of the state machine a request may be involved in. After this many, the request gets a batch of its
/// own, because the bug may need two requests in one batch. After one more, it is rejected.
const PANICS_MAX: u8 = 2;
/// Maximum number of requests without a response. The size of a batch does not bound them, because rejected and
/// repeated requests wait for its commit without adding anything to it.
const PENDING_MAX: usize = 8192;

/// A request that has no response yet.
struct Pending<T> {
    command: Command,
    token: T,
    /// How many batches that contained this request were discarded because of a panic.
    panic_count: u8,
}

/// A [`BatchBuilder`] that survives panics. `T` identifies a request and is returned with its response.
pub struct Guard<T> {
    /// The guarded state machine. Its tokens are the keys of `submitted`, or `None` for a `rules.faulted` fact.
    machine: BatchBuilder<Option<u64>>,
    adapters: &'static dyn Adapters,
    submitted: BTreeMap<u64, Pending<T>>,
    next_key: u64,
    /// The requests of a discarded batch that have to be submitted again, ahead of any new ones.
    replays: VecDeque<Pending<T>>,
    responses: Vec<(T, CommandResult)>,
    /// The message of the panic that has made `machine` unusable.
    panic: Option<String>,
}

/// Runs `work`, and returns the message of its panic as an error.
fn catch<R>(work: impl FnOnce() -> R) -> Result<R, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| {
        let formatted = payload.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or(payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
        forge_api::text::clean(message, RulesFaulted::MESSAGE_BYTES_MAX)
    })
}

fn ends_outage(command: &Command) -> bool {
    matches!(command, Command::Fact(Fact { event: Event::LeaderStarted(_) | Event::LeaderResumed(_), .. }))
}

impl<T> Guard<T> {
    /// Starts from a copy of the committed state, which must include every entry from earlier terms.
    pub fn new(committed: World, adapters: &'static dyn Adapters) -> Self {
        Guard {
            machine: BatchBuilder::new(committed),
            adapters,
            submitted: BTreeMap::new(),
            next_key: 0,
            replays: VecDeque::new(),
            responses: Vec::new(),
            panic: None,
        }
    }

    /// Calls the machine, unless it has panicked before. Returns `None` if it has panicked, now or earlier.
    fn guarded<R>(&mut self, call: impl FnOnce(&mut BatchBuilder<Option<u64>>, &dyn Adapters) -> R) -> Option<R> {
        if self.panic.is_some() {
            return None;
        }
        catch(|| call(&mut self.machine, self.adapters)).map_err(|message| self.panic = Some(message)).ok()
    }

    /// Returns whether appending a batch to the log has failed. The guard must then be [abandoned](Guard::abandon).
    pub fn is_broken(&self) -> bool {
        self.machine.is_broken()
    }

    /// Returns the message of the state machine's panic once no batch is in flight, which is the time to
    /// [recover](Guard::recover). Returns `None` before that, or if there was no panic.
    pub fn due_panic(&self) -> Option<String> {
        if self.machine.in_flight() == 0 { self.panic.clone() } else { None }
    }

    /// Returns whether the open batch can accept another command.
    pub fn has_room(&self) -> bool {
        self.panic.is_none() && self.replays.is_empty() && self.submitted.len() < PENDING_MAX && self.machine.has_room()
    }

    /// Returns the state with all uncommitted batches applied, if the next command would begin a new batch. Returns
    /// `None` while a batch is open, or after a panic.
    pub fn between_batches(&self) -> Option<&World> {
        if self.panic.is_none() && !self.machine.is_open() { Some(self.machine.head()) } else { None }
    }

    /// See [`BatchBuilder::wake_at`].
    pub fn wake_at(&mut self) -> Option<Timestamp> {
        self.guarded(|machine, _| machine.wake_at())?
    }

    /// See [`BatchBuilder::submit`].
    pub fn submit(&mut self, command: Command, token: T, now: Clocks, salt: impl Fn() -> [u8; 32]) {
        self.submit_pending(Pending { command, token, panic_count: 0 }, now, salt);
    }

    /// Submits a request to the machine, and keeps it until it has a response.
    fn submit_pending(&mut self, pending: Pending<T>, now: Clocks, salt: impl Fn() -> [u8; 32]) {
        let key = self.next_key;
        self.next_key += 1;
        let command = pending.command.clone();
        self.submitted.insert(key, pending);
        self.guarded(|machine, adapters| machine.submit(command, Some(key), now, salt, adapters));
    }

    /// Like [`BatchBuilder::close_batch`], but first resubmits the requests that a panic has discarded.
    pub fn close_batch(&mut self, now: Clocks, salt: impl Fn() -> [u8; 32]) -> Option<Vec<u8>> {
        loop {
            let has_replayed = self.replay(now, &salt);
            let frame = self.guarded(|machine, adapters| machine.close_batch(now, &salt, adapters))?;
            // Resubmitted requests yield no batch if they are all rejected. In that case, go on with the next ones.
            if frame.is_some() || !has_replayed {
                return frame;
            }
        }
    }

    /// Resubmits up to one batch of the requests that a panic has discarded, if no batch is in flight. Returns whether
    /// it resubmitted any.
    fn replay(&mut self, now: Clocks, salt: impl Fn() -> [u8; 32]) -> bool {
        let count_before = self.replays.len();
        while self.panic.is_none()
            && self.machine.in_flight() == 0
            && self.machine.has_room()
            && let Some(pending) = self.replays.pop_front()
        {
            // A request on its last try ends the batch, so that a later request's panic is not blamed on it.
            let is_isolated = pending.panic_count == PANICS_MAX;
            self.submit_pending(pending, now, &salt);
            if is_isolated {
                break;
            }
        }
        self.replays.len() < count_before
    }

    /// Recovers from a panic with a new state machine. Returns the measures that avoid the bug (jobs to fail, requests
    /// to reject, steps to suspend), and the encoded batch that records them, which the caller must append.
    ///
    /// Returns `None` if nothing avoids the bug. The guard must then be [abandoned](Guard::abandon).
    pub fn recover(
        &mut self,
        committed: World,
        node: NodeId,
        now: Clocks,
        salt: impl Fn() -> [u8; 32],
    ) -> Option<(Containment, Vec<u8>)> {
        self.collect_responses();
        // The command that starts or resumes the term is never rejected. It goes in the containment's own batch.
        let (term_start, requests): (Vec<_>, Vec<_>) =
            self.submitted.iter().partition(|(_, pending)| ends_outage(&pending.command));
        let keys: Vec<u64> = requests.iter().map(|(key, _)| **key).collect();
        let incident = Incident {
            committed,
            adapters: self.adapters,
            node,
            message: self.panic.clone()?,
            now,
            salt: catch(salt).ok()?,
            term_start: term_start.first().map(|(key, pending)| (**key, &pending.command)),
            requests: requests.iter().map(|(_, pending)| &pending.command).collect(),
        };
        let containment = diagnose(keys.len(), |containment| incident.trial(containment))?;
        let mut machine = BatchBuilder::new(incident.committed.clone());
        let frame = catch(|| incident.record(&mut machine, &containment)).ok()??;
        self.machine = machine;
        self.panic = None;

        // Go backwards, so that pushing to the front keeps the requests in order.
        for (position, key) in keys.iter().enumerate().rev() {
            let mut pending = self.submitted.remove(key).expect("the request has no response yet");
            pending.panic_count += 1;
            if containment.requests.contains(&position) || pending.panic_count > PANICS_MAX {
                self.responses.push((pending.token, Err(CommandError::Internal)));
            } else {
                self.replays.push_front(pending);
            }
        }
        Some((containment, frame))
    }

    /// See [`BatchBuilder::committed`].
    pub fn committed(&mut self) {
        self.machine.committed();
    }

    /// See [`BatchBuilder::not_committed`].
    pub fn not_committed(&mut self, error: CommandError) {
        self.machine.not_committed(error);
    }

    fn collect_responses(&mut self) {
        for (key, response) in self.machine.take_responses() {
            if let Some(pending) = key.and_then(|key| self.submitted.remove(&key)) {
                self.responses.push((pending.token, response));
            }
        }
    }

    /// Takes the responses that are ready to be sent.
    pub fn take_responses(&mut self) -> Vec<(T, CommandResult)> {
        self.collect_responses();
        std::mem::take(&mut self.responses)
    }

    /// Returns all remaining responses, with `error` for the requests that were never appended. No batch may be in flight.
    pub fn abandon(mut self, error: &CommandError) -> Vec<(T, CommandResult)> {
        let mut responses = self.take_responses();
        let unanswered = self.submitted.into_values().chain(self.replays);
        responses.extend(unanswered.map(|pending| (pending.token, Err(error.clone()))));
        responses
    }
}

/// Everything that is needed to repeat a batch that was discarded after a panic, in order to find the cause.
struct Incident<'a> {
    committed: World,
    adapters: &'a dyn Adapters,
    node: NodeId,
    message: String,
    now: Clocks,
    salt: [u8; 32],
    /// The command that starts or resumes the leader's term, with its token, if it was in the discarded batch. It
    /// extends all deadlines, so no decision may precede it.
    term_start: Option<(u64, &'a Command)>,
    requests: Vec<&'a Command>,
}

impl Incident<'_> {
    /// Derives the batch that records the measures against a panic as `rules.faulted`, and returns it encoded for the
    /// log.
    fn record(&self, machine: &mut BatchBuilder<Option<u64>>, containment: &Containment) -> Option<Vec<u8>> {
        if let Some((key, command)) = self.term_start {
            machine.submit(command.clone(), Some(key), self.now, || self.salt, self.adapters);
        }
        let Containment { jobs, steps, .. } = containment.clone();
        let fault = RulesFaulted { node: self.node, message: self.message.clone(), jobs, steps };
        self.derive(machine, Command::Fact(fault.into()))
    }

    fn derive(&self, machine: &mut BatchBuilder<Option<u64>>, command: Command) -> Option<Vec<u8>> {
        machine.submit(command, None, self.now, || self.salt, self.adapters);
        machine.close_batch(self.now, || self.salt, self.adapters)
    }

    /// Tests on a copy of the state whether these measures avoid the panic, with a separate batch for each request. If
    /// not, returns the job and the request that were being handled.
    fn trial(&self, containment: &Containment) -> Result<(), Suspects> {
        let mut machine = BatchBuilder::new(self.committed.clone());
        let kept = (0..self.requests.len()).filter(|position| !containment.requests.contains(position));
        // `None` stands for the first batch, which records the containment.
        for request in std::iter::once(None).chain(kept.map(Some)) {
            let outcome = catch(|| {
                let frame = match request {
                    None => self.record(&mut machine, containment),
                    Some(position) => self.derive(&mut machine, self.requests[position].clone()),
                };
                if frame.is_some() {
                    machine.committed();
                }
                // Called only to see whether it panics.
                machine.wake_at()
            });
            if outcome.is_err() {
                let job = machine.current_job().filter(|job| self.committed.jobs.unfinished(*job).is_some());
                return Err(Suspects { job, request });
            }
        }
        Ok(())
    }
}
