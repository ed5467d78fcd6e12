//! Searches the log's history, and skips segments that cannot hold the result.
//!
//! Sealed segments never change. Each is read once in the background, and the keys that its events mention are stored
//! in the local database ([`Kv`]). Segments that are not indexed are always read.

use crate::handle::Hub;
use crate::storage::kv::Kv;
use forge_event::*;
use forge_log::{Log, ReadBatch, ReadError, SealedSegment};
use forge_projections::export::{job_of, project_of, subject_of};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::warn;

/// Indexing uses at most one part in this many of a core's time, because the log matters more.
const CORE_SHARE: u32 = 32;
/// Time between two pauses.
const WORK: Duration = Duration::from_millis(2);

/// Something that events mention and that can be searched for.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum IndexKey {
    Job(JobId),
    Project(ProjectId),
    /// The event's subject, if that is not a job.
    Subject(String),
    Type(&'static str),
}

/// The form that is stored in the database.
impl fmt::Display for IndexKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            IndexKey::Job(job) => write!(f, "job {job}"),
            IndexKey::Project(project) => write!(f, "project {project}"),
            IndexKey::Subject(subject) => write!(f, "subject {subject}"),
            IndexKey::Type(name) => write!(f, "type {name}"),
        }
    }
}

/// A search: a matching segment mentions at least one key of each group.
#[derive(Clone, Debug, Default)]
pub struct Search(Vec<Vec<String>>);

impl Search {
    /// Also requires one of these keys.
    pub fn and(mut self, keys: impl IntoIterator<Item = IndexKey>) -> Search {
        self.0.push(keys.into_iter().map(|key| key.to_string()).collect());
        self
    }
}

impl Hub {
    /// Turns from the one with the event after `after` on, up to the end of the log. Segments without a match are
    /// skipped.
    pub fn history(&self, after: EventIndex, search: Search) -> BoxStream<'static, Result<ReadBatch, ReadError>> {
        let reader = HistoryReader { log: self.log().clone(), ranges: self.event_ranges(after, search), reading: None };
        stream::unfold(Some(reader), |reader| async move {
            let mut reader = reader?;
            let read = reader.next().await?;
            let goes_on = read.is_ok();
            Some((read, goes_on.then_some(reader)))
        })
        .boxed()
    }

    /// The ranges of events after `after` that may match `search`.
    pub fn event_ranges(&self, after: EventIndex, search: Search) -> EventRanges {
        let segments: VecDeque<SealedSegment> = self.log().segments(after).into();
        let tail = segments.back().map_or(after, |segment| segment.last().max(after));
        EventRanges { kv: self.kv().cloned(), search, after, segments, tail: Some(tail) }
    }
}

/// Ranges of events, in order; the last one is open.
#[derive(Debug)]
pub struct EventRanges {
    kv: Option<Arc<Kv>>,
    search: Search,
    after: EventIndex,
    /// Segments that were not checked yet.
    segments: VecDeque<SealedSegment>,
    /// The first event that is not in a sealed segment comes after this one.
    tail: Option<EventIndex>,
}

impl EventRanges {
    fn range_in(&self, segment: &SealedSegment) -> Option<RangeInclusive<u64>> {
        let mentions = self.kv.as_ref().map_or(Ok(true), |kv| kv.may_contain(segment, &self.search.0));
        let mentions = mentions.unwrap_or_else(|error| {
            warn!(%error, "the index of history cannot be read");
            true
        });
        mentions.then_some(segment.first().0.max(self.after.0.saturating_add(1))..=segment.last().0)
    }

    fn tail(&mut self) -> Option<RangeInclusive<u64>> {
        Some(self.tail.take()?.0.checked_add(1)?..=u64::MAX)
    }
}

impl Iterator for EventRanges {
    type Item = RangeInclusive<u64>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Some(segment) = self.segments.pop_front() {
            if let Some(range) = self.range_in(&segment) {
                return Some(range);
            }
        }
        self.tail()
    }
}

impl DoubleEndedIterator for EventRanges {
    fn next_back(&mut self) -> Option<Self::Item> {
        if let Some(tail) = self.tail() {
            return Some(tail);
        }
        while let Some(segment) = self.segments.pop_back() {
            if let Some(range) = self.range_in(&segment) {
                return Some(range);
            }
        }
        None
    }
}

/// Reads the events of these ranges.
struct HistoryReader {
    log: Arc<dyn Log>,
    ranges: EventRanges,
    /// The turns being read, and the last event of their range.
    reading: Option<(BoxStream<'static, Result<ReadBatch, ReadError>>, u64)>,
}

impl HistoryReader {
    async fn next(&mut self) -> Option<Result<ReadBatch, ReadError>> {
        loop {
            if let Some((batches, last)) = &mut self.reading {
                let read = batches.next().await;
                if !matches!(&read, Some(Ok(read)) if read.head.events < *last) {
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

/// Indexes sealed segments.
pub async fn index(hub: Hub) {
    let Some(kv) = hub.kv() else { return };
    let mut count = hub.log().segment_count();
    loop {
        count.mark_unchanged();
        for segment in hub.log().segments(EventIndex(0)) {
            if let Err(error) = index_segment(&hub, kv, segment).await {
                warn!(%error, first = %segment.first(), "a segment could not be indexed, so every search reads it");
            }
        }
        hub.metrics().kv_segments.set(kv.segment_count().unwrap_or(0).cast_signed());
        if count.changed().await.is_err() {
            return;
        }
    }
}

async fn index_segment(hub: &Hub, kv: &Arc<Kv>, segment: SealedSegment) -> io::Result<()> {
    if kv.is_indexed(&segment)? {
        return Ok(());
    }
    let mut keys = BTreeSet::new();
    let mut batches = hub.log().read(segment.first());
    let mut began = Instant::now();
    while let Some(read) = batches.next().await {
        let read = read.map_err(io::Error::other)?;
        hub.read(|world| read.batch.events().for_each(|(index, event)| collect_keys(index, event, world, &mut keys)));
        if read.head.events >= segment.last().0 {
            break;
        }
        let worked = began.elapsed();
        if worked >= WORK {
            tokio::time::sleep(worked * (CORE_SHARE - 1)).await;
            began = Instant::now();
        }
    }
    let kv = kv.clone();
    let noted = tokio::task::spawn_blocking(move || kv.index(&segment, keys.iter().map(IndexKey::to_string)));
    noted.await.map_err(io::Error::other)?
}

fn collect_keys(index: EventIndex, event: &Event, world: &forge_projections::World, keys: &mut BTreeSet<IndexKey>) {
    keys.insert(IndexKey::Type(event.name()));
    match job_of(index, event) {
        Some(job) => keys.insert(IndexKey::Job(job)),
        None => subject_of(index, event).is_some_and(|subject| keys.insert(IndexKey::Subject(subject))),
    };
    keys.extend(project_of(index, event, world).map(IndexKey::Project));
}
