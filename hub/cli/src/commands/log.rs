//! `forge log …`, except the offline commands in `local/offline.rs`.

use super::export::export;
use super::prune;
use crate::arguments::time::point_in_time;
use crate::jobs::watch;
use crate::session::{Session, ids};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, field};
use clap::{Subcommand, ValueEnum};
use forge_api::diff::{Change, Diff};
use forge_api::event::LogEntry;
use forge_api::page::LIMIT_MAX;
use forge_client::{Body, Request, path};
use forge_event::Digest;
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Clone, Copy, ValueEnum)]
pub enum ExportFormat {
    Forge,
    Ndjson,
}

#[derive(Subcommand)]
pub enum Verb {
    /// Show recent events and follow the log
    #[command(after_help = "Examples:
  forge log tail --subject j1842
  forge log tail --type 'job.*,agent.lost'
  forge log tail -n 100 --no-follow -o wide    with the type and the data of each event")]
    Tail {
        /// Start after this event index
        #[arg(long)]
        after: Option<u64>,
        /// Filter by event type (comma-separated); a trailing `*` matches any suffix
        #[arg(long)]
        r#type: Option<String>,
        /// Filter by subject, such as a job or agent ID, or a project's ID or name
        #[arg(long)]
        subject: Option<String>,
        /// Number of past events to show
        #[arg(short = 'n', long, default_value_t = 20)]
        lines: usize,
        /// Exit instead of waiting for new events
        #[arg(long)]
        no_follow: bool,
    },
    /// Show an event
    Show {
        /// Event index
        index: u64,
    },
    /// Show what changed between two points in the log
    #[command(after_help = "Examples:\n  forge log diff 18000 18442 --subject j5\n  forge log diff 2h")]
    Diff {
        /// Event index, timestamp, date, or a duration such as 2h (two hours ago)
        #[arg(value_parser = point_in_time)]
        from: String,
        /// End of the range, in the same format (default: now)
        #[arg(value_parser = point_in_time)]
        to: Option<String>,
        /// Filter by job, provider or agent ID, or by a project's ID or name
        #[arg(long)]
        subject: Option<String>,
        /// Maximum number of changes to show
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Export the log to a file
    #[command(after_help = "Examples:
  forge log export all.forge
  forge log export --format ndjson --from 1 --to 18442 -")]
    Export {
        /// Destination path, or `-` for stdout
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// First event index (default: the first that has not been pruned, with a snapshot to verify from)
        #[arg(long)]
        from: Option<u64>,
        /// Last event index, rounded down to the end of a batch
        #[arg(long)]
        to: Option<u64>,
        /// A binary archive for `forge log verify` and `forge log replay`, or newline-delimited JSON
        #[arg(long, value_enum, default_value = "forge")]
        format: ExportFormat,
    },
    /// Export the oldest part of the log, then delete it from every node
    #[command(after_help = "Examples:
  forge log prune --older-than 90d --dry-run
  forge log prune --older-than 90d --export /mnt/audit/forge --yes")]
    Prune(prune::Args),
    /// Verify an export offline: hashes, decisions, signatures and balances
    #[command(after_help = "Examples:
  forge log verify all.forge -o json
  forge log verify /mnt/audit/forge/*.forge rest.forge --head blake3:41c7…")]
    Verify {
        /// Exports from `forge log export` or `forge log prune`, each continuing the previous one
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Fail unless the log contains this head: a batch hash from `forge log show`, or an earlier verification
        #[arg(long, value_name = "DIGEST", value_parser = head)]
        head: Option<Digest>,
    },
    /// Serve an export as a read-only hub, with the dashboard and the REST API
    #[command(
        after_help = "Examples:\n  forge log serve all.forge                    prints a one-time dashboard link\n  forge jobs --url http://127.0.0.1:7480 --key KEY"
    )]
    Serve {
        /// Path to an export from `forge log export`
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Listen address (port 0 picks a free port)
        #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:7480")]
        listen: SocketAddr,
    },
    /// Replay an export offline and show its results and balances
    #[command(after_help = "Examples:\n  forge log replay all.forge --until 18442 -o json")]
    Replay {
        /// Path to an export from `forge log export`
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Stop after the batch that contains this event
        #[arg(long, value_name = "INDEX")]
        until: Option<u64>,
    },
}

fn head(text: &str) -> Result<Digest, &'static str> {
    text.parse().map_err(|_| "expected `blake3:` followed by 64 hex digits")
}

const ENTRY: &[Column<LogEntry>] = &[
    field!("index", index),
    field!("type", r#type),
    field!("time", at),
    field!("subject", subject),
    field!("cause", cause),
    field!("API key", key),
    field!("data", data),
    field!("batch hash", hash),
    field!("previous batch hash", previous_hash),
];

const CHANGES: &[Column<Change>] = &[
    field!("SUBJECT", subject),
    field!("NAME", name),
    field!("FIELD", field),
    field!("BEFORE", before),
    field!("AFTER", after),
    field!("CHANGE", difference),
];

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Tail { after, r#type, subject, lines, no_follow } => {
            let format = session.global.output;
            let subject = ids::subject(&session.client, subject).await?;
            let events = path("/v1/events", &[("type", r#type), ("subject", subject)]);
            let events_after = |index: u64| path(&events, &[("after", Some(index.to_string()))]);
            let mut print = |event: &Body<LogEntry>| watch::print_event(format, event);
            let page = match after {
                Some(index) if no_follow => session.client.list(&events_after(index), LIMIT_MAX).await?,
                Some(index) => return watch::events(session, &events_after(index), &mut print).await,
                None => {
                    let mut page =
                        session.client.list(&path(&events, &[("order", Some("desc".into()))]), lines).await?;
                    page.data.reverse();
                    page
                }
            };
            if no_follow {
                output::list(format, &page, &page.data, watch::EVENT_COLUMNS);
                return Ok(0);
            }
            page.data.iter().for_each(&mut print);
            watch::events(session, &events_after(page.as_of_index), &mut print).await
        }
        Verb::Show { index } => session.print(Request::get(format!("/v1/log/{index}")), ENTRY).await,
        Verb::Diff { from, to, subject, limit } => {
            let subject = ids::subject(&session.client, subject).await?;
            let parameters =
                [("from", Some(from)), ("to", to), ("subject", subject), ("limit", Some(limit.to_string()))];
            let diff: Body<Diff> = session.client.json(Request::get(path("/v1/diff", &parameters))).await?;
            output::list(session.global.output, &diff, &diff.data, CHANGES);
            if diff.next_page_token.is_some() {
                output::hint(session.global.output, &format!("showing the first {limit}; use --limit to see more"));
            }
            Ok(0)
        }
        Verb::Export { file, from, to, format } => {
            let format = match format {
                ExportFormat::Forge => "forge",
                ExportFormat::Ndjson => "ndjson",
            };
            export(session, &file, (from, to), format, |chunk| chunk.to_vec()).await?;
            if format == "forge" && file.as_os_str() != "-" {
                output::hint(session.global.output, &format!("verify it with `forge log verify {}`", file.display()));
            }
            Ok(0)
        }
        Verb::Prune(args) => prune::run(session, args).await,
        Verb::Verify { .. } | Verb::Replay { .. } | Verb::Serve { .. } => unreachable!("handled without a client"),
    }
}
