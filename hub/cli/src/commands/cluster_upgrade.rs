//! `forge cluster upgrade`

use crate::session::Session;
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, UNAVAILABLE};
use crate::terminal::output::{self, Column, field};
use crate::terminal::prompt::{confirm, is_interactive};
use forge_api::cluster::{Cluster, NodeReleases, TWO_NODES_WARNING, Upgrade, UpgradeState};
use forge_api::requests::UpgradeRequest;
use forge_client::{Body, Request};
use std::time::{Duration, Instant};

/// How long the hub may take for the checks.
const CHECK_WAIT: Duration = Duration::from_secs(660);
/// How long the command waits for the nodes to restart.
const SWITCH_WAIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub const HELP: &str = "\
First install the new release on every node, in place of the old one, and leave the nodes running.
Nothing changes unless all checks pass. Writes then pause while the nodes restart themselves, and
tasks keep running. If this command is interrupted, run it again.

For a release with the same cluster format, restart the nodes one at a time instead.";

const NODES: &[Column<NodeReleases>] =
    &[field!("NODE", id), field!("RUNNING", running), field!("INSTALLED", installed)];

/// Checks that the nodes are ready and, unless `is_dry_run`, upgrades the cluster and waits for them to restart.
pub async fn run(session: &Session, is_dry_run: bool) -> CommandResult {
    // If the user will be asked to confirm, the first request must not start the upgrade.
    let only_checks = is_dry_run || is_interactive(session.global.yes);
    let mut upgrade = request(session, only_checks).await?;
    // The client says this, because the release that runs the check may let one of two nodes write alone.
    if upgrade.nodes.len() == 2 {
        output::warn(TWO_NODES_WARNING);
    }
    if upgrade.state == UpgradeState::Ready && !is_dry_run {
        confirm(session.global.yes, &format!("All checks passed. Upgrade the cluster to {}", upgrade.release))?;
        let only_checks = false;
        upgrade = request(session, only_checks).await?;
    }
    let format = session.global.format;
    if upgrade.state == UpgradeState::Switching && !is_dry_run {
        if format.is_table() {
            output::err(&format!("Waiting for the nodes to restart with {}", upgrade.release));
        }
        wait_for_nodes(session, &upgrade).await?;
        let only_checks = true;
        upgrade = request(session, only_checks).await?;
    }
    output::list(format, &upgrade, &upgrade.nodes, NODES);
    if format.is_table() {
        output::err(&summary(&upgrade));
    }
    Ok(0)
}

/// Checks the upgrade and, unless `is_dry_run`, starts it. Fails if a check does.
async fn request(session: &Session, is_dry_run: bool) -> Result<Body<Upgrade>, Failure> {
    let post = Request::post("/v1/cluster/upgrade", &UpgradeRequest { dry_run: Some(is_dry_run) });
    let upgrade: Body<Upgrade> = session.client.json(Request { wait: CHECK_WAIT, ..post }).await?;
    if upgrade.state != UpgradeState::Blocked {
        return Ok(upgrade);
    }
    let failure = Failure::new(CONFLICT, "upgrade_blocked", "not all nodes are ready for an upgrade");
    Err(upgrade.obstacles.iter().fold(failure, |failure, obstacle| failure.with_fix(obstacle)))
}

/// Waits until every node runs the new format, and one of them leads.
async fn wait_for_nodes(session: &Session, upgrade: &Upgrade) -> Result<(), Failure> {
    let deadline = Instant::now() + SWITCH_WAIT;
    let mut problem = "no node responds".to_owned();
    while Instant::now() < deadline {
        let status = Request { retry_for: Duration::ZERO, ..Request::get("/v1/cluster?consistency=local") };
        // Requests are expected to fail while the nodes restart.
        if let Ok(cluster) = session.client.json::<Cluster>(status).await {
            let behind = cluster.members.iter().filter(|member| member.cluster_format != Some(upgrade.cluster_format));
            let behind = Vec::from_iter(behind.map(|member| member.id.as_str())).join(", ");
            problem = match &cluster.leader {
                _ if !behind.is_empty() => format!("{} is not running on {behind}", upgrade.release),
                None => "the cluster has no leader".into(),
                Some(_) => return Ok(()),
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(Failure::new(UNAVAILABLE, "upgrade_unfinished", format!("the upgrade has not finished: {problem}"))
        .with_fix("see the log output of the nodes, then run `forge cluster upgrade` again"))
}

fn summary(upgrade: &Upgrade) -> String {
    let target = format!("{} (cluster format {})", upgrade.release, upgrade.cluster_format);
    let is_restart_due = upgrade.nodes.iter().any(|node| node.running != node.installed);
    match upgrade.state {
        UpgradeState::Ready => format!("All checks passed. `forge cluster upgrade` will switch to {target}."),
        UpgradeState::Switching => format!("The nodes are switching to {target}."),
        UpgradeState::Unknown => format!("This client cannot describe the upgrade; use release {target}."),
        _ if is_restart_due => "The cluster format stays the same, so restart the nodes one at a time.".into(),
        _ => format!("Every node runs its installed release, with cluster format {}.", upgrade.cluster_format),
    }
}
