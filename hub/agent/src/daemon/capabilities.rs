//! Builds an agent's offer: the resources, software and permissions that it advertises, and that the hub matches
//! against the requirements of jobs.

use super::config::AgentConfig;
use crate::runner::Isolation;
use forge_event::{Capabilities, CommandConsent, Features, GpuUse, RELEASE};
use std::collections::BTreeSet;

/// The kinds whose kernels use fused multiply-add. A CPU without it would compute the same bits, hundreds of times
/// slower.
pub(crate) const FMA_KINDS: [&str; 2] = ["blas", "climate_pca"];

/// Returns the kinds of job that an agent can still accept if its CPU lacks fused multiply-add, or `None` if no kind
/// remains.
pub(crate) fn kinds_without_fma(config: &AgentConfig) -> Option<Vec<String>> {
    // An empty `config.kinds` means all kinds, which have to be spelled out before some can be removed.
    let mut kinds = if config.kinds.is_empty() { config.registry.kinds() } else { config.kinds.clone() };
    if config.kinds.is_empty() && !config.commands.projects.is_empty() {
        kinds.extend(forge_tasks::TASK_KINDS.map(String::from));
    }
    kinds.retain(|kind| !FMA_KINDS.contains(&kind.as_str()));
    if kinds.is_empty() { None } else { Some(kinds) }
}

/// Returns the capabilities that an agent advertises to the hub, given its configuration and the `software` that it has
/// found on its machine.
pub fn offer(config: &AgentConfig, software: impl IntoIterator<Item = String>) -> Capabilities {
    let isolation = config.task_sandbox().map(|sandbox| sandbox.isolation());
    let sandbox = isolation.map(|isolation| isolation.name().into());
    let allowed = CommandConsent {
        secrets: config.secrets.names(),
        volumes: config.volumes.names(),
        unconfined: config.sandbox.allows_unconfined(),
        ..config.commands.clone()
    };
    let mut features = config.registry.features();
    if config.only_verifies {
        features.extend([Features::VERIFY_ONLY]);
    }
    features.extend(config.gpus.accelerators.state().map(GpuUse::feature));
    Capabilities {
        host: config.host.clone(),
        time_left: config.time_left.map(|left| forge_event::DurationMs(left.as_millis() as u64)),
        is_ephemeral: config.is_ephemeral,
        cpu_class: config.cpu_class.clone(),
        gpu: config.gpus.offer(),
        memory_bytes: config.memory_bytes,
        disk_bytes: config.tasks().disk_bytes,
        region: config.region.clone(),
        software: sorted(config.software.iter().cloned().chain(software).chain(sandbox).collect()),
        kinds: sorted(config.kinds.clone()),
        commands: offered_commands(&allowed, isolation),
        release: RELEASE.into(),
        features: Some(features),
    }
}

fn sorted(names: Vec<String>) -> Vec<String> {
    BTreeSet::from_iter(names).into_iter().collect()
}

/// Returns the terms on which the agent tells the hub that it runs users' commands. They are what its owner has
/// `allowed`, reduced if the sandbox cannot confine tasks well enough. `isolation` is `None` if the agent has no
/// sandbox at all.
fn offered_commands(allowed: &CommandConsent, isolation: Option<Isolation>) -> CommandConsent {
    let Some(isolation) = isolation else { return CommandConsent::default() };
    let unconfined = !isolation.confines_files();
    if allowed.projects.is_empty() || (unconfined && !allowed.unconfined) {
        // Only the owner's own jobs that run directly in the owner's folders ("in place") remain, because they need no
        // sandbox.
        let key = allowed.named_key().map(CommandConsent::key_entry);
        let owner = allowed.named_owner().map(CommandConsent::owner_entry);
        let projects = sorted(key.into_iter().chain(owner).collect());
        return CommandConsent { projects, ..CommandConsent::default() };
    }
    CommandConsent { projects: sorted(allowed.projects.clone()), unconfined, ..allowed.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn software_is_sorted_without_duplicates() {
        let config = AgentConfig { software: vec!["b".into()], ..AgentConfig::new(".") };
        let found = offer(&config, ["a", "b"].map(String::from)).software;
        assert_eq!(found, ["a", "b"]);
    }

    #[test]
    fn commands_are_offered_without_confinement_only_on_request() {
        let offered = |unconfined, isolation| {
            let allowed = CommandConsent { projects: vec!["ocean".into()], unconfined, ..CommandConsent::default() };
            let offered = offered_commands(&allowed, isolation);
            if offered.projects.is_empty() { None } else { Some(offered.unconfined) }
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
}
