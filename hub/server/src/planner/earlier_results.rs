//! Recognises the results of earlier runs among a job's inputs, so that they do not count as changes for reuse.

use super::effect::Context;
use crate::records::job_files::FinishedJob;
use crate::records::tasks::StoredTasks;
use forge_event::{Digest, JobId};
use forge_projections::adapter::{Fault, MemoryCause};
use forge_tasks::command::{ClientPaths, InputFile, Spec, TreeEntry, manifest, tree_digest};
use std::collections::BTreeSet;

/// Maximum number of earlier jobs whose output files are searched. A file that an even older job has created counts as
/// an ordinary input, so a change to it prevents the reuse of results.
const RUNS_MAX: usize = 256;
/// Memory for the set of known file versions is reserved in steps of this many entries.
const VERSIONS_PER_STEP: usize = 1 << 16;
const VERSION_BYTES: usize = 128;
const FILES: MemoryCause = MemoryCause {
    pointer: "/after",
    fix: "list the output files of earlier runs in a `.forgeignore`, so that they are not sent as inputs",
};

/// The output files of an earlier job, of the job whose results that job has reused, and so on. If a user saves these
/// files and submits the folder again, they are not treated as changed inputs. Each job is read only once it is needed.
#[derive(Default)]
pub(super) struct EarlierResults {
    next_job: Option<JobId>,
    run_count: usize,
    /// The command line of the newest of the earlier jobs. The search stops at a job with another command line, whose
    /// output files count as ordinary inputs.
    argv: Option<Vec<String>>,
    /// The digests of the paths that one of the earlier jobs has created, that is, written without having them as
    /// inputs.
    created: BTreeSet<Digest>,
    /// The [`tree_digest`] of each version of a file that one of the earlier jobs has written.
    versions: BTreeSet<Digest>,
}

impl EarlierResults {
    pub fn starting_at(job: JobId) -> EarlierResults {
        EarlierResults { next_job: Some(job), ..EarlierResults::default() }
    }

    /// Returns whether an input file is an output of the earlier jobs: one of them has created its path, and one of
    /// them has written exactly this content.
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
