//! The standard checks (probes) with which an agent examines its machine. They are cheap to repeat: while nothing
//! changes, a probe reads only metadata.

use super::{Monitor, Subject};
use crate::daemon::config::AgentConfig;
use crate::executors::{environments, ffmpeg};
use crate::machine::mounts::Location;
use crate::machine::{self, Finding, Level};
use crate::runner;
use forge_api::readable::counted;
use forge_contract::units::size;
use std::path::Path;

/// Adds the standard probes to a monitor. Probes that need files create them in `scratch`.
pub fn add_all(monitor: &mut Monitor, scratch: &Path) {
    // The sandbox claims its cgroup, which has to happen before any probe starts a process.
    let sandbox = monitor.config.task_sandbox();
    monitor.add(Subject::Sandbox, |config, _| confinement(config));
    monitor.add(Subject::Resources, |config, _| resources(config));
    let storage = monitor.storage.clone();
    monitor.add(Subject::Scratch, move |_, _| storage.examine());
    for path in monitor.config.policy.all_granted() {
        let location = Location::new(&path);
        monitor.add(Subject::Files, move |_, _| vec![granted(&location)]);
    }
    let storage = monitor.storage.clone();
    let scratch = scratch.to_owned();
    // The ffmpeg and GPU probes need a writable folder. While the data directory is unusable, they use the system's
    // temporary directory, so that they do not report false failures.
    let folder = move || if storage.check() { scratch.clone() } else { std::env::temp_dir() };
    let for_ffmpeg = folder.clone();
    monitor
        .add(Subject::Software, move |config, software| vec![ffmpeg::examine(&for_ffmpeg(), &config.policy, software)]);
    monitor.add(Subject::Gpus, move |config, _| gpus(config, &folder()));

    // The other probes matter only to an agent that runs commands.
    let Some(sandbox) = sandbox else { return };
    if monitor.config.commands.projects.is_empty() {
        return;
    }
    monitor.add(Subject::Cgroups, |_, _| runner::cgroup_findings());
    monitor.add(Subject::Files, |config, _| config.volumes.refresh(&config.policy));
    monitor.add(Subject::Files, |config, _| config.secrets.findings());
    if let Some(program) = monitor.config.launcher.first().cloned() {
        monitor.add(Subject::Software, move |_, _| vec![launcher(&program)]);
    }
    monitor.add(Subject::Python, |config, software| config.pythons.examine(software));
    monitor.add(Subject::Software, move |config, software| {
        environments::examine(sandbox.for_software().isolation(), !config.launcher.is_empty(), software)
    });
}

/// Reports how tasks are confined on this machine.
fn confinement(config: &AgentConfig) -> Vec<Finding> {
    let mut findings = runner::sandbox_findings(config.sandbox);
    // If the owner has not allowed commands, an inability to run them is at most a warning.
    if config.commands.projects.is_empty() {
        for finding in &mut findings {
            finding.level = finding.level.min(Level::Warning);
        }
    }
    findings
}

/// Reports which GPUs are on offer, and whether built-in shards are computed on them.
fn gpus(config: &AgentConfig, scratch: &Path) -> Vec<Finding> {
    let mut findings = config.gpus.refresh(config.task_sandbox().as_ref(), scratch);
    if config.kinds.is_empty() || config.kinds.iter().any(|kind| kind == "monte_carlo") {
        findings.extend(config.gpus.accelerators.examine(config.cpus));
    }
    findings
}

/// Reports the CPUs and memory on offer, with a warning if the machine's limits have been lowered since.
fn resources(config: &AgentConfig) -> Vec<Finding> {
    let offered = format!("{} and {} of memory", counted(config.cpus.into(), "CPU"), size(config.memory_bytes));
    if machine::has_shrunk() {
        let summary = format!("the machine's limits have been lowered since the agent started with {offered}");
        return vec![Finding::warning(summary, "restart the agent if it offers more than the machine now allows")];
    }
    vec![Finding::ok(offered)]
}

/// Reports whether the launcher, a program that the agent's owner has configured to wrap every command, is on the
/// `PATH`.
fn launcher(program: &str) -> Finding {
    match runner::on_path(program, &std::env::var("PATH").unwrap_or_default()).next() {
        Some(path) => Finding::ok(format!("launcher at {}", path.display())),
        None => Finding::error(
            format!("the launcher `{program}` is missing or not executable"),
            "install the launcher, or correct --launcher",
        ),
    }
}

/// Reports whether a path that the owner has made readable for tasks is available.
fn granted(location: &Location) -> Finding {
    let name = format!("the readable path {}", location.path.display());
    match location.resolve() {
        Ok(_) => Finding::ok(format!("{name} is available")),
        Err(why) => why.finding(&name),
    }
}
