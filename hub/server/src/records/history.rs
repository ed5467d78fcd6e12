//! Searches the log, skipping segments that cannot contain a match.
//!
//! Sealed archive segments of the log are immutable, so each is scanned once in the background, and the jobs, projects
//! and event types that it mentions are stored in the local database ([`Kv`]). Segments that have not been indexed yet
//! are always read.

use super::shard_places::RecentPlaces;
use crate::handle::Hub;
use crate::storage::earlier;
use crate::storage::kv::Kv;
use crate::storage::past::PastError;
use crate::telemetry::metrics::Metrics;
use forge_api::event::type_matches;
use forge_api::remedy::Suggestion;
use forge_api::{Code, Problem};
use forge_event::limits::SEGMENT_EVENTS;
use forge_event::{Event, EventBatch, EventIndex, JobId, ProjectId, ProviderId};
use forge_log::{Log, ReadBatch, ReadError, SealedSegment};
use forge_projections::export::Exported;
use forge_projections::job_of;
use forge_projections::ledger::Books;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tracing::warn;

/// Indexing uses at most 1/N of one CPU, so that it does not compete with the log.
const CPU_SHARE: u32 = 32;
/// How long the indexer works between sleeps.
const WORK: Duration = Duration::from_millis(2);
/// The minimum number of events in the first window that a newest-first page reads. The log can only be read forwards,
/// so such a page reads ever earlier windows of events, each twice as long as the last.
const WINDOW_EVENTS_MIN: u64 = 128;
/// Roughly how many events are read for one page of a paginated list, before the page ends early. See
/// [`Scan::events_max`].
pub const PAGE_EVENTS_MAX: u64 = 4 * SEGMENT_EVENTS;

/// A searchable attribute of an event.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IndexKey {
    Job(JobId),
    Project(ProjectId),
    /// The provider whose API keys may see the event.
    Provider(ProviderId),
    /// The event's subject, unless it is a job.
    Subject(String),
    Type(&'static str),
}

/// The encoding used in the database.
impl fmt::Display for IndexKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IndexKey::Job(job) => write!(f, "job {job}"),
            IndexKey::Project(project) => write!(f, "project {project}"),
            IndexKey::Provider(provider) => write!(f, "provider {provider}"),
            IndexKey::Subject(subject) => write!(f, "subject {subject}"),
            IndexKey::Type(name) => write!(f, "type {name}"),
        }
    }
}

/// A query that selects the archive segments of the log that are worth reading. A segment matches if, for each group of
/// `IndexKey`s, it mentions at least one key of that group.
#[derive(Clone, Debug, Default)]
pub struct Search(Vec<Vec<String>>);

impl Search {
    /// Adds a group of keys, at least one of which must match.
    pub fn and(mut self, keys: impl IntoIterator<Item = IndexKey>) -> Search {
        self.0.push(keys.into_iter().map(|key| key.to_string()).collect());
        self
    }

    /// Adds the event types that match `patterns`, in the format of `?type=`.
    pub fn and_types(self, patterns: &str) -> Search {
        let named = Event::TYPES.iter().filter(|(name, _)| type_matches(patterns, name));
        self.and(named.map(|(name, _)| IndexKey::Type(name)))
    }
}

/// A request for one page of the events in `(after, upto]`.
#[derive(Clone, Copy, Debug)]
pub struct Scan {
    pub after: EventIndex,
    pub upto: EventIndex,
    pub descending: bool,
    /// Maximum number of matches, at least 1.
    pub limit: usize,
    /// The page ends early, and may be empty, once about this many events have been read.
    pub events_max: u64,
}

/// Indexed access to the log. Cheap to clone.
#[derive(Clone, Debug)]
pub struct History {
    hub: Hub,
    /// The index of segments. Without it, every search scans the whole log.
    kv: Option<Arc<Kv>>,
    /// What projects had spent before the cluster's format kept daily totals.
    early_spending: Arc<OnceCell<Books>>,
    pub(super) places: RecentPlaces,
}

impl History {
    /// Returns a reader of the log that uses the segment index in `kv`, if there is one.
    pub fn new(hub: Hub, kv: Option<Arc<Kv>>) -> History {
        History { hub, kv, early_spending: Arc::default(), places: RecentPlaces::default() }
    }

    /// Returns what projects have spent up to the event `last`, after which the state has daily totals. The first call
    /// reads that part of the log, and finishes even if its caller gives up.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub async fn early_spending(&self, last: EventIndex) -> Result<Books, Problem> {
        let History { hub, early_spending, .. } = self.clone();
        let add_up = async move { early_spending.get_or_try_init(|| earlier::spending(&hub, last)).await.cloned() };
        let added = tokio::spawn(add_up).await.map_err(|_| Problem::new(Code::Internal, Code::Internal.example()))?;
        added.map_err(|error| history_problem(&error))
    }

    /// Streams the log's batches, from the one that contains the event after `after` to the end, skipping archive
    /// segments that do not match `search`. Fails if that event has been pruned.
    pub fn read(&self, after: EventIndex, search: Search) -> BoxStream<'static, Result<ReadBatch, ReadError>> {
        let reader =
            HistoryReader { log: self.hub.log().clone(), ranges: self.event_ranges(after, search), reading: None };
        // `event_ranges` skips what has been pruned, so a later start means that the requested events are gone.
        if after < reader.ranges.after {
            return stream::iter([Err(ReadError::Pruned { last: reader.ranges.after })]).boxed();
        }
        stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            let read = reader.next().await?;
            // The stream ends after its first error.
            let reader = if read.is_ok() { Some(reader) } else { None };
            Some((read, reader))
        })
        .boxed()
    }

    /// Returns a page of matching events and, if more may follow, the last index that the page covers.
    ///
    /// `select` is given a batch and an index. It returns the batch's matching events, and may leave out those up to
    /// that index. A descending list ends at the oldest readable event, that is, where the log was last pruned.
    ///
    /// # Errors
    /// If `select` fails, the log is unreadable, or an ascending page starts before the oldest readable event.
    pub async fn page(
        &self,
        search: Search,
        scan: Scan,
        select: impl Fn(&EventBatch, EventIndex) -> Result<Vec<Exported>, Problem>,
    ) -> Result<(Vec<Exported>, Option<EventIndex>), Problem> {
        let log = self.hub.log();
        let mut ranges = self.event_ranges(scan.after, search);
        if !scan.descending && scan.after < ranges.after.min(scan.upto) {
            return Err(history_problem(&ReadError::Pruned { last: ranges.after }));
        }
        let mut found: Vec<Exported> = Vec::new();
        let mut read_count = 0;
        let mut window_length = WINDOW_EVENTS_MIN.max(2 * scan.limit as u64);
        while let Some(range) = if scan.descending { ranges.next_back() } else { ranges.next() } {
            let before_range = EventIndex(range.start() - 1);
            let mut upto = scan.upto.min(EventIndex(*range.end()));
            while upto > before_range {
                if read_count >= scan.events_max {
                    let covered = if scan.descending { EventIndex(upto.0 + 1) } else { before_range };
                    return Ok((found, Some(covered)));
                }
                // An ascending page reads each range as one window.
                let mut after = before_range;
                if scan.descending {
                    after = after.max(EventIndex(upto.0.saturating_sub(window_length)));
                    window_length = SEGMENT_EVENTS.min(2 * window_length);
                }
                let window_start = found.len();
                let mut batches = log.read(EventIndex(after.0 + 1));
                let mut next_upto = after;
                while let Some(read) = batches.next().await {
                    let batch = read.map_err(|error| history_problem(&error))?.batch;
                    // If the window starts among indices that a recovery skipped, continue from the event before them.
                    next_upto = next_upto.min(batch.last_event());
                    read_count += batch.last_event().0 - batch.expected.events;
                    let mut matches = select(&batch, after)?;
                    matches.retain(|event| after < event.place.index && event.place.index <= upto);
                    found.append(&mut matches);
                    if batch.last() >= upto || (!scan.descending && found.len() > scan.limit) {
                        break;
                    }
                    // An exported log has no index and is scanned in full, so avoid starving other requests on this thread.
                    tokio::task::consume_budget().await;
                }
                if scan.descending {
                    found[window_start..].reverse();
                }
                if found.len() > scan.limit {
                    found.truncate(scan.limit);
                    let covered = found.last().map(|event| event.place.index);
                    return Ok((found, covered));
                }
                upto = next_upto;
            }
        }
        Ok((found, None))
    }

    /// Returns the ranges of events after `after` that may match `search`. Events that have been pruned are left out.
    pub fn event_ranges(&self, after: EventIndex, search: Search) -> EventRanges {
        let segments = self.hub.log().segments(after);
        // Ask this after listing the segments, so that a concurrent prune cannot leave an unnoticed gap.
        let after = after.max(self.hub.log().pruned());
        EventRanges::new(self.kv.clone(), search, after, segments)
    }
}

/// Converts an error from reading the log into the API error that the client sees.
pub fn history_problem(error: &ReadError) -> Problem {
    match error {
        ReadError::Incomplete { from } => {
            Problem::new(Code::HistoryArchived, error.to_string()).with("first_index", from.0)
        }
        ReadError::Damaged { first, last } => Problem::new(Code::HistoryArchived, error.to_string())
            .with("first_index", first.0)
            .with("last_index", last.0),
        ReadError::Pruned { last } => Problem::new(Code::HistoryPruned, error.to_string())
            .with("pruned_index", last.0)
            .with_fix(format!("start after event {last}; earlier events are in the operator's exports")),
        ReadError::OtherFormat { last, version } => {
            let detail = format!(
                "only release {} can replay the events up to {last}, which precede an upgrade",
                version.release
            );
            Problem::new(Code::HistoryBeforeUpgrade, detail)
                .with("last_index", last.0)
                .with("release", version.release.to_string())
                .with_remedies(vec![Suggestion::serve_export(version.release)])
        }
        ReadError::Unsupported { .. } => Problem::new(Code::HistoryArchived, error.to_string()),
        ReadError::BeyondEnd { .. } => Problem::new(Code::NotFound, error.to_string()),
        ReadError::Corrupt { .. } | ReadError::Io { .. } => {
            tracing::error!(%error, "failed to read log history");
            Problem::new(Code::Internal, Code::Internal.example())
        }
    }
}

/// Converts the reason why a past state is unavailable into the API error that the client sees.
pub fn past_problem(error: PastError) -> Problem {
    match error {
        PastError::NotReached { .. } | PastError::BeforeStart { .. } => {
            Problem::new(Code::NotFound, format!("at: {error}"))
                .with_fix("choose an event index or time within the log")
        }
        PastError::Busy => Problem::new(Code::Overloaded, error.to_string()),
        PastError::Failed => Problem::new(Code::Internal, Code::Internal.example()),
        PastError::Unreadable(error) => history_problem(&error),
    }
}

/// An iterator over the ranges of event indices that a search has to read, in ascending order. The last range is
/// open-ended.
#[derive(Debug)]
pub struct EventRanges {
    kv: Option<Arc<Kv>>,
    search: Search,
    after: EventIndex,
    /// The ranges that have not been checked yet, each with the intact segment that it is in, if there is one.
    ranges: VecDeque<(RangeInclusive<u64>, Option<SealedSegment>)>,
}

impl EventRanges {
    /// Divides all events after `after` at the boundaries of the `intact` segments.
    fn new(kv: Option<Arc<Kv>>, search: Search, after: EventIndex, intact: Vec<SealedSegment>) -> EventRanges {
        let mut ranges = VecDeque::new();
        let mut covered = after.0;
        for segment in intact.into_iter().filter(|segment| segment.last() > after) {
            // A gap is a damaged segment. It gets a range too, so that the reader fails instead of missing events.
            if covered < segment.before.events {
                ranges.push_back((covered + 1..=segment.before.events, None));
                covered = segment.before.events;
            }
            ranges.push_back((covered + 1..=segment.last().0, Some(segment)));
            covered = segment.last().0;
        }
        if covered < u64::MAX {
            ranges.push_back((covered + 1..=u64::MAX, None));
        }
        EventRanges { kv, search, after, ranges }
    }

    /// Returns `false` if the index rules out a match in a segment.
    fn may_match(&self, segment: Option<&SealedSegment>) -> bool {
        let (Some(kv), Some(segment)) = (&self.kv, segment) else { return true };
        let answer = kv.may_contain(segment, &self.search.0);
        answer.inspect_err(|error| warn!(%error, "failed to read the history index")).unwrap_or(true)
    }
}

impl Iterator for EventRanges {
    type Item = RangeInclusive<u64>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some((range, segment)) = self.ranges.pop_front() {
            if self.may_match(segment.as_ref()) {
                return Some(range);
            }
        }
        None
    }
}

impl DoubleEndedIterator for EventRanges {
    fn next_back(&mut self) -> Option<Self::Item> {
        while let Some((range, segment)) = self.ranges.pop_back() {
            if self.may_match(segment.as_ref()) {
                return Some(range);
            }
        }
        None
    }
}

/// Reads the batches in a sequence of ranges.
struct HistoryReader {
    log: Arc<dyn Log>,
    ranges: EventRanges,
    /// The current stream of batches and the last event of its range.
    reading: Option<(BoxStream<'static, Result<ReadBatch, ReadError>>, u64)>,
}

impl HistoryReader {
    async fn next(&mut self) -> Option<Result<ReadBatch, ReadError>> {
        loop {
            if let Some((batches, last)) = &mut self.reading {
                let read = batches.next().await;
                let range_continues = matches!(&read, Some(Ok(read)) if read.head.events < *last);
                if !range_continues {
                    self.reading = None;
                }
                if read.is_some() {
                    return read;
                }
            }
            let range = self.ranges.next()?;
            self.reading = Some((self.log.read(EventIndex(*range.start())), *range.end()));
        }
    }
}

/// Indexes segments as they are sealed and forgets them as they are pruned, until the log shuts down.
pub async fn index(History { hub, kv, .. }: History, metrics: Arc<Metrics>) {
    let Some(kv) = &kv else { return };
    let mut count = hub.log().segment_count();
    loop {
        count.mark_unchanged();
        let index = kv.clone();
        let pruned = hub.log().pruned();
        let forgotten = tokio::task::spawn_blocking(move || index.forget_segments(pruned)).await;
        if let Err(error) = forgotten.map_err(io::Error::other).and_then(|forgotten| forgotten) {
            warn!(%error, "failed to remove pruned segments from the index");
        }
        for segment in hub.log().segments(hub.log().pruned()) {
            // A failure is expected, and not logged, if the segment has been pruned meanwhile.
            if let Err(error) = index_segment(&hub, kv, segment).await
                && segment.last() > hub.log().pruned()
            {
                warn!(%error, first = %segment.first(), "failed to index segment; searches will scan it in full");
            }
        }
        metrics.kv_segments.set(kv.segment_count().unwrap_or(0).cast_signed());
        if count.changed().await.is_err() {
            return;
        }
    }
}

/// Scans an archive segment and stores the jobs, projects and other keys that it mentions, unless it is indexed
/// already. Sleeps in between, to use at most 1/[`CPU_SHARE`] of a CPU.
async fn index_segment(hub: &Hub, kv: &Arc<Kv>, segment: SealedSegment) -> io::Result<()> {
    if kv.is_indexed(&segment)? {
        return Ok(());
    }
    let mut keys = BTreeSet::new();
    let mut batches = hub.log().read(segment.first().max(EventIndex(hub.log().pruned().0 + 1)));
    let mut started = Instant::now();
    while let Some(read) = batches.next().await {
        let read = read.map_err(io::Error::other)?;
        hub.read(|world| read.batch.events().for_each(|(index, event)| collect_keys(index, event, world, &mut keys)));
        if read.head.events >= segment.last().0 {
            break;
        }
        let worked = started.elapsed();
        if worked >= WORK {
            tokio::time::sleep(worked * (CPU_SHARE - 1)).await;
            started = Instant::now();
        }
    }
    let hub = hub.clone();
    let kv = kv.clone();
    let indexing = tokio::task::spawn_blocking(move || {
        add_projects_of_retired_jobs(&hub, &mut keys)?;
        kv.index(&segment, keys.iter().map(IndexKey::to_string))
    });
    indexing.await.map_err(io::Error::other)?
}

/// Adds an index key for the project of each job in `keys` that has finished and moved to disk. The state no longer
/// knows the projects of such jobs.
fn add_projects_of_retired_jobs(hub: &Hub, keys: &mut BTreeSet<IndexKey>) -> io::Result<()> {
    let jobs = keys.iter().filter_map(|key| if let IndexKey::Job(job) = key { Some(*job) } else { None });
    let jobs: Vec<JobId> = hub.read(|world| jobs.filter(|job| world.jobs.may_be_retired(*job)).collect());
    for job in jobs {
        keys.extend(hub.retired().get(job)?.map(|record| IndexKey::Project(record.job.project())));
    }
    Ok(())
}

fn collect_keys(index: EventIndex, event: &Event, world: &forge_projections::World, keys: &mut BTreeSet<IndexKey>) {
    keys.insert(IndexKey::Type(event.name()));
    if let Some(job) = job_of(index, event) {
        keys.insert(IndexKey::Job(job));
    } else if let Some(subject) = event.subject(index) {
        keys.insert(IndexKey::Subject(subject));
    }
    keys.extend(world.project_of(index, event).map(IndexKey::Project));
    keys.extend(world.provider_of(index, event).map(IndexKey::Provider));
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::{Digest, Head};

    #[test]
    fn damaged_segments_are_not_skipped() {
        let head = |events| Head { events, ..Head::default() };
        let digest = Digest::default();
        let segment = |before, last| SealedSegment {
            cluster: digest,
            before: head(before),
            head: head(last),
            raft_index: 1,
            digest,
            bytes: 1,
        };
        let ranges = |after| {
            let intact = vec![segment(10, 20), segment(30, 40)];
            Vec::from_iter(EventRanges::new(None, Search::default(), EventIndex(after), intact))
        };
        assert_eq!(ranges(4), [5..=10, 11..=20, 21..=30, 31..=40, 41..=u64::MAX]);
        assert_eq!(ranges(34), [35..=40, 41..=u64::MAX]);
    }
}
