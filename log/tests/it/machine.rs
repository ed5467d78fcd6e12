//! A state machine that counts events, and helpers that build test batches.

use forge_event::codec::encode_batch;
use forge_event::{Digest, EventBatch, Fact, Head, ProjectCreated, RulesVersion, Timestamp};
use forge_log::{CommittedBatch, FrozenState, StateMachine};
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Counts events, and optionally runs a callback after each fold.
#[derive(Default)]
pub struct Tally {
    counted: Mutex<Counted>,
    folded: OnceLock<Folded>,
    projection: Mutex<Vec<u8>>,
    /// Overrides this build's cluster format.
    format: Option<u8>,
    is_at_barrier: AtomicBool,
}

/// A batch with this salt is a barrier.
pub const BARRIER_SALT: u8 = 255;

/// Called with the new head immediately after batches are applied.
pub type Folded = Box<dyn Fn(Head) + Send + Sync>;

#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Counted {
    pub head: Head,
    pub events: u64,
}

impl Tally {
    pub fn with_format(format: u8) -> Tally {
        Tally { format: Some(format), ..Tally::default() }
    }

    pub fn counted(&self) -> Counted {
        *self.lock()
    }

    #[allow(dead_code, reason = "used only by the cluster tests")]
    pub fn on_fold(&self, folded: Folded) {
        assert!(self.folded.set(folded).is_ok(), "a callback is already set");
    }

    /// Opaque bytes that stand in for the projection.
    pub fn projection(&self) -> MutexGuard<'_, Vec<u8>> {
        self.projection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, Counted> {
        self.counted.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StateMachine for Tally {
    fn head(&self) -> Head {
        self.lock().head
    }

    fn format(&self) -> u8 {
        self.format.unwrap_or(forge_event::CLUSTER_FORMAT)
    }

    fn is_at_barrier(&self) -> bool {
        self.is_at_barrier.load(Ordering::SeqCst)
    }

    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String> {
        let mut counted = self.lock();
        for batch in batches {
            assert_eq!(batch.batch.expected, counted.head, "batches must be consecutive");
            counted.head = batch.head;
            counted.events += batch.batch.len();
            self.is_at_barrier.store(batch.batch.salt[0] == BARRIER_SALT, Ordering::SeqCst);
        }
        let head = counted.head;
        drop(counted);
        if let Some(folded) = self.folded.get() {
            folded(head);
        }
        Ok(())
    }

    fn freeze(&self) -> FrozenState {
        let counted = self.counted();
        Box::new(move |out| {
            let mut bytes = counted.head.batches.to_le_bytes().to_vec();
            bytes.extend_from_slice(&counted.head.events.to_le_bytes());
            bytes.extend_from_slice(&counted.head.digest.0);
            bytes.extend_from_slice(&counted.events.to_le_bytes());
            out.write_all(&bytes)
        })
    }

    fn restore(&self, state: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        state.read_to_end(&mut bytes)?;
        let number = |at: usize| bytes.get(at..at + 8).and_then(|b| b.try_into().ok()).map(u64::from_le_bytes);
        let digest = bytes.get(16..48).and_then(|b| b.try_into().ok()).map(Digest);
        let (Some(batches), Some(events), Some(digest), Some(count)) = (number(0), number(8), digest, number(48))
        else {
            return Err(io::Error::other("the state is truncated"));
        };
        *self.lock() = Counted { head: Head { batches, events, digest }, events: count };
        Ok(())
    }

    fn export_projection(&self, out: &mut dyn Write) -> io::Result<()> {
        let projection = self.projection().clone();
        out.write_all(&projection)
    }

    fn import_projection(&self, dump: &mut dyn Read) -> io::Result<()> {
        let mut projection = self.projection();
        projection.clear();
        dump.read_to_end(&mut projection).map(drop)
    }
}

/// Builds a batch of `count` events of about `bytes` bytes each.
pub fn batch(expected: Head, count: usize, bytes: usize, salt: u8) -> EventBatch {
    let name = "p".repeat(bytes.saturating_sub(10).max(1));
    let fact = Fact::from(ProjectCreated { name, quota: None, weight: 1 });
    EventBatch {
        version: forge_event::Version::CURRENT,
        expected,
        at: Timestamp(1_700_000_000_000 + expected.batches),
        elapsed: forge_event::Elapsed(1_700_000_000_000 + expected.batches),
        salt: [salt; 32],
        rules_version: RulesVersion(1),
        facts: vec![fact; count],
        decisions: Vec::new(),
    }
}

/// Like [`batch`], but encoded as a frame.
pub fn frame(expected: Head, count: usize, bytes: usize, salt: u8) -> Vec<u8> {
    encode_batch(&batch(expected, count, bytes, salt))
}
