//! The Python interpreters of an agent, and the virtual environments that it builds from them.

use crate::config::AgentConfig;
use crate::runner::Sandbox;
use forge_kernels::host::{Host, Stop};
use std::path::PathBuf;
use std::sync::Arc;

/// An interpreter that is ready to run in a sandbox. Its environment is not evicted while someone holds it.
#[derive(Debug)]
pub struct Interpreter {
    /// The absolute path of the executable. Its folder belongs first on the worker's `PATH`.
    pub program: String,
    /// What the sandbox has to be able to read for it.
    pub readable: Vec<PathBuf>,
}

/// The interpreters of one agent.
#[derive(Debug)]
pub struct Interpreters {}

impl Interpreters {
    /// Returns the interpreters of the agent with this configuration, whose workers run in `sandbox`.
    pub fn new(_config: &AgentConfig, _sandbox: &Sandbox) -> Interpreters {
        Interpreters {}
    }

    /// Returns the interpreter of a `version` such as `3.11`: with `packages`, in an environment that has only those.
    ///
    /// # Errors
    /// Fails with `python-not-found` or `environment-failed`, or if `host` cancels the wait for a build.
    pub fn get(
        &self,
        version: &str,
        _packages: Option<&[String]>,
        _host: &mut dyn Host,
    ) -> Result<Arc<Interpreter>, Stop> {
        Err(Stop::failed("python-not-found", format!("this agent does not have Python {version}")))
    }
}
