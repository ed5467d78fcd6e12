//! The spec of a Python job.

use super::source::Source;
use crate::command::{self, ClientPaths, InputFile, Pattern, TaskOptions, Tasks, manifest};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, SpecFault};
use forge_event::Digest;
use forge_spec::faults::FileFault;
use serde::{Deserialize, Serialize};

/// What to call, with which items. `hub/docs/reference/jobs.md` describes the fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Spec {
    /// The interpreter's version, such as `3.11`.
    pub python: String,
    /// The packages to install. Each one passes [`is_requirement`](super::is_requirement). `None` means the agent's
    /// interpreter as it is.
    pub packages: Option<Vec<String>>,
    /// A JSON array of [`InputFile`]s.
    pub modules: Option<Digest>,
    /// The folder within `modules`, or `.`, whose changes are the outputs of each call.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub workdir: Option<String>,
    /// The folder within `modules` in which calls run if there is no `workdir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cwd: Option<String>,
    /// Whether the manifest may have placeholders, which stand for files that were not uploaded.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub placeholders: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<ClientPaths>,
    pub function: Source,
    pub items: Source,
    /// The most calls that may share a lease.
    pub batch_size: u32,
    pub objects: Vec<Digest>,
    /// The IDs of the jobs whose values the calls can read.
    pub argument_jobs: Vec<String>,
    pub outputs: Vec<String>,
    pub optional_outputs: Vec<String>,
    pub calls_per_worker: Option<u32>,
    /// Limits the reuse of Python worker processes: only calls with the same group and API key share a worker.
    pub worker_group: Option<String>,
    /// The function's name, for display.
    pub name: Option<String>,
    pub env: BTreeMap<String, String>,
    /// See [`command::variables`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env_values: Option<Digest>,
    #[serde(deserialize_with = "forge_spec::fields::integer::deserialize")]
    pub seed: u64,
    /// How the tasks run. The time limit applies to each call.
    #[serde(flatten)]
    pub options: TaskOptions,
}

impl Spec {
    /// Returns the settings that the job shares with commands, as the spec of a command without arguments.
    pub fn settings(&self) -> command::Spec {
        command::Spec {
            env: self.env.clone(),
            workdir: self.workdir.is_some(),
            placeholders: self.placeholders,
            client: self.client.clone(),
            seed: self.seed,
            options: self.options.clone(),
            outputs: self.outputs.clone(),
            optional_outputs: self.optional_outputs.clone(),
            ..Default::default()
        }
    }

    /// Returns `count` tasks whose only parameter is their item's number.
    ///
    /// # Errors
    /// If an output pattern is invalid.
    pub fn tasks(&self, count: u64) -> Result<Tasks, SpecFault> {
        Tasks::numbered(count, "item", self.settings())
    }

    /// Returns the path of the submitter's own Python interpreter, if the job runs in place (in the submitter's folder)
    /// and names one.
    pub fn own_interpreter(&self) -> Option<&str> {
        self.options.in_place.as_ref()?.python.as_deref()
    }

    /// Returns whether a call can have output files.
    pub fn has_outputs(&self) -> bool {
        self.workdir.is_some() || !self.outputs.is_empty() || !self.optional_outputs.is_empty()
    }

    /// Returns the folder within `modules` in which calls run, if the spec names one.
    pub fn folder(&self) -> Option<&str> {
        self.workdir.as_deref().or(self.cwd.as_deref())
    }

    /// Returns what the paths in `modules` start with if they are in the folder in which calls run.
    pub fn workdir_prefix(&self) -> String {
        match self.folder() {
            None | Some(".") => String::new(),
            Some(folder) => alloc::format!("{folder}/"),
        }
    }

    /// Returns the patterns of a call's output files, starting with the required ones.
    pub fn output_patterns(&self, task: u32) -> Vec<Pattern> {
        self.tasks(1).map(|tasks| tasks.output_patterns(task, Vec::new())).unwrap_or_default()
    }

    /// Returns the files of `modules`, sorted by path. Their paths are safe, and do not collide.
    ///
    /// # Errors
    /// Any error from `blobs`, or a fault in the manifest.
    pub fn module_files(&self, blobs: &dyn Blobs) -> Result<Vec<InputFile>, Fault> {
        Ok(self.read_modules(blobs)?)
    }

    pub(super) fn read_modules(&self, blobs: &dyn Blobs) -> Result<Vec<InputFile>, FileFault> {
        let Some(digest) = &self.modules else { return Ok(Vec::new()) };
        manifest::reserve(digest, blobs)?;
        manifest::sorted(manifest::read(digest, blobs)?)
    }

    /// Returns the `FORGE_SEED` of an item's call, which does not depend on the batch size.
    pub fn item_seed(&self, item: u32) -> u32 {
        command::task_seed(self.seed, item)
    }
}
