//! Decides which blobs a client may use as a job's inputs, and validates their contents.
//!
//! The same rule applies to the spec and to its manifest of input files. A client may use the blobs that are visible to
//! its project. When it adds tasks to a job, it may also use the blobs that this job keeps. A private blob belongs to
//! neither group: only its owner may use it, and only as an input that the adapter does not need to read.

use crate::budget::Meter;
use crate::handle::Hub;
use crate::requester::Requester;
use crate::storage::blobs::{Owner, View};
use forge_api::{Code, Problem};
use forge_event::limits::INPUT_PATH_BYTES_MAX;
use forge_event::{Digest, FailureCode, JobId, JobSubmitted, ProjectId, UserId};
use forge_projections::adapter::{Adapter, Blobs, Fault, JobProgress, LaterStage, Plan, SpecFault};
use forge_projections::{FieldFault, rules};
use forge_tasks::command::manifest;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// How many leading bytes are kept in memory of each blob that is written during validation or a dry run. Planning
/// reads back only the headers of the arrays that it has converted, so this is enough.
const PREVIEW_BYTES_MAX: usize = 4096;

/// A submission whose inputs have passed all checks.
pub struct Validated {
    pub adapter: &'static dyn Adapter,
    pub fact: JobSubmitted,
    /// The blobs that the spec's manifest refers to.
    pub listed: BTreeSet<Digest>,
    /// The number of tasks. `None` if this kind of job has no tasks, or if they need files that do not exist yet.
    pub task_count: Option<u64>,
}

/// Validates a submission's inputs, and fills in its [`JobSubmitted::input_paths`].
///
/// # Errors
/// 422 with every error, each pointing at the field that refers to the blob.
pub async fn validate(
    requester: &Requester,
    adapter: &'static dyn Adapter,
    fact: JobSubmitted,
    open_job: Option<JobId>,
) -> Result<Validated, Problem> {
    if fact.inputs.is_empty() && adapter.tasks().is_none() {
        return Ok(Validated { adapter, fact, listed: BTreeSet::new(), task_count: None });
    }
    let hub = requester.hub.clone();
    let project = fact.project;
    let user = requester.user;
    let has_bucket = requester.blobs.bucket().is_some();
    let work = move |view: View<'_>, meter: &Meter| {
        let blobs = DraftBlobs { open_job, ..DraftBlobs::new(&hub, project, &view, PREVIEW_BYTES_MAX) };
        rules::check_inputs(&fact, |digest| blobs.may_name(digest) || blobs.is_private_to(user, digest))?;
        check_contents(adapter, fact.clone(), &meter.watch(&blobs)).map_err(|faults| problem_of(faults, has_bucket))
    };
    requester.run_with_blobs(project, None, work).await
}

fn check_contents(
    adapter: &'static dyn Adapter,
    mut fact: JobSubmitted,
    blobs: &dyn Blobs,
) -> Result<Validated, Vec<SpecFault>> {
    let Some(tasks) = adapter.tasks() else {
        adapter.check_inputs(&fact.spec, blobs)?;
        return Ok(Validated { adapter, fact, listed: BTreeSet::new(), task_count: None });
    };
    let task_count = match tasks.check_tasks(&fact.spec, blobs) {
        Ok(count) => Some(count),
        Err(mut faults) => {
            // The files that dependencies provide become known only when the job is planned.
            if fact.after.iter().any(|dependency| dependency.folder.is_some()) {
                faults.retain(|fault| fault.code != FailureCode::InputMissing);
            }
            if !faults.is_empty() {
                return Err(faults);
            }
            None
        }
    };
    let files = match adapter.manifest(&fact.spec) {
        Some(digest) => manifest::load(&digest, blobs).map_err(|fault| in_spec(adapter, fault))?,
        None => Vec::new(),
    };
    let listed = files.iter().filter_map(|file| file.entry.stored()).map(|slice| slice.digest).collect();
    fact.input_paths = shallowest(files.into_iter().map(|file| file.entry.path).collect());
    Ok(Validated { adapter, fact, listed, task_count })
}

/// Keeps as many input paths as fit into the size limit of a submission. Paths with the fewest directory levels come
/// first, since users are likely to have typed those.
fn shallowest(mut paths: Vec<String>) -> Vec<String> {
    paths.sort_by_cached_key(|path| path.matches('/').count());
    let mut bytes = 0;
    paths.retain(|path| {
        bytes += path.len();
        bytes <= INPUT_PATH_BYTES_MAX
    });
    paths.shrink_to_fit();
    paths
}

/// Plans a submission's first stage with the same code as for a submitted job, but stores nothing.
///
/// # Errors
/// 422 if the inputs are invalid.
pub async fn preview_plan(requester: &Requester, validated: &Validated) -> Result<Plan, Problem> {
    let adapter = validated.adapter;
    let spec = validated.fact.spec.clone();
    let hints = requester.hub.read(|world| world.plan_hints(&validated.fact, adapter));
    preview(requester, validated, move |blobs| adapter.plan(&JobProgress::new(&spec), hints, blobs)).await
}

/// Estimates the stages that follow the `first` of a submission.
///
/// # Errors
/// If an input cannot be read.
pub async fn preview_later_stages(
    requester: &Requester,
    validated: &Validated,
    first: &Plan,
) -> Result<Vec<LaterStage>, Problem> {
    let Some(reducer) = validated.adapter.reducer().filter(|_| !first.last) else { return Ok(Vec::new()) };
    let spec = validated.fact.spec.clone();
    let first = first.body.clone();
    preview(requester, validated, move |blobs| reducer.later_stages(&spec, &first, blobs)).await
}

/// Runs an adapter's work on the inputs of a submission, without storing anything.
async fn preview<T: Send + 'static>(
    requester: &Requester,
    validated: &Validated,
    work: impl Fn(&dyn Blobs) -> Result<T, Fault> + Clone + Send + Sync + 'static,
) -> Result<T, Problem> {
    let hub = requester.hub.clone();
    let adapter = validated.adapter;
    let project = validated.fact.project;
    let has_bucket = requester.blobs.bucket().is_some();
    let work = move |view: View<'_>, meter: &Meter| {
        let blobs = DraftBlobs::new(&hub, project, &view, PREVIEW_BYTES_MAX);
        work(&meter.watch(&blobs)).map_err(|fault| problem_of(in_spec(adapter, fault), has_bucket))
    };
    requester.run_with_blobs(project, None, work).await
}

/// Reports an adapter's fault as an error in the spec as a whole.
fn in_spec(adapter: &dyn Adapter, Fault { code, detail, .. }: Fault) -> Vec<SpecFault> {
    let fix = Some(adapter.advice(code).into());
    vec![SpecFault { pointer: "/spec".into(), code, detail, fix }]
}

/// Converts validation errors to an API error. If a blob could not be read from the object store, reports that the
/// store is unavailable. Otherwise, reports invalid fields in the request.
fn problem_of(faults: Vec<SpecFault>, has_bucket: bool) -> Problem {
    if has_bucket && let Some(fault) = faults.iter().find(|fault| fault.code == FailureCode::BlobUnreadable) {
        return Problem::new(Code::BlobStoreUnavailable, fault.detail.as_str());
    }
    invalid_fields(faults)
}

/// Reports an adapter's faults as errors in the request.
pub fn invalid_fields(faults: Vec<SpecFault>) -> Problem {
    Problem::fields(faults.into_iter().map(FieldFault::from).collect())
}

/// The blobs that an adapter can read while it validates or plans work that is not committed yet. These are the blobs
/// that the client may use as inputs, and the first bytes of the blobs that the adapter itself has written. Nothing is
/// stored.
pub struct DraftBlobs<'b> {
    hub: &'b Hub,
    project: ProjectId,
    open_job: Option<JobId>,
    /// A view that belongs to no job, and so only hashes the blobs that are written instead of storing them.
    view: &'b View<'b>,
    kept_bytes_max: usize,
    /// The size and the first bytes of each blob that has been written.
    pub written: RefCell<BTreeMap<Digest, (u64, Vec<u8>)>>,
}

impl<'b> DraftBlobs<'b> {
    /// Returns the blobs for a new job. Up to `kept_bytes_max` of each written blob are kept.
    pub fn new(hub: &'b Hub, project: ProjectId, view: &'b View<'b>, kept_bytes_max: usize) -> DraftBlobs<'b> {
        DraftBlobs { hub, project, open_job: None, view, kept_bytes_max, written: RefCell::default() }
    }

    fn may_name(&self, digest: &Digest) -> bool {
        let is_kept_by = |job| self.view.bytes_for(Owner::KeptBy(self.project, job), digest).is_ok();
        self.hub.read(|world| world.tenants.blobs().visible(self.project, digest).is_some())
            || self.open_job.is_some_and(is_kept_by)
    }

    /// Returns whether a blob is a private upload of `user`, or a private blob of the job to which `user` is adding
    /// tasks.
    fn is_private_to(&self, user: Option<UserId>, digest: &Digest) -> bool {
        if let Some(blob) = self.hub.read(|world| world.tenants.blobs().get(self.project, digest).cloned()) {
            return blob.is_private_to(user);
        }
        let Some(job) = self.open_job else { return false };
        let owner = self.hub.read(|world| world.tenants.user_of(world.jobs.get(job)?.by.key));
        owner == user && self.view.bytes_for(Owner::PrivateTo(job), digest).is_ok()
    }
}

impl Blobs for DraftBlobs<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        if let Some((bytes, _)) = self.written.borrow().get(digest) {
            return Ok(*bytes);
        }
        if !self.may_name(digest) {
            return Err(Fault::new(FailureCode::BlobMissing, format!("the project has no blob {digest}")));
        }
        // Report a lost blob now, while the client can still upload it again. Otherwise its job would fail later.
        self.view.check_not_lost(digest)?;
        self.view.bytes(digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let written = self.written.borrow();
        match written.get(digest).and_then(|(_, kept)| kept.get(first as usize..)?.get(..buffer.len())) {
            Some(part) => buffer.copy_from_slice(part),
            None => self.view.read(digest, first, buffer)?,
        }
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let mut kept = Vec::new();
        let (digest, bytes) = self.view.put(&mut parts.inspect(|part| {
            let room = self.kept_bytes_max - kept.len();
            kept.extend(part.iter().flatten().take(room).copied());
        }))?;
        self.written.borrow_mut().insert(digest, (bytes, kept));
        Ok((digest, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_folder_does_not_displace_the_script_next_to_it() {
        let data = (0..1000).map(|number| format!("data/{number:04}.csv"));
        let kept = shallowest(data.chain(["train.py".into()]).collect());
        assert_eq!(kept[..2], ["train.py", "data/0000.csv"]);
        assert_eq!(kept.len(), 315);
    }
}
