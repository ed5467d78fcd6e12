//! The interface between the agent and the code that runs each kind of shard.

use super::{BUILT_IN, Kernel};
use crate::attempt::{AgentHost, Placement};
use forge_event::Features;
use forge_kernels::host::Stop;
use forge_protocol::message::WorkerGroup;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, LazyLock};

static TASK_FEATURES: LazyLock<Features> = LazyLock::new(forge_tasks::features::of_tasks);

/// Runs shards of one kind and version.
///
/// Invariant: the result depends only on the payload and is identical on every machine.
///
/// # Examples
///
/// ```
/// use forge_agent::attempt::AgentHost;
/// use forge_agent::host::Stop;
/// use forge_agent::{Executor, Registry};
///
/// struct Echo;
///
/// impl Executor for Echo {
///     fn kind(&self) -> &str {
///         "echo"
///     }
///
///     fn version(&self) -> u16 {
///         1
///     }
///
///     fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
///         host.progress(1, 1)?;
///         Ok(payload.to_vec())
///     }
/// }
///
/// let registry = Registry::standard().with(Echo);
/// assert!(registry.find("echo", 1).is_some());
/// ```
pub trait Executor: Send + Sync + 'static {
    /// The job kind that this executor handles.
    fn kind(&self) -> &str;

    /// The adapter version whose payloads this executor understands.
    fn version(&self) -> u16;

    /// Downloads what a shard will read, while it waits for a CPU. `shard` is its number in the job.
    ///
    /// # Errors
    /// The caller ignores errors, because they occur again when the shard runs.
    fn prefetch(&self, _payload: &[u8], _shard: u32, _blobs: &crate::blobs::ShardBlobs) -> Result<(), Stop> {
        Ok(())
    }

    /// Whether the shard with this payload takes only microseconds. Such a shard runs directly on the async task that
    /// serves the connection to the hub, instead of on a compute thread.
    fn is_instant(&self, _payload: &[u8]) -> bool {
        false
    }

    /// Called before a shard of another executor starts. If this executor keeps idle processes between its shards, it
    /// must end enough of them that the rest fit into the resources in the placement's `room`, and that none is on the
    /// starting shard's GPUs. May block.
    fn make_room(&self, _placement: Placement) {}

    /// Ends the idle worker processes of one client's group or, if the group is `None`, everything that the executor
    /// keeps between shards. Blocks until that is done.
    fn retire_workers(&self, _group: Option<&WorkerGroup>) {}

    /// Runs one shard. May block, but must call [`Host::progress`] every few milliseconds.
    ///
    /// # Errors
    /// [`Stop`], after which the hub reassigns the shard.
    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop>;
}

/// The executors available to an agent.
#[derive(Clone, Default)]
pub struct Registry {
    /// The executors in order of precedence.
    executors: Vec<Arc<dyn Executor>>,
    /// Whether the executor of commands, which the agent adds when it starts, returns wrong results on purpose. See
    /// [`Registry::dishonest`].
    pub(super) falsifies_commands: bool,
}

impl Registry {
    /// Returns a registry of all built-in executors.
    pub fn standard() -> Self {
        let mut registry = Registry::default();
        for (kind, kernel) in BUILT_IN {
            registry = registry.with(BuiltIn { kind, kernel });
        }
        registry
    }

    /// Adds an executor. It takes precedence over earlier ones with the same kind and version.
    pub fn with(mut self, executor: impl Executor) -> Self {
        self.executors.insert(0, Arc::new(executor));
        self
    }

    /// Adds an executor with the lowest precedence. It is used only if no other executor has the same kind and version.
    pub(super) fn add_fallback(&mut self, executor: impl Executor) {
        self.executors.push(Arc::new(executor));
    }

    /// Returns the kinds that have an executor, sorted and deduplicated.
    pub(crate) fn kinds(&self) -> Vec<String> {
        BTreeSet::from_iter(self.executors.iter().map(|executor| executor.kind().to_string())).into_iter().collect()
    }

    /// Returns the features that an agent with these executors advertises to the hub: each executor's kind and version,
    /// and the features of tasks. The latter are always included, because the agent adds the executors of tasks when it
    /// starts.
    pub fn features(&self) -> Features {
        let versions = self.executors.iter().map(|executor| Features::adapter(executor.kind(), executor.version()));
        versions.chain(TASK_FEATURES.iter().chain([Features::PREEMPT]).map(String::from)).collect()
    }

    /// Returns the first of the features that a task has `needed` that this version of the agent does not support, or
    /// `None` if it supports them all.
    pub(crate) fn unknown_feature(needed: &Features) -> Option<&str> {
        needed.first_missing_from(&TASK_FEATURES)
    }

    /// Has all other executors [make room](Executor::make_room) for a shard of `executor`.
    pub(crate) fn make_room_for(&self, executor: &Arc<dyn Executor>, placement: Placement) {
        for other in &self.executors {
            if !Arc::ptr_eq(other, executor) {
                other.make_room(placement);
            }
        }
    }

    /// See [`Executor::retire_workers`].
    pub(crate) fn retire_workers(&self, group: Option<&WorkerGroup>) {
        for executor in &self.executors {
            executor.retire_workers(group);
        }
    }

    /// Returns the executor for exactly this kind and version.
    pub fn find(&self, kind: &str, version: u16) -> Option<&Arc<dyn Executor>> {
        self.executors.iter().find(|e| e.version() == version && e.kind() == kind)
    }
}

impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.executors.iter().map(|e| (e.kind(), e.version()))).finish()
    }
}

/// An entry of [`BUILT_IN`]: a job kind and the function that runs its shards.
pub(crate) struct BuiltIn {
    pub kind: &'static str,
    pub kernel: Kernel,
}

impl Executor for BuiltIn {
    fn kind(&self) -> &str {
        self.kind
    }

    fn version(&self) -> u16 {
        use forge_contract::adapter::Adapters;
        forge_adapters::Registry.newest(self.kind).expect("a built-in kernel has an adapter").version()
    }

    fn is_instant(&self, payload: &[u8]) -> bool {
        if self.kind != "null" {
            return false;
        }
        let payload = forge_adapters::null::Payload::decode(payload);
        payload.is_some_and(|payload| payload.sleep_us == 0 && payload.result_bytes <= 4096)
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        (self.kernel)(payload, host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Echo;

    impl Executor for Echo {
        fn kind(&self) -> &str {
            "null"
        }

        fn version(&self) -> u16 {
            1
        }

        fn run(&self, payload: &[u8], _: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
            Ok(payload.to_vec())
        }
    }

    #[test]
    fn added_executors_take_precedence() {
        let registry = Registry::standard().with(Echo);
        let executor = registry.find("null", 1).expect("the executor is registered");
        assert_eq!(executor.run(b"abc", &mut forge_kernels::host::Bare), Ok(b"abc".to_vec()));
        assert!(registry.find("null", 2).is_none());
    }
}
