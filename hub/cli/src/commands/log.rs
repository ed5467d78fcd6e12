//! `forge log …`, except the offline commands in `offline.rs`.

use super::{CommandResult, Session};
use crate::client::{Request, path};
use crate::fail::Failure;
use crate::moment::moment;
use crate::output::{self, column, fields, text};
use crate::watch;
use anyhow::Context as _;
use clap::{Subcommand, ValueEnum};
use futures::StreamExt;
use serde_json::{Value, json};
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// An export is broken after this time without data. A node may replay most of its log before it sends the first line.
const SILENCE_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, ValueEnum)]
pub enum ExportFormat {
    /// Binary archive, for `forge log verify` and `forge log replay`
    Forge,
    /// One JSON object on each line
    Ndjson,
}

#[derive(Subcommand)]
pub enum Verb {
    /// Show the last events and follow the log
    Tail {
        /// Start after this index
        #[arg(long)]
        after: Option<u64>,
        /// Event types; may end with `*`
        #[arg(long)]
        r#type: Option<String>,
        /// Id of a job, project, agent …
        #[arg(long)]
        subject: Option<String>,
        /// Number of earlier events to show first
        #[arg(short = 'n', long, default_value_t = 20)]
        lines: usize,
        /// Do not wait for new events
        #[arg(long)]
        no_follow: bool,
    },
    /// Show one event
    Show { index: u64 },
    /// Show what changed between two moments, each an event's index, a time, or so long ago
    #[command(after_help = "Examples:\n  forge log diff 18000 18442 --subject j5\n  forge log diff 2h")]
    Diff {
        #[arg(value_parser = moment)]
        from: String,
        /// By default now
        #[arg(value_parser = moment)]
        to: Option<String>,
        /// Id of a job, project, provider or agent
        #[arg(long)]
        subject: Option<String>,
        #[arg(long, default_value_t = 50)]
        limit: u32,
    },
    /// Export the log to a file; `-` is stdout
    #[command(after_help = "Examples:
  forge log export all.forge
  forge log export --format ndjson --from 1 --to 18442 -")]
    Export {
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[arg(long)]
        from: Option<u64>,
        /// Last index; rounded down to the end of a batch
        #[arg(long)]
        to: Option<u64>,
        #[arg(long, value_enum, default_value = "forge")]
        format: ExportFormat,
    },
    /// Verify an export offline: hashes, decisions, signatures and balances
    #[command(after_help = "Examples:\n  forge log verify all.forge -o json")]
    Verify {
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Show an export in the dashboard, offline; also answers `forge job …`, `forge explain` and the REST API
    #[command(
        after_help = "Examples:\n  forge log serve all.forge                    prints a link that opens the dashboard once\n  forge job list --url http://127.0.0.1:7480 --key KEY"
    )]
    Serve {
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Address on this machine; port 0 chooses a free one
        #[arg(long, value_name = "ADDR:PORT", default_value = "127.0.0.1:7480")]
        listen: SocketAddr,
    },
    /// Replay an export offline, and show results and balances
    #[command(after_help = "Examples:\n  forge log replay all.forge --until 18442 -o json")]
    Replay {
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Stop after the batch with this event
        #[arg(long, value_name = "INDEX")]
        until: Option<u64>,
    },
}

pub async fn run(session: &Session, verb: Verb) -> CommandResult {
    match verb {
        Verb::Tail { after, r#type, subject, lines, no_follow } => {
            let format = session.global.output;
            let filters = [("type", r#type), ("subject", subject)];
            let from = |after: u64, limit: Option<&str>| {
                let place = [("after", Some(after.to_string())), ("limit", limit.map(String::from))];
                path("/v1/events", &[&filters[..], &place].concat())
            };
            let earlier = match after {
                Some(after) if no_follow => session.client.json(Request::get(from(after, Some("500")))).await?,
                Some(after) => json!({"data": [], "as_of_index": after}),
                None => latest(session, &filters, lines).await?,
            };
            if no_follow {
                output::list(format, &earlier, watch::EVENT_COLUMNS);
                return Ok(0);
            }
            let mut print = |event: &Value| output::out(&watch::event_line(format, event));
            earlier["data"].as_array().into_iter().flatten().for_each(&mut print);
            let seen = earlier["as_of_index"].as_u64().unwrap_or_default();
            watch::events(session, &from(seen, None), &mut print).await
        }
        Verb::Show { index } => {
            let entry = session.client.json(Request::get(format!("/v1/log/{index}"))).await?;
            let fields = [
                fields("index type at subject cause"),
                column("by key", |e| e["key"].as_str().unwrap_or_default().into()),
                column("data", |e| e["data"].to_string()),
                fields("hash"),
                column("previous", |e| text(&e["previous_hash"])),
            ];
            output::object(session.global.output, &entry, &fields);
            Ok(0)
        }
        Verb::Diff { from, to, subject, limit } => {
            let parameters =
                [("from", Some(from)), ("to", to), ("subject", subject), ("limit", Some(limit.to_string()))];
            let diff = session.client.json(Request::get(path("/v1/diff", &parameters))).await?;
            let columns = [
                column("SUBJECT", |c| text(&c["subject"])),
                column("NAME", |c| c["name"].as_str().unwrap_or("—").into()),
                column("WHAT", |c| text(&c["field"]).replace('_', " ")),
                column("BEFORE", |c| c["before"].as_str().unwrap_or("—").into()),
                column("AFTER", |c| c["after"].as_str().unwrap_or("—").into()),
                column("CHANGE", |c| c["difference"].as_str().unwrap_or_default().into()),
            ];
            output::list(session.global.output, &diff, &columns);
            if diff["next_page_token"].is_string() {
                output::hint(session.global.output, "more has changed (use --limit)");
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
                output::hint(session.global.output, &format!("verify it: forge log verify {}", file.display()));
            }
            Ok(0)
        }
        Verb::Verify { .. } | Verb::Replay { .. } | Verb::Serve { .. } => unreachable!("handled without a client"),
    }
}

/// The last `count` events that match the filters, oldest first.
async fn latest(session: &Session, filters: &[(&str, Option<String>)], count: usize) -> Result<Value, Failure> {
    let latest = [filters, &[("order", Some("desc".into()))]].concat();
    let mut page = session.client.pages("/v1/events", &latest, count).await?;
    if let Some(data) = page["data"].as_array_mut() {
        data.reverse();
    }
    Ok(page)
}

/// Writes an export of the log to a file, or to stdout for `-`. `convert` turns each piece of it into what is written.
pub(super) async fn export(
    session: &Session,
    file: &Path,
    (from, to): (Option<u64>, Option<u64>),
    format: &str,
    mut convert: impl FnMut(&[u8]) -> Vec<u8>,
) -> Result<(), Failure> {
    let number = |n: Option<u64>| n.map(|n| n.to_string());
    let path = path("/v1/log/export", &[("from", number(from)), ("to", number(to)), ("format", Some(format.into()))]);
    let mut stream = session.client.stream(&path, "*/*", None, SILENCE_MAX).await?;
    if file.as_os_str() == "-" {
        while let Some(chunk) = stream.next().await {
            output::raw(&convert(&chunk.map_err(cut)?));
        }
        return Ok(());
    }
    // A partial export never has the final name.
    let partial = file.with_extension("part");
    let written = async {
        let mut out = std::io::BufWriter::new(
            std::fs::File::create(&partial).with_context(|| format!("creating {}", partial.display()))?,
        );
        while let Some(chunk) = stream.next().await {
            out.write_all(&convert(&chunk.map_err(cut)?)).context("writing the export")?;
        }
        out.into_inner().context("writing the export")?.sync_all().context("writing the export")?;
        std::fs::rename(&partial, file).with_context(|| format!("naming {}", file.display()))?;
        Ok::<(), Failure>(())
    };
    let written = written.await;
    if written.is_err() {
        let _ = std::fs::remove_file(&partial);
    }
    written
}

fn cut(cause: String) -> Failure {
    Failure::new(crate::fail::UNAVAILABLE, "cut", format!("the connection broke during the export: {cause}"))
}
