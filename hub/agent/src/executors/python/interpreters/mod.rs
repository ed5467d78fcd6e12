//! The Python interpreters of an agent, and the virtual environments that it builds from them.

mod discovery;
mod environment;
mod settings;
#[cfg(test)]
mod tests;
mod tool;

pub(crate) use discovery::software;
pub use discovery::{Python, PythonError};

use crate::executors::TaskConfig;
use crate::runner::Sandbox;
use environment::{Builder, Directory};
use forge_adapters::python::ENVIRONMENT_FAILED;
use forge_event::ProjectId;
use forge_kernels::host::{Host, Stop};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

/// How many environments an agent keeps, unless its workers use more.
const ENVIRONMENTS_MAX: usize = 16;
/// For how long a failed build is not repeated, so that the other tasks of its job fail at once.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);

/// An interpreter that is ready to run in a sandbox. Its environment is not evicted while someone holds it.
#[derive(Debug)]
pub struct Interpreter {
    /// The absolute path of the executable. Its folder belongs first on the worker's `PATH`.
    pub program: String,
    /// What the sandbox has to be able to read for it.
    pub readable: Vec<PathBuf>,
    /// `None` for an interpreter of the agent's own.
    directory: Option<Directory>,
}

/// What an environment is built from.
#[derive(Clone, PartialEq, Debug)]
struct Key {
    /// Projects share nothing that a package of theirs could have tampered with.
    project: ProjectId,
    version: String,
    /// Sorted, without duplicates.
    packages: Vec<String>,
}

/// The outcomes of builds.
#[derive(Debug, Default)]
struct Cache {
    /// The least recently used comes first.
    environments: Vec<(Key, Arc<Interpreter>)>,
    /// Each with the memory that its build had, because one with more may succeed.
    failures: Vec<(Key, Instant, u64, Stop)>,
}

impl Cache {
    fn get(&mut self, key: &Key, memory_bytes: u64) -> Option<Result<Arc<Interpreter>, Stop>> {
        if let Some(index) = self.environments.iter().position(|(known, _)| known == key) {
            let found = self.environments[index].1.clone();
            self.environments[index..].rotate_left(1);
            return Some(Ok(found));
        }
        self.failures.retain(|(_, at, ..)| at.elapsed() < FAILURE_LIFETIME);
        self.failures
            .iter()
            .find(|(known, _, tried, _)| known == key && memory_bytes <= *tried)
            .map(|(.., failure)| Err(failure.clone()))
    }

    /// Records the outcome of a build. Returns the environments that no longer fit, which are deleted when dropped.
    fn insert(
        &mut self,
        key: Key,
        memory_bytes: u64,
        built: &Result<Arc<Interpreter>, Stop>,
        bytes_max: u64,
    ) -> Vec<Arc<Interpreter>> {
        match built {
            Ok(interpreter) => self.environments.push((key, interpreter.clone())),
            Err(failure @ Stop::Failed { code: ENVIRONMENT_FAILED, .. }) => {
                self.failures.push((key, Instant::now(), memory_bytes, failure.clone()));
            }
            Err(_) => {}
        }
        let mut evicted = Vec::new();
        while (self.environments.len() > ENVIRONMENTS_MAX || self.bytes() > bytes_max)
            && let Some(index) = self.environments.iter().position(|(_, held)| Arc::strong_count(held) == 1)
        {
            evicted.push(self.environments.remove(index).1);
        }
        evicted
    }

    fn bytes(&self) -> u64 {
        self.environments.iter().flat_map(|(_, held)| &held.directory).map(|directory| directory.bytes).sum()
    }
}

/// The interpreters of one agent.
#[derive(Debug)]
pub struct Interpreters {
    pythons: Vec<Python>,
    cache: Mutex<Cache>,
    /// Locked for the duration of a build, so there is one at a time.
    builder: Mutex<Builder>,
}

impl Interpreters {
    /// Returns the interpreters of the agent with this configuration, whose workers run in `sandbox`.
    pub fn new(config: &TaskConfig, sandbox: &Sandbox) -> Interpreters {
        let pythons = discovery::pythons(&config.pythons).to_vec();
        let builder = Builder::new(config, sandbox.clone(), discovery::uv(&pythons));
        Interpreters { pythons, cache: Mutex::default(), builder: Mutex::new(builder) }
    }

    /// Returns the interpreter of a `version` such as `3.11`: with `packages`, in an environment that has only those.
    ///
    /// The first call for an environment builds it, which can take minutes. Other calls for it wait, and if the first is
    /// cancelled, one of them takes over.
    ///
    /// # Errors
    /// Fails with `python-not-found`, `environment-failed` or `agent-disk-full`, or if `host` cancels.
    pub fn get(
        &self,
        project: ProjectId,
        version: &str,
        packages: Option<&[String]>,
        host: &mut dyn Host,
    ) -> Result<Arc<Interpreter>, Stop> {
        let Some(python) = self.pythons.iter().find(|python| python.version == version) else {
            let detail = format!("this agent does not have Python {version}");
            return Err(Stop::failed("python-not-found", detail));
        };
        let Some(packages) = packages else {
            let (program, readable) = (python.executable.clone(), python.readable.clone());
            return Ok(Arc::new(Interpreter { program, readable, directory: None }));
        };
        let mut key = Key { project, version: version.into(), packages: packages.into() };
        key.packages.sort();
        key.packages.dedup();
        let memory_bytes = host.resources().memory_bytes;
        let builder = loop {
            // A builder records its outcome before it unlocks, so this order never builds an environment twice.
            let builder = match self.builder.try_lock() {
                Ok(builder) => Some(builder),
                Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
                Err(TryLockError::WouldBlock) => None,
            };
            let known = self.cache().get(&key, memory_bytes);
            match (known, builder) {
                (Some(known), _) => return known,
                (None, Some(builder)) => break builder,
                (None, None) => host.progress(0, 1)?,
            }
            std::thread::sleep(tool::POLL_INTERVAL);
        };
        let built = builder.build(project, python, &key.packages, host).map(|directory| {
            // What a wheel has put into the environment, such as a `pyvenv.cfg` of its own, must grant nothing.
            let readable = python.base_readable.iter().cloned().chain([directory.prefix().to_owned()]).collect();
            let program = directory.prefix().join("bin/python").to_string_lossy().into_owned();
            Arc::new(Interpreter { program, readable, directory: Some(directory) })
        });
        let evicted = self.cache().insert(key, memory_bytes, &built, builder.bytes_max);
        // Deleting takes a while, so the cache is unlocked by now.
        drop(evicted);
        built
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
