//! Maintains a reference copy of the log and state, and feeds observations to the invariants.

use crate::invariants::{self, Invariant, Observation};
use crate::lock;
use crate::report::Failure;
use crate::steps::{Step, Steps};
use crate::trace::{Kind, Trace};
use bytes::Bytes;
use forge_adapters::Registry;
use forge_event::{Digest, Event, EventBatch, EventIndex, Fact, Head, RequeueReason, codec};
use forge_hub::handle::committed::CommittedWorld;
use forge_log::{CommittedBatch, StateMachine};
use forge_projections::export::Exporter;
use forge_projections::{RecordedBatch, World};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

/// Number of batches between comparisons of state digests.
const ROOTS_EVERY: u64 = 64;
/// Maximum number of failures recorded per invariant.
const FAILURES_KEPT: usize = 3;

/// Decodes a batch of any format, all of which have the same events in a simulation.
pub(crate) fn decode(frame: &[u8]) -> Option<EventBatch> {
    let (header, _) = codec::decode_header(frame).ok()?;
    codec::decode_as(header.version.format, frame).ok().map(|(batch, ..)| batch)
}

#[derive(Clone)]
pub struct Oracle(Arc<Mutex<Inner>>);

struct Inner {
    /// For each batch, the head after it and its Raft index.
    batches: Vec<(Head, u64)>,
    frames: Vec<Bytes>,
    world: World,
    holds: crate::holds::Holds,
    /// Set once a batch fails to extend the log. The reference stops advancing at that point.
    chain_broken: bool,
    roots: BTreeMap<u64, Vec<Digest>>,
    invariants: Vec<Box<dyn Invariant>>,
    failures: Vec<Failure>,
    steps: Steps,
    trace: Trace,
}

impl Oracle {
    pub fn new(trace: Trace) -> Oracle {
        Oracle(Arc::new(Mutex::new(Inner {
            holds: Default::default(),
            batches: Vec::new(),
            frames: Vec::new(),
            world: World::default(),
            chain_broken: false,
            roots: BTreeMap::new(),
            invariants: invariants::all(),
            failures: Vec::new(),
            steps: Steps::default(),
            trace,
        })))
    }

    /// Passes an observation to every invariant.
    pub fn observe(&self, seen: &Observation<'_>) {
        lock(&self.0).observe(seen);
    }

    pub(crate) fn steps(&self) -> Steps {
        lock(&self.0).steps.clone()
    }

    pub fn failures(&self) -> Vec<Failure> {
        lock(&self.0).failures.clone()
    }

    /// Adds the failures of the oracle of another cluster in the same run.
    pub(crate) fn adopt_failures(&self, other: &Oracle) {
        let failures = other.failures();
        lock(&self.0).failures.extend(failures);
    }

    /// Reads the reference state as of the latest batch that any node has applied.
    pub fn read<R>(&self, query: impl FnOnce(&World) -> R) -> R {
        query(&lock(&self.0).world)
    }

    /// Returns the packs that the cluster has to keep.
    pub fn packs(&self) -> Vec<Digest> {
        let inner = lock(&self.0);
        inner.holds.packs(&inner.world).map(|(digest, _)| digest).collect()
    }

    /// Returns the Raft index of the last batch that ends at or before `event`.
    pub fn entry_of(&self, event: EventIndex) -> u64 {
        self.last_entry(|(head, _)| head.events <= event.0)
    }

    /// Returns the Raft index of the last batch at or before `entry`. Not every entry holds a batch.
    pub fn batch_upto(&self, entry: u64) -> u64 {
        self.last_entry(|(_, at)| *at <= entry)
    }

    /// Returns the Raft index of the last batch that satisfies `within`, or 0.
    fn last_entry(&self, within: impl Fn(&(Head, u64)) -> bool) -> u64 {
        let inner = lock(&self.0);
        let count = inner.batches.partition_point(within);
        count.checked_sub(1).map_or(0, |at| inner.batches[at].1)
    }

    /// Returns the number of batches that end at or before `event`.
    pub fn batch_count(&self, event: EventIndex) -> usize {
        lock(&self.0).batches.partition_point(|(head, _)| head.events <= event.0)
    }

    /// Returns the encoded batches in order.
    pub fn frames(&self) -> Vec<Bytes> {
        lock(&self.0).frames.clone()
    }

    fn folded(&self, node: u64, before: Head, batch: &CommittedBatch) {
        let mut inner = lock(&self.0);
        inner.trace.note(Kind::Folded, node, batch.raft_index, &batch.head.digest.0);
        let known = inner.batches.get(before.batches as usize).map(|(head, _)| *head);
        inner.observe(&Observation::Folded { node, before, batch, known });
        if known.is_none() && !inner.chain_broken {
            inner.commit(batch);
            for (_, event) in batch.batch.events() {
                match event {
                    Event::UpgradeStarted(_) => inner.steps.reach(Step::Barrier, node),
                    Event::ClusterUpgraded(_) => inner.steps.reach(Step::Resumed, node),
                    _ => {}
                }
            }
        }
    }

    fn check_projection(&self, node: u64, committed: &CommittedWorld, is_final: bool) {
        let world = committed.read(World::clone);
        let retired = committed.retired();
        self.observe(&Observation::Projection { node, world: &world, retired, is_final });
    }

    fn compare_roots(&self, node: u64, committed: &CommittedWorld) {
        let batches = committed.read(|world| world.head.batches);
        if !batches.is_multiple_of(ROOTS_EVERY) {
            return;
        }
        let Some(reference) = lock(&self.0).roots.get(&batches).cloned() else { return };
        let own = committed.read(World::clone).roots();
        self.observe(&Observation::Roots { node, batches, own: &own, reference: &reference });
        self.check_projection(node, committed, false);
    }

    /// Compares a node's final state with the reference.
    pub fn check_final_state(&self, node: u64, committed: &CommittedWorld, is_healthy: bool) {
        let (head, own) = committed.read(|world| (world.head, world.clone().roots()));
        self.check_projection(node, committed, self.read(|world| world.head == head));
        let mut inner = lock(&self.0);
        let reference = inner.world.roots();
        let expected = inner.world.head;
        inner.observe(&Observation::Last { node, head, expected, own: &own, reference: &reference, is_healthy });
    }

    /// Passes the final reference state to the invariants.
    pub fn end(&self) {
        let mut inner = lock(&self.0);
        let world = std::mem::take(&mut inner.world);
        inner.observe(&Observation::End { world: &world });
        inner.world = world;
    }
}

impl Inner {
    fn observe(&mut self, seen: &Observation<'_>) {
        let at_ms = self.trace.now_us() / 1000;
        for invariant in &mut self.invariants {
            if let Err(detail) = invariant.observe(seen) {
                let name = invariant.name();
                if self.failures.iter().filter(|f| f.invariant == name).count() < FAILURES_KEPT {
                    self.failures.push(Failure { invariant: name, at_ms, detail });
                }
            }
        }
    }

    /// Counts the workloads and faults that show in a batch, which was applied to `before`.
    fn count(&self, batch: &EventBatch, before: &World) {
        let trace = &self.trace;
        trace.note_events(batch);
        for Fact { origin, event } in &batch.facts {
            match event {
                Event::JobChanged(e) if before.jobs.get(e.job).is_none() => {
                    trace.count_workload("retired job labelled")
                }
                Event::JobDeleted(_) if origin.is_none() => trace.count_workload("job expired"),
                Event::JobDeleted(e) if before.jobs.get(e.job).is_none() => trace.count_workload("retired job deleted"),
                Event::JobDeleted(_) => trace.count_workload("job deleted before it retired"),
                Event::BlobDeleted(_) if origin.is_none() => trace.count_workload("blob expired"),
                Event::BlobDeleted(_) => trace.count_workload("blob deleted"),
                _ => {}
            }
        }
        for (_, event) in batch.events() {
            match event {
                Event::StagePlanned(e) if e.stage > 0 => trace.count_workload("later stage planned"),
                Event::JobSucceeded(e)
                    if before.jobs.get(e.job).is_some_and(|job| job.stages.len() > 1 && !job.has_tasks()) =>
                {
                    trace.count_workload("multi-stage job succeeded");
                }
                Event::ShardAssigned(e) if e.batch_size > 1 => trace.count_workload("calls batched"),
                Event::ShardAssigned(e)
                    if before.scheduler.history(e.job, e.shards.0[0].first).last_attempt == e.attempt =>
                {
                    trace.count_workload("attempt restored")
                }
                Event::TaskSettled(e) if e.agreeing.is_empty() => trace.count_workload("task undecided"),
                Event::TaskSettled(e) if !e.outvoted.is_empty() => trace.count_workload("task outvoted"),
                Event::TaskSettled(e) if e.is_confirmed => trace.count_workload("task confirmed"),
                Event::AgentExcluded(_) => trace.count_workload("machine set aside"),
                Event::TasksAdded(_) => trace.count_workload("tasks added"),
                Event::TasksCancelled(_) => trace.count_workload("task cancelled"),
                Event::AttemptsObserved(_) => trace.count_workload("phase observed"),
                Event::AttemptSalvaged(_) => trace.count_workload("logs salvaged"),
                Event::JobAdmitted(e) if before.jobs.get(e.job).is_some_and(|job| !job.submitted.after.is_empty()) => {
                    trace.count_workload("dependent job started")
                }
                Event::ShardRequeued(e) => match e.reason {
                    RequeueReason::TaskFailed => trace.count_workload("task retried"),
                    RequeueReason::Probed => trace.count_workload("failure probed"),
                    RequeueReason::Preempted => trace.count_workload("task preempted"),
                    RequeueReason::PreemptedForShare => trace.count_workload("task preempted for a share"),
                    RequeueReason::PreemptedTooOften => trace.count_workload("preemption refused"),
                    RequeueReason::Checkpointed => trace.count_workload("task checkpointed"),
                    RequeueReason::HeldBack => trace.count_workload("shard held back"),
                    RequeueReason::Moved => trace.count_workload("task moved"),
                    RequeueReason::Unfunded => trace.count_workload("task out of credits"),
                    _ => {}
                },
                Event::ClusterUpgraded(_) => {
                    trace.count_workload("cluster upgraded");
                    before.scheduler.leases().iter().for_each(|_| trace.count_workload("lease held across an upgrade"));
                }
                Event::JobRetired(_) => trace.count_workload("job retired"),
                Event::RulesFaulted(e) if e.jobs.is_empty() => trace.count_fault("request hit a bug"),
                Event::RulesFaulted(_) => trace.count_fault("job hit a bug"),
                Event::LeasesPaused(_) => trace.count_fault("leases paused"),
                Event::LeaderResumed(_) => trace.count_fault("leader stalled"),
                Event::StorageChanged(e) if e.fault.is_some() => trace.count_fault("storage fault recorded"),
                Event::LogPruned(_) => trace.count_workload("log pruned"),
                Event::CheckpointReceived(_) => trace.count_fault("checkpoint taken"),
                Event::AgentJoined(e) if !e.crashed.is_empty() => trace.count_fault("crashed shards reported"),
                Event::LeasesRenewed(_) => trace.count_fault("leases renewed"),
                Event::ShardResumed(_) => trace.count_fault("shard resumed"),
                _ => {}
            }
        }
    }

    /// Appends a batch that no node has applied before.
    fn commit(&mut self, batch: &CommittedBatch) {
        if batch.batch.expected != self.world.head || self.world.import(batch.batch.version.format).is_err() {
            self.chain_broken = true;
            return;
        }
        let before = self.world.clone();
        let world = &mut self.world;
        let rederived = catch_unwind(AssertUnwindSafe(|| invariants::batch_is_reproducible::rederive(world, batch)));
        let rederived = rederived.unwrap_or_else(|_| Err("re-deriving it panicked".into()));
        if rederived.is_err() {
            self.world = before.clone();
            let world = &mut self.world;
            let folded = catch_unwind(AssertUnwindSafe(|| {
                world.fold(RecordedBatch::new(&batch.batch, &batch.frame), &Registry)
            }));
            self.chain_broken = !matches!(folded, Ok(Ok(())));
        }
        self.batches.push((batch.head, batch.raft_index));
        self.frames.push(batch.frame.clone());
        for (index, event) in batch.batch.events() {
            self.holds.apply(index, event);
        }
        self.count(&batch.batch, &before);
        if rederived.is_ok() {
            self.trace.note_json(|| {
                let mut exporter = Exporter::new(batch.batch.first(), batch.batch.last());
                let folded =
                    exporter.fold(&mut before.clone(), RecordedBatch::new(&batch.batch, &batch.frame), &Registry);
                folded.expect("the batch has just been applied");
                exporter.take()
            });
        }
        if self.world.head.batches.is_multiple_of(ROOTS_EVERY) {
            let roots = self.world.roots();
            self.roots.insert(self.world.head.batches, roots);
        }
        let world = std::mem::take(&mut self.world);
        self.observe(&Observation::Committed { batch, world: &world, rederived: &rederived });
        self.world = world;
    }
}

/// Wraps a node's state machine so that the oracle sees every change until the node crashes.
pub(crate) struct ObservedMachine {
    pub inner: Arc<CommittedWorld>,
    pub node: u64,
    pub oracle: Oracle,
    pub alive: Arc<AtomicBool>,
    /// Whether startup has completed. Any snapshot restored after that came from a peer.
    pub up: Arc<AtomicBool>,
    pub trace: Trace,
}

impl StateMachine for ObservedMachine {
    fn head(&self) -> Head {
        self.inner.head()
    }

    fn format(&self) -> u8 {
        self.inner.format()
    }

    fn is_at_barrier(&self) -> bool {
        self.inner.is_at_barrier()
    }

    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String> {
        let alive = self.alive.load(Ordering::Relaxed);
        if alive {
            let mut before = self.inner.head();
            for batch in batches {
                self.oracle.folded(self.node, before, batch);
                before = batch.head;
            }
        }
        self.inner.fold(batches)?;
        if alive {
            self.oracle.compare_roots(self.node, &self.inner);
        }
        Ok(())
    }

    fn freeze(&self) -> forge_log::FrozenState {
        let write = self.inner.freeze();
        let world = self.inner.read(World::clone);
        let retired = self.inner.retired().clone();
        let node = self.node;
        let oracle = self.oracle.clone();
        let alive = self.alive.clone();
        Box::new(move |out| {
            write(out)?;
            // The node could crash now and restart from this snapshot. Check that the retired jobs that would survive
            // the crash are consistent with it.
            if alive.load(Ordering::Relaxed) {
                let retired = &retired.after_crash()?;
                oracle.observe(&Observation::Projection { node, world: &world, retired, is_final: false });
            }
            Ok(())
        })
    }

    fn export_projection(&self, out: &mut dyn std::io::Write) -> std::io::Result<()> {
        self.inner.export_projection(out)
    }

    fn import_projection(&self, dump: &mut dyn std::io::Read) -> std::io::Result<()> {
        self.inner.import_projection(dump)
    }

    fn restore(&self, state: &mut dyn std::io::Read) -> std::io::Result<()> {
        self.inner.restore(state)?;
        let head = self.inner.head();
        let from_peer = self.up.load(Ordering::Relaxed);
        self.trace.count_fault(if from_peer { "snapshot installed" } else { "restart from snapshot" });
        self.trace.note(Kind::Folded, self.node, u64::MAX, &head.digest.0);
        let known = head.batches.checked_sub(1).and_then(|at| lock(&self.oracle.0).batches.get(at as usize).copied());
        let entry = known.map_or(0, |(_, entry)| entry);
        let known = known.map(|(head, _)| head);
        self.oracle.observe(&Observation::Restored { node: self.node, head, known, from_peer, entry });
        if from_peer && self.inner.read(|world| world.has_records_on_disk()) {
            self.trace.count_workload("retired jobs received");
        }
        self.oracle.check_projection(self.node, &self.inner, false);
        let world = self.inner.read(World::clone);
        if world.cluster.versions().previous().is_some_and(|previous| previous.last.0 == head.events) {
            self.oracle.observe(&Observation::Imported { node: self.node, world: &world });
            self.oracle.steps().reach(Step::Imported, self.node);
        } else {
            self.oracle.compare_roots(self.node, &self.inner);
        }
        Ok(())
    }
}
