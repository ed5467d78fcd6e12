//! What holds each of the project's blobs, computed from events without the hub's index.

use forge_event::{Digest, Event, EventIndex, JobCancelled, JobFailed, JobId, JobSucceeded};
use forge_projections::World;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Holds {
    sizes: BTreeMap<Digest, u64>,
    uploads: BTreeSet<Digest>,
    /// The blobs that were uploaded implicitly, and how many of those uploads still wait for their job.
    implicit: BTreeMap<Digest, u32>,
    /// The inputs of each unfinished job and what it has written, and whether it has named them as outputs.
    unfinished: BTreeMap<(JobId, Digest), bool>,
    /// The outputs of the jobs that have succeeded, and the implicit uploads of all that have ended.
    outputs: BTreeSet<(JobId, Digest)>,
    /// The jobs with tasks, which keep what they have written however they end.
    with_tasks: BTreeSet<JobId>,
    /// Every pack that has been recorded, with its job and size. They count as the blobs of tasks, and not as any of the above.
    packs: Vec<(JobId, Digest, u64)>,
}

impl Holds {
    pub fn apply(&mut self, index: EventIndex, event: &Event) {
        match event {
            Event::BlobRecorded(e) if e.is_pack => self.packs.extend(e.job.map(|job| (job, e.digest, e.bytes))),
            Event::BlobRecorded(e) => {
                self.sizes.insert(e.digest, e.bytes);
                match e.job {
                    Some(job) => *self.unfinished.entry((job, e.digest)).or_default() |= e.name.is_some(),
                    None if e.is_implicit => *self.implicit.entry(e.digest).or_default() += 1,
                    None => drop(self.uploads.insert(e.digest)),
                }
            }
            Event::BlobDeleted(e) => {
                self.uploads.remove(&e.digest);
                self.implicit.remove(&e.digest);
            }
            Event::JobSubmitted(e) => {
                if forge_tasks::has_tasks(&e.kind) {
                    self.with_tasks.insert(JobId::from_event(index));
                }
                self.use_inputs(JobId::from_event(index), &e.inputs);
            }
            Event::TasksAdded(e) => self.use_inputs(e.job, &e.inputs),
            Event::JobSucceeded(JobSucceeded { job, .. })
            | Event::JobFailed(JobFailed { job, .. })
            | Event::JobCancelled(JobCancelled { job, .. }) => {
                for (hold, is_output) in self.unfinished.extract_if(.., |(holder, _), _| holder == job) {
                    if (is_output && matches!(event, Event::JobSucceeded(_)))
                        || self.implicit.contains_key(&hold.1)
                        || self.with_tasks.contains(job)
                    {
                        self.outputs.insert(hold);
                    }
                }
            }
            Event::JobDeleted(e) => {
                self.outputs.retain(|(holder, _)| *holder != e.job);
                let held = self.sizes();
                self.implicit.retain(|digest, _| held.contains_key(digest));
            }
            _ => {}
        }
    }

    fn use_inputs(&mut self, job: JobId, inputs: &[Digest]) {
        for digest in inputs {
            self.implicit.entry(*digest).and_modify(|waiting| *waiting = waiting.saturating_sub(1));
            self.unfinished.entry((job, *digest)).or_default();
        }
    }

    /// Returns the digest and size of each pack that has not been deleted with its job.
    pub fn packs<'a>(&'a self, world: &'a World) -> impl Iterator<Item = (Digest, u64)> + 'a {
        let kept = self.packs.iter().filter(|(job, ..)| world.tenants.blobs().of_tasks().project(*job).is_some());
        kept.map(|(_, digest, bytes)| (*digest, *bytes))
    }

    pub fn of_unfinished_jobs(&self) -> impl Iterator<Item = (JobId, Digest)> {
        self.unfinished.keys().copied()
    }

    /// Returns the size of every blob that is held, which is 0 if it was never recorded.
    pub fn sizes(&self) -> BTreeMap<Digest, u64> {
        let held = self.unfinished.keys().chain(&self.outputs).map(|(_, digest)| digest).chain(&self.uploads);
        let unclaimed = self.implicit.iter().filter(|(_, waiting)| **waiting > 0).map(|(digest, _)| digest);
        held.chain(unclaimed).map(|digest| (*digest, self.sizes.get(digest).copied().unwrap_or(0))).collect()
    }
}
