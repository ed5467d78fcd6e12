//! What holds each of the project's blobs, computed from events without the hub's index.

use forge_event::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Holds {
    sizes: BTreeMap<Digest, u64>,
    uploads: BTreeSet<Digest>,
    /// The inputs of each open job and what it has written, and whether it has named them as outputs.
    open: BTreeMap<(JobId, Digest), bool>,
    /// The outputs of the jobs that have succeeded.
    outputs: BTreeSet<(JobId, Digest)>,
}

impl Holds {
    pub fn apply(&mut self, index: EventIndex, event: &Event) {
        match event {
            Event::BlobRecorded(e) => {
                self.sizes.insert(e.digest, e.bytes);
                match e.job {
                    Some(job) => *self.open.entry((job, e.digest)).or_default() |= e.name.is_some(),
                    None => drop(self.uploads.insert(e.digest)),
                }
            }
            Event::BlobDeleted(e) => drop(self.uploads.remove(&e.digest)),
            Event::JobSubmitted(e) => {
                self.open.extend(e.inputs.iter().map(|digest| ((JobId::from_event(index), *digest), false)));
            }
            Event::JobSucceeded(e) => {
                let held = self.open.extract_if(.., |(job, _), _| *job == e.job);
                self.outputs.extend(held.filter(|(_, is_output)| *is_output).map(|(hold, _)| hold));
            }
            Event::JobFailed(JobFailed { job, .. }) | Event::JobCancelled(JobCancelled { job, .. }) => {
                self.open.retain(|(holder, _), _| holder != job);
            }
            Event::JobDeleted(e) => self.outputs.retain(|(holder, _)| *holder != e.job),
            _ => {}
        }
    }

    pub fn of_open_jobs(&self) -> impl Iterator<Item = (JobId, Digest)> {
        self.open.keys().copied()
    }

    /// Returns the size of every blob that is held, which is 0 if it was never recorded.
    pub fn sizes(&self) -> BTreeMap<Digest, u64> {
        let held = self.open.keys().chain(&self.outputs).map(|(_, digest)| digest).chain(&self.uploads);
        held.map(|digest| (*digest, self.sizes.get(digest).copied().unwrap_or(0))).collect()
    }
}
