//! The sequencer's state machine, which collects commands into event batches. Does no I/O.
//!
//! Each fact is validated against `head`, a speculative copy of the state, and applied to it immediately. Decisions are
//! then derived on `head` as well, so an invalid batch never reaches the log. If the rules panic, the
//! [guard](super::guard) replaces the machine.

use super::group_results;
use crate::handle::CommandResult;
use forge_event::limits::BATCH_FACT_BYTES_MAX;
use forge_event::{
    AgentEnrolled, AgentId, AgentJoined, AttemptLogged, Clocks, Digest, DurationMs, Elapsed, Epoch, EventBatch,
    EventIndex, Fact, Head, JobId, LeaseId, NodeAdmitted, RecordedResult, RequestOrigin, Runs, ShardReportedFailed,
    Timestamp, Version, codec,
};
use forge_projections::command::EarlyPlan;
use forge_projections::{
    Adapters, Agenda, Command, CommandError, Committed, Delivery, RULES_VERSION, Rejection, World, job_of,
};
use std::collections::{BTreeMap, VecDeque};

/// A batch of this size is closed even if others are in flight. With its headers, it fits in 64 KiB.
const BATCH_BYTES_TARGET: usize = 60 * 1024;
/// Maximum number of appended batches awaiting commit.
const IN_FLIGHT_MAX: usize = 4;
/// Estimated bytes that one result adds to a batch, apart from its inline data: its event, its outcome and its payment.
const DELIVERY_BYTES: usize = 96;
/// How long to wait before deriving decisions again, after an attempt to derive them has produced none.
const DECIDE_PAUSE: DurationMs = DurationMs(5);

/// A request waiting for its batch to commit.
#[derive(Debug)]
struct Waiter<T> {
    token: T,
    response: CommandResult,
}

/// Results buffered until the batch is closed.
#[derive(Debug)]
struct DeliveryRequest<T> {
    token: T,
    agent: AgentId,
    epoch: Epoch,
    /// None of these results is among the agent's first `after` recorded results. See [`Command::Deliver`].
    after: u64,
    deliveries: Vec<Delivery>,
}

/// An agent's results in the open batch, and the requests that delivered them.
#[derive(Debug)]
struct NumberedDeliveries<T> {
    agent: AgentId,
    /// The sequence number of the agent's last result before these. Each agent's results are numbered consecutively.
    position: u64,
    /// The results that were not in the log before, in the order in which they are numbered.
    fresh: Vec<(LeaseId, Digest)>,
    requests: Vec<(T, Vec<(LeaseId, Digest)>)>,
}

#[derive(Debug)]
struct OpenBatch<T> {
    expected: Head,
    at: Timestamp,
    salt: [u8; 32],
    facts: Vec<Fact>,
    bytes: usize,
    waiters: Vec<Waiter<T>>,
    delivering: Vec<DeliveryRequest<T>>,
    delivered: Vec<NumberedDeliveries<T>>,
}

/// The sequencer's state. `T` is a token that identifies a request and is returned with its response.
#[derive(Debug)]
pub struct BatchBuilder<T> {
    head: World,
    agenda: Agenda,
    open: Option<OpenBatch<T>>,
    /// Requests in each appended batch, oldest batch first.
    in_flight: VecDeque<Vec<Waiter<T>>>,
    responses: Vec<(T, CommandResult)>,
    /// Decisions need not be derived again before this time, unless a command arrives.
    decide_after: Elapsed,
    /// Set when `head` can no longer be trusted, because an append failed.
    broken: bool,
}

impl<T> BatchBuilder<T> {
    /// Starts from a copy of the committed state, which must include every entry from earlier terms.
    pub fn new(committed: World) -> Self {
        BatchBuilder {
            head: committed,
            agenda: Agenda::default(),
            open: None,
            in_flight: VecDeque::new(),
            responses: Vec::new(),
            decide_after: Elapsed(0),
            broken: false,
        }
    }

    /// Returns the speculative state, which includes the events that have not been committed yet.
    pub fn head(&self) -> &World {
        &self.head
    }

    /// Returns the job that the state machine worked on last. After a panic, it is the first suspect.
    pub fn current_job(&self) -> Option<JobId> {
        self.agenda.current_job(&self.head)
    }

    /// Returns whether a batch has begun, which fixes its time.
    pub fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Returns whether an append has failed, so that the speculative state can no longer be trusted.
    pub fn is_broken(&self) -> bool {
        self.broken
    }

    /// Returns whether the event that pauses writes for an upgrade has been accepted. No command or batch may follow
    /// it.
    fn is_at_barrier(&self) -> bool {
        self.head.cluster.versions().barrier().is_some()
    }

    /// Returns the number of appended batches whose outcome is pending.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Takes the responses that are ready to be sent.
    pub fn take_responses(&mut self) -> Vec<(T, CommandResult)> {
        std::mem::take(&mut self.responses)
    }

    /// Returns whether the open batch can accept another command.
    pub fn has_room(&self) -> bool {
        !self.broken && self.open.as_ref().is_none_or(|o| o.bytes < BATCH_FACT_BYTES_MAX / 2)
    }

    /// Returns when to call [`BatchBuilder::close_batch`] even if no command arrives.
    pub fn wake_at(&self) -> Option<Timestamp> {
        if self.broken || self.is_at_barrier() || self.open.is_some() || !self.in_flight.is_empty() {
            return None;
        }
        self.head.next_decision_time(&self.agenda).map(|at| at.max(self.head.clocks().date_of(self.decide_after)))
    }

    /// Validates a command and adds it to the open batch. The response is held back until the state that it is based on
    /// has been committed, and is then returned by `take_responses` with `token`.
    pub fn submit(
        &mut self,
        command: Command,
        token: T,
        now: Clocks,
        salt: impl FnOnce() -> [u8; 32],
        adapters: &dyn Adapters,
    ) {
        // `NoLeader` makes the caller retry, until a leader can take the command.
        if self.broken || self.is_at_barrier() {
            return self.responses.push((token, Err(CommandError::NoLeader)));
        }
        self.open(now, salt);
        if let Command::Deliver { agent, epoch, after, deliveries } = command {
            return self.submit_deliveries(DeliveryRequest { token, agent, epoch, after, deliveries });
        }
        let at = self.at();
        if let Command::Flush = command {
            let index = EventIndex(self.head.head.events);
            let committed = Committed { index, at, replayed: false, recorded: Vec::new() };
            return self.respond_after_commit(token, Ok(committed));
        }

        // A failure report with error output yields two facts: first the output, and then the failure.
        if let Some(log) = attempt_log_of(&command)
            && let Err(error) = self.apply_fact(log.into(), at, adapters)
        {
            return self.respond_after_commit(token, Err(error));
        }
        let (command, early_plan) = match command {
            Command::SubmitPlanned(submission, plan) => (Command::Fact(submission), Some(plan)),
            other => (other, None),
        };
        let fact = match fact_of(&self.head, command) {
            Ok(fact) => fact,
            Err(rejection) => return self.respond_after_commit(token, Err(rejection.into())),
        };
        if let Some(committed) = self.find_earlier_response(&fact, at) {
            return self.respond_after_commit(token, committed.map_err(Into::into));
        }
        for blob in early_plan.iter().flat_map(|plan| &plan.uploads) {
            let origin = fact.origin.map(|origin| RequestOrigin { key: origin.key, ..RequestOrigin::default() });
            // If a blob is rejected, so is the job that refers to it.
            let _ = self.apply_fact(Fact { origin, event: blob.clone().into() }, at, adapters);
        }
        match self.apply_fact(fact, at, adapters) {
            Ok(index) => {
                if let Some(plan) = early_plan {
                    self.apply_early_plan(JobId::from_event(index), *plan, adapters);
                }
                let committed = Committed { index, at, replayed: false, recorded: Vec::new() };
                self.batch().waiters.push(Waiter { token, response: Ok(committed) });
            }
            Err(error) => self.respond_after_commit(token, Err(error)),
        }
    }

    fn batch(&mut self) -> &mut OpenBatch<T> {
        self.open.as_mut().expect("a batch is open while a command is being processed")
    }

    fn at(&self) -> Timestamp {
        self.open.as_ref().map_or(self.head.at, |o| o.at)
    }

    /// Begins a batch at the time `now`, unless one is open.
    fn open(&mut self, now: Clocks, salt: impl FnOnce() -> [u8; 32]) {
        if self.open.is_some() {
            return;
        }
        let expected = self.head.head;
        let at = now.at;
        let salt = salt();
        self.head.begin_batch(now, salt);
        self.open = Some(OpenBatch {
            expected,
            at,
            salt,
            facts: Vec::new(),
            bytes: 0,
            waiters: Vec::new(),
            delivering: Vec::new(),
            delivered: Vec::new(),
        });
    }

    /// Validates a fact, applies it to `head` and returns its index.
    fn apply_fact(&mut self, fact: Fact, at: Timestamp, adapters: &dyn Adapters) -> Result<EventIndex, CommandError> {
        let open = self.batch();
        let index = EventIndex(open.expected.events + open.facts.len() as u64 + 1);
        // Record the job that this fact concerns, so that a panic in the rules can be blamed on it. Skip this for a
        // client's request, which has not been authorised yet and could get someone else's job failed.
        if fact.origin.is_none()
            && let Some(job) = job_of(index, &fact.event)
        {
            self.head.working_on(job);
        }
        self.head.admit(&fact, at, adapters)?;
        self.head.apply(fact.origin.as_ref(), &fact.event, adapters);
        let bytes = codec::encoded_len(&fact.origin) + self.head.applied_len();
        let batch = self.batch();
        batch.bytes += bytes;
        batch.facts.push(fact);
        Ok(index)
    }

    /// Applies the plan that was computed while a job was being submitted, so that the job need not wait for the
    /// planner. If a part of the plan is rejected, the planner takes over from there.
    fn apply_early_plan(&mut self, job: JobId, plan: EarlyPlan, adapters: &dyn Adapters) {
        for fact in plan.into_facts(job) {
            if self.apply_fact(fact, self.at(), adapters).is_err() {
                return;
            }
        }
    }

    /// Returns the outcome of an earlier request with the same idempotency key.
    fn find_earlier_response(&self, fact: &Fact, at: Timestamp) -> Option<Result<Committed, Rejection>> {
        let earlier = self.head.tenants.earlier_commit(&fact.origin?, self.head.elapsed()).transpose()?;
        Some(earlier.map(|index| Committed { index, at, replayed: true, recorded: Vec::new() }))
    }

    /// Responds once everything in `head` has been committed.
    ///
    /// A rejection waits too. A retried command may conflict only with its own first try, which can still be lost.
    fn respond_after_commit(&mut self, token: T, response: CommandResult) {
        let waiter = Waiter { token, response };
        // Wait for the newest batch that has content: the open one, or else the last in flight. If there is none,
        // everything is committed already.
        match (&mut self.open, self.in_flight.back_mut()) {
            (Some(open), _) if !open.facts.is_empty() || !open.delivering.is_empty() => open.waiters.push(waiter),
            (_, Some(last)) => last.push(waiter),
            _ => self.responses.push((waiter.token, waiter.response)),
        }
    }

    /// Buffers an agent's results until the batch closes, or rejects them if they are not from its current session.
    fn submit_deliveries(&mut self, delivering: DeliveryRequest<T>) {
        let agent = delivering.agent;
        let rejection = match self.head.agents.get(agent) {
            None => Some(Rejection::AgentUnknown),
            Some(record) if record.session.is_none() || record.epoch != delivering.epoch => {
                Some(Rejection::StaleEpoch { agent, current: record.epoch })
            }
            Some(_) => None,
        };
        match rejection {
            Some(rejection) => self.respond_after_commit(delivering.token, Err(rejection.into())),
            None => {
                let bytes: usize =
                    delivering.deliveries.iter().map(|d| d.inline.as_ref().map_or(0, Vec::len) + DELIVERY_BYTES).sum();
                let batch = self.batch();
                batch.bytes += bytes;
                batch.delivering.push(delivering);
            }
        }
    }

    /// Closes the open batch and encodes it. Returns `None` if it should wait for more commands or there is nothing to
    /// write.
    pub fn close_batch(
        &mut self,
        now: Clocks,
        salt: impl FnOnce() -> [u8; 32],
        adapters: &dyn Adapters,
    ) -> Option<Vec<u8>> {
        if self.broken || self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        if self.open.is_none() {
            // Without commands, a batch is needed only if a decision is due.
            self.wake_at().filter(|at| *at <= now.at)?;
            self.open(now, salt);
        }
        let bytes = self.batch().bytes;
        // While an earlier batch is in flight, let a small one keep growing.
        if !self.in_flight.is_empty() && bytes < BATCH_BYTES_TARGET {
            return None;
        }

        self.apply_deliveries(adapters);
        let decisions = self.head.decide(&mut self.agenda, adapters);
        let open = self.open.take()?;
        if open.facts.is_empty() && decisions.is_empty() {
            self.decide_after = now.elapsed.after(DECIDE_PAUSE);
            // There is nothing to write, but requests that repeat recorded results still need responses. Send those
            // once the batches in flight have been committed.
            let mut waiters = open.waiters;
            for deliveries in open.delivered {
                waiters.extend(self.delivery_responses(deliveries, EventIndex(open.expected.events), open.at));
            }
            match self.in_flight.back_mut() {
                Some(last) => last.append(&mut waiters),
                None => self.responses.extend(waiters.into_iter().map(|w| (w.token, w.response))),
            }
            return None;
        }

        let OpenBatch { expected, at, salt, facts, mut waiters, delivered, .. } = open;
        let index = EventIndex(expected.events + facts.len() as u64);
        for deliveries in delivered {
            waiters.extend(self.delivery_responses(deliveries, index, at));
        }
        let elapsed = self.head.elapsed();
        let batch = EventBatch {
            version: Version::with_format(self.head.cluster.versions().format()),
            expected,
            at,
            elapsed,
            salt,
            rules_version: RULES_VERSION,
            facts,
            decisions,
        };
        let frame = self.head.finish_batch(&batch);
        self.in_flight.push_back(waiters);
        Some(frame)
    }

    /// Turns the results that agents have delivered for the open batch into facts, agent by agent, and gives each
    /// result the next sequence number of its agent.
    fn apply_deliveries(&mut self, adapters: &dyn Adapters) {
        let at = self.at();
        let mut by_agent: BTreeMap<(AgentId, Epoch), Vec<DeliveryRequest<T>>> = BTreeMap::new();
        for buffered in std::mem::take(&mut self.batch().delivering) {
            by_agent.entry((buffered.agent, buffered.epoch)).or_default().push(buffered);
        }
        for ((agent, epoch), requests) in by_agent {
            let position = self.head.aggregation.chains()[agent].position();
            let mut fresh: Vec<Delivery> = Vec::new();
            let mut results_by_request = Vec::with_capacity(requests.len());
            for request in requests {
                if self.may_be_signed(&request) {
                    // This may be a late duplicate of results that have since been signed, which the leader no longer
                    // remembers. Do not record them twice. If the session still needs an answer, it sends a new
                    // request.
                    self.responses.push((request.token, Err(CommandError::Unknown)));
                    continue;
                }
                results_by_request
                    .push((request.token, request.deliveries.iter().map(|d| (d.lease, d.digest)).collect()));
                let new = request.deliveries.into_iter().filter(|d| !self.is_recorded(agent, d.lease, &d.digest));
                fresh.extend(new);
            }

            fresh.sort_by_key(|d| ((d.lease.job, d.lease.attempt, d.lease.shard), d.digest));
            fresh.dedup_by_key(|d| (d.lease, d.digest));
            let facts = group_results::group_results(agent, epoch, position, &fresh);
            // Apply the facts in order, and stop at the first that is rejected.
            let rejected = facts.into_iter().find_map(|fact| self.apply_fact(fact.into(), at, adapters).err());
            match rejected {
                Some(error) => {
                    for (token, _) in results_by_request {
                        self.respond_after_commit(token, Err(error.clone()));
                    }
                }
                None => {
                    let fresh = fresh.iter().map(|d| (d.lease, d.digest)).collect();
                    self.batch().delivered.push(NumberedDeliveries {
                        agent,
                        position,
                        fresh,
                        requests: results_by_request,
                    });
                }
            }
        }
    }

    /// Returns whether any of the results in a request may already have been recorded, and signed by the agent, since
    /// the request was sent. The state forgets signed results, so such a duplicate cannot be recognised.
    fn may_be_signed(&self, request: &DeliveryRequest<T>) -> bool {
        let has_ended = |delivery: &Delivery| !self.head.scheduler.leases().holds(request.agent, delivery.lease);
        self.head.aggregation.chains()[request.agent].signed > request.after && request.deliveries.iter().any(has_ended)
    }

    /// Returns whether an agent's result is already in the log. That is impossible while the agent still holds the
    /// lease.
    fn is_recorded(&self, agent: AgentId, lease: LeaseId, digest: &Digest) -> bool {
        let held = self.head.scheduler.leases().holds(agent, lease);
        !held && self.position_of(agent, lease, digest).is_some()
    }

    /// Returns a result's sequence number among the agent's results, or `None` unless it has been recorded and the
    /// agent has not signed it yet.
    fn position_of(&self, agent: AgentId, lease: LeaseId, digest: &Digest) -> Option<u64> {
        self.head.aggregation.chains()[agent]
            .unsigned()
            .find(|(_, result)| result.lease == lease && result.digest == *digest)
            .map(|(position, _)| position)
    }

    /// Builds the responses for a batch's results, once its decisions have been made.
    fn delivery_responses(&self, delivered: NumberedDeliveries<T>, index: EventIndex, at: Timestamp) -> Vec<Waiter<T>> {
        let NumberedDeliveries { agent, position, fresh, requests } = delivered;
        let key = |(lease, digest): &(LeaseId, Digest)| ((lease.job, lease.attempt, lease.shard), *digest);
        let recorded = |(lease, digest): (LeaseId, Digest)| {
            // `fresh` is sorted by `key`, and its results are numbered from `position + 1`. Any other result was
            // recorded earlier, so its position has to be looked up.
            let index_in_fresh = fresh.binary_search_by_key(&key(&(lease, digest)), key).ok();
            let position = match index_in_fresh {
                Some(n) => position + 1 + n as u64,
                None => self.position_of(agent, lease, &digest)?,
            };
            let outcome = self.head.aggregation.chains()[agent].get(position)?.outcome.reported();
            Some(RecordedResult { lease, position, outcome })
        };
        let waiters = requests.into_iter().map(|(token, results)| {
            let recorded = results.into_iter().filter_map(recorded).collect();
            Waiter { token, response: Ok(Committed { index, at, replayed: false, recorded }) }
        });
        waiters.collect()
    }

    /// Records that the oldest in-flight batch was committed.
    pub fn committed(&mut self) {
        let waiters = self.in_flight.pop_front().expect("every outcome has a matching append");
        self.responses.extend(waiters.into_iter().map(|w| (w.token, w.response)));
    }

    /// Records that the oldest in-flight batch failed or has an unknown outcome, which invalidates `head`.
    pub fn not_committed(&mut self, error: CommandError) {
        self.broken = true;
        let waiters = self.in_flight.pop_front().expect("every outcome has a matching append");
        self.responses.extend(waiters.into_iter().map(|w| (w.token, Err(error.clone()))));
    }
}

/// Returns the separate fact that records the error output of a failure report.
fn attempt_log_of(command: &Command) -> Option<AttemptLogged> {
    let Command::ReportFailed { agent, epoch, lease, log, .. } = command else { return None };
    if log.is_empty() {
        return None;
    }
    let LeaseId { job, shard, attempt } = *lease;
    Some(AttemptLogged { job, agent: *agent, epoch: *epoch, attempt, shard, text: log.clone() })
}

/// Converts a command to a fact.
fn fact_of(head: &World, command: Command) -> Result<Fact, Rejection> {
    match command {
        Command::Fact(fact) | Command::SubmitPlanned(fact, _) => Ok(fact),
        Command::Flush => unreachable!("a flush records nothing"),
        Command::Enrol { token, public_key } => {
            let (index, enrolment) = head.agents.enrolments().with_token(&token).ok_or(Rejection::TokenUnknown)?;
            let provider = enrolment.provider;
            let anchor = enrolment.anchor;
            Ok(AgentEnrolled { provider, anchor, public_key, enrolment: index }.into())
        }
        Command::AdmitNode { token, addresses, public_key } => {
            let invite = match token {
                Some(token) => Some(head.cluster.invite(&token).ok_or(Rejection::TokenUnknown)?.index),
                None => None,
            };
            // A host that restarts while it joins asks twice, with two keys. Both requests may have found the address
            // free, and one of the two members would never run.
            if let Some((other, _)) = head.cluster.members().find(|(_, node)| node.addresses.peers == addresses.peers) {
                let reason = format!("{other} already has the address {}", addresses.peers);
                return Err(Rejection::InvalidTransition { asked: "admit the node".into(), reason });
            }
            let node = head.cluster.next_node();
            Ok(NodeAdmitted { node, invite, addresses, public_key }.into())
        }
        Command::Join { agent, node, cpus, capabilities, crashed, held, process } => {
            let epoch = head.agents.get(agent).ok_or(Rejection::AgentUnknown)?.epoch + 1;
            Ok(AgentJoined { agent, node, epoch, cpus, capabilities, crashed, held, process }.into())
        }
        Command::ReportFailed { agent, epoch, lease: LeaseId { job, shard, attempt }, code, never_started, .. } => {
            Ok(ShardReportedFailed { job, agent, epoch, attempt, shards: Runs::one(shard), code, never_started }.into())
        }
        Command::Deliver { agent, .. } => Err(Rejection::Internal {
            detail: format!("deliveries from {agent} must be batched, not converted to a fact"),
        }),
    }
}

#[cfg(test)]
mod tests;
