//! `forge audit prune`: exports the oldest part of the log, verifies the export, and only then has the hub delete it.

use crate::arguments::time::time;
use crate::local::offline;
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, UNAVAILABLE, VERIFICATION};
use crate::terminal::output;
use crate::terminal::prompt::confirm;
use anyhow::Context as _;
use forge_api::cluster::{Prunable, Pruning, Version};
use forge_api::readable::{bytes, counted};
use forge_client::{Body, Request, path};
use forge_event::{Digest, Timestamp};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const PATH: &str = "/v1/log/pruning";
/// How long to wait for a node to prune, which involves replaying the pruned events.
const WAIT_MAX: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How many digits of the cluster ID go into a file name.
const CLUSTER_DIGITS: usize = 8;

#[derive(clap::Args)]
pub struct Args {
    /// Prune the events from before this time: a duration such as 90d, a date or a timestamp
    ///
    /// The log is stored in segments, and only whole segments are pruned, so some older events may remain.
    #[arg(long, value_name = "AGE", value_parser = time)]
    older_than: Timestamp,
    /// Directory that receives the export of the pruned events
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    export: Option<PathBuf>,
    /// Only show what would be pruned
    #[arg(long)]
    dry_run: bool,
}

/// Exports and prunes the old events, unless this is a dry run, and prints where the log now starts.
pub async fn run(session: &Session, args: Args) -> CommandResult {
    let format = session.global.format;
    let mut status = wait_until_pruned(session, Some(args.older_than)).await?;
    let mut file = None;
    if !args.dry_run
        && let Some(prunable) = status.prunable.clone()
        && let Some(dir) = &args.export
    {
        confirm(session.global.yes, &format!("Export {}, and delete them from every node", describe(&prunable)))?;
        let (exported, head) = export(session, dir, &prunable).await?;
        let body = json!({"first": prunable.first, "last": prunable.last, "head": head.to_string()});
        session.client.send(Request::post(PATH, &body)).await?;
        status.pruned_index = wait_until_pruned(session, None).await?.pruned_index;
        file = Some(exported.display().to_string());
    }
    if format.is_json() {
        let key = if args.dry_run { "prunable" } else { "pruned" };
        output::json(&json!({key: status.prunable, "export": file, "pruned_index": status.pruned_index}));
        return Ok(0);
    }
    let scope = if status.unreadable_index > status.pruned_index { "after the last upgrade and " } else { "" };
    let nothing_text = format!(
        "nothing: no segment ends {scope}before {}, and only whole segments of the log are pruned",
        args.older_than
    );
    let pruned_text = status.prunable.as_ref().map_or(nothing_text, describe);
    let mut lines = vec![(if args.dry_run { "would prune" } else { "pruned" }, pruned_text)];
    if let Some(file) = file {
        lines.push(("export", file));
    }
    lines.push(("log starts at", format!("event {}", status.pruned_index + 1)));
    output::lines(&lines);
    Ok(0)
}

fn describe(prunable: &Prunable) -> String {
    let Prunable { first, last, last_at, .. } = prunable;
    let size = format!("{}, {}", counted(prunable.segments, "segment"), bytes(prunable.bytes));
    format!("events {first} to {last} (until {last_at}; {size})")
}

/// Returns the status once the node has carried out all pruning that is in the log.
async fn wait_until_pruned(session: &Session, before: Option<Timestamp>) -> Result<Pruning, Failure> {
    let path = path(PATH, &[("before", before.map(|time| time.to_string()))]);
    let started = Instant::now();
    loop {
        let status: Body<Pruning> = session.client.json(Request::get(path.as_str())).await?;
        if !status.pending {
            return Ok(status.into_inner());
        }
        if started.elapsed() > WAIT_MAX {
            let failure = Failure::new(UNAVAILABLE, "pruning_pending", "the node has not finished pruning");
            return Err(failure.with_fix("pruning continues in the background; see the node's log for errors"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Exports the events that are to be pruned to a file in `dir`, syncs the file, and verifies it by reading it back.
/// Returns the file's path and the log's hash at its last event.
async fn export(session: &Session, dir: &Path, prunable: &Prunable) -> Result<(PathBuf, Digest), Failure> {
    let Prunable { first, last, .. } = *prunable;
    let version: Body<Version> = session.client.json(Request::get("/version")).await?;
    let cluster: String = version.cluster.chars().filter(char::is_ascii_hexdigit).take(CLUSTER_DIGITS).collect();
    // The names sort in log order.
    let file = dir.join(format!("{cluster}-{first:016}-{last:016}.forge"));
    std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    // Without `from`, the export begins with the snapshot that it can be verified from.
    super::export::export(session, &file, (None, Some(last)), "forge", |chunk| chunk.to_vec()).await?;
    forge_log::files::sync_folder(dir).with_context(|| format!("syncing {}", dir.display()))?;
    let file_to_check = file.clone();
    let report = tokio::task::spawn_blocking(move || offline::check(&file_to_check, None, None));
    let report = report.await.context("verifying the export")??;
    let exported_first = report.start.events + 1;
    let exported_last = report.head.events;
    if report.is_ok()
        && let Some(work) = offline::remaining_work(&report)
    {
        output::warn(&format!("the hash chain of {} is intact, but for a full audit, {work}", file.display()));
    }
    let reason = match report.fault {
        Some(fault) => format!("failed verification at event {}: {}", fault.index, fault.detail),
        // An export that starts before `first` is accepted. That happens if an upgrade kept this node from carrying out
        // the previous pruning.
        None if exported_first > first || exported_last != last => {
            format!("has events {exported_first} to {exported_last} instead of {first} to {last}")
        }
        None => return Ok((file, report.head.digest)),
    };
    Err(Failure::new(VERIFICATION, "unverified", format!("{} {reason}; nothing was pruned", file.display())))
}
