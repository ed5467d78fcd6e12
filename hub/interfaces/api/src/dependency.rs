//! Dependencies between jobs, and references to the output files of earlier jobs.

use crate::fields::formats::{self, format, valid};
use crate::fields::{Request, request};
use forge_contract::FieldFault;
use forge_contract::adapter::Adapter;
use forge_contract::limits::is_dependency_folder;
use forge_event::limits::{DEPENDENCIES_MAX, NAME_BYTES_MAX};
use forge_event::{Dependency, FailureCode, JobId, JobSubmitted, Reuse};
use forge_spec::faults::Faults;
use forge_spec::fields::{self, Type};
use forge_tasks::command::{Spec, comparison};
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

request! {
    /// An earlier job of the same project that has to finish first.
    pub struct DependencyRequest {
        /// The ID of the earlier job. That job may still be active, or may have succeeded at any time in the past.
        job: String = required(formats::id::<JobId>("a job ID", "j1842")),
        /// The folder in which the new job's command finds the earlier job's output files. Defaults to the earlier
        /// job's ID. With an empty string, the new job gets no files.
        folder: Option<String> = optional(folder()),
        /// Start the new job even if the earlier job fails or is cancelled. The new job then gets the output files of
        /// the tasks that succeeded.
        accepts_failure: Option<bool> = optional(Type::Boolean),
        /// Run only the tasks whose command, inputs or environment differ from those in the earlier job, and reuse that
        /// job's results for the other tasks. This works only for commands, and can be set on only one dependency.
        reuse: Option<bool> = optional(Type::Boolean),
        /// Assume that the data which the tasks read from volumes and the network has not changed, which the hub cannot
        /// check. Required for `reuse` if the tasks use a volume or the network.
        assume_unchanged: Option<bool> = optional(Type::Boolean),
    }
}

/// The type of a request's `after` field.
pub(crate) fn list() -> Type {
    fields::list(DependencyRequest::describe(), 0..=DEPENDENCIES_MAX)
}

fn folder() -> Type {
    let expected = "a relative path of up to 255 bytes without `..`, or `.`, or an empty string";
    format(expected, "fits", json!({"maxLength": NAME_BYTES_MAX}), |text| text.is_empty() || is_dependency_folder(text))
}

impl DependencyRequest {
    /// Converts a validated entry of `after` to the dependency that is stored with a job of `adapter`'s kind. Whether
    /// the earlier job exists or has finished is not checked here.
    pub(crate) fn into_dependency(self, adapter: &dyn Adapter) -> Dependency {
        // The folder defaults to the dependency's ID. An empty name asks for no folder.
        let mut folder = self.folder;
        if folder.is_none() && adapter.tasks().is_some_and(|tasks| tasks.accepts_files()) {
            folder = Some(self.job.clone());
        }
        let reuse = if self.assume_unchanged == Some(true) { Reuse::AssumedUnchanged } else { Reuse::Unchanged };
        Dependency {
            job: valid(&self.job),
            folder: folder.filter(|folder| !folder.is_empty()),
            accepts_failure: self.accepts_failure == Some(true),
            resumes: false,
            is_met: false,
            reuse: if self.reuse == Some(true) { Some(reuse) } else { None },
        }
    }
}

impl From<&Dependency> for DependencyRequest {
    fn from(dependency: &Dependency) -> DependencyRequest {
        // Flags that are not set are omitted.
        let flag = |is_set: bool| if is_set { Some(true) } else { None };
        // "No folder" is sent as an empty name, because an omitted folder would get the default.
        let folder = Some(dependency.folder.clone().unwrap_or_default());
        DependencyRequest {
            job: dependency.job.to_string(),
            folder,
            accepts_failure: flag(dependency.accepts_failure),
            reuse: flag(is_compared(dependency)),
            assume_unchanged: flag(dependency.reuse == Some(Reuse::AssumedUnchanged)),
        }
    }
}

/// A job that has to finish before another one starts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct JobDependency {
    #[schema(example = "j1800")]
    pub job: String,
    /// The folder in which the dependent job finds this one's output files. Null if it gets none.
    #[schema(example = "fits")]
    pub folder: Option<String>,
    /// Whether the dependent job also starts if this one fails or is cancelled. Absent if not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub accepts_failure: bool,
    /// Whether the dependent job reuses results of this job, as with `reuse` or a retry with `failed_only`. Absent if
    /// not.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub reuse: bool,
    /// The properties of a task that must match for its result to be reused. Absent unless the request had `reuse`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compared: Vec<String>,
    /// What the hub could not compare, and so may have changed unnoticed since the reused tasks ran. Absent unless the
    /// request had `reuse`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_compared: Vec<String>,
}

impl JobDependency {
    /// Describes one of the dependencies of `job`.
    pub fn new(dependency: &Dependency, job: &JobSubmitted) -> JobDependency {
        let spec = compared_spec(dependency, job);
        JobDependency {
            job: dependency.job.to_string(),
            folder: dependency.folder.clone(),
            accepts_failure: dependency.accepts_failure,
            reuse: dependency.reuse.is_some(),
            compared: spec.as_ref().map(comparison::compared).unwrap_or_default(),
            not_compared: spec.as_ref().map(comparison::not_compared).unwrap_or_default(),
        }
    }

    /// Returns the lines `compared: …` and `not compared: …`, which tell the user what the hub checked before it reused
    /// this job's results. Empty if `reuse` was not requested.
    pub fn comparison_lines(&self) -> Vec<String> {
        let lists = [("compared", &self.compared), ("not compared", &self.not_compared)];
        let filled = lists.into_iter().filter(|(_, names)| !names.is_empty());
        filled.map(|(label, names)| format!("{label}: {}", names.join(", "))).collect()
    }
}

/// Returns whether the job reuses this dependency's results for the tasks that have not changed.
fn is_compared(dependency: &Dependency) -> bool {
    matches!(dependency.reuse, Some(Reuse::Unchanged | Reuse::AssumedUnchanged))
}

/// Returns the command spec of `job` if that job reuses the results of `dependency` for its unchanged tasks, and
/// otherwise `None`.
fn compared_spec(dependency: &Dependency, job: &JobSubmitted) -> Option<Spec> {
    if !is_compared(dependency) {
        return None;
    }
    serde_json::from_slice(&job.spec).ok()
}

/// Rejects the reuse of results that depend on a volume or the network, unless these are assumed unchanged.
pub(crate) fn check_reuse(job: &JobSubmitted) -> Result<(), Vec<FieldFault>> {
    let mut faults = Faults::default();
    if let Some(position) = job.after.iter().position(|dependency| dependency.reuse == Some(Reuse::Unchanged))
        && let Some(spec) = compared_spec(&job.after[position], job)
        && let sources = comparison::outside_data(&spec.options)
        && !sources.is_empty()
    {
        let earlier = job.after[position].job;
        let detail =
            format!("required to reuse {earlier}, because changes to {} cannot be detected", sources.join(" and "));
        let fix =
            "add it if the data that the tasks read there is still the same; otherwise, run all tasks without reuse";
        faults.add(format!("/after/{position}/assume_unchanged"), FailureCode::MissingField, detail, fix);
    }
    crate::fields::finish(faults, Some(()))
}

/// Splits a reference to an output file into the job and the file's path, or returns `None` if `text` is not one.
///
/// # Examples
/// ```
/// use forge_api::dependency::output_reference;
///
/// assert_eq!(output_reference("j12:C.npy"), Some((forge_event::JobId(12), "C.npy")));
/// assert_eq!(output_reference("blake3:41c7"), None);
/// ```
pub fn output_reference(text: &str) -> Option<(JobId, &str)> {
    let (job, path) = text.split_once(':')?;
    Some((job.parse().ok()?, path))
}
