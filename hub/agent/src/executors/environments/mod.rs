//! The software that an agent installs for its jobs: container images, conda environments and virtual environments.
//!
//! Each is built once, in a sandbox, and is then shared read-only by the tasks of one project. It outlasts a
//! restart, and is checked before it is used.

mod build;
mod conda;
mod home_cache;
mod image;
mod installed;
pub(super) mod manifest;

pub(crate) use build::FOLDER;
pub(super) use build::{Build, Builder, CPUS, DOWNLOADS, failed, tree_bytes, unwritable};
pub(super) use installed::Installed;

use super::TaskConfig;
use crate::attempt::AgentHost;
use crate::machine::{Finding, shortage};
use crate::runner::{Isolation, Sandbox};
use forge_event::{Digest, EventIndex, FailureCode, KeyId, ProjectId};
use forge_kernels::host::Stop;
use forge_tasks::command::TaskOptions;
use forge_tasks::command::software::{ARCHITECTURE, Format};
use forge_tasks::python::PACKAGES_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The most software environments that an agent keeps on disk. Environments that tasks are using are never evicted, so
/// there can be more for a while.
const ENVIRONMENTS_MAX: usize = 16;
const HOME_CACHES_MAX: usize = 256;
/// An agent may build one software environment at a time for every this many of its CPUs, but at least `BUILDS_MIN` and
/// at most `BUILDS_MAX`.
const CPUS_PER_BUILD: usize = 4;
/// The number of software environments that even a small agent may build at once, so that one slow build does not block
/// the other jobs of the same project.
const BUILDS_MIN: usize = 2;
const BUILDS_MAX: usize = 4;
/// How long the failure of an environment's build is remembered. During that time, other tasks that need the
/// environment fail at once instead of repeating the build.
const FAILURE_LIFETIME: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What a software environment is built from. It is the key under which a project's environments are cached.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Recipe {
    Wheels {
        /// A digest of what the build depends on besides the list of packages: the Python interpreter's path and file
        /// metadata, the settings that choose the package index, and the client's own wheels.
        tools: Digest,
        /// The Python packages to install, sorted and without duplicates.
        packages: Vec<String>,
        /// Identifies the client's virtual environment and its API key, if all packages are pinned from it.
        venv: Option<Digest>,
    },
    Image(Vec<Digest>),
    Conda {
        blobs: Vec<Digest>,
        has_network: bool,
        /// The agent's `PATH`, which activation copies into the environment's.
        search_path: String,
    },
    /// Not software, but the folder that tasks see as `~/.cache`. It starts empty, and is shared by the tasks that were
    /// submitted with one API key.
    HomeCache {
        incarnation: EventIndex,
        submitter: KeyId,
    },
}

impl Recipe {
    /// Returns whether an environment that was built from this recipe can be used for a job that asks for the `wanted`
    /// one. The recipes must be equivalent, except that a Python environment may have extra packages if both recipes
    /// come from the same virtual environment on the client, which then has those packages too.
    fn serves(&self, wanted: &Recipe) -> bool {
        let (
            Recipe::Wheels { tools, packages, venv },
            Recipe::Wheels { tools: wanted_tools, packages: wanted_packages, venv: wanted_venv },
        ) = (self, wanted)
        else {
            return self == wanted;
        };
        let is_same_venv = venv.is_some() && venv == wanted_venv;
        let has_all = wanted_packages.iter().all(|package| packages.contains(package));
        tools == wanted_tools && has_all && (is_same_venv || packages.len() == wanted_packages.len())
    }

    /// Returns whether an environment from this recipe can replace one from `other`, and has additional packages.
    fn is_superset_of(&self, other: &Recipe) -> bool {
        self.serves(other) && !other.serves(self)
    }

    fn is_home_cache(&self) -> bool {
        matches!(self, Recipe::HomeCache { .. })
    }
}

/// Identifies an environment. Projects never share one, because a project's packages could have tampered with it.
type Key = (ProjectId, Recipe);

/// A build that has failed recently.
#[derive(Debug)]
struct FailedBuild {
    key: Key,
    failed_at: Instant,
    /// The memory that the build's task had. A build with more may succeed.
    memory_bytes: u64,
    error: Stop,
}

/// The agent's software environments: those that are built, those whose build has failed recently, and those that are
/// being built.
#[derive(Debug, Default)]
struct Cache {
    /// The built environments, least recently used first.
    environments: Vec<(Key, Arc<Installed>)>,
    failures: Vec<FailedBuild>,
    /// The builds that are under way.
    building: Vec<Key>,
}

impl Cache {
    /// Returns an environment and marks it as the most recently used. Failing that, returns the recent failure of a
    /// build that had at least this much memory.
    fn get(&mut self, key: &Key, memory_bytes: u64) -> Option<Result<Arc<Installed>, Stop>> {
        let serves = |(project, recipe): &Key| *project == key.0 && recipe.serves(&key.1);
        if let Some(index) = self.environments.iter().position(|(cached_key, _)| serves(cached_key)) {
            let (key, found) = self.environments.remove(index);
            self.environments.push((key, found.clone()));
            return Some(Ok(found));
        }
        self.failures.retain(|build| build.failed_at.elapsed() < FAILURE_LIFETIME);
        let failure = self.failures.iter().find(|build| build.key == *key && memory_bytes <= build.memory_bytes)?;
        Some(Err(failure.error.clone()))
    }

    /// See [`Environments::packages_to_install`].
    fn packages_to_install(&self, project: ProjectId, tools: Digest, wanted: &[String], venv: Digest) -> Vec<String> {
        let mut all = BTreeSet::from_iter(wanted);
        for ((owner, recipe), _) in &self.environments {
            if let Recipe::Wheels { tools: built_with, packages, venv: built_for } = recipe
                && (*owner, *built_with, *built_for) == (project, tools, Some(venv))
            {
                if wanted.iter().all(|package| packages.contains(package)) {
                    return packages.clone();
                }
                all.extend(packages);
            }
        }
        if all.len() > PACKAGES_MAX { wanted.to_vec() } else { all.into_iter().cloned().collect() }
    }

    /// Returns whether another environment can stand in for this one, because it has the same packages and more.
    fn is_superseded(&self, (project, recipe): &Key) -> bool {
        self.environments.iter().any(|((owner, other), _)| owner == project && other.is_superset_of(recipe))
    }

    /// Registers a build and returns `true`, unless it is under way already or has to wait for others.
    ///
    /// A project can always run one build, so that no other project can block it.
    fn try_start(&mut self, key: &Key, agent_cpus: u32) -> bool {
        let (project, _) = key;
        let is_first_of_project = self.building.iter().all(|(busy_project, _)| busy_project != project);
        let limit = (agent_cpus as usize / CPUS_PER_BUILD).clamp(BUILDS_MIN, BUILDS_MAX);
        let may_start = (is_first_of_project || self.building.len() < limit) && !self.building.contains(key);
        if may_start {
            self.building.push(key.clone());
        }
        may_start
    }

    /// Records the outcome of a build.
    fn insert(&mut self, key: Key, memory_bytes: u64, built: &Result<Arc<Installed>, Stop>) {
        match built {
            Ok(installed) => self.environments.push((key, installed.clone())),
            Err(failure @ Stop::Failed { code: FailureCode::EnvironmentFailed, detail })
                if shortage::of_error(detail).is_none() && shortage::of_output(detail).is_none() =>
            {
                self.failures.push(FailedBuild {
                    key,
                    failed_at: Instant::now(),
                    memory_bytes,
                    error: failure.clone(),
                });
            }

            // Any other error, such as a cancellation or a shortage, is not remembered, so the next task tries again.
            Err(_) => {}
        }
    }

    /// Removes and returns the unused environments that have expired, are superseded or do not fit.
    fn evict(&mut self, bytes_max: u64) -> Vec<Arc<Installed>> {
        let is_unused = |installed: &Arc<Installed>| Arc::strong_count(installed) == 1;
        let expired =
            self.environments.extract_if(.., |(_, installed)| is_unused(installed) && installed.has_expired());
        let mut evicted = Vec::from_iter(expired.map(|(_, installed)| installed));
        while let Some(index) = self.environments.iter().position(|(key @ (_, recipe), installed)| {
            is_unused(installed) && (self.is_superseded(key) || self.has_too_many(recipe) || self.bytes() > bytes_max)
        }) {
            let (_, installed) = self.environments.remove(index);
            evicted.push(installed);
        }
        evicted
    }

    /// Returns whether there are too many home caches or too many environments, whichever this recipe is for.
    fn has_too_many(&self, recipe: &Recipe) -> bool {
        let alike = self.environments.iter().filter(|((_, other), _)| other.is_home_cache() == recipe.is_home_cache());
        alike.count() > if recipe.is_home_cache() { HOME_CACHES_MAX } else { ENVIRONMENTS_MAX }
    }

    fn bytes(&self) -> u64 {
        self.environments.iter().map(|(_, held)| held.bytes()).fold(0, u64::saturating_add)
    }
}

/// A task's exclusive right to build one software environment. Dropping it lets another task build the environment if
/// that is still needed.
struct BuildPermit<'a> {
    environments: &'a Environments,
    key: Key,
}

impl Drop for BuildPermit<'_> {
    fn drop(&mut self) {
        self.environments.cache().building.retain(|key| *key != self.key);
    }
}

/// Reports whether this agent can run container images and install conda environments, and adds each that it supports
/// to the `software` that it offers.
pub(crate) fn examine(isolation: Isolation, has_launcher: bool, software: &mut Vec<String>) -> Vec<Finding> {
    if !cfg!(target_os = "linux") {
        return Vec::new();
    }
    // Images need a mount namespace. They also rule out a launcher, the wrapper program that the agent's owner puts
    // before every command, because it would not exist inside the image.
    let images = if isolation.has_namespaces() && !has_launcher {
        software.push(Format::Image.capability(ARCHITECTURE));
        Finding::ok("container images can run on this agent")
    } else {
        let cause = if has_launcher { "with a launcher" } else { "without user namespaces" };
        Finding::note(format!("container images cannot run {cause}"), "jobs can use conda environments instead")
    };
    let conda = match micromamba() {
        Some(program) => {
            software.push(Format::Conda.capability(ARCHITECTURE));
            Finding::ok(format!("micromamba at {}", program.display()))
        }
        None => Finding::note(
            "micromamba is not on the PATH",
            "install micromamba to run jobs that have conda environments",
        ),
    };
    vec![images, conda]
}

/// Finds micromamba on the `PATH`, or else at the path in `MAMBA_EXE`, which its shell integration sets.
pub fn micromamba() -> Option<std::path::PathBuf> {
    let search_path = std::env::var("PATH").unwrap_or_default();
    let mut found =
        crate::runner::on_path("micromamba", &search_path).chain(std::env::var_os("MAMBA_EXE").map(Into::into));
    found.find_map(|path| path.canonicalize().ok())
}

/// Builds, caches and evicts the software environments of one agent's jobs.
#[derive(Debug)]
pub struct Environments {
    cache: Mutex<Cache>,
    builder: Builder,
    agent_cpus: u32,
}

impl Environments {
    pub(super) fn new(config: &TaskConfig, sandbox: Sandbox) -> Environments {
        let builder = Builder::new(config, sandbox);
        let saved = builder.load().into_iter().map(|(key, installed)| (key, Arc::new(installed)));
        let cache = Mutex::new(Cache { environments: saved.collect(), ..Cache::default() });
        let environments = Environments { cache, builder, agent_cpus: config.cpus };
        environments.prune();
        environments
    }

    /// Deletes the unused environments that have expired or do not fit.
    pub(crate) fn prune(&self) {
        self.measure_home_caches();
        let evicted = self.cache().evict(self.builder.bytes_max);
        // Deleting the files is slow, so it happens here, after the cache's lock has been released.
        for installed in evicted {
            installed.discard();
        }
    }

    /// Returns the list of packages to install for a job that needs the `wanted` packages of the client's virtual
    /// environment `venv`. The list may be longer than `wanted`.
    ///
    /// Each script pins only the packages that it imports, so a day's scripts ask for dozens of different subsets of one
    /// `venv`. Instead of building each subset, the agent adds what it has already installed from that `venv`. The
    /// result then serves all of the earlier scripts too, and replaces their environment.
    pub(super) fn packages_to_install(
        &self,
        project: ProjectId,
        tools: Digest,
        wanted: &[String],
        venv: Digest,
    ) -> Vec<String> {
        self.cache().packages_to_install(project, tools, wanted, venv)
    }

    /// Drops a damaged environment from the cache, so that it is built again.
    fn discard_damaged(&self, project: ProjectId, damaged: &Arc<Installed>) {
        // The damaged files may be hard links into uv's cache. Removing that cache's manifest invalidates it.
        let _ = std::fs::remove_file(manifest::path(&self.builder.downloads(project)));
        self.cache().environments.retain(|(_, held)| !Arc::ptr_eq(held, damaged));
        damaged.discard();
    }

    /// Returns a job's image or conda environment, if it has one. See [`Environments::get`].
    pub(super) fn of_job(
        &self,
        project: ProjectId,
        options: &TaskOptions,
        host: &mut dyn AgentHost,
    ) -> Result<Option<Arc<Installed>>, Stop> {
        let Some((format, software)) = options.software() else { return Ok(None) };
        let blobs = software.blobs().collect();
        let has_network = options.network;
        let search_path = std::env::var("PATH").unwrap_or_default();
        let installed = match format {
            Format::Image => {
                self.get((project, Recipe::Image(blobs)), host, |builder, host| image::install(builder, software, host))
            }
            Format::Conda => {
                self.get((project, Recipe::Conda { blobs, has_network, search_path }), host, |builder, host| {
                    conda::install(builder, software, has_network, host)
                })
            }
        };
        installed.map(Some)
    }

    /// Returns the software environment for `key`, after checking that it is undamaged. It is not evicted while the
    /// returned value is held.
    ///
    /// If the environment does not exist, the first call runs `build`, which can take minutes. Other calls wait, and if
    /// the first is cancelled, one of them takes over.
    ///
    /// # Errors
    /// `environment_failed` if the software cannot be installed, another code if the cause lies in this machine, or
    /// [`Stop::Cancelled`]. A task that gave up its CPU while it waited fails with `not_started_in_time`, which hands
    /// it back to the hub.
    pub(super) fn get(
        &self,
        key: Key,
        host: &mut dyn AgentHost,
        build: impl FnOnce(&Builder, &mut dyn AgentHost) -> Result<Installed, Stop>,
    ) -> Result<Arc<Installed>, Stop> {
        let installed = self.find_or_build(key, host, build)?;
        if let Some(attempt) = host.attempt() {
            attempt.build.end()?;
        }
        Ok(installed)
    }

    /// Returns the environment for `key`, or the recent failure of its build, from the cache. If there is neither,
    /// waits until another task has built the environment or this task may build it.
    fn find_or_build(
        &self,
        key: Key,
        host: &mut dyn AgentHost,
        build: impl FnOnce(&Builder, &mut dyn AgentHost) -> Result<Installed, Stop>,
    ) -> Result<Arc<Installed>, Stop> {
        let (project, _) = key;
        let memory_bytes = host.resources().memory_bytes;
        // A task records the outcome of its build before it drops its permit, so no environment is built twice.
        let _permit = loop {
            let mut cache = self.cache();
            let cached = cache.get(&key, memory_bytes);
            let has_permit = cached.is_none() && cache.try_start(&key, self.agent_cpus);
            drop(cache);
            match cached {
                Some(Ok(installed)) if !installed.is_intact() => self.discard_damaged(project, &installed),
                Some(outcome) => return outcome,
                None => {
                    if let Some(attempt) = host.attempt() {
                        attempt.build.begin();
                    }
                }
            }
            if has_permit {
                break BuildPermit { environments: self, key: key.clone() };
            }

            // Check for cancellation, and look again shortly.
            host.progress(0, 1)?;
            std::thread::sleep(POLL_INTERVAL);
        };
        let began = Instant::now();
        let built = build(&self.builder, host).and_then(|built| self.builder.save(&key, built)).map(Arc::new);
        if let Ok(built) = &built {
            tracing::info!(
                mib = built.bytes() >> 20,
                seconds = began.elapsed().as_secs(),
                "a job's software environment is ready"
            );
        }
        self.cache().insert(key, memory_bytes, &built);
        self.prune();
        built
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::{Cache, Digest, ProjectId, Recipe};

    #[test]
    fn larger_environment_serves_only_the_same_virtual_environment() {
        let recipe = |packages: &str, venv: Option<&str>| Recipe::Wheels {
            tools: Digest::default(),
            packages: packages.split(' ').map(String::from).collect(),
            venv: venv.map(|name| Digest::of(name.as_bytes())),
        };
        let built = recipe("a==1 b==1", Some("mine"));
        assert!(built.serves(&recipe("a==1", Some("mine"))) && built.serves(&recipe("a==1 b==1", None)));
        for (packages, venv) in [("a==2", Some("mine")), ("a==1", Some("yours")), ("a==1", None)] {
            assert!(!built.serves(&recipe(packages, venv)), "{packages} of {venv:?}");
        }
        assert!(!recipe("a==1 b==1", None).serves(&recipe("a==1", None)));
    }

    #[test]
    fn builds_are_limited_by_the_size_of_the_agent_but_every_project_gets_one() {
        for (cpus, expected) in [(1, 2), (12, 3), (128, 4)] {
            let mut cache = Cache::default();
            let started = [ProjectId(1), ProjectId(2)].map(|project| {
                let keys = (0..8_u8).map(|number| (project, Recipe::Image(vec![Digest::of(&[number])])));
                keys.filter(|key| cache.try_start(key, cpus)).count()
            });
            assert_eq!(started, [expected, 1], "{cpus} CPUs");
        }
    }
}
