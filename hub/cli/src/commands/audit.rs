//! `forge audit ……`, except the offline commands in `local/offline.rs`.

use super::export::export;
use super::{follow, prune};
use crate::jobs::watch;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Column, Format, column, field, join};
use clap::{Args, Subcommand};
use forge_api::event::LogEntry;
use forge_api::event_text::describe;
use forge_api::page::LIMIT_MAX;
use forge_client::{Body, path};
use forge_event::Digest;
use std::net::SocketAddr;
use std::path::PathBuf;

/// How many recent events are shown without `--limit`.
const RECENT_EVENTS: usize = 20;

#[derive(Args)]
#[command(after_help = "Examples:
  forge audit events --subject j1842
  forge audit events --follow --type 'job.*,agent.lost'
  forge audit events -n 100 -o wide    with the type and the data of each event
  forge audit events 18311             one event, with its hashes")]
pub struct Events {
    /// Show only the event with this index, in full
    #[arg(conflicts_with_all = ["after_event", "types", "subject", "limit", "follow"])]
    index: Option<u64>,
    /// Start after this event index
    #[arg(long, value_name = "INDEX")]
    after_event: Option<u64>,
    /// Filter by event type (comma-separated); a trailing `*` matches any suffix
    #[arg(long = "type", value_name = "TYPE")]
    types: Option<String>,
    /// Filter by subject, such as a job or agent ID, or a project's ID or name
    #[arg(long)]
    subject: Option<String>,
    /// Maximum number of past events to show [default: 20 recent events]
    #[arg(short = 'n', long)]
    limit: Option<usize>,
    /// Keep printing new events
    #[arg(short, long)]
    follow: bool,
}

#[derive(Subcommand)]
pub enum Verb {
    /// Show or follow the events of the log
    Events(Events),
    /// Trace a finished job's figure to its submitter, the machines that computed and checked it, and their pay
    #[command(after_help = "Examples:
  forge audit job j1842
  forge audit job j1842 -o wide    with every shard
  forge audit job j1842 -o json")]
    Job {
        /// Job ID, name, or `last`
        id: String,
    },
    /// Run a command for each new event, such as a script that calls a webhook
    Follow(follow::Follow),
    /// Export the log to a file: an archive for `forge audit verify`, or JSON with `-o ndjson`
    #[command(after_help = "Examples:
  forge audit export all.forge
  forge audit export -o ndjson --from-event 1 --to-event 18442 -")]
    Export {
        /// Destination path, or `-` for stdout
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// First event index [default: the oldest event that has not been pruned]
        ///
        /// Without this option, the export also begins with the snapshot that is needed to verify it.
        #[arg(long, value_name = "INDEX")]
        from_event: Option<u64>,
        /// Last event index, rounded down to the end of a batch (the events that were committed together)
        #[arg(long, value_name = "INDEX")]
        to_event: Option<u64>,
    },
    /// Export the oldest part of the log, then delete it from every node
    #[command(after_help = "Examples:
  forge audit prune --older-than 90d --dry-run
  forge audit prune --older-than 90d --export /mnt/audit/forge --yes")]
    Prune(prune::Args),
    /// Verify an export offline: hashes, decisions, signatures and balances
    #[command(after_help = "Examples:
  forge audit verify all.forge -o json
  forge audit verify all.forge --receipt j1842.receipt.json --ca ca.pem
  forge audit verify all.forge --results --to-event 18442
  forge audit verify all.forge --write-json all.ndjson
  forge audit verify all.forge --with old/forge      for a log that spans an upgrade
  forge audit verify /mnt/audit/forge/*.forge rest.forge --head blake3:41c7…")]
    Verify {
        /// Exports from `forge audit export` or `forge audit prune`, each continuing the previous one
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Fail unless the log contains this hash, which you have noted earlier
        ///
        /// This detects a log that was cut short or rewritten. Use a batch hash from `forge audit events INDEX`, or the
        /// head that an earlier `forge audit verify` printed.
        #[arg(long, value_name = "DIGEST", value_parser = head)]
        head: Option<Digest>,
        /// Fail unless this receipt from `forge job receipt` is genuine, and the log matches it
        #[arg(long, value_name = "FILE", conflicts_with_all = ["head", "to_event"])]
        receipt: Option<PathBuf>,
        /// Also show the job results and credit balances that follow from replaying the log
        #[arg(long)]
        results: bool,
        /// Stop after the batch (the events that were committed together) that contains this event
        #[arg(long, value_name = "INDEX", conflicts_with = "head")]
        to_event: Option<u64>,
        /// Write the verified events to this file, as one line of JSON each, if verification succeeds
        #[arg(long, value_name = "FILE")]
        write_json: Option<PathBuf>,
        /// Have this program, the `forge` of an earlier release, verify its part of the log (repeatable)
        #[arg(long, value_name = "PROGRAM")]
        with: Vec<PathBuf>,
    },
    /// Check a signed receipt offline, and compare it with a job's saved files
    Receipt(super::receipt::Check),
    /// Serve an export as a read-only hub, with the dashboard and the REST API
    #[command(
        after_help = "Examples:\n  forge audit serve all.forge                    prints a one-time dashboard link\n  forge jobs --url http://127.0.0.1:7480 --key KEY --in-project default"
    )]
    Serve {
        /// Path to an export from `forge audit export`
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Listen address (port 0 picks a free port)
        #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:7480")]
        listen: SocketAddr,
    },
}

fn head(text: &str) -> Result<Digest, &'static str> {
    text.parse().map_err(|_| "expected `blake3:` followed by 64 hex digits")
}

const ENTRY: &[Column<LogEntry>] = &[
    field!("index", index),
    field!("type", r#type),
    column("category", |event| if event.derived == Some(true) { "decision" } else { "fact" }.into()),
    column("description", describe),
    field!("time", at),
    field!("subject", subject),
    column("caused by", |event| join(event.all_causes(), ", ", |cause| cause.to_string())),
    field!("API key", key),
    field!("data", data),
    field!("batch hash", hash),
    field!("previous batch hash", previous_hash),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Events(Events { index: Some(index), .. }) => show_event(session, index).await,
        Verb::Events(options) => list_events(session, options).await,
        Verb::Job { id } => super::job_audit::run(session, &id).await,
        Verb::Follow(options) => follow::run(session, options).await,
        Verb::Export { file, from_event, to_event } => {
            let format = if session.global.format == Format::Ndjson { "ndjson" } else { "forge" };
            export(session, &file, (from_event, to_event), format, |chunk| chunk.to_vec()).await?;
            if format == "forge" && file.as_os_str() != "-" {
                output::hint(session.global.format, &format!("verify it with `forge audit verify {}`", file.display()));
            }
            Ok(0)
        }
        Verb::Prune(args) => prune::run(session, args).await,
        Verb::Verify { .. } | Verb::Receipt(_) | Verb::Serve { .. } => unreachable!("handled without a client"),
    }
}

/// Prints one event with the hash chain digests before and after its batch.
async fn show_event(session: &Session, index: u64) -> CommandResult {
    let page = session.client.list::<LogEntry>(&format!("/v1/log?from={index}&to={index}"), 1).await?;
    let event = page.data.first().ok_or_else(|| Failure::not_found(format!("event {index} not found")))?;
    output::object(session.global.format, event, ENTRY);
    Ok(0)
}

/// Prints the events after `--after-event`, or else the most recent ones, and then follows the log if asked to.
async fn list_events(session: &Session, options: Events) -> CommandResult {
    let Events { after_event, types, subject, limit, follow, .. } = options;
    let format = session.global.format;
    if format.is_json() {
        session.client.ask_for_causes();
    }
    let subject = ids::subject(&session.client, subject).await?;
    let events_path = path("/v1/events", &[("type", types), ("subject", subject)]);
    let events_after = |index: u64| path(&events_path, &[("after", Some(index.to_string()))]);
    let mut print = |event: &Body<LogEntry>| watch::print_event(format, event);
    let page = match after_event {
        Some(index) if !follow => session.client.list(&events_after(index), limit.unwrap_or(LIMIT_MAX)).await?,
        Some(index) => return watch::events(session, &events_after(index), &mut print).await,
        None => {
            let newest_first = path(&events_path, &[("order", Some("desc".into()))]);
            let mut page = session.client.list(&newest_first, limit.unwrap_or(RECENT_EVENTS)).await?;
            page.data.reverse();
            page
        }
    };
    if !follow {
        output::list(format, &page, &page.data, watch::EVENT_COLUMNS);
        return Ok(0);
    }
    page.data.iter().for_each(&mut print);
    watch::events(session, &events_after(page.as_of_index), &mut print).await
}
