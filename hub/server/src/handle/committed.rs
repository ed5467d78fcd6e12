//! The committed state: written by the log, read by everything else.

use super::horizon;
use crate::cbor;
use crate::retired::{self, RetiredJobs};
use forge_adapters::Registry;
use forge_event::{CLUSTER_FORMAT, Credits, Event, EventIndex, Head, JobId};
use forge_log::{CatchUp, CommittedBatch, FrozenState, Log, SnapshotReader, StateMachine};
use forge_projections::ledger::{Account, Entry};
use forge_projections::{RecordedBatch, World};
use futures::StreamExt;
use std::cell::Cell;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use tokio::sync::{broadcast, watch};

/// How many batches a subscriber may lag behind before it has to resynchronise from the state.
pub const SUBSCRIBER_BATCHES_MAX: usize = 4096;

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
    /// Adds the ledger entries of a voided payment: what clients got back, and what providers lost.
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
    /// The cluster format that this node runs.
    format: u8,
    world: RwLock<World>,
    retired: RetiredJobs,
    applied: watch::Sender<EventIndex>,
    batches: broadcast::Sender<Arc<CommittedBatch>>,
    /// The credits that have been reversed for unsigned results since the last `take_voided`. They are summed here
    /// because the amounts are known only while events are being applied.
    voided: Mutex<Voided>,
}

impl Default for CommittedWorld {
    /// Returns an empty state that keeps its retired jobs in memory.
    fn default() -> Self {
        CommittedWorld::new(RetiredJobs::default())
    }
}

impl CommittedWorld {
    /// Returns an empty state. Once a log has been started on it, call [`CommittedWorld::rebuild_retired`].
    pub fn new(retired: RetiredJobs) -> CommittedWorld {
        CommittedWorld {
            format: CLUSTER_FORMAT,
            world: RwLock::default(),
            retired,
            applied: watch::Sender::new(EventIndex(0)),
            batches: broadcast::Sender::new(SUBSCRIBER_BATCHES_MAX),
            voided: Mutex::default(),
        }
    }

    /// Makes the node run another format than this build's, so that tests can upgrade within one binary.
    #[must_use]
    pub fn with_format(self, format: u8) -> CommittedWorld {
        CommittedWorld { format, ..self }
    }

    /// Returns the cluster format that this node runs.
    pub fn format(&self) -> u8 {
        self.format
    }

    /// Wraps a fixed state.
    pub(crate) fn of(world: World) -> CommittedWorld {
        let applied = watch::Sender::new(EventIndex(world.head.events));
        let format = world.cluster.versions().format();
        CommittedWorld { format, world: RwLock::new(world), applied, ..CommittedWorld::default() }
    }

    /// Returns the database of finished jobs that have left the in-memory state.
    pub fn retired(&self) -> &RetiredJobs {
        &self.retired
    }

    /// Rebuilds the database of finished jobs by replaying `log` from its beginning, if that database is behind the
    /// state. This happens if its file was missing, corrupt or an old copy. The log may keep running meanwhile.
    ///
    /// # Errors
    /// If the log is incomplete, or the database cannot be written.
    pub async fn rebuild_retired(&self, log: &dyn Log) -> io::Result<()> {
        self.rebuild(&self.retired, log).await
    }

    /// Replays `log` into `retired`, the database of finished jobs, until that database has caught up with the state.
    pub(crate) async fn rebuild(&self, retired: &RetiredJobs, log: &dyn Log) -> io::Result<()> {
        let is_behind = || self.read(|world| retired.event_count() < world.head.events);
        if !is_behind() {
            return Ok(());
        }
        tracing::warn!(
            file = retired::FILE,
            "rebuilding the database of finished jobs from the log, because it is missing or outdated"
        );
        let mut world = self.rebuild_start(retired, log)?;
        while is_behind() {
            let mut batches = log.read(EventIndex(world.head.events + 1));
            while let Some(read) = batches.next().await {
                let read = match read {
                    Ok(read) => read,
                    // Ignore the read error if the projection has caught up in the meantime, which happens when a
                    // snapshot from the leader brings the missing retired jobs.
                    Err(_) if !is_behind() => return Ok(()),
                    Err(error) => {
                        let text = format!("{} is missing or outdated, and cannot be rebuilt: {error}", retired::FILE);
                        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                    }
                };
                let recorded =
                    RecordedBatch { batch: &read.batch, frame: &read.frame, head: read.head, spans: Some(&read.spans) };
                world.fold(recorded, &Registry).map_err(|error| io::Error::other(error.to_string()))?;
                retired.record(read.batch.expected, &world)?;
                retired.flush_if_full()?;
                tokio::task::yield_now().await;
            }
        }
        tracing::info!(events = world.head.events, "rebuilt the database of finished jobs");
        retired.sync(world.head)
    }

    /// Returns the state from which to replay the log to rebuild the database of finished jobs. That is the snapshot at
    /// the start of the readable log if the database reaches that far, and otherwise the empty state.
    fn rebuild_start(&self, retired: &RetiredJobs, log: &dyn Log) -> io::Result<World> {
        let Some(world) = earliest_state(log, self.format)? else { return Ok(World::default()) };
        retired.adopt(&world)?;
        Ok(if retired.event_count() >= world.head.events { world } else { World::default() })
    }

    /// Makes the database of finished jobs start at `snapshot`, without the jobs that left the state before it. Use
    /// this only to serve an exported log.
    pub(crate) fn skip_retired_before(&self, snapshot: &World) -> io::Result<()> {
        self.retired.record(Head::default(), snapshot)
    }

    /// Like [`CommittedWorld::read`], but the state that `query` sees includes the jobs `ids`, even if they have
    /// finished and moved to disk.
    ///
    /// # Errors
    /// If a retired job cannot be read from disk.
    pub fn read_jobs<R>(&self, ids: &[JobId], query: impl FnOnce(&World) -> R) -> io::Result<R> {
        // If a job may have retired, the query cannot run yet. `Err` then carries it out of the lock, together with a
        // copy of the state.
        let answer_or_deferred = self.read(|world| {
            if ids.iter().any(|id| world.jobs.may_be_retired(*id)) {
                Err((Box::new(world.clone()), query))
            } else {
                Ok(query(world))
            }
        });
        // Add the retired jobs to that copy. Reading the disk under the lock would keep new events from being applied.
        answer_or_deferred.or_else(|(mut world, query)| self.retired.reinstate(&mut world, ids).map(|()| query(&world)))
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

    /// Returns the credits that have been reversed since the last call, because agents did not sign their results.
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
    let mut out = BufWriter::new(out);
    cbor::write(world, &mut out)?;
    out.flush()
}

/// Loads the state at the point where the readable log begins, converted to the cluster format `format`. Returns `None`
/// if there is no snapshot at that point.
pub(crate) fn earliest_state(log: &dyn Log, format: u8) -> io::Result<Option<World>> {
    let last = horizon::of(log);
    let snapshot = log.snapshot_between(EventIndex(last.0.saturating_sub(1)), last)?;
    snapshot.map(|mut snapshot| load_as(&mut snapshot, format)).transpose()
}

/// Loads the state from a snapshot. If the snapshot has the cluster format before `format`, the state is converted to
/// `format`.
pub(crate) fn load_as(snapshot: &mut dyn Read, format: u8) -> io::Result<World> {
    let mut reader = SnapshotReader::open(snapshot)?;
    reader.check_readable(format)?;
    let mut world = reader.section(decode)??;
    world.import(format).map_err(io::Error::other)?;
    Ok(world)
}

/// Decodes the state from a snapshot.
///
/// # Errors
/// If the snapshot is malformed, or has an unfinished job that this build cannot continue.
pub fn decode(state: &mut dyn Read) -> io::Result<World> {
    let malformed = |error| io::Error::new(io::ErrorKind::InvalidData, format!("cannot decode the state: {error}"));
    let world: World = cbor::read(&mut BufReader::new(state)).map_err(malformed)?;
    world.check_unfinished_jobs(&Registry).map_err(io::Error::other)?;
    Ok(world)
}

impl StateMachine for CommittedWorld {
    fn format(&self) -> u8 {
        self.format
    }

    fn is_at_barrier(&self) -> bool {
        self.read(World::is_at_barrier)
    }

    fn head(&self) -> Head {
        self.read(|world| world.head)
    }

    /// Applies committed batches to the state and to the retired jobs, and then notifies subscribers.
    fn fold(&self, batches: &[Arc<CommittedBatch>]) -> Result<(), String> {
        let last_event = {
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
                self.retired.record(batch.batch.expected, &world).map_err(|error| error.to_string())?;
            }
            EventIndex(world.head.events)
        };
        self.retired.flush_if_full().map_err(|error| error.to_string())?;
        for batch in batches {
            // Fails only if there are no subscribers.
            let _ = self.batches.send(batch.clone());
        }
        self.applied.send_replace(last_event);
        Ok(())
    }

    fn freeze(&self) -> FrozenState {
        let world = self.read(World::clone);
        let retired = self.retired.clone();
        Box::new(move |out| retired.sync(world.head).and_then(|()| encode(&world, out)))
    }

    fn export_projection(&self, out: &mut dyn Write) -> io::Result<()> {
        self.retired.export(self.head(), out)
    }

    fn import_projection(&self, dump: &mut dyn Read) -> io::Result<()> {
        self.retired.import(dump)
    }

    fn close(&self) {
        self.retired.close();
    }

    fn restore(&self, state: &mut dyn Read) -> io::Result<()> {
        let mut world = decode(state)?;
        world.import(self.format).map_err(io::Error::other)?;
        self.retired.adopt(&world)?;
        let last = EventIndex(world.head.events);
        *self.world.write().unwrap_or_else(PoisonError::into_inner) = world;
        self.applied.send_replace(last);
        Ok(())
    }
}

impl CatchUp for CommittedWorld {
    fn begin(&self, state: Option<&mut dyn Read>) -> io::Result<()> {
        let Some(state) = state else { return Ok(()) };
        let world = decode(state)?;
        self.retired.adopt(&world)?;
        *self.world.write().unwrap_or_else(PoisonError::into_inner) = world;
        Ok(())
    }

    fn mark_rebuilt(&self) {
        self.world.write().unwrap_or_else(PoisonError::into_inner).mark_rebuilt();
    }

    fn convert(&self) -> io::Result<()> {
        self.world.write().unwrap_or_else(PoisonError::into_inner).import(self.format).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::ProviderId;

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
