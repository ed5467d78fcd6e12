//! How fast a log is replayed offline: once as it is, and once with every decision derived again.

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::report::{Common, rate, rounded};
use anyhow::{Context, Result, bail};
use forge_adapters::Registry;
use forge_event::Head;
use forge_event::archive::{ArchivedBatch, Reader};
use forge_projections::replay::{Options, Report, verify};
use forge_projections::{RecordedBatch, World};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Shorter logs give unstable figures.
const EVENTS_MIN: u64 = 1_000_000;
/// Shards of one of the jobs that fill a log.
const JOB_SHARDS: u64 = 280_000;
/// With this many agents an event names about one shard. With few agents an event names 16 to 50 shards, and the
/// bench would measure shards, not events.
const AGENTS: usize = 1000;

#[derive(clap::Args)]
pub struct Replay {
    /// A log that was exported with format=forge; by default the log of a dispatch
    file: Option<PathBuf>,
    /// Shards of that dispatch; by default enough for a million events
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    shards: Option<u64>,
}

/// # Errors
/// If the log cannot be made or read, or does not verify.
pub async fn run(options: &Replay, folder: &Path) -> Result<Value> {
    let before = Common::before(folder).await?;
    let made = Made { nodes: 0, agents: 0, processes: 1, fsyncs: 0 };
    let (bytes, made) = match &options.file {
        Some(file) => (std::fs::read(file).with_context(|| format!("reading {}", file.display()))?, made),
        None => dispatch(folder, options.shards).await?,
    };
    let checks = verified(&bytes)?;
    let (folded, fold_seconds) = timed(|| fold(&bytes))?;
    let (derived, full_seconds) = timed(|| derive(&bytes))?;
    let Head { events, batches, .. } = folded.head;
    if derived.world.head != folded.head || derived.world.head != checks.world.head {
        bail!("two replays of the log end in different states");
    }
    let common = Common {
        nodes: made.nodes,
        agents: made.agents,
        processes: made.processes,
        fsyncs: made.fsyncs,
        events,
        batches,
        seconds: fold_seconds + full_seconds,
        ..before
    };
    Ok(common.with(json!({
        "bench": "replay",
        "bytes": bytes.len(),
        "cores": 1,
        "events_per_s": rate(events, fold_seconds),
        "fold_seconds": rounded(fold_seconds),
        "decisions_rederived": derived.rederived,
        "decisions_rederived_per_s": rate(derived.rederived, full_seconds),
        "full_events_per_s": rate(events, full_seconds),
        "full_seconds": rounded(full_seconds),
        "differ": 0,
    })))
}

fn timed<T>(pass: impl FnOnce() -> Result<T>) -> Result<(T, f64)> {
    let started = Instant::now();
    let done = pass()?;
    Ok((done, started.elapsed().as_secs_f64()))
}

/// Applies the recorded events of a log, on this thread.
fn fold(bytes: &[u8]) -> Result<World> {
    let (mut world, mut reader) = (World::default(), Reader::new(bytes)?);
    while let Some(step) = reader.next() {
        let ArchivedBatch { batch, frame, spans, head, .. } = &step?;
        let recorded = RecordedBatch { batch, frame, head: *head, spans: Some(spans) };
        world.fold(recorded, &Registry)?;
    }
    Ok(world)
}

/// Derives every decision of a log again, on this thread.
fn derive(bytes: &[u8]) -> Result<Report> {
    let report = verify(bytes, &Registry, Options::default());
    if !report.is_ok() {
        bail!("the log does not replay: {}", report.verify_json());
    }
    Ok(report)
}

/// The cluster that made a log.
struct Made {
    nodes: usize,
    agents: usize,
    processes: usize,
    fsyncs: u64,
}

async fn dispatch(folder: &Path, shards: Option<u64>) -> Result<(Vec<u8>, Made)> {
    let mut cluster = BenchCluster::start(folder, 1, None).await?;
    cluster.enrol_agents(AGENTS, 1).await?;
    cluster.join_agents().await?;
    loop {
        cluster.run_null_job(shards.unwrap_or(JOB_SHARDS), 0, 0).await?;
        let status = cluster.client.get("/v1/cluster").await?;
        if shards.is_some() || status["committed"].as_u64().is_some_and(|events| events >= EVENTS_MIN) {
            break;
        }
    }
    let bytes = cluster.client.export_log().await?;
    std::fs::write(folder.join("replay.forge"), &bytes).context("writing the export")?;
    let (processes, fsyncs) = (cluster.process_count(), cluster.fsyncs().await?);
    Ok((bytes, Made { nodes: 1, agents: AGENTS, processes, fsyncs }))
}
