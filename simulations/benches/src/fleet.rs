//! Rehearses a large fleet: emulated agents come and go while they run one job of commands with inputs and outputs.

mod agent;
mod audit;
mod host;
mod workload;

use crate::cluster::BenchCluster;
use crate::dispatch::verified;
use crate::report::rounded;
use crate::{machine, number};
use agent::{Arrivals, CPUS};
use anyhow::{Context, Result, ensure};
use audit::Audit;
use forge_agent::Fleet;
use forge_api::agent::Enrolment;
use forge_api::requests::EnrolmentRequest;
use forge_client::RetryPolicy;
use forge_local_cluster::{Executable, wait_for_success, wait_until};
use forge_protocol::Token;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use workload::Workload;

/// Maximum ratio of the hub's CPU time per task in the last fleet to that in the first.
const CPU_RATIO_MAX: f64 = 1.5;
/// The number of UDP sockets that the agents share. With only one, the emulator would drop packets before the hub does.
const SOCKETS: usize = 100;
/// The job may take this much longer than twice its ideal duration.
const JOB_SLACK: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct Rehearsal {
    /// Fleet sizes, each measured on a new cluster; the last is compared with the first
    #[arg(long, default_value = "100,2000", value_delimiter = ',', value_parser = number(1..=100_000))]
    agents: Vec<usize>,
    #[arg(long, default_value_t = 1, value_parser = number(1..=7))]
    nodes: usize,
    /// Mean duration of a task; raise it if the machine saturates
    #[arg(long, default_value_t = 60, value_parser = number(1..=1800))]
    task_seconds: usize,
    /// Tasks per CPU
    #[arg(long, default_value_t = 3, value_parser = number(1..=1000))]
    rounds: usize,
    /// Submit the job to a complete, idle fleet and make its tasks equally long, so that they start and end together
    #[arg(long)]
    burst: bool,
    /// Kill the leader in the second round, and start it again
    #[arg(long)]
    restart: bool,
    /// The `forge` binary that runs the nodes, in place of this one; its formats must be the same
    #[arg(long, env = "FORGE", value_name = "PATH")]
    forge: Option<PathBuf>,
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a task is lost or repeated without cause, log verification fails, or the ratio exceeds [`CPU_RATIO_MAX`].
pub async fn run(options: &Rehearsal, dir: &Path) -> Result<Value> {
    forge_hub::node::os_limits::raise_descriptor_limit();
    let mut metrics = json!({"bench": "fleet", "nodes": options.nodes, "load_before": machine::load()});
    let mut costs_us = Vec::new();
    for &agents in &options.agents {
        let name = format!("agents_{agents}");
        let (cost_us, measured) = rehearse(options, agents, &dir.join(&name)).await?;
        costs_us.push(cost_us);
        metrics[name] = measured;
    }
    if let [first, .., last] = costs_us[..] {
        metrics["ratio"] = rounded(last / first).into();
        ensure!(last / first <= CPU_RATIO_MAX, "the ratio of CPU times exceeds {CPU_RATIO_MAX}: {metrics}");
    }
    Ok(metrics)
}

/// Runs the job on one fleet. Returns the hub's CPU time per task in microseconds, and all metrics.
async fn rehearse(options: &Rehearsal, agents: usize, dir: &Path) -> Result<(f64, Value)> {
    let mut program = Executable::current()?;
    program.path = options.forge.clone().unwrap_or(program.path);
    let mut cluster = BenchCluster::start_with(program, dir, options.nodes, None).await?;
    let task_time = Duration::from_secs(options.task_seconds as u64);
    let ideal_time = task_time * options.rounds as u32;
    let workload = Arc::new(Workload::new(agents * CPUS as usize * options.rounds, task_time, options.burst));
    let request = workload.upload(&cluster.client).await?;
    let arrivals = Arc::new(Arrivals::new(invite(&cluster).await?, cluster.project, workload.clone()));
    let hub_us_before = cluster.node_cpu_us()?;
    let own_us_before = machine::cpu_us(std::process::id())?;

    let sockets = Vec::from_iter((0..SOCKETS).map(|_| Fleet::default()));
    let mut seats = JoinSet::new();
    for seat in 0..agents {
        let delay = task_time * seat as u32 / agents as u32;
        seats.spawn(arrivals.clone().fill_seat(seat, delay, ideal_time, sockets[seat % SOCKETS].clone()));
    }
    if options.burst {
        sleep(task_time).await;
    }
    wait_until("an agent has joined", async || workload.has_agent.load(Relaxed).then_some(())).await?;
    let started = Instant::now();
    let job = cluster.client.submit(request).await?;
    let job_time_max = 2 * ideal_time + JOB_SLACK;
    let watcher = cluster.nodes.client()?;
    watcher.set_retry_policy(RetryPolicy::Unlimited);
    watcher.set_timeout(Some(job_time_max));
    let mut killed_us = 0;
    if options.restart {
        sleep(task_time * 3 / 2).await;
        let leader = cluster.nodes.leader().await?;
        killed_us = machine::cpu_us(cluster.pid(&leader)?)?;
        cluster.nodes.kill_node(&leader).await?;
        cluster.nodes.start_node(&leader).await?;
    }
    tokio::select! { biased;
        Some(failed) = seats.join_next() => return Err(failed?),
        ended = wait_for_success(&watcher, &job, job_time_max) => ended?,
    }

    let seconds = started.elapsed().as_secs_f64();
    let hub_us = killed_us + cluster.node_cpu_us()? - hub_us_before;
    let own_us = machine::cpu_us(std::process::id())? - own_us_before;
    let rss_kib_peak = machine::rss_peak_kib(cluster.pid(&cluster.nodes.leader().await?)?)?;
    let export = cluster.client.export_log().await?;
    seats.shutdown().await;
    std::fs::write(dir.join("fleet.forge"), &export).context("writing the export")?;
    let head = verified(&export)?.world.head;
    let audit = Audit::of(&export, &workload, &arrivals.killed())?;
    let per_task = |total: u64| rounded(total as f64 / workload.task_count as f64);
    let metrics = json!({
        "tasks": workload.task_count,
        "seconds": rounded(seconds),
        "cpu_us_per_task": per_task(hub_us),
        "emulator_cpu_us_per_task": per_task(own_us),
        "rss_kib_peak": rss_kib_peak,
        "events_per_task": per_task(head.events),
        "batches_per_task": per_task(head.batches),
        "log_bytes_per_task": per_task(export.len() as u64),
        "audit": audit,
    });
    ensure!(audit.is_clean(), "tasks were lost or repeated without cause: {metrics}");
    Ok((per_task(hub_us), metrics))
}

/// Returns a reusable token of a provider that may run the project's commands.
async fn invite(cluster: &BenchCluster) -> Result<Token> {
    let provider = cluster.nodes.create_provider().await?;
    cluster.client.allow_provider(&cluster.project.to_string(), &provider).await?;
    let request = EnrolmentRequest { provider, reusable: Some(true), ..Default::default() };
    let enrolment: Enrolment = cluster.client.post("/v1/agents/enrolments", &request).await?;
    Ok(enrolment.token.context("the hub returned no token")?.parse()?)
}

/// Returns the `index`th of a sequence of fractions that cover 0 to 1 evenly, however many of them are taken.
fn spread(index: usize) -> f64 {
    (index as f64 * std::f64::consts::SQRT_2).fract()
}
