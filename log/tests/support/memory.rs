//! An in-memory [`Log`] for the tests of dependent crates.

use forge_event::codec::decode_as;
use forge_event::{Digest, EventIndex, NodeId, Term};
use forge_log::{
    AppendRejection, Appended, CommittedBatch, Fault, Log, MembershipError, NotReady, PeerStatus, ReadBatch, ReadError,
    Role, RoleState, SealedSegment, StateMachine, Status,
};
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A failure that a test injects into the next append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Injected {
    Reject(AppendRejection),
    /// The batch is committed, but the outcome is reported as unknown.
    UnknownButCommitted,
    /// The batch is lost, and the outcome is reported as unknown.
    UnknownAndLost,
    /// The append never ends, as when the leader has lost its quorum.
    Hang,
}

/// A single-node log that is the leader in term 1 and applies batches immediately.
pub struct MemoryLog {
    machine: Arc<dyn StateMachine>,
    segment_events: u64,
    role: watch::Sender<Role>,
    applied: watch::Sender<u64>,
    segments: watch::Sender<u64>,
    degraded: watch::Sender<bool>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    batches: Vec<Arc<CommittedBatch>>,
    injected: VecDeque<Injected>,
    index: u64,
}

const NODE: NodeId = NodeId(1);

impl MemoryLog {
    /// Creates a log that never seals a segment.
    pub fn new(machine: Arc<dyn StateMachine>) -> Arc<MemoryLog> {
        MemoryLog::sealing(machine, u64::MAX)
    }

    /// Creates a log that seals a segment at each multiple of `segment_events`.
    pub fn sealing(machine: Arc<dyn StateMachine>, segment_events: u64) -> Arc<MemoryLog> {
        let state = RoleState::Leader { last_index_at_election: 0, since: Instant::now() };
        Arc::new(MemoryLog {
            machine,
            segment_events,
            role: watch::Sender::new(Role { term: 1, leader: Some(NODE), state }),
            applied: watch::Sender::new(0),
            segments: watch::Sender::new(0),
            degraded: watch::Sender::new(false),
            state: Mutex::new(State::default()),
        })
    }

    /// Simulates a full disk.
    pub fn set_storage_degraded(&self, degraded: bool) {
        self.degraded.send_replace(degraded);
    }

    /// Queues a failure. Each append consumes one.
    pub fn inject(&self, injected: Injected) {
        self.state().injected.push_back(injected);
    }

    pub fn batches(&self) -> Vec<Arc<CommittedBatch>> {
        self.state().batches.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn commit(&self, state: &mut State, term: Term, frame: Vec<u8>) -> Appended {
        let (batch, spans, length) =
            decode_as(self.machine.format(), &frame).expect("append requires exactly one encoded batch");
        assert_eq!(length, frame.len(), "append requires exactly one encoded batch");
        state.index += 1;
        let head = self.machine.head();
        if batch.expected != head {
            self.applied.send_replace(state.index);
            return Appended::Rejected(AppendRejection::Ignored { head });
        }
        let head = head.after(&frame, batch.len());
        let batch = Arc::new(CommittedBatch { batch, frame: frame.into(), spans, head, raft_index: state.index, term });
        self.machine.fold(std::slice::from_ref(&batch)).expect("the batch applies");
        if self.seals(&batch) {
            self.segments.send_modify(|count| *count += 1);
        }
        state.batches.push(batch);
        self.applied.send_replace(state.index);
        Appended::Committed { head, raft_index: state.index }
    }

    fn seals(&self, batch: &CommittedBatch) -> bool {
        batch.head.events / self.segment_events > batch.batch.expected.events / self.segment_events
    }
}

impl Log for MemoryLog {
    fn append(&self, term: Term, frame: Vec<u8>) -> BoxFuture<'static, Appended> {
        let mut state = self.state();
        let role = *self.role.borrow();
        if role.term != term || role.leads().is_none() {
            return ready(Appended::Rejected(AppendRejection::NotLeader { leader: role.leader })).boxed();
        }
        if *self.degraded.borrow() {
            return ready(Appended::Rejected(AppendRejection::StorageDegraded)).boxed();
        }
        let outcome = match state.injected.pop_front() {
            None => self.commit(&mut state, term, frame),
            Some(Injected::Reject(rejection)) => Appended::Rejected(rejection),
            Some(Injected::UnknownAndLost) => Appended::Unknown,
            Some(Injected::Hang) => return std::future::pending().boxed(),
            Some(Injected::UnknownButCommitted) => {
                self.commit(&mut state, term, frame);
                Appended::Unknown
            }
        };
        ready(outcome).boxed()
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    fn read_barrier(&self, _deadline: Duration) -> BoxFuture<'static, Result<(), NotReady>> {
        ready(Ok(())).boxed()
    }

    fn bootstrap(&self, _address: String) -> BoxFuture<'static, Result<(), MembershipError>> {
        ready(Ok(())).boxed()
    }

    fn add_learner(&self, _node: NodeId, _address: String) -> BoxFuture<'static, Result<(), MembershipError>> {
        ready(Ok(())).boxed()
    }

    fn set_voters(&self, _voters: BTreeSet<NodeId>) -> BoxFuture<'static, Result<(), MembershipError>> {
        ready(Ok(())).boxed()
    }

    fn remove(&self, _node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>> {
        ready(Ok(())).boxed()
    }

    fn transfer(&self, node: NodeId) -> BoxFuture<'static, Result<(), MembershipError>> {
        ready(if node == NODE { Ok(()) } else { Err(MembershipError::UnknownNode { node }) }).boxed()
    }

    fn status(&self) -> Status {
        let index = Some(self.state().index).filter(|index| *index > 0);
        let member = PeerStatus {
            node: NODE,
            address: "memory".into(),
            voter: true,
            matched: index,
            lag: Some(0),
            heard_ms: None,
            stalled_ms: 0,
        };
        Status {
            node: NODE,
            role: *self.role.borrow(),
            last_log: index,
            committed: index,
            applied: index,
            snapshot: None,
            purged: None,
            members: vec![member],
            changing: false,
            incomplete: false,
            repairing: false,
            storage_degraded: *self.degraded.borrow(),
            damaged: Vec::new(),
        }
    }

    fn snapshot(&self) -> BoxFuture<'static, Result<u64, NotReady>> {
        ready(Ok(self.state().index)).boxed()
    }

    fn purge(&self, _archived: EventIndex) -> BoxFuture<'static, Result<(), NotReady>> {
        ready(Ok(())).boxed()
    }

    fn segments(&self, after: EventIndex) -> Vec<SealedSegment> {
        let batches = self.batches();
        let cut = batches.split_inclusive(|batch| self.seals(batch));
        let sealed = cut
            .filter(|cut| cut.last().is_some_and(|last| self.seals(last)) && cut[cut.len() - 1].head.events > after.0);
        let segment = |cut: &[Arc<CommittedBatch>]| {
            let first = &cut[0];
            let last = &cut[cut.len() - 1];
            let bytes: Vec<u8> = cut.iter().flat_map(|batch| batch.frame.iter().copied()).collect();
            SealedSegment {
                cluster: Digest::of(&batches[0].frame),
                before: first.batch.expected,
                head: last.head,
                raft_index: last.raft_index,
                digest: Digest::of(&bytes),
                bytes: bytes.len() as u64,
            }
        };
        sealed.map(segment).collect()
    }

    fn segment_count(&self) -> watch::Receiver<u64> {
        self.segments.subscribe()
    }

    fn storage_degraded(&self) -> watch::Receiver<bool> {
        self.degraded.subscribe()
    }

    fn read(&self, from: EventIndex) -> BoxStream<'static, Result<ReadBatch, ReadError>> {
        let batches = self.batches().into_iter().filter(move |batch| batch.head.events >= from.0);
        let read = |committed: Arc<CommittedBatch>| {
            let CommittedBatch { batch, frame, spans, head, .. } = (*committed).clone();
            ReadBatch { batch, frame, spans, head }
        };
        stream::iter(batches.map(move |batch| Ok(read(batch)))).boxed()
    }

    fn fatal(&self) -> BoxFuture<'static, Fault> {
        std::future::pending().boxed()
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        self.role.send_modify(|role| role.state = RoleState::Stopped);
        ready(()).boxed()
    }
}
