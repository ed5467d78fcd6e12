//! Agent configuration.

use crate::executor::Registry;
use std::path::PathBuf;
use std::time::Duration;

/// The settings for [`crate::Fleet::start`].
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The data directory, created by [`crate::Fleet::enrol`].
    pub data: PathBuf,
    /// Number of shards to compute concurrently; at least 1.
    pub slots: u32,
    /// Region that jobs can require; may be empty.
    pub region: String,
    pub gpu: Option<String>,
    /// Installed software that jobs can require, e.g. `ffmpeg-5.1`.
    pub software: Vec<String>,
    pub registry: Registry,
    /// Minimum time between checkpoints. If the agent is lost, another one resumes from the last checkpoint.
    pub checkpoint_interval: Duration,
}

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);

impl AgentConfig {
    /// The default configuration: built-in executors and one slot per core.
    pub fn new(data: impl Into<PathBuf>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        AgentConfig {
            data: data.into(),
            slots: cores as u32,
            region: String::new(),
            gpu: None,
            software: Vec::new(),
            registry: Registry::standard(),
            checkpoint_interval: CHECKPOINT_INTERVAL,
        }
    }
}
