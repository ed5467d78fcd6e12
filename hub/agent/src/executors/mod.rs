//! The built-in job kinds. Most run a kernel from `forge-kernels` directly. Those with a module here need something that
//! a `no_std` crate cannot provide, such as files or external binaries.

pub mod climate_pca;
pub mod command;
mod dishonest;
pub(crate) mod environments;
pub mod ffmpeg;
pub mod gpus;
mod idle;
mod monte_carlo;
pub mod null;
pub mod python;
mod registry;
mod secrets;
mod volume_files;
mod volumes;

pub use environments::micromamba;
pub use registry::{Executor, Registry};
pub use secrets::{Secrets, split_project};
pub use volumes::Volumes;

use crate::attempt::{AgentHost, Attempt};
use crate::machine::disk;
use crate::runner::{self, Sandbox, SandboxPolicy};
use environments::Environments;
use forge_kernels::host::Stop;
use forge_tasks::TASK_KINDS;
use python::interpreters::Pythons;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Computes one shard: payload in, result out.
pub type Kernel = fn(&[u8], &mut dyn AgentHost) -> Result<Vec<u8>, Stop>;

/// The built-in kernels by kind. Each has the version of its adapter in this build.
pub const BUILT_IN: [(&str, Kernel); 6] = [
    ("null", null::run),
    ("monte_carlo", monte_carlo::run),
    ("blas", |payload, host| volume_files::run(payload, host, &forge_kernels::blas::run)),
    ("ffmpeg", ffmpeg::run),
    ("climate_pca", climate_pca::run),
    ("cat_model", |payload, host| forge_kernels::cat_model::run(payload, host)),
];

/// Returns the names of the built-in kinds.
pub fn kinds() -> Vec<&'static str> {
    BUILT_IN.iter().map(|(kind, _)| *kind).chain(TASK_KINDS).collect()
}

/// The settings for running clients' own code (commands and Python calls) on an agent. A size of 0 means that it is
/// unknown.
#[derive(Debug, Default)]
pub struct TaskConfig {
    pub(crate) data: PathBuf,
    pub(crate) policy: SandboxPolicy,
    pub(crate) cpus: u32,
    pub(crate) disk_bytes: u64,
    pub(crate) cache_bytes: u64,
    pub(crate) gpus: Arc<gpus::Inventory>,
    pub(crate) allows_network: bool,
    /// The user who owns this agent. If this user submits a job that runs directly in the user's own folder, it runs
    /// without a sandbox.
    pub(crate) owner: Option<forge_event::UserId>,
    pub(crate) secrets: Secrets,
    pub(crate) volumes: Volumes,
    pub(crate) launcher: Vec<String>,
    pub(crate) pythons: Pythons,
    /// Whether commands read this process's stdin, and may trace their own processes. Never set for an agent.
    pub is_interactive: bool,
}

/// Adds the executors of the [`TASK_KINDS`] to an agent's registry, unless it already has executors for them. Unlike
/// kernels, these executors belong to one agent. Returns the software environments that they share.
pub(crate) fn register_tasks(registry: &mut Registry, config: &TaskConfig, sandbox: Sandbox) -> Arc<Environments> {
    runner::private_files::log_findings(&sandbox, &config.volumes.mounts());
    let commands = command::Commands::new(config, sandbox);
    registry.add_fallback(python::Calls::new(config, &commands));
    let environments = commands.sandboxes().environments.clone();
    if registry.falsifies_commands {
        registry.add_fallback(dishonest::FalsifiedCommands(commands));
    } else {
        registry.add_fallback(commands);
    }
    environments
}

/// Returns the policy of the agent that runs a shard, or the default one if `host` is not an agent.
fn policy_of(host: &dyn AgentHost) -> Arc<SandboxPolicy> {
    host.attempt().map(Attempt::policy).unwrap_or_default()
}

/// Readies the data directory of an agent that is starting: removes leftover scratch files and, once per process, finds
/// out which sandbox works.
pub(crate) fn prepare(data: &Path, policy: &SandboxPolicy) {
    runner::sweep(data);
    // An error is ignored here, because the agent's monitor reports it.
    let _ = runner::sandbox(&data.join(disk::SCRATCH_FOLDER), policy);
}

/// Returns the names of the environment variables that decide which software and devices this process would give to
/// tasks. They must be copied into a system service for it to behave like an agent that is started from the current
/// shell.
pub fn variable_names(policy: &SandboxPolicy) -> Vec<String> {
    const SETTINGS: &str =
        "CUDA_DEVICE_ORDER CUDA_VISIBLE_DEVICES FORGE_SANDBOX_READ LANG LC_ALL MAMBA_EXE NETRC SSL_CLIENT_CERT TZ";
    let fixed = SETTINGS.split(' ').chain(command::environment::INHERITED.split(' ')).map(String::from);
    let software = runner::readable::software_variables(policy).into_iter().map(|(name, _)| name);
    let all = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    fixed.chain(software).chain(all.filter(|name| name.starts_with("UV_"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_adapters::Registry;
    use forge_contract::adapter::{Adapters, Blobs, JobProgress, NoBlobs, PlanHints};
    use forge_kernels::host::Bare;
    use forge_kernels::host::Host;

    /// Records progress reports and cancels after `stop_at` of them.
    struct Recorder {
        seen: Vec<(u64, u64)>,
        stop_at: usize,
    }

    impl AgentHost for Recorder {
        fn attempt(&self) -> Option<&Attempt> {
            None
        }
    }

    impl Host for Recorder {
        fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop> {
            self.seen.push((done, total));
            if self.seen.len() > self.stop_at { Err(Stop::Cancelled) } else { Ok(()) }
        }

        fn blobs(&self) -> &dyn Blobs {
            &NoBlobs
        }
    }

    fn samples(samples: u64) -> Vec<u8> {
        let adapter = Registry.newest("monte_carlo").expect("built-in kind");
        let spec = serde_json::json!({"model": "pi", "samples": samples, "seed": 1});
        let spec = adapter.check_spec(&spec, None).expect("valid spec").spec;
        let hints = PlanHints { shard_cells: Some(samples), cpus: 1, ..PlanHints::default() };
        let plan = adapter.plan(&JobProgress::new(&spec), hints, &NoBlobs).expect("planning needs no blobs");
        adapter.payload(&spec, &plan.body, 0)
    }

    #[test]
    fn final_progress_report_covers_all_cells() {
        let mut host = Recorder { seen: vec![], stop_at: usize::MAX };
        assert!(forge_kernels::monte_carlo::run(&samples(400_000), &mut host).is_ok());
        assert!(host.seen.is_sorted() && host.seen.len() > 1);
        assert_eq!(host.seen.last(), Some(&(400_000, 400_000)));
    }

    #[test]
    fn cancelled_run_stops() {
        let mut host = Recorder { seen: vec![], stop_at: 2 };
        assert_eq!(forge_kernels::monte_carlo::run(&samples(1 << 40), &mut host), Err(Stop::Cancelled));
    }

    #[test]
    fn invalid_payloads_are_rejected() {
        for (kind, run) in BUILT_IN {
            assert_eq!(run(b"what", &mut Bare), Err(Stop::BadPayload), "{kind}");
        }
    }
}
