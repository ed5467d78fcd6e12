//! States of the past: how the hub was at an earlier moment of the log.
//!
//! A past state is replayed from the log, from the nearest state before it: a snapshot on disk, or one in memory. Nothing is in
//! memory until somebody asks. Then a replay also keeps states on its way, so that later questions start near their moment. These
//! states share all memory that did not change between them.

use crate::handle::Hub;
use crate::node::os_limits::lower_thread_priority;
use crate::storage::committed;
use forge_event::*;
use forge_log::{ReadBatch, ReadError};
use forge_projections::{RecordedBatch, World};
use futures::StreamExt;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout};
use tracing::warn;

/// Concurrent replays. One is enough: others usually need the states that the first one keeps.
const REPLAYS_MAX: usize = 1;
/// Questions that may wait for a replay at once. Others are told to try again, so that they leave room for requests about the present.
const WAITING_MAX: usize = 32;
/// How long a question waits for its state. The replay goes on, so that the question can be repeated.
const WAIT_MAX: Duration = Duration::from_secs(8);
/// Events between two states that a replay keeps. Replaying so many takes about 50 ms.
const CHECKPOINT_EVENTS: u64 = if cfg!(test) { 8 } else { 8_192 };
const CHECKPOINTS_MAX: usize = 256;
/// A snapshot on disk is used if it saves replaying more events than this. It costs the states in memory, so with a smaller number
/// questions about random moments would read a snapshot each time.
const SNAPSHOT_EVENTS: u64 = if cfg!(test) { 8 } else { 524_288 };
/// States of the latest questions: people and pages ask several about one moment.
const RECENT_MAX: usize = 4;
/// All kept states are dropped when nobody has asked for this long.
const UNUSED_MAX: Duration = Duration::from_secs(600);
const UNUSED_CHECK: Duration = Duration::from_secs(60);

/// A point of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    /// After the turn that holds this event.
    Event(EventIndex),
    /// After the last turn until this time.
    Time(Timestamp),
}

impl Moment {
    /// Whether a turn belongs to the state at this moment.
    fn includes(self, batch: &EventBatch) -> bool {
        match self {
            Moment::Event(index) => batch.first() <= index,
            Moment::Time(time) => batch.at <= time,
        }
    }

    /// Whether a state is not later than this moment.
    fn is_at_or_after(self, world: &World) -> bool {
        match self {
            Moment::Event(index) => world.head.events <= index.0,
            Moment::Time(time) => world.at <= time,
        }
    }
}

/// There is no state for a moment.
#[derive(Debug, thiserror::Error)]
pub enum PastError {
    #[error("the log ends at event {last}")]
    NotReached { last: EventIndex },
    #[error("the log begins at {first}")]
    BeforeStart { first: Timestamp },
    #[error("this node reads its log up to there; try again")]
    Busy,
    #[error("the replay ran into a bug")]
    Failed,
    #[error(transparent)]
    Unreadable(#[from] ReadError),
}

/// The past states that this node has in memory.
#[derive(Debug)]
pub struct PastStates {
    kept: Mutex<Kept>,
    replays: Arc<Semaphore>,
    waiting: Semaphore,
}

#[derive(Debug)]
struct Kept {
    /// By the number of their events.
    checkpoints: BTreeMap<u64, Arc<World>>,
    /// The latest last.
    recent: VecDeque<(Moment, Arc<World>)>,
    asked: Instant,
}

impl Default for PastStates {
    fn default() -> PastStates {
        let kept = Kept { checkpoints: BTreeMap::new(), recent: VecDeque::new(), asked: Instant::now() };
        PastStates {
            kept: Mutex::new(kept),
            replays: Arc::new(Semaphore::new(REPLAYS_MAX)),
            waiting: Semaphore::new(WAITING_MAX),
        }
    }
}

impl PastStates {
    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kept {
    fn find(&mut self, moment: Moment) -> Option<Arc<World>> {
        self.asked = Instant::now();
        let at = self.recent.iter().position(|(known, _)| *known == moment)?;
        let found = self.recent.remove(at)?;
        let world = found.1.clone();
        self.recent.push_back(found);
        Some(world)
    }

    /// The latest kept state that is not later than `moment`.
    fn nearest(&self, moment: Moment) -> Option<Arc<World>> {
        let all = self.checkpoints.values().chain(self.recent.iter().map(|(_, world)| world));
        all.filter(|world| moment.is_at_or_after(world)).max_by_key(|world| world.head.events).cloned()
    }

    fn add_recent(&mut self, moment: Moment, world: Arc<World>) {
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((moment, world));
    }

    fn add_checkpoint(&mut self, world: World) {
        self.checkpoints.insert(world.head.events, Arc::new(world));
        if self.checkpoints.len() > CHECKPOINTS_MAX {
            // The one whose neighbours are nearest to each other is missed least.
            let keys: Vec<u64> = self.checkpoints.keys().copied().collect();
            let least = keys.windows(3).min_by_key(|near| near[2] - near[0]).map(|near| near[1]);
            least.and_then(|least| self.checkpoints.remove(&least));
        }
    }
}

impl Hub {
    /// The state at a moment of the past.
    ///
    /// # Errors
    /// [`PastError`]; after `Busy`, the same question is answered sooner.
    pub async fn state_at(&self, moment: Moment) -> Result<Arc<World>, PastError> {
        if let Some(latest) = self.latest_state(moment) {
            return latest;
        }
        if let Some(world) = self.past().kept().find(moment) {
            return Ok(world);
        }
        let _waiting = self.past().waiting.try_acquire().map_err(|_| PastError::Busy)?;
        let hub = self.clone();
        let answer = timeout(WAIT_MAX, async move {
            let permit = hub.past().replays.clone().acquire_owned().await.map_err(|_| PastError::Busy)?;
            // On a thread of its own, so that it holds up nothing else. It goes on if nobody waits any more.
            let (runtime, (done, answer)) = (tokio::runtime::Handle::current(), oneshot::channel());
            let replay = std::thread::Builder::new().name("past".into()).spawn(move || {
                let _permit = permit;
                lower_thread_priority();
                let _ = done.send(runtime.block_on(replay(&hub, moment)));
            });
            replay.map_err(|_| PastError::Busy)?;
            answer.await.unwrap_or(Err(PastError::Failed))
        });
        answer.await.unwrap_or(Err(PastError::Busy))
    }

    /// Keeps a state that is probably asked for again soon.
    pub fn keep_state(&self, world: Arc<World>) {
        let moment = Moment::Event(EventIndex(world.head.events));
        let mut kept = self.past().kept();
        if kept.find(moment).is_none() {
            kept.add_recent(moment, world);
        }
    }

    /// The present state; `None` for an earlier moment.
    fn latest_state(&self, moment: Moment) -> Option<Result<Arc<World>, PastError>> {
        // Compared and copied in one read: between two, a turn could be applied that comes after the moment.
        let world = self.read(|world| moment.is_at_or_after(world).then(|| world.clone()))?;
        let last = EventIndex(world.head.events);
        Some(match moment {
            Moment::Event(index) if index > last => Err(PastError::NotReached { last }),
            Moment::Time(time) if time > self.clock().now().max(world.at) => Err(PastError::NotReached { last }),
            _ => Ok(Arc::new(world)),
        })
    }
}

/// A turn as [`World::fold`] takes it.
pub fn recorded(read: &ReadBatch) -> RecordedBatch<'_> {
    RecordedBatch { batch: &read.batch, frame: &read.frame, head: read.head, spans: Some(&read.spans) }
}

/// Replays the log up to `moment`.
async fn replay(hub: &Hub, moment: Moment) -> Result<Arc<World>, PastError> {
    let start = {
        let mut kept = hub.past().kept();
        // Another question may have been about the same moment.
        if let Some(world) = kept.find(moment) {
            return Ok(world);
        }
        kept.nearest(moment)
    };
    let near = start.as_ref().map_or(0, |world| world.head.events);
    let mut world = match saved_state(hub, moment, near).await {
        Some(saved) => saved,
        None => start.as_deref().cloned().unwrap_or_default(),
    };
    drop(start);
    let mut batches = hub.log().read(EventIndex(world.head.events + 1));
    while let Some(read) = batches.next().await {
        let read = read?;
        if !moment.includes(&read.batch) {
            if world.head.batches == 0 {
                return Err(PastError::BeforeStart { first: read.batch.at });
            }
            break;
        }
        let part = world.head.events / CHECKPOINT_EVENTS;
        world.fold(recorded(&read), hub.adapters());
        if world.head.events / CHECKPOINT_EVENTS > part {
            let copy = world.clone();
            hub.past().kept().add_checkpoint(copy);
        }
    }
    let world = Arc::new(world);
    hub.past().kept().add_recent(moment, world.clone());
    Ok(world)
}

/// The state of the latest snapshot on disk before `moment`, if it saves much of a replay that starts after event `near`.
async fn saved_state(hub: &Hub, moment: Moment, near: u64) -> Option<World> {
    let upto = match moment {
        Moment::Event(index) => index,
        Moment::Time(time) => event_before(hub, time).await,
    };
    let saved = hub.log().state_between(EventIndex(near + SNAPSHOT_EVENTS), upto);
    let saved = saved.inspect_err(|error| warn!(%error, "a snapshot cannot be read, so the past takes longer"));
    let world = committed::decode(&saved.ok()??).ok()?;
    let copy = world.clone();
    // A state from disk shares no memory with those that came from another one.
    let others = std::mem::take(&mut hub.past().kept().checkpoints);
    drop(others);
    hub.past().kept().add_checkpoint(copy);
    Some(world)
}

/// An event until `time`: the first one of the last archived segment that begins until then.
async fn event_before(hub: &Hub, time: Timestamp) -> EventIndex {
    let segments = hub.log().segments(EventIndex(0));
    let (mut from, mut to) = (0, segments.len());
    while from < to {
        let middle = usize::midpoint(from, to);
        let first = hub.log().read(segments[middle].first()).next().await;
        match first {
            Some(Ok(read)) if read.batch.at <= time => from = middle + 1,
            _ => to = middle,
        }
    }
    from.checked_sub(1).map_or(EventIndex(0), |last| segments[last].first())
}

/// Drops the kept states when nobody asks for them any more.
pub async fn forget_unused(hub: Hub) {
    loop {
        tokio::time::sleep(UNUSED_CHECK).await;
        let mut kept = hub.past().kept();
        if kept.asked.elapsed() > UNUSED_MAX {
            kept.checkpoints.clear();
            kept.recent.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::Node;
    use crate::node::config::{Listen, NodeFile};
    use crate::node::init::{self, Settings};
    use forge_projections::Command;
    use std::net::{Ipv4Addr, SocketAddr};

    fn world(events: u64) -> World {
        let mut world = World::default();
        (world.head.events, world.at) = (events, Timestamp(events * 10));
        world
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn past_states_are_what_the_hub_was() {
        let folder = tempfile::tempdir().expect("a folder for the test");
        let free = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let listen = Listen { rest: free, agents: free, peers: free };
        let settings = Settings { listen, advertise: None, plain_rest: true };
        let founded = init::found(folder.path(), "test", settings).await.expect("a cluster is founded");
        let key = forge_api::key::parse(&founded.admin_key).expect("it is a key").id;
        let origin = RequestOrigin { key: Some(key), idempotency: None, request: None };
        let file = NodeFile::load(folder.path()).expect("a node has settings");
        let node = Node::start(folder.path(), file).await.expect("the node starts");
        let hub = &node.hub;
        let mut states = Vec::new();
        for n in 1..=60 {
            let project = ProjectCreated { name: format!("p{n}"), quota: None, weight: 100 };
            let fact = Fact { origin: Some(origin), event: project.into() };
            hub.command(Command::Fact(fact)).await.expect("the project is created");
            states.push(hub.read(|world| (world.at, world.state_digest())));
            if n % 20 == 0 {
                hub.log().snapshot().await.expect("a snapshot is written");
            }
        }
        // First from snapshots on disk, then from states in memory.
        for (at, digest) in states.iter().rev().chain(&states) {
            let then = hub.state_at(Moment::Event(digest.index)).await.expect("it is in the log");
            assert_eq!(then.state_digest(), *digest);
            let then = hub.state_at(Moment::Time(*at)).await.expect("it is in the log");
            assert!(then.at == *at && then.head.events >= digest.index.0);
        }
        node.drain().await;
    }

    #[test]
    fn kept_states_stay_spread_over_the_whole_log() {
        let mut kept = PastStates::default().kept.into_inner().expect("nothing panicked");
        (1..=1000).for_each(|n| kept.add_checkpoint(world(n * 100)));
        assert_eq!(kept.checkpoints.len(), CHECKPOINTS_MAX);
        let ends: Vec<u64> = kept.checkpoints.keys().copied().collect();
        let widest = ends.windows(2).map(|pair| pair[1] - pair[0]).max();
        assert!(widest <= Some(100_000 / CHECKPOINTS_MAX as u64 * 4), "{ends:?}");
    }

    #[test]
    fn a_replay_starts_at_the_latest_state_before_the_moment() {
        let mut kept = PastStates::default().kept.into_inner().expect("nothing panicked");
        [100, 200, 300].into_iter().for_each(|events| kept.add_checkpoint(world(events)));
        kept.add_recent(Moment::Event(EventIndex(240)), Arc::new(world(250)));
        let nearest = |moment| kept.nearest(moment).map(|world| world.head.events);
        assert_eq!(nearest(Moment::Event(EventIndex(299))), Some(250));
        assert_eq!(nearest(Moment::Event(EventIndex(200))), Some(200));
        assert_eq!(nearest(Moment::Time(Timestamp(2_600))), Some(250));
        assert_eq!(nearest(Moment::Event(EventIndex(99))), None);
    }
}
