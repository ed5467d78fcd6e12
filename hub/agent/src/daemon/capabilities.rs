//! Detects this machine's capabilities, which the hub matches against job requirements.

use super::config::AgentConfig;
use crate::executors::python::interpreters;
use crate::executors::{environments, ffmpeg};
use crate::machine::cpu_class;
use crate::runner::Isolation;
use forge_event::{Capabilities, CommandConsent};
use std::collections::BTreeSet;

/// The kinds whose kernels use fused multiply-add. A CPU without it would compute the same bits, hundreds of times
/// slower.
pub(crate) const FMA_KINDS: [&str; 2] = ["blas", "climate_pca"];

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
    let isolation = config.task_sandbox().map(|sandbox| sandbox.isolation());
    let sandbox = isolation.map(|isolation| isolation.name().into());
    let commands = offered_commands(
        &CommandConsent {
            secrets: config.secrets.names(),
            volumes: config.volumes.names(),
            unconfined: config.sandbox.allows_unconfined(),
            ..config.commands.clone()
        },
        isolation,
    );
    let mut for_tasks = Vec::new();
    if let Some(sandbox) = config.task_sandbox().filter(|_| !commands.projects.is_empty()) {
        for_tasks.extend(interpreters::software(&config.pythons));
        for_tasks.extend(environments::capabilities(sandbox.for_software().isolation(), !config.launcher.is_empty()));
    }
    Capabilities {
        host: config.host.clone(),
        time_left: config.time_left.map(|left| forge_event::DurationMs(left.as_millis() as u64)),
        cpu_class: cpu_class().into(),
        gpu: config.gpus.offer(),
        mem_bytes: config.memory_bytes,
        scratch_bytes: config.tasks().scratch_bytes,
        region: config.region.clone(),
        software: sorted(config.software.iter().cloned().chain(installed()).chain(sandbox).chain(for_tasks).collect()),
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
    let isolation = isolation.name();
    let projects = sorted(allowed.projects.clone());
    let network = allowed.network;
    if !unconfined {
        tracing::info!(projects = projects.join(","), network, "accepting commands");
    } else if allowed.unconfined {
        tracing::warn!(isolation, "commands run unconfined, and can access everything that their user can");
    } else {
        tracing::warn!(
            isolation,
            "this agent accepts no commands, because this machine cannot confine them; pass --sandbox auto to run \
             them anyway"
        );
        return CommandConsent::default();
    }
    CommandConsent { projects, network, unconfined, ..allowed.clone() }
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
    let major = numbers.next()?.parse::<u32>().ok()?;
    let minor = numbers.next()?.parse::<u32>().ok()?;
    Some(format!("{major}.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let allowed = CommandConsent { projects: vec!["ocean".into()], unconfined, ..CommandConsent::default() };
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
