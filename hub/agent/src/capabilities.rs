//! Detects this machine's capabilities, which the hub matches against job requirements.

use crate::config::AgentConfig;
use crate::executors::{command, ffmpeg};
use crate::interpreters;
use crate::runner::Isolation;
use forge_event::{Capabilities, CommandConsent, Gpus};
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Timeout for `nvidia-smi`.
const GPU_DEADLINE: Duration = Duration::from_secs(5);

/// The kinds whose kernels use fused multiply-add. A CPU without it would compute the same bits, hundreds of times
/// slower.
pub(crate) const FMA_KINDS: [&str; 2] = ["blas", "climate_pca"];

/// Returns whether the kernels can use fused multiply-add instructions. On x86 they also need AVX2.
pub(crate) fn has_fma() -> bool {
    !cfg!(any(target_arch = "x86", target_arch = "x86_64")) || !matches!(pulp::Arch::new(), pulp::Arch::Scalar)
}

/// Returns the kinds that an agent accepts on a CPU without fused multiply-add, or `None` if there are none.
pub(crate) fn kinds_without_fma(config: &AgentConfig) -> Option<Vec<String>> {
    let mut kinds = if config.kinds.is_empty() { config.registry.kinds() } else { config.kinds.clone() };
    let has_commands = config.kinds.is_empty() && !config.commands.projects.is_empty();
    kinds.extend(forge_adapters::TASK_KINDS.into_iter().filter(|_| has_commands).map(String::from));
    kinds.retain(|kind| !FMA_KINDS.contains(&kind.as_str()));
    (!kinds.is_empty()).then_some(kinds)
}

/// Detects the capabilities and merges in those that the operator configured.
pub fn detect(config: &AgentConfig) -> Capabilities {
    let isolation = command::sandbox(config).map(|sandbox| sandbox.isolation());
    let sandbox = isolation.map(|isolation| isolation.name().into());
    let commands = offered_commands(&config.commands, isolation);
    let pythons = if commands.projects.is_empty() { Vec::new() } else { interpreters::software(config) };
    Capabilities {
        host: config.host.clone(),
        cpu_class: cpu_class().into(),
        gpu: config.gpu.clone(),
        mem_bytes: config.memory_bytes,
        scratch_bytes: config.disk_bytes - config.cache_bytes(),
        region: config.region.clone(),
        software: sorted(config.software.iter().cloned().chain(installed()).chain(sandbox).chain(pythons).collect()),
        kinds: sorted(config.kinds.clone()),
        commands,
    }
}

fn sorted(names: Vec<String>) -> Vec<String> {
    BTreeSet::from_iter(names).into_iter().collect()
}

/// Returns what the agent offers of the commands that its owner has `allowed`, and logs anything that the owner would
/// not expect. `isolation` is `None` if the agent has no sandbox at all.
fn offered_commands(allowed: &CommandConsent, isolation: Option<Isolation>) -> CommandConsent {
    if allowed.projects.is_empty() {
        return CommandConsent::default();
    }
    let Some(isolation) = isolation else {
        tracing::warn!("this agent accepts no commands, because it cannot start a sandbox");
        return CommandConsent::default();
    };
    let unconfined = !isolation.confines_files();
    let (isolation, projects, network) = (isolation.name(), sorted(allowed.projects.clone()), allowed.network);
    if !unconfined {
        tracing::info!(projects = projects.join(","), network, "accepting commands");
    } else if allowed.unconfined {
        tracing::warn!(isolation, "commands run unconfined, and can access everything that their user can");
    } else {
        tracing::warn!(
            isolation,
            "this agent accepts no commands, because this machine cannot confine them; pass --allow-unconfined to run \
             them anyway"
        );
        return CommandConsent::default();
    }
    CommandConsent { projects, network, unconfined }
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn cpu_class() -> &'static str {
    if std::is_x86_feature_detected!("avx512f") {
        "avx512"
    } else if std::is_x86_feature_detected!("avx2") {
        "avx2"
    } else {
        "sse2"
    }
}

#[cfg(target_arch = "aarch64")]
pub(crate) fn cpu_class() -> &'static str {
    "neon"
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) fn cpu_class() -> &'static str {
    "scalar"
}

/// Returns the GPUs listed by `nvidia-smi`. If there are several models, returns the most common one.
pub fn nvidia_gpus() -> Option<String> {
    let query = ["--query-gpu=name,memory.total", "--format=csv,noheader,nounits"];
    let mut tool = Command::new("nvidia-smi");
    let mut running =
        tool.args(query).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let began = Instant::now();
    // A hung driver must not prevent the agent from starting.
    while running.try_wait().ok()?.is_none() {
        if began.elapsed() > GPU_DEADLINE {
            running.kill().ok()?;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    let output = running.wait_with_output().ok()?;
    output.status.success().then(|| gpus_in(&String::from_utf8_lossy(&output.stdout)))?
}

/// Turns `NVIDIA A100-SXM4-80GB` into `a100-sxm4-80gb`.
pub(crate) fn gpu_model(name: &str) -> String {
    let name = name.trim().to_lowercase().replace([' ', ':'], "-");
    name.strip_prefix("nvidia-").unwrap_or(&name).into()
}

/// Parses lines such as `NVIDIA A100-SXM4-80GB, 81920`, where the memory is in MiB.
fn gpus_in(text: &str) -> Option<String> {
    let mut counts: BTreeMap<(String, u32), u32> = BTreeMap::new();
    for line in text.lines() {
        let (name, mib) = line.rsplit_once(',')?;
        *counts.entry((gpu_model(name), mib.trim().parse::<u32>().ok()?.checked_add(512)? / 1024)).or_default() += 1;
    }
    let ((model, memory_gib), count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(Gpus { model: &model, count, memory_gib }.to_string())
}

/// Lists the installed tools that built-in executors use: `ffmpeg`, its version (`ffmpeg-5.1`) and its build
/// (`ffmpeg/5.1.9-0+deb12u1/3c5d0a1f/avx2/threads-1`).
fn installed() -> Vec<String> {
    let Some(text) = ffmpeg::version_text(&std::env::temp_dir()) else { return Vec::new() };
    let version = version_in(text).map(|version| format!("ffmpeg-{version}"));
    // Only agents with the same build spot-check each other's videos.
    let build = ffmpeg::agent_class().and_then(|class| Some(format!("ffmpeg/{}", class.strip_prefix("ffmpeg-")?)));
    std::iter::once("ffmpeg".to_string()).chain(version).chain(build).collect()
}

/// Extracts `5.1` from `ffmpeg version 5.1.9-0+deb12u1 Copyright …`.
fn version_in(text: &str) -> Option<String> {
    let word = text.strip_prefix("ffmpeg version ")?.split_whitespace().next()?.trim_start_matches('n');
    let mut numbers = word.split(['.', '-']);
    let (major, minor) = (numbers.next()?.parse::<u32>().ok()?, numbers.next()?.parse::<u32>().ok()?);
    Some(format!("{major}.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpus_are_counted() {
        let line = "NVIDIA A100-SXM4-80GB, 81920\n";
        let found = gpus_in(&format!("{line}{line}NVIDIA T400 4GB, 4096\n"));
        assert_eq!(found.as_deref(), Some("a100-sxm4-80gb:2:80GiB"));
        assert_eq!(gpus_in("No devices were found\n"), None);
    }

    #[test]
    fn software_is_sorted_without_duplicates() {
        let software = ["b", "a", "b"].map(String::from);
        let mut found = detect(&AgentConfig { software: software.into(), ..AgentConfig::new(".") }).software;
        found.retain(|name| !name.starts_with("ffmpeg"));
        assert_eq!(found, ["a", "b"]);
    }

    #[test]
    fn commands_are_offered_without_confinement_only_on_request() {
        let offered = |unconfined, isolation| {
            let allowed = CommandConsent { projects: vec!["ocean".into()], network: false, unconfined };
            let offered = offered_commands(&allowed, isolation);
            (!offered.projects.is_empty()).then_some(offered.unconfined)
        };
        assert_eq!(offered(false, Some(Isolation::Landlock)), Some(false));
        assert_eq!(offered(true, Some(Isolation::Full)), Some(false));
        assert_eq!(offered(false, Some(Isolation::Seccomp)), None);
        assert_eq!(offered(true, Some(Isolation::Process)), Some(true));
        assert_eq!(offered(true, None), None);
    }

    #[test]
    fn matrix_kinds_are_not_accepted_without_fma() {
        let accepted = |kinds: &[&str]| {
            let kinds = kinds.iter().map(ToString::to_string).collect();
            kinds_without_fma(&AgentConfig { kinds, ..AgentConfig::new(".") }).map(|kinds| kinds.join(" "))
        };
        assert_eq!(accepted(&[]).as_deref(), Some("cat_model ffmpeg monte_carlo null"));
        assert_eq!(accepted(&["blas", "ffmpeg"]).as_deref(), Some("ffmpeg"));
        assert_eq!(accepted(&["climate_pca"]), None, "an empty list would mean all kinds");
    }

    #[test]
    fn ffmpeg_versions_are_parsed() {
        assert_eq!(version_in("ffmpeg version 5.1.9-0+deb12u1 Copyright (c)").as_deref(), Some("5.1"));
        assert_eq!(version_in("ffmpeg version n7.0 Copyright (c)").as_deref(), Some("7.0"));
        assert_eq!(version_in("ffmpeg version N-113 Copyright"), None);
    }
}
