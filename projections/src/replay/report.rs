//! The outcome of a replay, and its JSON form for `forge audit verify` and `forge audit verify --results`.

use super::coverage::{Check, CheckedRange, CheckedUpgrade, Restore};
use crate::world::World;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::unit::signed;
use forge_event::{Digest, EventIndex, Head, JobId, Release, Timestamp};
use serde::Serialize;

forge_event::named! {
    /// The ways in which a log can be invalid.
    pub enum FaultCode {
        /// A frame's checksum does not match.
        Checksum = "checksum",
        /// A batch does not continue the hash chain, or the trailer does not match.
        Chain = "chain",
        /// The file ends before its trailer.
        Truncated = "truncated",
        /// An event or field is unknown to this build, or is not in canonical form.
        UnknownEvent = "unknown_event",
        /// A batch claims to come from this release but has another format or rules version, or it needs a kind of job
        /// that this build lacks.
        UnsupportedFormat = "unsupported_format",
        /// A recorded fact is one that the rules reject.
        FactRejected = "fact_rejected",
        /// A recorded decision differs from the one that the rules derive.
        DecisionDiffers = "decision_differs",
        /// The recorded outcome of validating a result, or a job's result document, differs from what is computed
        /// again.
        ResultDiffers = "result_differs",
        /// An agent's result is for a different assignment than the one that the log records for its lease.
        QuestionDiffers = "question_differs",
        /// A signature is invalid.
        BadSignature = "bad_signature",
        /// The log's hash chain never reaches the digest (head) that the auditor expects.
        HeadMissing = "head_missing",
        /// The log contains the position that a job's receipt refers to, but disagrees with what the receipt states.
        ReceiptDiffers = "receipt_differs",
        /// A file's snapshot is not the state that the files before it lead to.
        SnapshotDiffers = "snapshot_differs",
        /// The accounts do not sum to zero.
        Ledger = "ledger",
        /// The log's format changes in a way that no upgrade allows, or a batch in the old format follows the start of
        /// an upgrade.
        Upgrade = "upgrade",
        /// A batch's events cannot be applied to the state.
        NotApplicable = "not_applicable",
    }
}

/// The first fault in a log.
#[derive(Clone, PartialEq, Eq, Serialize, Debug)]
pub struct Fault {
    pub code: FaultCode,
    /// The faulty event, or the first event of the faulty batch.
    pub index: EventIndex,
    /// The number of the batch, starting at 1.
    pub batch: u64,
    /// The byte offset of the batch from the archive header that precedes it.
    pub offset: usize,
    /// The last event that is known to be valid.
    pub last_good_index: EventIndex,
    pub detail: String,
}

/// The outcome of replaying a log.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The state after the last batch of this build's cluster format. It is meaningless after a fault.
    pub world: World,
    /// The log's position and hash-chain digest after the last valid batch, of whatever format.
    pub head: Head,
    /// The cluster's ID.
    pub cluster: Digest,
    /// The valid batches, in order, and how each was checked.
    pub ranges: Vec<CheckedRange>,
    pub upgrades: Vec<CheckedUpgrade>,
    pub restores: Vec<Restore>,
    /// The log's position and digest before the first replayed batch. Unless that is the very beginning of the log, the
    /// state at that point came from a snapshot.
    pub start: Head,
    /// The first replayed `state.rooted` event. It records digests of the state, and so confirms the snapshot that the
    /// replay has started from.
    pub first_rooted: Option<EventIndex>,
    /// The result digests of the finished jobs that left the state during the replay, or `None` if the caller did not
    /// ask to keep them.
    pub retired_results: Option<BTreeMap<JobId, Digest>>,
    /// The log time of the first batch.
    pub first_at: Option<Timestamp>,
    /// The log time of the last valid batch.
    pub last_at: Timestamp,
    /// The last event of the batch at which the log's hash chain had the digest that the auditor expects. `None` until
    /// that digest has been found.
    pub expected_head_at: Option<EventIndex>,
    /// The state at the point where the log had the digest that the auditor expects, if this build can read that part
    /// of the log.
    pub expected_state: Option<World>,
    /// The number of decisions that were derived again and matched.
    pub rederived: u64,
    /// The number of results that were validated again.
    pub rechecked: u64,
    /// The number of result documents that were recomputed.
    pub recomputed: u64,
    /// The number of result documents that could not be recomputed, because they depend on blobs or task rows.
    pub not_recomputed: u64,
    /// The number of signatures that were verified.
    pub signatures: u64,
    /// How many signatures cover a result or a checkpoint that is not known to include the digest of its assignment,
    /// and so do not prove which work the agent was given.
    pub untied_signatures: u64,
    /// The number of results that no signature covers.
    pub unsigned_results: u64,
    pub fault: Option<Fault>,
}

impl Report {
    /// Returns whether no fault has been found.
    pub fn is_ok(&self) -> bool {
        self.fault.is_none()
    }

    /// Returns whether the state after event `index` is proven by the log itself. It is if the replay began at the
    /// start of the log, or if the snapshot that it began from has been confirmed by a `state.rooted` event by then.
    pub fn is_state_proven_at(&self, index: EventIndex) -> bool {
        self.start.events == 0 || self.first_rooted.is_some_and(|rooted| rooted <= index)
    }

    /// Returns how many events follow the event `index`, which ends a batch. Skipped indices do not count.
    pub fn event_count_after(&self, index: EventIndex) -> u64 {
        let skipped = self.restores.iter().filter(|restore| restore.index > index.0).map(|restore| restore.skipped);
        self.head.events - index.0 - skipped.sum::<u64>()
    }

    /// Returns the releases that have to verify the batches that this build could not derive again.
    pub fn releases_needed(&self) -> BTreeSet<Release> {
        self.ranges.iter().filter(|range| range.check != Check::Derived).map(|range| range.release).collect()
    }

    /// Returns the replayed state, or `None` if nothing in the log has this build's cluster format.
    pub fn state(&self) -> Option<&World> {
        if self.world.head.batches > 0 { Some(&self.world) } else { None }
    }

    /// Returns the sum of all balances, in micro-credits.
    pub fn ledger_sum(&self) -> i128 {
        self.world.ledger.sum()
    }

    /// Returns the output of `forge audit verify -o json`.
    pub fn verify_json(&self) -> String {
        self.json(None)
    }

    /// Returns the output of `forge audit verify --results -o json`, which adds the final state to that of `verify`.
    pub fn replay_json(&self) -> String {
        if self.state().is_none() {
            return self.verify_json();
        }
        // The result digest of each job, whether retired or not.
        let mut jobs = self.retired_results.clone().unwrap_or_default();
        jobs.extend(self.world.jobs.iter().filter_map(|(id, job)| Some((id, job.result.as_ref()?.digest))));
        let balances = self.world.ledger.balances().map(|(account, amount)| (account.to_string(), signed(amount)));
        let state_digest = self.world.state_digest().digest;
        self.json(Some(FinalState { index: self.world.head.events, jobs, balances: balances.collect(), state_digest }))
    }

    /// Returns the report as JSON, with the final `state` if one is given. The totals are left out after a fault.
    fn json(&self, state: Option<FinalState>) -> String {
        let verified = self.is_ok().then(|| Verified {
            events: self.head.events,
            batches: self.head.batches,
            head: self.head.digest,
            cluster: self.cluster.hex(),
            first_index: self.start.events + 1,
            first_at: self.first_at,
            last_at: self.last_at,
            expected_head_index: self.expected_head_at,
            // `differ` is always 0, because the replay stops at a differing decision and reports it as a fault.
            decisions: Decisions { rederived: self.rederived, differ: 0 },
            ledger_sum: self.state().map(|world| signed(world.ledger.sum())),
            results_rechecked: self.rechecked,
            documents_refinished: self.recomputed,
            documents_unchecked: self.not_recomputed,
            signatures_checked: self.signatures,
            signatures_untied: self.untied_signatures,
            results_unsigned: self.unsigned_results,
            ranges: &self.ranges,
            upgrades: &self.upgrades,
            restores: &self.restores,
        });
        let status = match self.fault {
            Some(_) => Status::Invalid,
            None if self.releases_needed().is_empty() => Status::Valid,
            None => Status::Partial,
        };
        let output = Output { ok: status == Status::Valid, status, error: self.fault.as_ref(), verified, state };
        serde_json::to_string(&output).expect("a report serializes to JSON")
    }
}

/// The JSON form of a [`Report`].
#[derive(Serialize)]
struct Output<'r> {
    ok: bool,
    status: Status,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'r Fault>,
    #[serde(flatten)]
    verified: Option<Verified<'r>>,
    #[serde(flatten)]
    state: Option<FinalState>,
}

#[derive(PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    Valid,
    /// No fault was found, but parts of the log were written by other releases, which have to verify those parts.
    Partial,
    Invalid,
}

#[derive(Serialize)]
struct Verified<'r> {
    events: u64,
    batches: u64,
    head: Digest,
    cluster: String,
    first_index: u64,
    first_at: Option<Timestamp>,
    last_at: Timestamp,
    expected_head_index: Option<EventIndex>,
    decisions: Decisions,
    ledger_sum: Option<String>,
    results_rechecked: u64,
    documents_refinished: u64,
    documents_unchecked: u64,
    signatures_checked: u64,
    signatures_untied: u64,
    results_unsigned: u64,
    ranges: &'r [CheckedRange],
    upgrades: &'r [CheckedUpgrade],
    restores: &'r [Restore],
}

#[derive(Serialize)]
struct Decisions {
    rederived: u64,
    differ: u64,
}

#[derive(Serialize)]
struct FinalState {
    index: u64,
    jobs: BTreeMap<JobId, Digest>,
    balances: BTreeMap<String, String>,
    state_digest: Digest,
}
