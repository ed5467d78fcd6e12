//! The committed state: written by the log, read by everything else.

use forge_adapters::Registry;
use forge_event::{Credits, Event, EventIndex, Head, RulesVersion};
use forge_log::{CommittedBatch, FrozenState, Machine, SnapshotReader};
use forge_projections::ledger::{Account, Entry};
use forge_projections::{RULES_VERSION, RecordedBatch, World};
use std::cell::Cell;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use tokio::sync::{broadcast, watch};

/// How many batches a subscriber may lag behind before it has to resynchronise from the state.
pub const SUBSCRIBER_BATCHES_MAX: usize = 4096;
/// Maximum length of a string in a snapshot. Each comes from a single batch.
const STRING_BYTES_MAX: usize = 2 * forge_event::limits::BATCH_BYTES_MAX;

thread_local! {
    static READING: Cell<bool> = const { Cell::new(false) };
}

/// Detects re-entrant reads of the state on this thread.
struct ReadGuard;

impl ReadGuard {
    fn enter() -> ReadGuard {
        assert!(!READING.replace(true), "re-entrant read of the committed state");
        ReadGuard
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        READING.set(false);
    }
}

/// Credits reversed because agents did not sign their results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Voided {
    /// Charges refunded to projects.
    pub refunded: Credits,
    /// Earnings withdrawn from providers.
    pub unearned: Credits,
}

impl Voided {
    fn add(&mut self, entries: &[Entry]) {
        for Entry { account, amount } in entries {
            match account {
                Account::ProjectAvailable(_) | Account::JobEscrow(_) => self.refunded.0 += amount.unsigned_abs(),
                Account::ProviderHeld(_) => self.unearned.0 += amount.unsigned_abs(),
                _ => {}
            }
        }
    }
}

/// The state as of the last committed batch, with channels that announce subsequent batches.
#[derive(Debug)]
pub struct CommittedWorld {
    world: RwLock<World>,
    applied: watch::Sender<EventIndex>,
    batches: broadcast::Sender<Arc<CommittedBatch>>,
    /// Running total since the last `take_voided`. The amounts are only known while events are being applied.
    voided: Mutex<Voided>,
}

impl Default for CommittedWorld {
    fn default() -> Self {
        CommittedWorld {
            world: RwLock::default(),
            applied: watch::Sender::new(EventIndex(0)),
            batches: broadcast::Sender::new(SUBSCRIBER_BATCHES_MAX),
            voided: Mutex::default(),
        }
    }
}

impl CommittedWorld {
    /// Wraps a fixed state.
    pub(crate) fn of(world: World) -> CommittedWorld {
        let applied = watch::Sender::new(EventIndex(world.head.events));
        CommittedWorld { world: RwLock::new(world), applied, ..CommittedWorld::default() }
    }

    /// Runs a query under the read lock. Keep it short.
    ///
    /// # Panics
    /// Panics if `query` reads the state again, which would deadlock if a writer were queued between the two reads.
    pub fn read<R>(&self, query: impl FnOnce(&World) -> R) -> R {
        let _guard = ReadGuard::enter();
        // A panic under the write lock stops the node, so a poisoned lock is only ever read during shutdown.
        query(&self.world.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the credits voided since the last call.
    pub(crate) fn take_voided(&self) -> Voided {
        std::mem::take(&mut *self.voided.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Watches the index of the last applied event.
    pub fn applied(&self) -> watch::Receiver<EventIndex> {
        self.applied.subscribe()
    }

    /// Subscribes to committed batches. A receiver that lags must resynchronise from the state.
    pub fn subscribe(&self) -> broadcast::Receiver<Arc<CommittedBatch>> {
        self.batches.subscribe()
    }
}

/// Encodes the state for a snapshot.
///
/// # Errors
/// Fails if `out` does.
pub fn encode(world: &World, out: &mut dyn Write) -> io::Result<()> {
    // postcard writes single bytes, which is slow through `dyn Write`.
    postcard::to_io(world, BufWriter::new(out)).map_err(io::Error::other)?.flush()
}

/// Decodes the state from a snapshot.
///
/// # Errors
/// Fails if the snapshot is malformed.
pub fn decode(state: &mut dyn Read) -> io::Result<World> {
    let mut scratch = vec![0; STRING_BYTES_MAX];
    let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, format!("cannot decode the state: {error}"));
    let (world, _): (World, _) = postcard::from_io((BufReader::new(state), &mut scratch)).map_err(malformed)?;
    world.check_open_jobs(&Registry).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(world)
}

/// Reads a snapshot up to the end of its state.
///
/// # Errors
/// `InvalidData` if it is corrupt, or `Unsupported` if it has a different format or rules version.
pub fn load(snapshot: &mut dyn Read) -> io::Result<World> {
    SnapshotReader::open(snapshot, RULES_VERSION)?.section(decode)?
}

impl Machine for CommittedWorld {
    fn rules_version(&self) -> RulesVersion {
        RULES_VERSION
    }

    fn head(&self) -> Head {
        self.read(|world| world.head)
    }

    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String> {
        let last = {
            let mut world = self.world.write().unwrap_or_else(PoisonError::into_inner);
            for batch in batches {
                let recorded = RecordedBatch {
                    batch: &batch.batch,
                    frame: &batch.frame,
                    head: batch.head,
                    spans: Some(&batch.spans),
                };
                world
                    .fold_observed(recorded, &Registry, |_, _, event, metadata, _| {
                        if let Event::CreditVoided(_) = event {
                            self.voided.lock().unwrap_or_else(PoisonError::into_inner).add(&metadata.entries);
                        }
                    })
                    .map_err(|error| error.to_string())?;
            }
            EventIndex(world.head.events)
        };
        for batch in batches {
            // Fails only if there are no subscribers.
            let _ = self.batches.send(batch.clone());
        }
        self.applied.send_replace(last);
        Ok(())
    }

    fn freeze(&self) -> FrozenState {
        let world = self.read(World::clone);
        Box::new(move |out| encode(&world, out))
    }

    fn export_projection(&self, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }

    fn import_projection(&self, _dump: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }

    fn restore(&self, state: &mut dyn Read) -> io::Result<()> {
        let world = decode(state)?;
        let last = EventIndex(world.head.events);
        *self.world.write().unwrap_or_else(PoisonError::into_inner) = world;
        self.applied.send_replace(last);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::{JobId, ProviderId};

    #[test]
    fn voiding_refunds_the_project_and_reduces_earnings() {
        let amounts = [(Account::JobEscrow(JobId(7)), 10), (Account::ProviderHeld(ProviderId(3)), -8)];
        let amounts = amounts.into_iter().chain([(Account::HubFee, -2)]);
        let entries: Vec<Entry> = amounts.map(|(account, amount)| Entry { account, amount }).collect();
        let mut voided = Voided::default();
        voided.add(&entries);
        assert_eq!(voided, Voided { refunded: Credits(10), unearned: Credits(8) });
    }
}
