//! Looks up the earlier jobs that a submission names: its dependencies, and the output files that its spec refers to.

use super::Submitter;
use crate::budget::Meter;
use crate::handle::Hub;
use crate::records;
use crate::records::job_files::FinishedJob;
use crate::storage::blobs::View;
use forge_api::dependency::output_reference;
use forge_api::{Code, Problem};
use forge_event::{Digest, FailureCode, JobId, JobSubmitted, KeyId, ProjectId, Scope, limits};
use forge_projections::adapter::{Blobs, Fault, TreeEntry};
use forge_projections::jobs::JobState;
use forge_projections::{Adapters, FieldFault, Rejection, Remedy, World, rules};
use forge_spec::faults::{excerpt, suggestion};
use forge_tasks::command::EntryKind;
use serde_json::Value;
use std::collections::BTreeMap;

/// Maximum number of a job's files that an error lists.
const LISTED_FILES_MAX: usize = 8;
/// Size of the parts in which a file is copied.
const PART_BYTES: u64 = 1 << 20;

/// Checks the jobs that a submission depends on, and sets `is_met` for those that have already finished.
///
/// # Errors
/// 422 if a dependency is not a job of the project, or can no longer succeed.
pub fn look_up_dependencies(hub: &Hub, fact: &mut JobSubmitted) -> Result<(), Problem> {
    let ids: Vec<JobId> = fact.after.iter().map(|dependency| dependency.job).collect();
    let check = |world: &World| -> Result<(), Rejection> {
        for (position, dependency) in fact.after.iter_mut().enumerate() {
            // Clear the mark from any earlier lookup, so that the dependency is checked in full.
            dependency.is_met = false;
            rules::check_dependency(world, fact.project, position, dependency)?;
            dependency.is_met = world.jobs[dependency.job].state.is_final();
        }
        Ok(())
    };
    Ok(records::read_with(hub, &ids, check)??)
}

/// The references to one job's output files: for each path, the JSON pointers of the request's fields that refer to it.
type Paths = BTreeMap<String, Vec<String>>;

/// The `JOB:PATH` strings in a request's spec, each of which stands for the digest of an earlier job's output file.
pub struct References {
    body: Value,
    by_job: BTreeMap<JobId, Paths>,
}

impl References {
    /// Returns the references in a request, or `None` if it has none.
    pub fn find(body: &Value, adapters: &dyn Adapters) -> Option<References> {
        // In a job with tasks, a `JOB:PATH` string may be an ordinary argument. Such a job gets the files of other jobs
        // through `after` instead.
        if adapters.newest(body["kind"].as_str()?)?.tasks().is_some() {
            return None;
        }
        let mut body = body.clone();
        let mut by_job = BTreeMap::new();
        take_references(body.get_mut("spec")?, "/spec", &mut by_job);
        if by_job.is_empty() { None } else { Some(References { body, by_job }) }
    }

    /// Returns the request with a placeholder digest for each reference.
    pub fn body(&self) -> &Value {
        &self.body
    }

    /// Returns the jobs that are referred to.
    pub fn jobs(&self) -> impl Iterator<Item = JobId> {
        self.by_job.keys().copied()
    }

    /// Returns the request's spec with the digests of the files.
    ///
    /// # Errors
    /// 422 if a file does not exist, or 403 if it has to be copied and the key may not upload blobs.
    pub async fn resolve(self, submitter: &Submitter<'_>, project: ProjectId) -> Result<Value, Problem> {
        let References { mut body, by_job } = self;
        let hub = submitter.requester.hub.clone();
        let uploader = if submitter.may_upload { Some(submitter.requester.key) } else { None };
        let resolve_all = move |view: View<'_>, meter: &Meter| {
            let blobs = meter.watch(&view);
            let resolver = Resolver { hub: &hub, project, view: &view, blobs: &blobs, uploader };
            let mut digests = Vec::new();
            for (job, paths) in &by_job {
                resolver.resolve(*job, paths, &mut digests)?;
            }
            Ok(digests)
        };
        for (pointer, digest) in submitter.requester.run_with_blobs(project, None, resolve_all).await? {
            *body.pointer_mut(&pointer).expect("the reference was found there") = digest.to_string().into();
        }
        Ok(body["spec"].take())
    }
}

/// Collects the `JOB:PATH` strings in `value`, which is at the JSON pointer `pointer`, and leaves placeholders.
fn take_references(value: &mut Value, pointer: &str, found: &mut BTreeMap<JobId, Paths>) {
    let pointer_to = |key: &str| format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1"));
    match value {
        Value::String(text) => {
            if let Some((job, path)) = output_reference(text) {
                found.entry(job).or_default().entry(path.into()).or_default().push(pointer.into());
                *text = Digest::of(text.as_bytes()).to_string();
            }
        }
        // Skip overlong JSON pointers: no valid spec has them, and each reference would store a copy.
        _ if pointer.len() > limits::NAME_BYTES_MAX => {}
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                take_references(item, &pointer_to(&index.to_string()), found);
            }
        }
        Value::Object(fields) => {
            for (key, item) in fields.iter_mut().filter(|(key, _)| key.len() <= limits::NAME_BYTES_MAX) {
                take_references(item, &pointer_to(key), found);
            }
        }
        _ => {}
    }
}

/// Reports an error in one field of the request.
pub fn invalid(pointer: &str, code: &str, detail: String, fix: Option<String>) -> Problem {
    Problem::fields(vec![FieldFault { pointer: pointer.into(), code: code.into(), detail, fix }])
}

/// Turns references into digests. All methods block.
struct Resolver<'a> {
    hub: &'a Hub,
    project: ProjectId,
    view: &'a View<'a>,
    blobs: &'a dyn Blobs,
    /// The request's key, if it may upload blobs.
    uploader: Option<KeyId>,
}

impl Resolver<'_> {
    /// Looks up the referenced output files of one job, and appends each field's pointer and digest to `digests`.
    fn resolve(&self, id: JobId, references: &Paths, digests: &mut Vec<(String, Digest)>) -> Result<(), Problem> {
        // Errors about the job as a whole are reported on the first field that refers to it.
        let first_pointer = references.values().flatten().next().map_or("/spec", String::as_str);
        let job = self.succeeded_job(id, first_pointer)?;
        let mut referenced_files = BTreeMap::new();
        // The examples and the count serve only to suggest a fix if a path is not found.
        let mut example_paths = Vec::new();
        let mut file_count = 0;
        let mut visit = |file: TreeEntry| {
            if !matches!(file.kind, EntryKind::File { .. }) {
                return Ok(());
            }
            file_count += 1;
            if file_count <= LISTED_FILES_MAX {
                example_paths.push(file.path.clone());
            }
            if references.contains_key(&file.path)
                && let Some(duplicate) = referenced_files.insert(file.path.clone(), file)
            {
                return Err(Fault::new(
                    FailureCode::PathCollision,
                    format!("several tasks of {id} wrote `{}`", duplicate.path),
                ));
            }
            Ok(())
        };
        job.visit_files(self.hub, self.blobs, &mut visit).map_err(|fault| failure(first_pointer, fault))?;

        for (path, pointers) in references {
            let Some(file) = referenced_files.get(path) else {
                let fix = match file_count {
                    0 => format!("{id} has no output files at all; name another job"),
                    1..=LISTED_FILES_MAX => {
                        suggestion(path, &example_paths.iter().map(String::as_str).collect::<Vec<_>>())
                    }
                    _ => format!(
                        "use a path such as `{}`, as it appears in the downloaded outputs of {id}",
                        example_paths[0]
                    ),
                };
                let detail = format!("{id} has no output file `{}`", excerpt(path));
                return Err(invalid(&pointers[0], Code::BlobMissing.name(), detail, Some(fix)));
            };
            let digest = self.blob_of(file, &pointers[0])?;
            digests.extend(pointers.iter().map(|pointer| (pointer.clone(), digest)));
        }
        Ok(())
    }

    /// Reads the job that the field at `pointer` refers to, and rejects the field unless that job has succeeded.
    fn succeeded_job(&self, id: JobId, pointer: &str) -> Result<FinishedJob, Problem> {
        let state = |world: &World| match world.jobs.get(id) {
            Some(job) if job.project() == self.project => {
                rules::require_ordinary(id, job, "use the job's files").map(|()| Some(job.state))
            }
            _ => Ok(None),
        };
        let reject = |code, detail, remedy: Remedy| Err(invalid(pointer, code, detail, None).with_remedies([remedy]));
        match records::read_with(self.hub, &[id], state)?? {
            Some(JobState::Succeeded) => {
                if let Some(job) = FinishedJob::read(self.hub, id).map_err(|fault| failure(pointer, fault))? {
                    return Ok(job);
                }
            }
            Some(state) if state.is_final() => {
                let remedy = Remedy::ReplaceDependency(id, None);
                return reject("dependency_failed", format!("{id} {}", state.outcome()), remedy);
            }
            Some(_) => {
                let detail = format!(
                    "{id} has not finished, and its output files must exist before a job that uses them is submitted"
                );
                return reject("not_finished", detail, Remedy::WaitFor(id));
            }
            None => {}
        }
        // The job is not in this project, or was deleted between the two reads.
        reject("unknown_job", format!("job {id} does not exist in this project"), Remedy::FindJob)
    }

    /// Returns the digest of a blob with exactly this file's contents. A task's output is first copied into a new
    /// upload.
    fn blob_of(&self, file: &TreeEntry, pointer: &str) -> Result<Digest, Problem> {
        let path = &file.path;
        let file = file.stored().copied().unwrap_or_default();
        let size =
            self.hub.read(|world| world.tenants.blobs().visible(self.project, &file.digest).map(|blob| blob.bytes));
        // A file that fills a whole visible blob needs no copy.
        if file.offset == 0 && size == Some(file.bytes) {
            return Ok(file.digest);
        }
        let Some(key) = self.uploader else {
            let detail =
                format!("`{path}` has to be copied to a blob of its own, which requires scope blobs on the API key");
            return Err(Problem::new(Code::Forbidden, detail).with("missing_scope", Scope::Blobs.name()));
        };
        let mut parts = (0..file.bytes).step_by(PART_BYTES as usize).map(|start| {
            let mut part = vec![0; (file.bytes - start).min(PART_BYTES) as usize];
            self.blobs.read(&file.digest, file.offset + start, &mut part).map(|()| part)
        });
        self.view.upload(key, Some(path), &mut parts).map_err(|fault| failure(pointer, fault))
    }
}

/// Converts an error reading or storing a file to a problem. `pointer` is the request's field that refers to the file.
pub fn failure(pointer: &str, Fault { code, detail, .. }: Fault) -> Problem {
    match code {
        FailureCode::PathCollision => invalid(pointer, code.name(), detail, None),
        FailureCode::BlobQuotaExceeded => Problem::new(Code::QuotaExceeded, detail),
        _ => Problem::new(Code::BlobStoreUnavailable, detail),
    }
}
