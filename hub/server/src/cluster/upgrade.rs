//! Upgrades to the next cluster format.
//!
//! [`check`] tests whether an upgrade is possible, and changes nothing. The upgrade starts with the [`barrier`], an
//! event that ends the log in the old format. Committing it is the only step that the cluster takes together. From then
//! on, each node restarts by itself once it is [`ready_to_switch`], so no coordinator has to survive. A node whose
//! program cannot be replaced while it runs, as in a container, waits at the barrier until its operator replaces the
//! program.

pub use super::installed::{Installed, Trial, as_target};
pub use forge_event::Version;

use super::installed::{adapter_name, incompatible_kinds};
use super::peers::Peers;
use super::peers::upgrade_check::{Offer, Participant};
use super::voters;
use forge_api::cluster::{MemberState, NodeReleases, Upgrade, UpgradeState};
use forge_api::requests::UpgradeTarget;
use forge_event::{EventIndex, NodeId, UpgradeStarted};
use forge_projections::CommandError;
use futures::future::join_all;
use std::time::Duration;
use tracing::{debug, warn};

/// How often a node that is ready to switch checks whether the new release has been installed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of unfinished jobs that an upgrade check lists as obstacles.
const NAMED_JOBS_MAX: usize = 20;

/// Checks whether the cluster can switch to `target` or, without one, to the program that each node has installed.
///
/// # Errors
/// If the cluster has no leader.
pub async fn check(peers: &Peers, target: Option<&UpgradeTarget>) -> Result<Upgrade, CommandError> {
    let hub = &peers.hub;
    let running = Version::with_format(hub.format());
    hub.barrier().await?;
    let members: Vec<NodeId> = hub.read(|world| world.cluster.members().map(|(node, _)| node).collect());
    let barrier = hub.read(|world| world.cluster.versions().barrier().cloned());
    // An upgrade is already under way if the state has an upgrade barrier, or a member runs an incompatible version.
    let mut upgrade = if let Some(barrier) = barrier {
        let mut upgrade = Upgrade {
            release: barrier.release,
            cluster_format: barrier.format,
            ..report(UpgradeState::Switching, running)
        };
        match target {
            Some(target) if target.cluster_format > barrier.format => {
                upgrade.obstacles.push(format!("finish the upgrade to {} first", upgrade.release));
            }
            Some(_) => {
                return Ok(Upgrade { obstacles: unprepared_nodes(peers, members, barrier.index).await, ..upgrade });
            }
            None => {}
        }
        upgrade
    } else if let Some(other) = members.iter().find_map(|node| peers.incompatible_version(*node)) {
        let mut upgrade = report(UpgradeState::Switching, running.max(other));
        if target.is_some() {
            // Without a barrier, no node has saved its state for the target.
            upgrade.obstacles.extend(members.into_iter().filter_map(|node| mismatch(peers, node)));
        }
        upgrade
    } else if let Some(target) = target {
        check_target(peers, running, members, target).await
    } else {
        check_installed(peers, running, members).await
    };
    if !upgrade.obstacles.is_empty() {
        upgrade.state = UpgradeState::Blocked;
    }
    Ok(upgrade)
}

/// Checks whether the cluster can be upgraded to a release that is not installed on the nodes, using only the
/// description in `target`.
async fn check_target(peers: &Peers, running: Version, members: Vec<NodeId>, target: &UpgradeTarget) -> Upgrade {
    let UpgradeTarget { release, cluster_format, adapters } = target;
    let mut upgrade =
        Upgrade { release: release.clone(), cluster_format: *cluster_format, ..report(UpgradeState::Current, running) };
    if *cluster_format == running.format {
        return upgrade;
    }
    if running.format.checked_add(1) != Some(*cluster_format) {
        upgrade
            .obstacles
            .push(format!("the cluster runs {running}, so use a release with that cluster format or the next"));
        return upgrade;
    }
    upgrade.state = UpgradeState::Ready;
    upgrade.incompatible_kinds = incompatible_kinds(|kind, version| adapters.contains(&adapter_name(kind, version)));
    upgrade.obstacles = peers.hub.read(|world| {
        let unfinished = world.jobs.iter().filter(|(_, job)| job.ended.is_none());
        let stranded = unfinished.filter(|(_, job)| upgrade.incompatible_kinds.contains(&job.submitted.kind));
        let obstacle = |job| format!("release {release} cannot continue job {job}; let it finish, or cancel it");
        stranded.take(NAMED_JOBS_MAX).map(|(id, _)| obstacle(id)).collect()
    });
    // Every member has to save its state, even one that does not vote, and none can be removed after the barrier.
    let (_, silent_members) = ask_all(peers, members).await;
    upgrade.obstacles.extend(silent_members);
    upgrade.obstacles.extend(unhealthy_voters(peers).await);
    upgrade
}

/// Returns a message for each node that has not yet saved its state up to `barrier`, the event that started the
/// upgrade. The next release would refuse such a node's files.
async fn unprepared_nodes(peers: &Peers, members: Vec<NodeId>, barrier: EventIndex) -> Vec<String> {
    let obstacle = async |node| {
        let has_saved = Participant::ask(peers, node).await.is_ok_and(|participant| participant.offer.last >= barrier);
        let is_replaced = peers.incompatible_version(node).is_some();
        if has_saved || is_replaced {
            None
        } else {
            Some(format!("{node} has not saved its state yet for the next release"))
        }
    };
    join_all(members.into_iter().map(obstacle)).await.into_iter().flatten().collect()
}

/// Runs the first round of an upgrade check on all members. Returns the members that have answered, and an error
/// message for each of the others.
async fn ask_all(peers: &Peers, members: Vec<NodeId>) -> (Vec<Participant>, Vec<String>) {
    let answers = join_all(members.iter().map(|node| Participant::ask(peers, *node))).await;
    let mut participants = Vec::new();
    let mut obstacles = Vec::new();
    for (node, answer) in members.into_iter().zip(answers) {
        match answer {
            Ok(participant) => participants.push(participant),
            Err(reason) => obstacles.push(format!("{node}: {reason}")),
        }
    }
    (participants, obstacles)
}

/// Has each node's installed program import a copy of the same state, and compares the outcomes.
async fn check_installed(peers: &Peers, running: Version, members: Vec<NodeId>) -> Upgrade {
    let (participants, mut obstacles) = ask_all(peers, members).await;
    let offers: Vec<(NodeId, Offer)> = participants.iter().map(|member| (member.node, member.offer)).collect();
    let mut upgrade = compare_versions(running, &offers);
    upgrade.obstacles.append(&mut obstacles);
    if upgrade.state == UpgradeState::Ready && upgrade.obstacles.is_empty() {
        let latest_event = offers.iter().map(|(_, offer)| offer.last).max().unwrap_or_default();
        let trials = join_all(participants.into_iter().map(|member| member.trial(peers, latest_event))).await;
        compare_trials(&mut upgrade, trials);
        // Health comes last, because the trials can take a while.
        upgrade.obstacles.extend(unhealthy_voters(peers).await);
    }
    upgrade
}

/// Returns the fact that starts an upgrade whose checks have passed.
pub fn barrier(upgrade: &Upgrade) -> UpgradeStarted {
    UpgradeStarted {
        format: upgrade.cluster_format,
        release: upgrade.release.clone(),
        incompatible_kinds: upgrade.incompatible_kinds.clone(),
    }
}

/// Starts a report on an upgrade to `target`, with no nodes or obstacles yet.
fn report(state: UpgradeState, target: Version) -> Upgrade {
    Upgrade {
        state,
        release: target.release.to_string(),
        cluster_format: target.format,
        nodes: Vec::new(),
        obstacles: Vec::new(),
        incompatible_kinds: Vec::new(),
    }
}

/// Finds the version to upgrade to, and the nodes that have the wrong program installed for it.
fn compare_versions(running: Version, offers: &[(NodeId, Offer)]) -> Upgrade {
    let allowed_formats = running.format..=running.format.saturating_add(1);
    let installed = offers.iter().map(|(_, offer)| offer.installed);
    let target = installed.filter(|version| allowed_formats.contains(&version.format)).max().unwrap_or(running);
    let state = if target.format == running.format { UpgradeState::Current } else { UpgradeState::Ready };
    let mut upgrade = report(state, target);
    for (node, offer) in offers {
        let installed = offer.installed;
        upgrade.nodes.push(NodeReleases {
            id: node.to_string(),
            running: offer.running.release.to_string(),
            installed: installed.release.to_string(),
        });
        let fix = if !allowed_formats.contains(&installed.format) {
            format!("the cluster runs {running}, so install a release with that cluster format or the next")
        } else if installed.format != target.format {
            format!("install {} at the path from which the node was started", target.release)
        } else {
            continue;
        };
        upgrade.obstacles.push(format!("{node} has {installed} installed; {fix}"));
    }
    upgrade
}

/// Adds an obstacle to the upgrade for each node whose trial import of the state failed, or gave a different outcome
/// than the first successful one. `trials` is in the order of `upgrade.nodes`.
fn compare_trials(upgrade: &mut Upgrade, trials: Vec<Result<Trial, String>>) {
    let mut first: Option<(&str, Trial)> = None;
    for (NodeReleases { id, .. }, trial) in upgrade.nodes.iter().zip(trials) {
        match (trial, &first) {
            (Err(reason), _) => upgrade.obstacles.push(format!("{id}: {reason}")),
            (Ok(trial), None) => first = Some((id.as_str(), trial)),
            (Ok(trial), Some((first_id, expected))) if trial != *expected => {
                let fix = "install the same release on both, and report a bug if they already have it";
                upgrade.obstacles.push(format!("{first_id} and {id} import the same state differently; {fix}"));
            }
            (Ok(_), Some(_)) => {}
        }
    }
    if let Some((_, trial)) = first {
        upgrade.incompatible_kinds =
            incompatible_kinds(|kind, version| trial.adapters.contains(&(kind.into(), version)));
    }
}

/// Returns the reasons why the cluster's health prevents an upgrade: one for each voter that is not healthy, and one if
/// a membership change is in progress.
async fn unhealthy_voters(peers: &Peers) -> Vec<String> {
    peers.refresh().await;
    let health = peers.health(peers.current_member_statuses().await.unwrap_or_default());
    let status = &health.status;
    let mut obstacles = Vec::new();
    if status.changing {
        obstacles.push("a membership change is in progress; try again when it has finished".to_owned());
    }
    for voter in status.members.iter().filter(|member| member.voter) {
        let state = health.state_of(voter.node);
        if state != MemberState::Healthy {
            obstacles.push(format!("{} is {}; try again when it is healthy", voter.node, state.name()));
        }
    }
    obstacles
}

/// Describes what to do about a node that runs another cluster format than this one.
pub fn mismatch(peers: &Peers, node: NodeId) -> Option<String> {
    let theirs = peers.incompatible_version(node)?;
    let ours = Version::with_format(peers.hub.format());
    let here = peers.hub.node();
    let outdated = if theirs < ours { node } else { here };
    Some(format!("{node} runs {theirs}, but {here} runs {ours}; install {} on {outdated}", ours.max(theirs).release))
}

/// Resolves once this node has saved its final state in the current cluster format, and a program with the next format
/// is installed. The node must then shut down, and start that program.
pub async fn ready_to_switch(peers: &Peers) {
    if peers.hub.log().handover().await.is_err() {
        // The log has stopped, which ends the node in another way.
        return std::future::pending().await;
    }
    let Some(program) = &peers.installed else { return };
    let format = peers.hub.format().saturating_add(1);
    let mut last_logged_reason = String::new();
    loop {
        let reason = match program.version().await {
            Ok(installed) if installed.format == format => return,
            Ok(installed) => format!("{installed} is installed"),
            Err(reason) => reason,
        };
        if reason != last_logged_reason {
            warn!(reason, "this node is ready for cluster format {format}; install or start a release that has it");
            last_logged_reason = reason;
        }
        yield_leadership(peers).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Passes leadership to a node that already runs the next format, because a leader that is still waiting to switch
/// blocks all writes.
async fn yield_leadership(peers: &Peers) {
    let log = peers.hub.log();
    let has_switched = |node| log.peer_version(node).is_some_and(|version| version.format > peers.hub.format());
    let successor = voters::successor(&log.status(), has_switched);
    if let Some(next) = successor
        && peers.hub.is_leader()
        && let Err(error) = log.transfer(next).await
    {
        debug!(to = %next, %error, "leadership transfer failed; will retry");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_event::EventIndex;

    /// Compares the versions of nodes that run format 5, and have the given formats installed.
    fn with_installed(formats: [u8; 3]) -> Upgrade {
        let running = Version::with_format(5);
        let offers =
            formats.map(|format| Offer { running, installed: Version::with_format(format), last: EventIndex(9) });
        compare_versions(running, &Vec::from_iter((1..).map(NodeId).zip(offers)))
    }

    #[test]
    fn every_node_needs_the_same_or_the_next_format() {
        let cases =
            [([5, 5, 5], 5, ""), ([6, 6, 6], 6, ""), ([6, 5, 6], 6, "n2"), ([6, 6, 7], 6, "n3"), ([4, 5, 5], 5, "n1")];
        for (formats, target, blamed) in cases {
            let upgrade = with_installed(formats);
            assert_eq!(upgrade.cluster_format, target, "{formats:?}");
            assert_eq!(String::from_iter(upgrade.obstacles.iter().map(|text| &text[..2])), blamed, "{formats:?}");
        }
    }

    #[test]
    fn failed_and_differing_imports_are_obstacles() {
        let trial = |digest: &str| Ok(Trial { digest: digest.into(), adapters: [("null".into(), 1)].into() });
        let mut upgrade = with_installed([6, 6, 6]);
        compare_trials(&mut upgrade, vec![Err("crashed".into()), trial("a"), trial("b")]);
        assert_eq!(upgrade.obstacles[0], "n1: crashed");
        assert!(upgrade.obstacles[1].starts_with("n2 and n3 import"), "{upgrade:?}");
        assert!(upgrade.incompatible_kinds.contains(&"blas".into()), "{upgrade:?}");
        assert!(!upgrade.incompatible_kinds.contains(&"null".into()), "{upgrade:?}");
    }
}
