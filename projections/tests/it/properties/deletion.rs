//! Deletion of jobs in random histories, whether they are open, finished, retired or already deleted.

use crate::harness::Hub;
use crate::harness::fake::ADAPTERS;
use forge_event::{Event, EventBatch, Fact, JobDeleted, JobId, codec};
use forge_projections::{RecordedBatch, RetiredChange, World};
use std::collections::{BTreeMap, BTreeSet};

/// Returns the request to delete a job, unless its submission was rejected.
pub fn of(hub: &Hub, job: JobId) -> Vec<Fact> {
    let ended_at = hub.leader.world.jobs.get(job).and_then(|job| job.ended_at).unwrap_or_default();
    let project = batches(hub).find_map(|(batch, _)| match batch.events().find(|(index, _)| index.0 == job.0)? {
        (_, Event::JobSubmitted(e)) => Some(e.project),
        _ => None,
    });
    project.map(|project| hub.api_fact(JobDeleted { project, job, ended_at })).into_iter().collect()
}

fn batches(hub: &Hub) -> impl Iterator<Item = (EventBatch, &[u8])> {
    let mut rest = hub.leader.frames();
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let (batch, length) = codec::decode_batch(rest).expect("the frame should decode");
        Some((batch, rest.split_off(..length)?))
    })
}

/// Checks that after every batch, each job is either in the state, or in the projection of retired jobs, or deleted.
pub fn check_every_job_is_in_one_place(hub: &Hub) {
    let mut world = World::default();
    let mut projection = BTreeSet::new();
    let mut is_deleted = BTreeMap::new();
    for (batch, frame) in batches(hub) {
        for (index, event) in batch.events() {
            match event {
                Event::JobSubmitted(_) => drop(is_deleted.insert(JobId::from_event(index), false)),
                Event::JobDeleted(e) => drop(is_deleted.insert(e.job, true)),
                _ => {}
            }
        }
        world.fold(RecordedBatch::new(&batch, frame), &ADAPTERS).expect("the log should fold");
        for change in world.retired_changes() {
            match change {
                RetiredChange::Add(record) => {
                    assert!(record.job.ended.is_some(), "{} retired while it was open", record.id);
                    assert!(projection.insert(record.id), "{} retired twice", record.id);
                }
                RetiredChange::RemoveJob(job) => drop(projection.remove(job)),
                _ => {}
            }
        }
        for (job, is_deleted) in &is_deleted {
            let places = [world.jobs.get(*job).is_some(), projection.contains(job), *is_deleted];
            assert_eq!(places.iter().filter(|is_there| **is_there).count(), 1, "{job} is in {places:?}");
        }
    }
}
