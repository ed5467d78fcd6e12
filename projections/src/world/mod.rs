//! The whole state: the subsystems side by side.

mod batch;
mod pools;
mod queries;
mod retired;

pub use crate::jobs::{EndedAttempt, RowOutcome, TaskRow};
pub use batch::EventMetadata;
pub use queries::{AccumulatorUsage, ShardPart, job_of};
pub use retired::{Relabelling, RetiredChange, RetiredJob, TaskBlob};

use crate::agents::Agents;
use crate::aggregation::Aggregation;
use crate::cluster::{Cluster, Now};
use crate::jobs::Jobs;
use crate::ledger::Ledger;
use crate::scheduler::Scheduler;
use crate::tenants::Tenants;
use crate::verification::Verification;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use batch::CurrentBatch;
use forge_event::{Clocks, Digest, Elapsed, EventIndex, Head, Part, Timestamp};
use serde::{Deserialize, Serialize};

/// The state after a prefix of the log.
///
/// It is a function of that prefix alone, so it is the same on every node and in every replay. Cloning it is cheap.
///
/// # Examples
/// A leader derives a batch from facts, and a follower that folds the batch reaches the same state:
/// ```
/// use forge_event::{Clocks, ProviderCreated, Timestamp};
/// use forge_projections::{RecordedBatch, World};
/// # use forge_projections::adapter::{Adapter, Adapters};
/// # struct NoAdapters;
/// # impl Adapters for NoAdapters {
/// #     fn newest(&self, _: &str) -> Option<&dyn Adapter> { None }
/// #     fn kinds(&self) -> Vec<&'static str> { Vec::new() }
/// # }
///
/// let mut leader = World::default();
/// let mut follower = World::default();
/// let facts = vec![ProviderCreated { name: "acme".into() }.into()];
/// let batch = leader.derive_batch(Clocks::steady(Timestamp(1_000)), [7; 32], facts, &NoAdapters)?;
/// let frame = leader.finish_batch(&batch);
///
/// follower.fold(RecordedBatch::new(&batch, &frame), &NoAdapters)?;
/// assert_eq!(follower.agents.providers().count(), 1);
/// assert_eq!(follower.state_digest(), leader.state_digest());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct World {
    pub head: Head,
    /// The date of the last batch.
    pub at: Timestamp,
    /// The digest of the first batch's frame, which identifies the cluster.
    pub genesis: Digest,
    pub cluster: Cluster,
    pub tenants: Tenants,
    pub agents: Agents,
    pub jobs: Jobs,
    pub scheduler: Scheduler,
    pub aggregation: Aggregation,
    pub ledger: Ledger,
    pub verification: Verification,
    #[serde(skip)]
    pub(crate) batch: CurrentBatch,
}

/// The digest of the state, and the body of `GET /v1/state/digest`. Nodes that are at the same index must agree on it.
///
/// `digest` is BLAKE3(`"forge state v1\0"` ‖ LE64(index) ‖ digest of the log's head ‖ the roots in the order of
/// [`Part::ALL`]).
#[derive(Clone, PartialEq, Eq, Serialize, Debug)]
pub struct StateDigest {
    pub index: EventIndex,
    pub digest: Digest,
    pub parts: BTreeMap<Part, Digest>,
}

impl World {
    /// Returns each subsystem's digest in the order of [`Part::ALL`], rehashing only what changed since the last call.
    pub fn roots(&mut self) -> Vec<Digest> {
        let root = |part| match part {
            Part::Cluster => self.cluster.root(),
            Part::Tenants => self.tenants.root(),
            Part::Agents => self.agents.root(),
            Part::Jobs => self.jobs.root(),
            Part::Scheduler => self.scheduler.root(),
            Part::Aggregation => self.aggregation.root(),
            Part::Ledger => self.ledger.root(),
            Part::Verification => self.verification.root(),
        };
        Part::ALL.map(root).into()
    }

    /// Computes the digest of the whole state.
    pub fn state_digest(&self) -> StateDigest {
        // Computing the roots updates cached digests, so it needs a mutable copy. Cloning is cheap.
        let roots = self.clone().roots();
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"forge state v1\0").update(&self.head.events.to_le_bytes()).update(&self.head.digest.0);
        for root in &roots {
            hasher.update(&root.0);
        }
        StateDigest {
            index: EventIndex(self.head.events),
            digest: Digest(*hasher.finalize().as_bytes()),
            parts: Part::ALL.into_iter().zip(roots).collect(),
        }
    }

    /// Returns the time of the last event batch on both clocks: the date, and the elapsed time that never goes
    /// backwards.
    pub fn clocks(&self) -> Clocks {
        self.cluster.timeline().now()
    }

    /// Returns the elapsed time of the last batch.
    pub fn elapsed(&self) -> Elapsed {
        self.clocks().elapsed
    }

    /// Returns the date that is used for irreversible expiry. It follows a forward jump of the clock only once the jump
    /// is confirmed.
    pub fn confirmed_date(&self) -> Timestamp {
        self.cluster.timeline().confirmed(self.at)
    }

    /// Drops the subsystems' pending work from the previous batch.
    pub(crate) fn clear_pending_work(&mut self) {
        self.agents.pools_mut().clear_pending_work();
        self.jobs.clear_pending_work();
        self.scheduler.clear_pending_work();
        self.aggregation.chains_mut().clear_pending_work();
        self.ledger.clear_pending_work();
        self.verification.spot_checks_mut().clear_pending_work();
        self.verification.trust_mut().clear_pending_work();
    }

    /// Asserts that the decisions of this event batch have done all of the follow-up work that its events called for
    /// and that cannot wait for the next batch, such as requeueing shards whose leases have ended.
    pub(crate) fn assert_settled(&self) {
        self.scheduler.assert_settled();
        self.aggregation.chains().assert_settled();
        self.ledger.assert_settled();
        self.verification.spot_checks().assert_settled();
    }

    pub(crate) fn now(&self) -> Now {
        Now { index: self.batch.index, at: self.at, elapsed: self.elapsed(), lease: self.cluster.deadline(self.at) }
    }
}
