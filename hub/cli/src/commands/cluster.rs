//! `forge cluster …`

use super::invite::node;
use super::{cluster_settings, cluster_upgrade};
use crate::session::Session;
use crate::terminal::fail::{CONFLICT, CommandResult, DEGRADED, Failure, UNAVAILABLE};
use crate::terminal::output::{self, Column, NONE, column, field, text, wide, with_symbol};
use crate::terminal::progress::Progress;
use crate::terminal::prompt::confirm;
use clap::Subcommand;
use forge_api::Code;
use forge_api::cluster::LostBlob;
use forge_api::cluster::MemberFiles;
use forge_api::cluster::{Cluster, Member, MemberRole, NodeRemoval};
use forge_api::readable::{bytes, counted};
use forge_client::{Body, Request, path};
use std::time::Duration;

/// How long `status` waits for a leader election before falling back to one node's view.
const LEADER_WAIT: Duration = Duration::from_secs(3);

/// Polling interval while a node's removal waits for its files to be copied.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the join token for the replacement of a node is valid.
const REPLACEMENT_TTL: &str = "1h";

pub const HELP: &str = "\
Common tasks:
  Add a node       forge invite --node                  prints what to run on the new machine
                   A new node votes once it has copied the log and all files.
                   Two nodes need each other to accept writes, and three tolerate a failure.
  Remove a node    forge cluster remove NODE            it hands over its files and shuts down
  Replace a node   forge cluster remove --replace NODE  also prints a join token
  Move leadership  forge cluster set --leader NODE      a leader also does this when it shuts down
  Recover quorum   forge hub recover --help             after losing half of the nodes or more
  Back up          forge backup create DIR              while the cluster runs";

const STATUS_HELP: &str = "\
Exit codes:
  0   Every node votes, is healthy and can reach the others
  11  The cluster works, but a node is unhealthy or does not vote yet,
      a link is broken, or data is damaged
  8   The cluster has no working leader, most of its disks hang, or no node responds";

#[derive(Subcommand)]
pub enum Verb {
    /// Show the nodes, leader and quorum, or the cluster's settings
    #[command(after_help = STATUS_HELP)]
    Status {
        /// Show a single node's view, which works without a leader
        #[arg(long)]
        local: bool,
        /// Show the retention and verification settings instead
        #[arg(long, conflicts_with = "local")]
        settings: bool,
    },
    /// Change the retention of finished jobs, the verification settings, or the leader
    Set(cluster_settings::Changes),
    /// Permanently remove a node, once the others have copied its files
    Remove {
        /// Node ID, e.g. n2
        node: String,
        /// Remove the node even if the cluster would lose quorum or files
        #[arg(long)]
        force_i_understand: bool,
        /// Then create a join token for the node that replaces it
        #[arg(long)]
        replace: bool,
    },
    /// Switch all nodes to a newly installed release that has the next cluster format
    ///
    /// The cluster format is the version of the data that the nodes share; `forge --version` shows it. A release with a
    /// new format cannot be installed one node at a time.
    #[command(after_help = cluster_upgrade::HELP)]
    Upgrade {
        /// Show the outcome of the checks, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// For nodes in containers: pause writes until you have replaced all nodes with this program's release
        #[arg(long)]
        prepare: bool,
    },
}

const MEMBERS: &[Column<Member>] = &[
    field!("NODE", id),
    field!("ROLE", role),
    with_symbol(field!("STATE", state)),
    field!("LAG", lag),
    column("FILES", |member| member.files.as_ref().map_or(NONE.into(), MemberFiles::progress)),
    column("RTT (ms)", |member| member.round_trips().unwrap_or(NONE.into())),
    column("DISK FREE", |member| member.disk_free_bytes.map_or(NONE.into(), bytes)),
    field!("VERSION", version),
    field!("ADDRESS", addr),
    wide(field!("FORMAT", cluster_format)),
    wide(field!("LAST CONTACT (ms)", last_contact_ms)),
    wide(field!("AGENTS", agents)),
    wide(field!("PEERS", peers)),
    wide(field!("LAST LOG", last_log)),
    wide(field!("ARCHIVED", archived_index)),
];

const LOST: &[Column<LostBlob>] = &[
    column("FILE", |blob| blob.name.clone().unwrap_or_else(|| "(unnamed)".into())),
    column("SIZE", |blob| bytes(blob.bytes)),
    field!("JOBS", jobs),
    field!("DIGEST", digest),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Status { local, settings: false } => status(session, local).await,
        Verb::Status { settings: true, .. } => cluster_settings::show(session).await,
        Verb::Set(changes) => cluster_settings::set(session, changes).await,
        Verb::Upgrade { dry_run, prepare: false } => cluster_upgrade::run(session, dry_run).await,
        Verb::Upgrade { dry_run, prepare: true } => cluster_upgrade::prepare(session, dry_run).await,
        Verb::Remove { node, force_i_understand, replace } => {
            if replace && !force_i_understand {
                check_replacement(session, &node).await?;
            }
            confirm(session.global.yes, &format!("Remove {node} from the cluster"))?;
            let removed = remove(session, &node, force_i_understand).await?;
            if replace {
                return node::invite(session, REPLACEMENT_TTL).await;
            }
            output::object::<NodeRemoval>(session.global.format, &removed, &[field!("removed", id)]);
            Ok(0)
        }
    }
}

/// Prints the cluster's members and, in a table, any warnings and lost data.
async fn status(session: &Session, local: bool) -> CommandResult {
    let local_view = || Request::get("/v1/cluster?consistency=local");
    let request = if local { local_view() } else { Request { retry_for: LEADER_WAIT, ..Request::get("/v1/cluster") } };
    let cluster: Body<Cluster> = match session.client.json(request).await.map_err(Failure::from) {
        // Without a leader, fall back to one node's view, so that the user can see which nodes are down.
        Err(failure) if failure.code() == Code::NoLeader.name() => {
            let cluster: Body<Cluster> = session.client.json(local_view()).await?;
            let cause = match &cluster.leader {
                Some(leader) => format!("no node that responded can reach the leader {leader}"),
                None => "no node that responded knows of a leader".into(),
            };
            output::warn(&format!("{cause}; showing the local view of {}", cluster.node));
            cluster
        }
        response => response?,
    };
    let format = session.global.format;
    if format.is_table() {
        output::out(&format!(
            "cluster {:.12}  leader {} (term {})  committed {}  tolerates {}\n",
            cluster.id,
            text(&cluster.leader),
            cluster.term,
            cluster.committed,
            counted(cluster.quorum.failure_tolerance, "failure"),
        ));
    }
    output::list(format, &cluster, &cluster.members, MEMBERS);
    if !format.is_table() {
        return Ok(exit_code(&cluster));
    }

    for problem in cluster.rules.problem().iter().chain(&cluster.warnings) {
        output::out(&format!("⚠ {problem}\n"));
    }
    for member in &cluster.members {
        if let Some(problem) = member.files.as_ref().and_then(MemberFiles::problem) {
            output::out(&format!("⚠ {} {problem}\n", member.id));
        }
    }
    if let Some(damage) = &cluster.damage {
        for [first, last] in &damage.events {
            output::out(&format!("⚠ events {first} to {last} are corrupt or missing on {}\n", cluster.node));
        }
        if damage.blobs > 0 {
            output::out(&format!(
                "\n✗ {} lost; upload an input again with `forge blob put`, or run the job again\n",
                counted(damage.blobs, "file")
            ));
            output::list(format, &cluster, &damage.lost, LOST);
        }
    }
    Ok(exit_code(&cluster))
}

fn exit_code(cluster: &Cluster) -> u8 {
    if !cluster.is_available() {
        UNAVAILABLE
    } else if cluster.is_degraded() {
        DEGRADED
    } else {
        0
    }
}

/// Fails if removing `node` before its replacement has joined would leave only one node. The hub would treat that as a
/// deliberate change to a single-node cluster, and acknowledge writes that are stored on only one disk.
async fn check_replacement(session: &Session, node: &str) -> Result<(), Failure> {
    let cluster: Body<Cluster> = session.client.json(Request::get("/v1/cluster?consistency=local")).await?;
    let staying = cluster.members.iter().filter(|member| member.id != node && member.role != MemberRole::Leaving);
    if cluster.quorum.size == 1 || staying.count() > 1 {
        return Ok(());
    }
    let detail = format!("without {node}, writes would reach only one disk until its replacement has joined");
    Err(Failure::new(CONFLICT, Code::QuorumAtRisk.name(), detail)
        .with_fix(format!("add the new node first with `forge invite --node`, then run `forge cluster remove {node}`"))
        .with_fix(format!("if {node} is permanently lost, see `forge hub recover --help`")))
}

/// Removes a node, and returns once it is safe to delete its data.
async fn remove(session: &Session, node: &str, force: bool) -> Result<Body<NodeRemoval>, Failure> {
    let url = path(&format!("/v1/cluster/members/{node}"), &[("force_i_understand", force.then(|| "true".into()))]);
    let client = &session.client;
    let mut progress = Progress::new(session.global.format);
    let fetch_status = async || {
        client
            .json::<Cluster>(Request { retry_for: LEADER_WAIT, ..Request::get("/v1/cluster?consistency=local") })
            .await
    };
    // Repeat the request for as long as the hub rejects it because files are still being copied.
    let removal_result = loop {
        match client.json(Request::delete(&url)).await {
            Err(forge_client::Error::Problem(problem)) if problem.more.get("syncing") == Some(&true.into()) => {
                show_copying(&mut progress, &fetch_status().await?)
            }
            done => break done,
        }
    };
    // The node stays a member until it has handed over its files.
    while removal_result.is_ok() && !force {
        match fetch_status().await {
            Ok(cluster) if cluster.members.iter().all(|member| member.id != node) => break,
            Ok(cluster) => show_copying(&mut progress, &cluster),
            // The removal was accepted, so this is only a warning. The status request can fail simply because the
            // removed node was the only one that this client knew.
            Err(_) => {
                output::warn(&format!(
                    "could not confirm that {node} has handed over its files; keep its data until it has exited by itself"
                ));
                break;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    progress.clear();
    Ok(removal_result?)
}

/// Shows the progress of the node that has the most left to copy.
fn show_copying(progress: &mut Progress, cluster: &Cluster) {
    let nodes = cluster.members.iter().filter_map(|member| Some((&member.id, member.files.as_ref()?)));
    if let Some((id, files)) = nodes.filter(|(_, files)| files.missing > 0).max_by_key(|(_, files)| files.missing_bytes)
    {
        let percent = 100 * (files.total - files.missing) / files.total;
        progress.show_line(percent, id, &format!("copying files: {}", files.progress()));
    }
}
