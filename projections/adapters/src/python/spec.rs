//! The spec of a Python job.

use super::source::Source;
use crate::command::{self, InputFile, TIME_LIMIT_MAX, duration, manifest};
use crate::faults::FileFault;
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Digest, DurationMs};
use forge_projections::adapter::{Blobs, Fault};
use serde::{Deserialize, Serialize};

/// What to call, with which items. `hub/docs/reference/jobs.md` describes the fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Spec {
    /// The interpreter's version, such as `3.11`.
    pub python: String,
    /// Each one passes [`is_requirement`](super::is_requirement). `None` means the agent's interpreter as it is.
    pub packages: Option<Vec<String>>,
    /// A JSON array of [`InputFile`]s.
    pub modules: Option<Digest>,
    pub function: Source,
    pub items: Source,
    /// The number of items in each task, of which the last may have fewer.
    pub batch_size: u32,
    pub objects: Vec<Digest>,
    /// The function's name, for display.
    pub name: Option<String>,
    pub env: BTreeMap<String, String>,
    /// The limit of each call. Written as a string such as `"1h"`.
    #[serde(with = "duration")]
    pub time_limit: DurationMs,
    pub retries: u16,
    pub max_failures: Option<u64>,
    /// In bytes.
    pub max_memory: Option<u64>,
    pub network: bool,
    pub seed: u64,
    /// In bytes per stream.
    pub log_limit: u64,
}

impl Spec {
    /// Returns the settings that the job shares with commands, as the spec of a command without arguments.
    pub fn settings(&self) -> command::Spec {
        let Spec { time_limit, retries, max_failures, max_memory, network, seed, log_limit, .. } = *self;
        command::Spec {
            env: self.env.clone(),
            time_limit,
            retries,
            max_failures,
            max_memory,
            network,
            seed,
            log_limit,
            ..command::Spec::default()
        }
    }

    /// Returns how long all calls of a task may take together.
    pub fn task_time_limit(&self) -> DurationMs {
        DurationMs(self.time_limit.0.saturating_mul(self.batch_size.into()).min(TIME_LIMIT_MAX.0))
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
