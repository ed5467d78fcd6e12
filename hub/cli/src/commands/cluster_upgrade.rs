//! `forge cluster upgrade`

use crate::session::Session;
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, UNAVAILABLE};
use crate::terminal::output::{self, Column, field};
use crate::terminal::prompt::{confirm, is_interactive};
use forge_api::cluster::{Cluster, NodeReleases, TWO_NODES_WARNING, Upgrade, UpgradeState};
use forge_api::requests::{UpgradeRequest, UpgradeTarget};
use forge_client::{Body, Request};
use forge_hub::cluster::upgrade::{Version, as_target};
use std::time::{Duration, Instant};

type UpgradeResult = Result<Body<Upgrade>, Failure>;

/// How long the hub may take for the checks.
const CHECK_WAIT: Duration = Duration::from_secs(660);
/// How long the command waits for the nodes to restart.
const SWITCH_WAIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub const HELP: &str = "\
First install the new release on every node, in place of the old one, and leave the nodes running.
Nothing changes unless all checks pass. Writes then pause while the nodes restart themselves, and
tasks keep running. If this command is interrupted, run it again.

If the nodes run in containers, run the new release's `forge cluster upgrade --prepare` instead, and
replace them all when it has finished.

For a release with the same cluster format, restart the nodes one at a time instead.";

const NODES: &[Column<NodeReleases>] =
    &[field!("NODE", id), field!("RUNNING", running), field!("INSTALLED", installed)];

/// Checks that the nodes are ready and, unless `is_dry_run`, upgrades the cluster and waits for them to restart.
pub async fn run(session: &Session, is_dry_run: bool) -> CommandResult {
    let mut upgrade = check_and_start(session, None, is_dry_run).await?;
    if upgrade.state == UpgradeState::Switching && !is_dry_run {
        wait_for_nodes(session, &upgrade).await?;
        upgrade = check(session, None).await?;
    }
    let format = session.global.format;
    output::list(format, &upgrade, &upgrade.nodes, NODES);
    if format.is_table() {
        output::err(&summary(&upgrade));
    }
    Ok(0)
}

/// Checks that this program's release can take over and, unless `is_dry_run`, has the nodes save their state for it.
pub async fn prepare(session: &Session, is_dry_run: bool) -> CommandResult {
    let target = as_target(Version::CURRENT);
    let mut upgrade = check_and_start(session, Some(&target), is_dry_run).await?;
    if upgrade.state == UpgradeState::Switching && !is_dry_run {
        upgrade = wait_until_prepared(session, &target).await?;
    }
    if session.global.format.is_json() {
        output::json(&upgrade);
        return Ok(0);
    }
    let release = &upgrade.release;
    output::err(&match upgrade.state {
        UpgradeState::Ready => format!("All checks passed. The nodes can be prepared for {release}."),
        UpgradeState::Switching if upgrade.obstacles.is_empty() => {
            format!("Every node is ready. Writes are paused until you have replaced them with {release}.")
        }
        UpgradeState::Switching => format!("Do not replace the nodes yet: {}", upgrade.obstacles.join("; ")),
        _ => "The cluster format stays the same, so replace the nodes one at a time.".into(),
    });
    Ok(0)
}

/// Runs the upgrade checks and, unless `is_dry_run` or the user declines, starts the upgrade, which pauses writes in
/// the old cluster format.
async fn check_and_start(session: &Session, target: Option<&UpgradeTarget>, is_dry_run: bool) -> UpgradeResult {
    // If the user will be asked to confirm, the first request must not start the upgrade.
    let is_checked_first = is_dry_run || is_interactive(session.global.yes);
    let upgrade = if is_checked_first { check(session, target).await? } else { start(session, target).await? };
    // The client prints this warning, because the release that runs the check may let one of two nodes write alone.
    if upgrade.nodes.len() == 2 {
        output::warn(TWO_NODES_WARNING);
    }
    if upgrade.state != UpgradeState::Ready || is_dry_run {
        return Ok(upgrade);
    }
    confirm(session.global.yes, &format!("All checks passed. Upgrade the cluster to {}", upgrade.release))?;
    start(session, target).await
}

async fn check(session: &Session, target: Option<&UpgradeTarget>) -> UpgradeResult {
    send(session, UpgradeRequest { dry_run: Some(true), target: target.cloned() }).await
}

async fn start(session: &Session, target: Option<&UpgradeTarget>) -> UpgradeResult {
    send(session, UpgradeRequest { dry_run: Some(false), target: target.cloned() }).await
}

/// Sends a request for an upgrade, and fails if a check does.
async fn send(session: &Session, request: UpgradeRequest) -> UpgradeResult {
    let post = Request { wait: CHECK_WAIT, ..Request::post("/v1/cluster/upgrade", &request) };
    let upgrade: Body<Upgrade> = session.client.json(post).await?;
    if upgrade.state != UpgradeState::Blocked {
        return Ok(upgrade);
    }
    let failure = Failure::new(CONFLICT, "upgrade_blocked", "the cluster is not ready for an upgrade");
    Err(upgrade.obstacles.iter().fold(failure, |failure, obstacle| failure.with_fix(obstacle)))
}

/// Says what the command is waiting for, whenever that changes.
struct Waiting<'a> {
    session: &'a Session,
    deadline: Instant,
    reason: String,
}

impl Waiting<'_> {
    fn new(session: &Session) -> Waiting<'_> {
        Waiting { session, deadline: Instant::now() + SWITCH_WAIT, reason: String::new() }
    }

    /// Pauses before the next poll, or fails with `reason` once the time is up.
    async fn pause(&mut self, reason: String) -> Result<(), Failure> {
        if Instant::now() >= self.deadline {
            return Err(Failure::new(
                UNAVAILABLE,
                "upgrade_unfinished",
                format!("the upgrade has not finished: {reason}"),
            )
            .with_fix("see the log output of the nodes, then run this command again"));
        }
        if reason != self.reason && self.session.global.format.is_table() {
            output::err(&format!("Waiting: {reason}"));
        }
        self.reason = reason;
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Waits until every node has saved its state so that the release `target` can start from its data directory.
async fn wait_until_prepared(session: &Session, target: &UpgradeTarget) -> UpgradeResult {
    let mut waiting = Waiting::new(session);
    loop {
        let upgrade = check(session, Some(target)).await?;
        if upgrade.obstacles.is_empty() {
            return Ok(upgrade);
        }
        waiting.pause(upgrade.obstacles.join("; ")).await?;
    }
}

/// Waits until every node runs the new format, and one of them leads.
async fn wait_for_nodes(session: &Session, upgrade: &Upgrade) -> Result<(), Failure> {
    let mut waiting = Waiting::new(session);
    let mut reason = "the nodes are restarting".to_owned();
    loop {
        let status = Request { retry_for: Duration::ZERO, ..Request::get("/v1/cluster?consistency=local") };
        // Requests are expected to fail while the nodes restart.
        if let Ok(cluster) = session.client.json::<Cluster>(status).await {
            let behind = cluster.members.iter().filter(|member| member.cluster_format != Some(upgrade.cluster_format));
            let behind = Vec::from_iter(behind.map(|member| member.id.as_str())).join(", ");
            reason = match &cluster.leader {
                _ if !behind.is_empty() => format!("{} is not running on {behind}", upgrade.release),
                None => "the cluster has no leader".into(),
                Some(_) => return Ok(()),
            };
        }
        waiting.pause(reason.clone()).await?;
    }
}

fn summary(upgrade: &Upgrade) -> String {
    let target = format!("{} (cluster format {})", upgrade.release, upgrade.cluster_format);
    let is_restart_due = upgrade.nodes.iter().any(|node| node.running != node.installed);
    match upgrade.state {
        UpgradeState::Ready => format!("All checks passed. `forge cluster upgrade` will switch to {target}."),
        UpgradeState::Switching => format!("The nodes are switching to {target}."),
        UpgradeState::Unknown => {
            format!("This client does not recognise the state of the upgrade; use a client of release {target}.")
        }
        _ if is_restart_due => "The cluster format stays the same, so restart the nodes one at a time.".into(),
        _ => format!("Every node runs its installed release, with cluster format {}.", upgrade.cluster_format),
    }
}
