//! Remembers where the log has the events about each range of a large job's shards.
//!
//! The attempts at a built-in job's shards are only in the log. Reading all of the job's events for each page of shards
//! would make a whole listing quadratic. So the first page notes which batches mention which shards, and each later
//! page reads only its own batches, and those that have been added since.

use forge_event::{Event, EventBatch, JobId, Run, ShardIndex};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of consecutive shards that share one list of places.
pub const BUCKET_SHARDS: ShardIndex = 256;
/// An event about more buckets than this is listed once, for the whole job.
const EVENT_BUCKETS_MAX: ShardIndex = 16;
/// Places that are at most this many events apart are joined, because reading on costs less than seeking.
const GAP_EVENTS_MAX: u64 = 256;
/// Number of jobs whose places are kept.
const JOBS_MAX: usize = 8;

/// Ascending, disjoint ranges of event indices. Each range consists of whole batches.
#[derive(Clone, Debug, Default)]
struct Ranges(Vec<RangeInclusive<u64>>);

impl Ranges {
    /// Adds a range that starts no earlier than the last one.
    fn push(&mut self, range: RangeInclusive<u64>) {
        match self.0.last_mut() {
            Some(last) if *range.start() <= last.end() + GAP_EVENTS_MAX => {
                *last = *last.start()..=*last.end().max(range.end());
            }
            _ => self.0.push(range),
        }
    }
}

/// The places of one job's events, within the part of the log that has been scanned.
#[derive(Debug)]
pub struct Places {
    job: JobId,
    first_scanned: u64,
    /// The first event that has not been scanned.
    pub next: u64,
    of_whole_job: Ranges,
    of_buckets: BTreeMap<ShardIndex, Ranges>,
}

impl Places {
    fn new(job: JobId, from: u64) -> Places {
        Places { job, first_scanned: from, next: from, of_whole_job: Ranges::default(), of_buckets: BTreeMap::new() }
    }

    /// Notes the job's events in the next batch.
    pub fn add(&mut self, batch: &EventBatch) {
        let range = batch.first().0..=batch.last().0;
        for (index, event) in batch.events() {
            if forge_projections::job_of(index, event) != Some(self.job) {
                continue;
            }
            for run in concerned_shards(event) {
                let buckets = buckets_of(run);
                if buckets.end() - buckets.start() >= EVENT_BUCKETS_MAX {
                    self.of_whole_job.push(range.clone());
                    continue;
                }
                for bucket in buckets {
                    self.of_buckets.entry(bucket).or_default().push(range.clone());
                }
            }
        }
        self.next = batch.last().0 + 1;
    }

    /// Returns the ranges of scanned events that may concern `shards`, in ascending order.
    pub fn of(&self, shards: Run) -> Vec<RangeInclusive<u64>> {
        let lists = self.of_buckets.range(buckets_of(shards)).map(|(_, ranges)| ranges).chain([&self.of_whole_job]);
        let mut ranges = Vec::from_iter(lists.flat_map(|ranges| ranges.0.iter().cloned()));
        ranges.sort_unstable_by_key(|range| *range.start());
        let mut joined = Ranges::default();
        ranges.into_iter().for_each(|range| joined.push(range));
        joined.0
    }
}

fn buckets_of(shards: Run) -> RangeInclusive<ShardIndex> {
    shards.first / BUCKET_SHARDS..=shards.last / BUCKET_SHARDS
}

/// Returns the shards whose attempts an event of their job can change. An attempt's history is built only from the
/// events for which this returns something.
pub fn concerned_shards(event: &Event) -> Vec<Run> {
    match event {
        Event::StagePlanned(_) | Event::JobAdmitted(_) | Event::JobReplanned(_) => {
            vec![Run { first: 0, last: ShardIndex::MAX }]
        }
        Event::AttemptLogged(e) => vec![Run { first: e.shard, last: e.shard }],
        Event::ShardAssigned(e) => e.shards.0.clone(),
        Event::ResultReceived(e) => e.shards.0.clone(),
        Event::ResultAccepted(e) => e.shards.0.clone(),
        Event::ResultRejected(e) => e.shards.0.clone(),
        Event::ShardReportedFailed(e) => e.shards.0.clone(),
        Event::LeaseExpired(e) => e.shards.0.clone(),
        Event::LeaseRevoked(e) => e.shards.0.clone(),
        Event::ShardRequeued(e) => e.shards.0.clone(),
        _ => Vec::new(),
    }
}

/// The places of the jobs whose shards were read last. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RecentPlaces(Arc<Mutex<VecDeque<Places>>>);

impl RecentPlaces {
    /// Removes and returns a job's places if they cover the log from event `from` on without a gap. Otherwise returns
    /// empty places that start there.
    pub fn take(&self, job: JobId, from: u64) -> Places {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let is_usable = |places: &Places| places.job == job && (places.first_scanned..=places.next).contains(&from);
        let position = recent.iter().position(is_usable);
        position.and_then(|position| recent.remove(position)).unwrap_or_else(|| Places::new(job, from))
    }

    /// Keeps a job's places for later requests.
    pub fn keep(&self, places: Places) {
        let mut recent = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        recent.retain(|other| other.job != places.job);
        recent.push_front(places);
        recent.truncate(JOBS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_reads_its_own_batches_and_those_about_the_whole_job() {
        let mut places = Places::new(JobId(1), 1);
        places.of_whole_job.push(1..=3);
        for bucket in 0..100 {
            let first = 1000 * u64::from(bucket + 1);
            places.of_buckets.entry(bucket).or_default().push(first..=first + 900);
        }
        // A retry, long after the first attempt.
        places.of_buckets.entry(5).or_default().push(500_000..=500_002);
        assert_eq!(places.of(Run { first: 1300, last: 1400 }), [1..=3, 6000..=6900, 500_000..=500_002]);
        assert_eq!(places.of(Run { first: 2000, last: 2100 }), [1..=3, 8000..=9900]);
    }

    #[test]
    fn places_are_reused_only_if_they_leave_no_gap() {
        let recent = RecentPlaces::default();
        recent.keep(Places { next: 900, ..Places::new(JobId(1), 100) });
        assert_eq!([50, 1000, 200].map(|from| recent.take(JobId(1), from).next), [50, 1000, 900]);
    }
}
