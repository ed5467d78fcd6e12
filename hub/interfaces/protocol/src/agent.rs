//! The agent's side of a session, as a sans-I/O state machine.
//!
//! The state outlives connections. After reconnecting, the agent reports its running shards and unacknowledged results,
//! so no shard is computed twice.

use crate::Now;
use crate::limits::{PRESENTED_MAX, SIGN_IDLE_MS, SIGN_JOB_MS, SIGN_RESULTS, SIGN_WAIT_MS};
use crate::message::{AgentToHub, Hello, LeaseState, Welcome};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, Capabilities, Digest, Epoch, EventIndex, FailureCode, JobId, LeaseId, ProcessId, signing};

/// How an attempt ended on the agent.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttemptOutcome {
    /// The attempt produced a result. `attachment` holds a task's small logs, files and values, if they are sent with
    /// the result instead of being uploaded. It is otherwise empty.
    Result { digest: Digest, bytes: Vec<u8>, attachment: Vec<u8> },
    Failed {
        code: FailureCode,
        detail: String,
        /// See [`AgentToHub::Failed`].
        never_started: bool,
    },
}

impl AttemptOutcome {
    /// Wraps a result and computes its digest.
    pub fn of(bytes: Vec<u8>) -> AttemptOutcome {
        AttemptOutcome::with_attachment(bytes, Vec::new())
    }

    /// Like [`AttemptOutcome::of`], for a task result whose logs, files and values are in `attachment`. The result
    /// refers to them by byte range.
    pub fn with_attachment(bytes: Vec<u8>, attachment: Vec<u8>) -> AttemptOutcome {
        AttemptOutcome::Result { digest: Digest::of(&bytes), bytes, attachment }
    }

    /// Returns the outcome of a shard that has not started, and that the agent will never start.
    pub fn unstarted(code: FailureCode, detail: impl Into<String>) -> AttemptOutcome {
        AttemptOutcome::Failed { code, detail: detail.into(), never_started: true }
    }

    /// Returns the size of the attachment, or 0 if there is none.
    pub fn attachment_bytes(&self) -> usize {
        match self {
            AttemptOutcome::Result { attachment, .. } => attachment.len(),
            AttemptOutcome::Failed { .. } => 0,
        }
    }
}

/// A lease that the agent still holds: the hub has neither cancelled it nor acknowledged its outcome. `question` is the
/// digest of its assignment.
#[derive(Clone, Debug)]
struct Held {
    question: Digest,
    /// `None` while the shard is waiting or running.
    outcome: Option<AttemptOutcome>,
}

/// One entry of the agent's hash chain of results: the lease, the digest of its assignment (`question`), and the digest
/// of its result.
#[derive(Clone, Copy, Debug)]
struct Link {
    lease: LeaseId,
    question: Digest,
    digest: Digest,
}

/// What to do with an assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AssignAction {
    /// Start computing the shard.
    Run,
    /// The shard is already running: tell the hub, and send the outcome when it finishes.
    AlreadyRunning,
    /// The shard has already finished: send its outcome now.
    SendOutcome,
}

/// The position in the agent's hash chain of results that the agent must sign now, and send to the hub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SignatureDue {
    /// The last position of the agent's result chain that the signature covers.
    pub upto: u64,
    /// The hash of the agent's result chain at position `upto`.
    pub head: [u8; 32],
}

/// The hub's record of the agent's results differs from the agent's own, so the agent must not sign it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChainFault {
    /// The chains differ at the same position, or the hub's is shorter.
    #[error("the hub's result chain (position {hub_position}) does not extend this agent's (position {own_position})")]
    Differs { own_position: u64, hub_position: u64 },
    #[error(
        "the hub recorded the result of {lease} at position {position} of this agent's result chain, but that position \
         is already taken"
    )]
    PositionTaken { lease: LeaseId, position: u64 },
    #[error("the hub acknowledged a result for {lease}, which this agent never delivered")]
    NeverDelivered { lease: LeaseId },
}

/// The leases, results and hash chain of one agent.
///
/// Invariant: a result is retained until the hub reports its outcome. `position` and `chain` cover only acknowledged
/// results, in log order.
///
/// # Examples
///
/// ```
/// use forge_event::{AgentId, Digest, JobId, LeaseId, signing};
/// use forge_protocol::{AgentSession, AssignAction, AttemptOutcome, Now};
///
/// let mut session = AgentSession::new(AgentId(37), 0, signing::START);
/// let lease = LeaseId { job: JobId(1842), shard: 17, attempt: 1 };
/// assert_eq!(session.handle_assign(lease, Digest::of(b"question")), AssignAction::Run);
/// session.handle_finished(lease, AttemptOutcome::of(b"result".to_vec()));
/// session.handle_ack(lease, 1, Now(0))?;
/// assert_eq!(session.chain().0, 1);
/// # Ok::<(), forge_protocol::ChainFault>(())
/// ```
#[derive(Clone, Debug)]
pub struct AgentSession {
    agent: AgentId,
    incarnation: EventIndex,
    /// See [`Hello::epoch`].
    epoch: Option<Epoch>,
    /// See [`Hello::process`].
    process: Option<ProcessId>,
    position: u64,
    chain: [u8; 32],
    /// Results acknowledged out of order, waiting for earlier positions.
    early: BTreeMap<u64, Link>,
    held: BTreeMap<LeaseId, Held>,
    /// The stopped tasks that may still deliver a checkpoint. Each stays here until the hub acknowledges its final
    /// upload.
    saving: BTreeSet<LeaseId>,
    /// The final uploads of stopped tasks that the hub has not acknowledged yet. Each is a result that says where the
    /// task's logs and checkpoint are.
    salvaged: BTreeMap<LeaseId, Vec<u8>>,
    /// The keys of `salvaged` that this session has yet to send.
    unsent_salvages: BTreeSet<LeaseId>,
    /// The shards that a previous process was running when it crashed, until the hub has been told.
    crashed: Vec<LeaseId>,
    /// Whether this process has had a session. If not, the hub may know of results from a previous process.
    had_session: bool,
    up: bool,
    signed_upto: u64,
    /// The highest job ID for which a result has been acknowledged, or `skip_prompt_signature` has been called. The
    /// first result of a job with a higher ID sets `signs_promptly`.
    newest_job: JobId,
    /// Whether the agent will sign as soon as it runs out of leases of `newest_job`. It does so only once per job, so a
    /// small job finishes without delay, and a large one does not cost a signature per result.
    signs_promptly: bool,
    /// The acknowledgement time and job of the oldest unsigned result.
    unsigned: Option<(Now, JobId)>,
    /// When the last result was acknowledged.
    last_ack: Now,
}

impl AgentSession {
    /// Creates the state of a freshly started agent from its saved `position` and `chain`, or from zeros.
    pub fn new(agent: AgentId, position: u64, chain: [u8; 32]) -> Self {
        AgentSession {
            agent,
            incarnation: EventIndex(0),
            epoch: None,
            process: None,
            position,
            chain,
            early: BTreeMap::new(),
            held: BTreeMap::new(),
            saving: BTreeSet::new(),
            salvaged: BTreeMap::new(),
            unsent_salvages: BTreeSet::new(),
            crashed: Vec::new(),
            had_session: false,
            up: false,
            signed_upto: position,
            newest_job: JobId(0),
            signs_promptly: false,
            unsigned: None,
            last_ack: Now(0),
        }
    }

    /// Identifies this process to the hub. See [`Hello::process`] for what the caller thereby promises.
    pub fn in_process(self, process: ProcessId) -> Self {
        AgentSession { process: Some(process), ..self }
    }

    /// Sets the shards that the previous process was running when it crashed, in ascending order.
    pub fn after_crash(self, crashed: Vec<LeaseId>) -> Self {
        AgentSession { crashed, ..self }
    }

    /// Sets the cluster's incarnation and the agent's epoch (its count of sessions) as of the agent's last session.
    /// With these, the hub can detect an agent that runs from an outdated copy of its state.
    pub fn after_session(self, incarnation: EventIndex, epoch: Epoch) -> Self {
        AgentSession { incarnation, epoch: Some(epoch), ..self }
    }

    /// Returns the leases that are neither cancelled nor acknowledged, in ascending order.
    pub fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.held.keys().copied()
    }

    /// Returns the leases whose shards are waiting or running, in ascending order.
    pub fn unfinished(&self) -> impl Iterator<Item = LeaseId> {
        self.held.iter().filter(|(_, held)| held.outcome.is_none()).map(|(lease, _)| *lease)
    }

    pub fn agent(&self) -> AgentId {
        self.agent
    }

    /// Returns the position and hash of the chain of acknowledged results.
    pub fn chain(&self) -> (u64, [u8; 32]) {
        (self.position, self.chain)
    }

    /// Whether the agent holds no leases and has nothing to deliver.
    pub fn is_idle(&self) -> bool {
        self.held.is_empty() && self.has_delivered_all()
    }

    /// Whether all outcomes so far have been acknowledged, and all results signed.
    pub fn has_delivered_all(&self) -> bool {
        self.held.values().all(|held| held.outcome.is_none())
            && self.salvaged.is_empty()
            && self.early.is_empty()
            && self.position == self.signed_upto
    }

    /// Builds the first message of a session, listing everything that the agent holds.
    pub fn hello(&self, cpus: u32, capabilities: Capabilities) -> Hello {
        let mut hello = Hello {
            agent: self.agent,
            cpus,
            capabilities,
            position: self.position,
            chain: self.chain,
            held: Vec::new(),
            unacknowledged: Vec::new(),
            crashed: self.crashed.clone(),
            incarnation: self.incarnation,
            epoch: self.epoch,
            process: self.process,
        };
        // The hub never grants an agent more than `PRESENTED_MAX` leases.
        for (lease, held) in self.held.iter().take(PRESENTED_MAX) {
            match held.outcome {
                Some(AttemptOutcome::Result { digest, .. }) => hello.unacknowledged.push((*lease, digest)),
                None | Some(AttemptOutcome::Failed { .. }) => hello.held.push(*lease),
            }
        }
        hello.held.extend(self.saving().take(PRESENTED_MAX.saturating_sub(self.held.len())));
        hello.held.sort_unstable();
        hello
    }

    /// Handles a `Hello` that got no `Welcome`. The hub may have recorded a session all the same, so the agent advances
    /// its epoch (its count of sessions). Otherwise the hub could mistake it for an outdated copy.
    pub fn handle_unanswered(&mut self) {
        self.epoch = self.epoch.map(|epoch| epoch.saturating_add(1));
    }

    /// Handles the start of a session. Returns the attempts to stop.
    ///
    /// # Errors
    /// [`ChainFault`]: the agent must close the connection and stop.
    pub fn handle_welcome(&mut self, welcome: &Welcome, now: Now) -> Result<Vec<LeaseId>, ChainFault> {
        // A new incarnation means that the cluster was recovered or restored, and may have lost the end of its log. It
        // may then grant the same lease IDs for different work, so the agent keeps none of its old leases.
        let is_recovered = welcome.incarnation != self.incarnation;
        let mut live = Vec::new();
        if !is_recovered {
            for (lease, state) in &welcome.leases {
                match state {
                    LeaseState::Live => live.push(*lease),
                    LeaseState::Recorded { position, .. } => self.record(*lease, *position)?,
                    LeaseState::Ended(_) => {}
                }
            }
        }
        live.sort_unstable();
        let mut stopped = Vec::new();
        self.held.retain(|lease, _| {
            let keep = live.binary_search(lease).is_ok();
            if !keep {
                stopped.push(*lease);
            }
            keep
        });

        self.advance(now);
        if (self.position, self.chain) != (welcome.position, welcome.chain) {
            // Adopt the hub's chain in two cases: after a recovery, or if it is longer in the agent's first session,
            // since a restarted agent remembers its chain only up to the last save. Any other difference is a fault.
            if !is_recovered && (self.had_session || welcome.position <= self.position) {
                return Err(ChainFault::Differs { own_position: self.position, hub_position: welcome.position });
            }
            self.position = welcome.position;
            self.chain = welcome.chain;
        }

        self.incarnation = welcome.incarnation;
        // Job IDs from before a recovery cannot be compared with those after it, so forget all that refers to them.
        if is_recovered {
            self.newest_job = JobId(0);
            self.saving.clear();
            self.salvaged.clear();
        }
        self.unsent_salvages = self.salvages().collect();
        // An agent without an epoch has opted out of the check for copies, and stays so.
        if self.epoch.is_some() {
            self.epoch = Some(welcome.epoch);
        }
        self.early.clear();
        self.crashed.clear();
        self.had_session = true;
        self.up = true;
        self.signed_upto = welcome.signed.min(self.position);
        // If results from an earlier session are still unsigned, schedule a signature. Their jobs are unknown here, so
        // use job 0. The agent holds no lease of that job, and therefore signs early, as it does for a finished job.
        self.unsigned = if self.signed_upto < self.position { Some((now, JobId(0))) } else { None };
        Ok(stopped)
    }

    /// Handles a lost connection. Leases and results are retained.
    pub fn handle_disconnected(&mut self) {
        self.up = false;
    }

    /// Records that a job can finish without waiting for signatures, as a job with tasks can, so that the agent does
    /// not sign early for that job. An early signature would need a commit of its own, and delay the commits that the
    /// job's client is waiting for.
    pub fn skip_prompt_signature(&mut self, job: JobId) {
        self.newest_job = self.newest_job.max(job);
    }

    /// Handles an assignment, whose [digest](crate::Assign::question) is `question`, and returns what the agent should
    /// do. If the same lease is assigned again, the digest of its first assignment is kept.
    pub fn handle_assign(&mut self, lease: LeaseId, question: Digest) -> AssignAction {
        match self.held.get(&lease) {
            Some(Held { outcome: None, .. }) => AssignAction::AlreadyRunning,
            Some(_) => AssignAction::SendOutcome,
            None => {
                self.held.insert(lease, Held { question, outcome: None });
                AssignAction::Run
            }
        }
    }

    /// Records an attempt's outcome. Returns `false` if it has been cancelled in the meantime.
    pub fn handle_finished(&mut self, lease: LeaseId, outcome: AttemptOutcome) -> bool {
        match self.held.get_mut(&lease) {
            Some(held @ Held { outcome: None, .. }) => {
                held.outcome = Some(outcome);
                true
            }
            _ => false,
        }
    }

    /// Returns the digest of a lease's assignment, or `None` if the agent does not hold the lease.
    pub fn question(&self, lease: LeaseId) -> Option<Digest> {
        Some(self.held.get(&lease)?.question)
    }

    /// Returns an attempt's outcome, or `None` if it is still running or not held.
    pub fn outcome(&self, lease: LeaseId) -> Option<&AttemptOutcome> {
        self.held.get(&lease)?.outcome.as_ref()
    }

    /// Returns the message that delivers an attempt's [outcome](AgentSession::outcome).
    pub fn outcome_message(&self, lease: LeaseId) -> Option<AgentToHub> {
        let Held { question, outcome } = self.held.get(&lease)?.clone();
        Some(match outcome? {
            AttemptOutcome::Result { bytes, attachment, .. } => AgentToHub::Answer { question, bytes, attachment },
            AttemptOutcome::Failed { code, detail, never_started } => {
                AgentToHub::Failed { code: code.name().into(), detail, never_started }
            }
        })
    }

    /// Whether the attempt is neither cancelled nor acknowledged.
    pub fn holds(&self, lease: LeaseId) -> bool {
        self.held.contains_key(&lease)
    }

    /// Handles a result's acknowledgement. Rejected and voided results also extend the chain.
    ///
    /// # Errors
    /// [`ChainFault`]: the agent must close the connection and stop.
    pub fn handle_ack(&mut self, lease: LeaseId, position: u64, now: Now) -> Result<(), ChainFault> {
        self.record(lease, position)?;
        self.advance(now);
        Ok(())
    }

    /// Handles a failure's acknowledgement.
    pub fn handle_failure_recorded(&mut self, lease: LeaseId) {
        self.held.remove(&lease);
    }

    /// Handles a cancellation. Returns `true` if the attempt was held and must be stopped.
    pub fn handle_cancel(&mut self, lease: LeaseId) -> bool {
        self.held.remove(&lease).is_some()
    }

    /// Records that a stopped task may still save a checkpoint, so that the agent keeps telling the hub to wait for it.
    pub fn handle_saving(&mut self, lease: LeaseId) {
        self.saving.insert(lease);
    }

    /// Returns the stopped tasks whose checkpoints the hub should wait for.
    pub fn saving(&self) -> impl Iterator<Item = LeaseId> {
        self.saving.iter().copied()
    }

    /// Keeps the final upload of a stopped task, which says where its logs and checkpoint are, until the hub
    /// acknowledges it.
    pub fn handle_salvaged(&mut self, lease: LeaseId, result: Vec<u8>) {
        self.salvaged.insert(lease, result);
        self.unsent_salvages.insert(lease);
    }

    /// Returns the leases of the stopped tasks whose final uploads the hub has not acknowledged yet.
    pub fn salvages(&self) -> impl Iterator<Item = LeaseId> {
        self.salvaged.keys().copied()
    }

    /// Returns the next final upload of a stopped task that has to be sent to the hub. Each is sent once per session.
    pub fn poll_salvage(&mut self) -> Option<(LeaseId, Vec<u8>)> {
        let lease = self.unsent_salvages.pop_first()?;
        Some((lease, self.salvaged[&lease].clone()))
    }

    /// Handles the hub's acknowledgement of a stopped task's final upload, which the agent can then forget.
    pub fn handle_salvage_ack(&mut self, lease: LeaseId) {
        self.saving.remove(&lease);
        self.salvaged.remove(&lease);
        self.unsent_salvages.remove(&lease);
    }

    /// When to call [`AgentSession::poll_signature`] next, unless another event arrives first.
    pub fn signature_time(&self) -> Option<Now> {
        let unsigned_count = self.position - self.signed_upto;
        if !self.up || unsigned_count == 0 {
            return None;
        }
        if unsigned_count >= SIGN_RESULTS || (self.signs_promptly && !self.holds_lease_of(self.newest_job)) {
            // Time 0 has always passed, so the signature is due at once.
            return Some(Now(0));
        }
        let (unsigned_since, oldest_unsigned_job) = self.unsigned?;
        // Wait for more results to share the signature, but less long if the agent is idle or done with that job.
        if self.held.is_empty() {
            return Some(unsigned_since.plus(SIGN_WAIT_MS).min(self.last_ack.plus(SIGN_IDLE_MS)));
        }
        Some(unsigned_since.plus(if self.holds_lease_of(oldest_unsigned_job) { SIGN_WAIT_MS } else { SIGN_JOB_MS }))
    }

    fn holds_lease_of(&self, job: JobId) -> bool {
        let first = LeaseId { job, shard: 0, attempt: 0 };
        self.held.range(first..).next().is_some_and(|(lease, _)| lease.job == job)
    }

    /// Returns the position and hash of the result chain if the agent should sign them now, and records them as signed.
    /// Returns `None` if no signature is due.
    pub fn poll_signature(&mut self, now: Now) -> Option<SignatureDue> {
        if now < self.signature_time()? {
            return None;
        }
        self.signed_upto = self.position;
        // Each new job gets one early signature, when the agent has no more of its leases. If that is the case now,
        // this signature counts as the early one.
        self.signs_promptly &= self.holds_lease_of(self.newest_job);
        self.unsigned = None;
        Some(SignatureDue { upto: self.position, head: self.chain })
    }

    /// Releases the lease of an acknowledged result, and queues the result for its `position` in the chain.
    fn record(&mut self, lease: LeaseId, position: u64) -> Result<(), ChainFault> {
        let Some(&Held { question, outcome: Some(AttemptOutcome::Result { digest, .. }) }) = self.held.get(&lease)
        else {
            return Err(ChainFault::NeverDelivered { lease });
        };
        // The position must be neither in the chain already nor claimed by another queued result.
        if position <= self.position || self.early.insert(position, Link { lease, question, digest }).is_some() {
            return Err(ChainFault::PositionTaken { lease, position });
        }
        self.held.remove(&lease);
        Ok(())
    }

    /// Extends the chain with all acknowledged results up to the first gap.
    fn advance(&mut self, now: Now) {
        while let Some(entry) = self.early.first_entry() {
            if *entry.key() != self.position + 1 {
                break;
            }
            let Link { lease, question, digest } = entry.remove();
            self.chain = signing::extend(&self.chain, lease, &digest, Some(question));
            self.position += 1;
            self.unsigned.get_or_insert((now, lease.job));
            self.last_ack = now;
            if lease.job > self.newest_job {
                self.newest_job = lease.job;
                self.signs_promptly = true;
            }
        }
    }
}

#[cfg(test)]
mod tests;
