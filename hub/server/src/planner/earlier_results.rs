//! Recognises the results of earlier runs among a job's inputs, so that they do not count as changes for reuse.

use super::effect::Context;
use crate::records::job_files::FinishedJob;
use crate::records::tasks::StoredTasks;
use forge_event::{Digest, JobId};
use forge_projections::adapter::{Fault, MemoryCause};
use forge_tasks::command::{ClientPaths, InputFile, Spec, TreeEntry, manifest, tree_digest};
use std::collections::BTreeSet;

/// Maximum number of runs that are searched. A file that an older one has created counts as the user's.
const RUNS_MAX: usize = 256;
/// Memory is reserved for this many versions at a time.
const VERSIONS_PER_STEP: usize = 1 << 16;
const VERSION_BYTES: usize = 128;
const FILES: MemoryCause = MemoryCause { pointer: "/after", fix: "list the results in a `.forgeignore`" };

/// The files of a job, of the job that it has reused, and so on. Each job is read only once it is needed.
#[derive(Default)]
pub(super) struct EarlierResults {
    next_job: Option<JobId>,
    run_count: usize,
    /// The command of the newest run. What another command has written is an input like any other.
    argv: Option<Vec<String>>,
    /// The digests of the paths that a run has written without having been sent them.
    created: BTreeSet<Digest>,
    /// The [`tree_digest`] of each version that a run has written.
    versions: BTreeSet<Digest>,
}

impl EarlierResults {
    pub fn starting_at(job: JobId) -> EarlierResults {
        EarlierResults { next_job: Some(job), ..EarlierResults::default() }
    }

    /// Returns whether one of the runs has created this file, and one has written this version of it.
    pub fn contains(&mut self, context: Context<'_>, stored: StoredTasks<'_>, file: &TreeEntry) -> Result<bool, Fault> {
        let path = Digest::of(file.path.as_bytes());
        let version = tree_digest([file]);
        while !(self.created.contains(&path) && self.versions.contains(&version)) {
            match self.next_job.take() {
                Some(job) if self.run_count < RUNS_MAX => self.add_run(context, stored, job)?,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn add_run(&mut self, context: Context<'_>, stored: StoredTasks<'_>, id: JobId) -> Result<(), Fault> {
        let Some(run) = FinishedJob::read(context.hub, id)? else { return Ok(()) };
        let Ok(spec) = serde_json::from_slice::<Spec>(&run.job.submitted.spec) else { return Ok(()) };
        if *self.argv.get_or_insert_with(|| spec.argv.clone()) != spec.argv {
            return Ok(());
        }
        self.run_count += 1;
        self.next_job = run.job.reused_dependency().map(|(job, _)| job);
        if !spec.has_outputs() {
            return Ok(());
        }
        let sent = spec.inputs.map(|digest| manifest::load(&digest, context.blobs)).transpose()?.unwrap_or_default();
        let save_folder = spec.client.as_ref().and_then(ClientPaths::save_folder);
        run.visit_saved_files(stored, context.blobs, &mut |mut file| {
            if let Some(folder) = save_folder {
                file.path = format!("{folder}/{}", file.path);
            }
            if sent.binary_search_by_key(&file.path(), InputFile::path).is_err() {
                self.created.insert(Digest::of(file.path.as_bytes()));
            }
            if self.versions.insert(tree_digest([&file])) && self.versions.len().is_multiple_of(VERSIONS_PER_STEP) {
                context.meter.hold((VERSIONS_PER_STEP * VERSION_BYTES) as u64, FILES)?;
            }
            Ok(())
        })
    }
}
