//! Point-in-time states, for queries about the past.
//!
//! A past state is rebuilt by replaying the log from the nearest earlier state, either a snapshot on disk or a
//! checkpoint in memory. Most queries are about the recent past, so two recent states are always kept. Replays leave
//! checkpoints behind to speed up later queries. All of these share whatever memory did not change between them.

use crate::blocking::{block_on, spawn_thread};
use crate::budget::{Budget, Class, Lane};
use crate::handle::Hub;
use crate::handle::committed;
use crate::handle::horizon;
use crate::storage::earlier;
use forge_event::{EventBatch, EventIndex, ProjectId, Timestamp, UserId};
use forge_log::{ReadBatch, ReadError, SnapshotBytes};
use forge_projections::export::{Exported, Exporter};
use forge_projections::{RecordedBatch, World};
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Maximum number of concurrent replays, each of which holds a state. A project runs one at a time, so it cannot block
/// the others.
const REPLAYS_MAX: usize = 2;
/// How long a query waits for its state. Its replay then stops, but leaves checkpoints, so a retry is faster.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of events between checkpoints, or about 50 ms of replay.
const CHECKPOINT_EVENTS: u64 = if cfg!(test) { 8 } else { 8_192 };
/// When `PastStates::complete` has replayed the log up to one event, it continues the same replay to the next requested
/// event if that is at most this many events away.
const NEAR_EVENTS: u64 = 256;
/// Number of copies of the committed state that are kept without any query, one every `CHECKPOINT_EVENTS`.
const TRAILING_MAX: usize = 2;
const CHECKPOINTS_MAX: usize = 256;
/// Estimated memory that a cached state does not share with the one before it, apart from its accumulators. Measured
/// with 8,192 events of small jobs between them.
const STATE_BYTES: u64 = 8 << 20;
/// Estimated memory of a state that was loaded from disk, per byte of its snapshot.
const LOADED_BYTES_PER_BYTE: u64 = 10;
/// A snapshot is loaded from disk only if it saves replaying more than this many events. It shares no memory with the
/// cached states, so a lower threshold would make random queries fill the cache with snapshots.
const SNAPSHOT_EVENTS: u64 = if cfg!(test) { 8 } else { 524_288 };
/// Number of recent results to cache. Users and dashboard pages tend to query the same point repeatedly.
const RECENT_MAX: usize = 4;
/// The cache is cleared after this long without a query.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Niceness of replay threads. Under contention they get about a third of the CPU time of a normal thread.
#[cfg(target_os = "linux")]
const NICE: i32 = 5;

/// Which of the details that the log does not store [`PastStates::complete`] adds to exported events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Completion {
    /// Only the ledger entries of `credit.voided` events. No other event type needs a replay to fill in its `data`.
    Data,
    /// The ledger entries, and also the causes, the sequence number and the hashes of every event.
    Everything,
}

/// A point in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    /// Just after the batch that contains this event.
    Event(EventIndex),
    /// Just after the last batch at or before this time.
    Time(Timestamp),
}

impl Moment {
    /// Returns whether a batch is part of the state at this point.
    fn includes(self, batch: &EventBatch) -> bool {
        match self {
            Moment::Event(index) => batch.first() <= index,
            Moment::Time(time) => batch.at <= time,
        }
    }

    /// Returns whether this point is at or after `world`.
    fn is_at_or_after(self, world: &World) -> bool {
        match self {
            Moment::Event(index) => world.head.events <= index.0,
            Moment::Time(time) => world.at <= time,
        }
    }
}

/// The state at the requested point is unavailable.
#[derive(Debug, thiserror::Error)]
pub enum PastError {
    #[error("the requested point has not been reached yet: the log ends at event {last}")]
    NotReached { last: EventIndex },
    #[error("the requested time is too early: the log starts at {first}")]
    BeforeStart { first: Timestamp },
    #[error("this node has not finished replaying the log up to that point; try again")]
    Busy,
    #[error("cannot rebuild the past state from the log: the replay failed with an internal error")]
    Failed,
    #[error(transparent)]
    Unreadable(#[from] ReadError),
}

/// Rebuilds and caches past states.
#[derive(Debug)]
pub struct PastStates {
    hub: Hub,
    cache: Mutex<Cache>,
    budget: Budget,
    replays: Arc<Semaphore>,
}

/// A cached state and its estimated memory.
#[derive(Clone, Debug)]
struct Cached {
    world: Arc<World>,
    bytes: u64,
    origin: Origin,
}

/// Identifies the snapshot that a cached state was replayed from. All states replayed from one snapshot share its
/// memory, so it is counted only once. Both fields are 0 for a replay from the start of the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Origin {
    events: u64,
    bytes: u64,
}

impl Cached {
    fn new(world: Arc<World>, origin: Origin) -> Cached {
        // Cached states share unchanged memory, but a single new result copies a whole accumulator. Count each state's
        // accumulators in full.
        let accumulators: u64 = world.aggregation.accumulators().sizes().map(|(_, bytes)| bytes).sum();
        Cached { world, bytes: STATE_BYTES + accumulators, origin }
    }
}

#[derive(Debug)]
struct Cache {
    /// States saved during replays, keyed by their event count.
    checkpoints: BTreeMap<u64, Cached>,
    /// The results of recent queries, most recently used last.
    recent: VecDeque<(Moment, Cached)>,
    /// Copies of the committed state, newest first. They share most of their memory with it, and are never evicted.
    trailing: VecDeque<Cached>,
    bytes_max: u64,
    last_used: Instant,
}

impl Cache {
    fn new(bytes_max: u64) -> Cache {
        Cache {
            checkpoints: BTreeMap::new(),
            recent: VecDeque::new(),
            trailing: VecDeque::new(),
            bytes_max,
            last_used: Instant::now(),
        }
    }

    fn states(&self) -> impl Iterator<Item = &Cached> {
        self.checkpoints.values().chain(self.recent.iter().map(|(_, cached)| cached))
    }

    /// Returns the result of a recent query for `moment`, and marks it as the most recently used.
    fn find(&mut self, moment: Moment) -> Option<Arc<World>> {
        self.last_used = Instant::now();
        let index = self.recent.iter().position(|(queried, _)| *queried == moment)?;
        let found = self.recent.remove(index)?;
        let (_, cached) = &found;
        let world = cached.world.clone();
        self.recent.push_back(found);
        Some(world)
    }

    /// Returns the latest cached state at or before `moment`.
    fn nearest(&self, moment: Moment) -> Option<Cached> {
        let earlier = self.states().chain(&self.trailing).filter(|cached| moment.is_at_or_after(&cached.world));
        earlier.max_by_key(|cached| cached.world.head.events).cloned()
    }

    /// Returns the estimated memory of all states.
    fn bytes(&self) -> u64 {
        let origins: BTreeSet<Origin> = self.states().map(|cached| cached.origin).collect();
        self.states().map(|cached| cached.bytes).chain(origins.iter().map(|origin| origin.bytes)).sum()
    }

    fn add_recent(&mut self, moment: Moment, world: Arc<World>, origin: Origin) {
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((moment, Cached::new(world, origin)));
        self.shrink(None);
    }

    fn add_checkpoint(&mut self, world: World, origin: Origin) {
        let events = world.head.events;
        self.checkpoints.insert(events, Cached::new(Arc::new(world), origin));
        self.shrink(Some(events));
    }

    /// Evicts checkpoints, and then recent results, until the cache is within its limits. The checkpoint at event `new`
    /// is never evicted, because a stopped replay needs it to make progress on its next try.
    fn shrink(&mut self, new: Option<u64>) {
        while self.checkpoints.len() > CHECKPOINTS_MAX || self.bytes() > self.bytes_max {
            // Evict the checkpoint whose neighbours are closest together.
            let keys: Vec<u64> = self.checkpoints.keys().copied().collect();
            let densest =
                keys.windows(3).filter(|triple| Some(triple[1]) != new).min_by_key(|triple| triple[2] - triple[0]);
            let oldest = keys.iter().copied().find(|key| Some(*key) != new);
            if let Some(key) = densest.map(|triple| triple[1]).or(oldest) {
                self.checkpoints.remove(&key);
            } else if self.recent.pop_front().is_none() {
                return;
            }
        }
    }
}

impl PastStates {
    /// Returns an empty cache of past states, whose size limit comes from `budget`.
    pub fn new(hub: Hub, budget: Budget) -> Arc<PastStates> {
        let cache = Mutex::new(Cache::new(budget.memory().past_bytes()));
        Arc::new(PastStates { hub, cache, budget, replays: Arc::new(Semaphore::new(REPLAYS_MAX)) })
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the state at `moment`. If that needs a replay of the log, the replay waits in a queue that is shared
    /// fairly between projects, and counts against `project`.
    ///
    /// # Errors
    /// [`PastError`]. After `Busy`, retrying the same query is faster.
    pub async fn state_at(
        self: &Arc<Self>,
        project: Option<ProjectId>,
        user: Option<UserId>,
        moment: Moment,
    ) -> Result<Arc<World>, PastError> {
        if let Some(latest) = self.latest_state(moment) {
            return latest;
        }
        if let Moment::Event(index) = moment
            && index < self.hub.horizon()
        {
            return Err(horizon::error_at(self.hub.log().as_ref(), EventIndex(index.0 + 1)).into());
        }
        if let Some(world) = self.cache().find(moment) {
            return Ok(world);
        }

        let past = self.clone();
        let stop = CancellationToken::new();
        let _stop_on_drop = stop.clone().drop_guard();
        let result = timeout(QUERY_TIMEOUT, async move {
            let turn =
                past.budget.admit(Lane { project, user, class: Class::Replay }).await.map_err(|_| PastError::Busy)?;
            let permit = past.replays.clone().acquire_owned().await.map_err(|_| PastError::Busy)?;
            // A dedicated thread keeps the replay from blocking anything else.
            let runtime = tokio::runtime::Handle::current();
            let (done, replayed) = oneshot::channel();
            let spawned = spawn_thread("past", move || {
                let _permits = (turn, permit);
                // Only Linux has per-thread priorities. On other systems, this would renice the whole process.
                #[cfg(target_os = "linux")]
                let _ = rustix::process::setpriority_process(None, NICE);
                let _ = done.send(block_on(&runtime, replay(&past, moment, &stop)));
            });
            spawned.map_err(|_| PastError::Busy)?;
            replayed.await.unwrap_or(Err(PastError::Failed))
        });
        result.await.unwrap_or(Err(PastError::Busy))
    }

    /// Returns the state before the batch that contains an event, and that batch.
    ///
    /// # Errors
    /// As for [`PastStates::state_at`].
    pub async fn batch_with(
        self: &Arc<Self>,
        project: Option<ProjectId>,
        user: Option<UserId>,
        index: EventIndex,
    ) -> Result<(Arc<World>, ReadBatch), PastError> {
        if index <= self.hub.horizon() {
            return Err(horizon::error_at(self.hub.log().as_ref(), index).into());
        }
        let read = self.hub.log().read(index).next().await.ok_or(ReadError::Incomplete { from: index })??;
        // Nothing precedes the log's first batch.
        if read.batch.expected.batches == 0 {
            return Ok((Arc::default(), read));
        }
        let before = Moment::Event(EventIndex(read.batch.expected.events));
        Ok((self.state_at(project, user, before).await?, read))
    }

    /// Fills in the details of exported events that the log does not store, by replaying their batches. `completion`
    /// says which details are needed.
    ///
    /// # Errors
    /// As for [`PastStates::state_at`].
    pub async fn complete(
        self: &Arc<Self>,
        project: Option<ProjectId>,
        user: Option<UserId>,
        events: &mut [Exported],
        completion: Completion,
    ) -> Result<(), PastError> {
        let mut incomplete = BTreeMap::new();
        for (position, event) in events.iter().enumerate() {
            if completion == Completion::Everything || event.name == "credit.voided" {
                incomplete.insert(event.place.index, position);
            }
        }
        while let Some((&first, _)) = incomplete.first_key_value() {
            // Events from before an upgrade cannot be replayed, so they get only the details that need no state.
            let mut world = None;
            if first > self.hub.horizon() {
                world = Some(Arc::unwrap_or_clone(self.batch_with(project, user, first).await?.0));
            }
            let mut batches = self.hub.log().read(first);
            // Continue this replay for as long as the next incomplete event is near. Otherwise, another cached state
            // may be a better starting point.
            let mut next = Some(first);
            while let Some(index) = next {
                let read = batches.next().await.ok_or(ReadError::Incomplete { from: index })??;
                let completed = match &mut world {
                    Some(world) => {
                        let mut exporter = Exporter::new(index, read.batch.last());
                        let folded = exporter.fold(world, recorded(&read), self.hub.adapters());
                        folded.map_err(|error| ReadError::Unsupported { reason: error.to_string() })?;
                        exporter.take()
                    }
                    None => earlier::render(&self.hub, &read, |index| incomplete.contains_key(&index)).await?,
                };
                for replayed in completed {
                    if let Some(position) = incomplete.remove(&replayed.place.index) {
                        events[position] = replayed;
                    }
                }
                let is_near = |next: &EventIndex| next.0 <= read.head.events + NEAR_EVENTS;
                let is_alike = |next: &EventIndex| world.is_some() || *next <= self.hub.horizon();
                next = incomplete.keys().next().copied().filter(|next| is_near(next) && is_alike(next));
                // Avoid starving other requests on this thread.
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Drops the cached states before event `pruned`. The events up to there have been deleted, so no replay can start
    /// from those states.
    pub fn forget_before(&self, pruned: EventIndex) {
        let mut cache = self.cache();
        cache.checkpoints.retain(|events, _| *events >= pruned.0);
        cache.recent.retain(|(_, cached)| cached.world.head.events >= pruned.0);
    }

    /// Returns the current state, or `None` if `moment` is earlier.
    fn latest_state(&self, moment: Moment) -> Option<Result<Arc<World>, PastError>> {
        // Compare and clone under one lock, or a batch later than `moment` could be applied in between.
        let world = self.hub.read(|world| if moment.is_at_or_after(world) { Some(world.clone()) } else { None })?;
        let last = EventIndex(world.head.events);
        Some(match moment {
            Moment::Event(index) if index > last => Err(PastError::NotReached { last }),
            Moment::Time(time) if time > self.hub.clock().now().max(world.at) => Err(PastError::NotReached { last }),
            _ => Ok(Arc::new(world)),
        })
    }
}

/// Borrows a batch in the form that [`World::fold`] expects.
pub fn recorded(read: &ReadBatch) -> RecordedBatch<'_> {
    RecordedBatch { batch: &read.batch, frame: &read.frame, head: read.head, spans: Some(&read.spans) }
}

/// Replays the log up to `moment`, or until `stop` is cancelled.
async fn replay(past: &PastStates, moment: Moment, stop: &CancellationToken) -> Result<Arc<World>, PastError> {
    let hub = &past.hub;
    let horizon_index = hub.horizon();
    let cached_start = {
        let mut cache = past.cache();
        // A concurrent query may have produced the same state.
        if let Some(world) = cache.find(moment) {
            return Ok(world);
        }
        cache.nearest(moment).filter(|cached| cached.world.head.events >= horizon_index.0)
    };

    let needs_snapshot = cached_start.is_none() && horizon_index.0 > 0;
    let cached_upto = cached_start.as_ref().map_or(0, |cached| cached.world.head.events);
    // Only snapshots after this event are considered. If the replay cannot start without a snapshot, that includes the
    // one at the horizon, the point up to which the log has been pruned. Otherwise, a snapshot is worth loading only if
    // it is well ahead of the cached state.
    let after = EventIndex(if needs_snapshot { horizon_index.0 - 1 } else { cached_upto + SNAPSHOT_EVENTS });
    let upto = match moment {
        Moment::Event(index) => index,
        Moment::Time(time) => event_before(hub, time).await.max(horizon_index),
    };
    // Load the latest snapshot up to the requested point. If that fails and the replay cannot start without one, fall
    // back to the snapshot at the horizon.
    let mut snapshot = load_snapshot(hub, after, upto);
    if snapshot.is_none() && needs_snapshot {
        snapshot = load_snapshot(hub, after, horizon_index);
    }
    let (mut world, origin) = match (snapshot, cached_start) {
        (Some((world, origin)), _) => {
            past.cache().add_checkpoint(world.clone(), origin);
            (world, origin)
        }
        (None, Some(cached)) => (Arc::unwrap_or_clone(cached.world), cached.origin),
        (None, None) if needs_snapshot => {
            return Err(ReadError::Damaged { first: EventIndex(1), last: horizon_index }.into());
        }
        (None, None) => Default::default(),
    };
    if !moment.is_at_or_after(&world) {
        return Err(horizon::error_at(hub.log().as_ref(), horizon_index).into());
    }

    let mut batches = hub.log().read(EventIndex(world.head.events + 1));
    while let Some(read) = batches.next().await {
        if stop.is_cancelled() {
            return Err(PastError::Busy);
        }
        let read = read?;
        if !moment.includes(&read.batch) {
            if world.head.batches == 0 {
                return Err(PastError::BeforeStart { first: read.batch.at });
            }
            break;
        }
        // Cache a checkpoint whenever the replay crosses a multiple of `CHECKPOINT_EVENTS`.
        let interval_before = world.head.events / CHECKPOINT_EVENTS;
        world
            .fold(recorded(&read), hub.adapters())
            .map_err(|error| forge_log::ReadError::Unsupported { reason: error.to_string() })?;
        if world.head.events / CHECKPOINT_EVENTS > interval_before {
            let copy = world.clone();
            past.cache().add_checkpoint(copy, origin);
        }
    }
    let world = Arc::new(world);
    past.cache().add_recent(moment, world.clone(), origin);
    Ok(world)
}

/// Loads the latest snapshot whose last event is after `after` and at most `upto`.
fn load_snapshot(hub: &Hub, after: EventIndex, upto: EventIndex) -> Option<(World, Origin)> {
    let load = |mut file: SnapshotBytes| {
        let bytes = file.limit() * LOADED_BYTES_PER_BYTE;
        let world = committed::load_as(&mut file, hub.format())?;
        let origin = Origin { events: world.head.events, bytes };
        Ok((world, origin))
    };
    let loaded = hub.log().snapshot_between(after, upto).and_then(|file| file.map(load).transpose());
    loaded.inspect_err(|error| warn!(%error, "failed to read snapshot; replaying from an earlier state")).ok()?
}

/// Returns the first event of the last archived segment that starts at or before `time`.
async fn event_before(hub: &Hub, time: Timestamp) -> EventIndex {
    let segments = hub.log().segments(hub.horizon());
    // A binary search, after which `from` is the number of segments that start at or before `time`.
    let mut from = 0;
    let mut to = segments.len();
    while from < to {
        let middle = usize::midpoint(from, to);
        let first = hub.log().read_frames(segments[middle].first()).next().await;
        match first {
            Some(Ok(read)) if read.header.at <= time => from = middle + 1,
            _ => to = middle,
        }
    }
    from.checked_sub(1).map_or(EventIndex(0), |last| segments[last].first())
}

/// Keeps copies of the committed state as it advances, so that a query about the recent past replays only a few events,
/// however long the history is.
pub async fn trail_committed_state(past: Arc<PastStates>) {
    let mut applied = past.hub.applied();
    loop {
        let world = Arc::new(past.hub.read(World::clone));
        let due = EventIndex(world.head.events + CHECKPOINT_EVENTS);
        let newest = Cached::new(world, Origin::default());
        let oldest = {
            let mut cache = past.cache();
            cache.trailing.push_front(newest);
            if cache.trailing.len() > TRAILING_MAX { cache.trailing.pop_back() } else { None }
        };
        // Freeing a state takes a while, so it happens outside the lock.
        drop(oldest);
        if applied.wait_for(|index| *index >= due).await.is_err() {
            return;
        }
    }
}

/// Clears the cache whenever it has gone unused for a while. Never returns.
pub async fn evict_when_idle(past: Arc<PastStates>) {
    loop {
        tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
        let mut cache = past.cache();
        if cache.last_used.elapsed() > IDLE_TIMEOUT {
            cache.checkpoints.clear();
            cache.recent.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn world(events: u64) -> World {
        let mut world = World::default();
        world.head.events = events;
        world.at = Timestamp(events * 10);
        world
    }

    #[test]
    fn checkpoints_stay_spread_across_the_log() {
        let mut cache = Cache::new(u64::MAX);
        (1..=1000).for_each(|n| cache.add_checkpoint(world(n * 100), Origin::default()));
        assert_eq!(cache.checkpoints.len(), CHECKPOINTS_MAX);
        let ends: Vec<u64> = cache.checkpoints.keys().copied().collect();
        let widest = ends.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert!(widest <= Some(100_000 / CHECKPOINTS_MAX as u64 * 4), "{ends:?}");
    }

    #[test]
    fn cache_stays_within_its_memory_and_keeps_the_newest_checkpoint() {
        for (bytes_max, states) in [(10 * STATE_BYTES, 10), (STATE_BYTES / 2, 1)] {
            let mut cache = Cache::new(bytes_max);
            (1..=3).for_each(|n| cache.add_recent(Moment::Event(EventIndex(n)), Arc::new(world(n)), Origin::default()));
            (1..=100).chain([50]).for_each(|n| cache.add_checkpoint(world(n * 100), Origin::default()));
            assert_eq!(cache.states().count(), states);
            assert!(cache.checkpoints.contains_key(&5000), "{:?}", cache.checkpoints.keys());
        }
    }

    #[test]
    fn loaded_snapshot_evicts_other_states_only_if_memory_is_short() {
        let mut cache = Cache::new(10 * STATE_BYTES);
        (1..=4).for_each(|n| cache.add_checkpoint(world(n), Origin::default()));
        let origin = Origin { events: 100, bytes: 4 * STATE_BYTES };
        (100..=101).for_each(|n| cache.add_checkpoint(world(n), origin));
        assert_eq!((cache.states().count(), cache.bytes()), (6, 10 * STATE_BYTES));
        cache.add_checkpoint(world(102), origin);
        assert_eq!(cache.states().count(), 6);
    }

    #[test]
    fn recent_past_starts_from_a_trailing_state_even_without_memory() {
        let mut cache = Cache::new(0);
        cache.trailing.extend([900, 800].map(|events| Cached::new(Arc::new(world(events)), Origin::default())));
        cache.add_checkpoint(world(100), Origin::default());
        let nearest = |index| cache.nearest(Moment::Event(EventIndex(index))).map(|cached| cached.world.head.events);
        assert_eq!([950, 850, 750].map(nearest), [Some(900), Some(800), Some(100)]);
    }

    #[test]
    fn replay_starts_from_the_nearest_earlier_state() {
        let mut cache = Cache::new(u64::MAX);
        [100, 200, 300].into_iter().for_each(|events| cache.add_checkpoint(world(events), Origin::default()));
        cache.add_recent(Moment::Event(EventIndex(240)), Arc::new(world(250)), Origin::default());
        let nearest = |moment| cache.nearest(moment).map(|cached| cached.world.head.events);
        assert_eq!(nearest(Moment::Event(EventIndex(299))), Some(250));
        assert_eq!(nearest(Moment::Event(EventIndex(200))), Some(200));
        assert_eq!(nearest(Moment::Time(Timestamp(2_600))), Some(250));
        assert_eq!(nearest(Moment::Event(EventIndex(99))), None);
    }
}
