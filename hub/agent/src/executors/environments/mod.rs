//! The software that an agent installs for its jobs: container images, conda environments and virtual environments.
//!
//! Each is built once, in a sandbox, and is then shared read-only by the tasks of one project.

mod build;
mod conda;
mod image;

pub(super) use build::{Build, Builder, Installed, failed, tree_bytes, unwritable};

use super::TaskConfig;
use crate::runner::{Isolation, Sandbox};
use forge_adapters::command::TaskOptions;
use forge_adapters::command::software::{ARCHITECTURE, Format};
use forge_event::{Digest, FailureCode, ProjectId};
use forge_kernels::host::{Host, Stop};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::time::{Duration, Instant};

/// How many environments an agent keeps, unless its tasks use more.
const ENVIRONMENTS_MAX: usize = 16;
/// For how long a failed build is not repeated, so that the other tasks of its job fail at once.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// What an environment is built from.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Recipe {
    /// A version of Python, and requirements that are sorted and unique.
    Wheels(String, Vec<String>),
    Image(Vec<Digest>),
    Conda {
        blobs: Vec<Digest>,
        has_network: bool,
    },
}

/// Projects share nothing that a package of theirs could have tampered with.
type Key = (ProjectId, Recipe);

/// The outcomes of builds.
#[derive(Debug, Default)]
struct Cache {
    /// The least recently used comes first.
    environments: Vec<(Key, Arc<Installed>)>,
    /// Each with the memory that its build had, because one with more may succeed.
    failures: Vec<(Key, Instant, u64, Stop)>,
    /// Each is locked for the duration of a build, so a project has one at a time and cannot hold up another.
    turns: BTreeMap<ProjectId, Arc<Mutex<()>>>,
}

impl Cache {
    fn get(&mut self, key: &Key, memory_bytes: u64) -> Option<Result<Arc<Installed>, Stop>> {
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
        built: &Result<Arc<Installed>, Stop>,
        bytes_max: u64,
    ) -> Vec<Arc<Installed>> {
        match built {
            Ok(installed) => self.environments.push((key, installed.clone())),
            Err(failure @ Stop::Failed { code: FailureCode::EnvironmentFailed, .. }) => {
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
        self.environments.iter().map(|(_, held)| held.bytes).sum()
    }
}

/// Returns the software that an agent declares for the formats that it can install.
pub(crate) fn capabilities(isolation: Isolation, has_launcher: bool) -> impl Iterator<Item = String> {
    // An image would not have the launcher.
    let formats =
        [(Format::Image, isolation.has_namespaces() && !has_launcher), (Format::Conda, micromamba().is_some())];
    formats
        .into_iter()
        .filter(|(_, works)| *works && cfg!(target_os = "linux"))
        .map(|(format, _)| format.capability(ARCHITECTURE))
}

/// Finds micromamba on the `PATH`, or where its shell integration says.
pub fn micromamba() -> Option<std::path::PathBuf> {
    let search_path = std::env::var("PATH").unwrap_or_default();
    let mut found =
        crate::runner::on_path("micromamba", &search_path).chain(std::env::var_os("MAMBA_EXE").map(Into::into));
    found.find_map(|path| path.canonicalize().ok())
}

/// The environments of one agent.
#[derive(Debug)]
pub struct Environments {
    cache: Mutex<Cache>,
    builder: Builder,
}

impl Environments {
    pub(super) fn new(config: &TaskConfig, sandbox: Sandbox) -> Environments {
        Environments { cache: Mutex::default(), builder: Builder::new(config, sandbox) }
    }

    /// Returns a job's image or conda environment, if it has one. See [`Environments::get`].
    pub(super) fn of_job(
        &self,
        project: ProjectId,
        options: &TaskOptions,
        host: &mut dyn Host,
    ) -> Result<Option<Arc<Installed>>, Stop> {
        let Some((format, software)) = options.software() else { return Ok(None) };
        let blobs = software.blobs().collect();
        let has_network = options.network;
        let installed = match format {
            Format::Image => {
                self.get((project, Recipe::Image(blobs)), host, |builder, host| image::install(builder, software, host))
            }
            Format::Conda => self.get((project, Recipe::Conda { blobs, has_network }), host, |builder, host| {
                conda::install(builder, software, has_network, host)
            }),
        };
        installed.map(Some)
    }

    /// Returns an environment, which is not evicted while someone holds it.
    ///
    /// The first call for it runs `build`, which can take minutes. Other calls wait, and if the first is cancelled, one of
    /// them takes over.
    ///
    /// # Errors
    /// Fails with `environment-failed`, with another code if the cause lies in this machine, or if `host` cancels.
    pub(super) fn get(
        &self,
        key: Key,
        host: &mut dyn Host,
        build: impl FnOnce(&Builder, &mut dyn Host) -> Result<Installed, Stop>,
    ) -> Result<Arc<Installed>, Stop> {
        let memory_bytes = host.resources().memory_bytes;
        let lock = self.cache().turns.entry(key.0).or_default().clone();
        let _turn = loop {
            // A builder records its outcome before it unlocks, so this order never builds an environment twice.
            let turn = match lock.try_lock() {
                Ok(turn) => Some(turn),
                Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
                Err(TryLockError::WouldBlock) => None,
            };
            let known = self.cache().get(&key, memory_bytes);
            match (known, turn) {
                (Some(known), _) => return known,
                (None, Some(turn)) => break turn,
                (None, None) => host.progress(0, 1)?,
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let began = Instant::now();
        let built = build(&self.builder, host).map(Arc::new);
        if let Ok(built) = &built {
            tracing::info!(mib = built.bytes >> 20, seconds = began.elapsed().as_secs(), "environment is ready");
        }
        let evicted = self.cache().insert(key, memory_bytes, &built, self.builder.bytes_max);
        // Deleting takes a while, so the cache is unlocked by now.
        drop(evicted);
        built
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
