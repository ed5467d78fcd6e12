//! Rehearses a large fleet: emulated agents come and go while they run one job of commands with inputs and outputs.

pub mod agent;
mod audit;
mod host;
mod onlooker;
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
use forge_hub::storage::blobs;
use forge_local_cluster::{Executable, wait_for_success};
use forge_protocol::Token;
use onlooker::{Onlooker, job_show_ms};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use workload::{Program, Workload};

/// The number of UDP sockets that the agents share. With only one, the emulator would drop packets before the hub does.
const SOCKETS: usize = 100;
/// The job may take this much longer than twice its ideal duration.
const JOB_SLACK: Duration = Duration::from_secs(300);
/// The fleet must also get this many tasks done per second, or the job times out.
const TASKS_PER_S_MIN: u64 = 50;
/// A fleet that is complete before the job starts arrives at this rate.
const ARRIVALS_PER_S: f64 = 250.0;
/// The last agent must have joined this long after its arrival.
const JOIN_SLACK: Duration = Duration::from_secs(60);
/// How long the CPU time of an idle fleet is measured.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The size of the job with whose `job show` that of the large one is compared.
const SMALL_JOB_TASKS: usize = 1000;

#[derive(clap::Args)]
pub struct Rehearsal {
    #[arg(long, default_value_t = 2000, value_parser = number(1..=100_000))]
    agents: usize,
    #[arg(long, default_value_t = 1, value_parser = number(1..=7))]
    nodes: usize,
    /// Mean duration of a task; raise it if the machine saturates
    #[arg(long, default_value_t = 60.0, value_parser = seconds)]
    task_seconds: f64,
    /// Number of tasks [default: three for each CPU]
    #[arg(long, value_parser = number(1..=10_000_000))]
    tasks: Option<usize>,
    #[arg(long, value_enum, default_value = "files")]
    program: Program,
    /// Upload each task's output as a blob, instead of attaching it to the result
    #[arg(long)]
    upload: bool,
    /// Submit the job to a complete, idle fleet, in which no agent fails or leaves
    #[arg(long)]
    steady: bool,
    /// Time `forge job show` afterwards, for this job and for one of 1,000 tasks
    #[arg(long, requires = "forge")]
    show: bool,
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

fn seconds(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|seconds| (0.01..=1800.0).contains(seconds)).ok_or("expected a number from 0.01 to 1800")
}

/// Runs the benchmark with its data in `dir`, and returns its metrics.
///
/// # Errors
/// Fails if a task is lost or repeated without cause, or log verification fails.
pub async fn run(options: &Rehearsal, dir: &Path) -> Result<Value> {
    forge_hub::node::os_limits::raise_descriptor_limit();
    let mut program = Executable::current()?;
    program.path = options.forge.clone().unwrap_or(program.path);
    let mut cluster = BenchCluster::start_with(program, dir, options.nodes, None).await?;
    let cpu_count = options.agents * CPUS as usize;
    let workload = Arc::new(Workload::new(options, options.tasks.unwrap_or(3 * cpu_count)));
    let ideal_time = workload.task_time.mul_f64(workload.task_count as f64 / cpu_count as f64);
    let request = workload.upload(&cluster.client, workload.task_count).await?;
    let arrivals = Arc::new(Arrivals::new(invite(&cluster).await?, cluster.project, workload.clone()));
    let mut metrics = json!({
        "bench": "fleet",
        "load_before": machine::load(),
        "nodes": options.nodes,
        "agents": options.agents,
        "tasks": workload.task_count,
        "offered_tasks_per_s": rounded(cpu_count as f64 / options.task_seconds),
    });

    let starts_complete = options.burst || options.steady;
    let mut seats = start_fleet(options, &arrivals, ideal_time);
    let awaited_count = if starts_complete { options.agents as u64 } else { 1 };
    let join_deadline = Instant::now() + Duration::from_secs_f64(options.agents as f64 / ARRIVALS_PER_S) + JOIN_SLACK;
    while workload.joined_count.load(Relaxed) < awaited_count {
        ensure!(Instant::now() < join_deadline, "only {} agents have joined", workload.joined_count.load(Relaxed));
        tokio::select! { biased;
            Some(failed) = seats.join_next() => return Err(failed?),
            () = sleep(Duration::from_millis(100)) => {}
        }
    }
    if starts_complete {
        sleep(IDLE_TIME).await;
        let before_us = cluster.node_cpu_us()?;
        sleep(IDLE_TIME).await;
        metrics["idle_cpus"] =
            rounded((cluster.node_cpu_us()? - before_us) as f64 / IDLE_TIME.as_micros() as f64).into();
    }

    let hub_us_before = cluster.node_cpu_us()?;
    let own_us_before = machine::cpu_us(std::process::id())?;
    let started = Instant::now();
    let job = cluster.client.submit(request).await?;
    let job_time_max = 2 * ideal_time + JOB_SLACK + Duration::from_secs(workload.task_count as u64 / TASKS_PER_S_MIN);
    let watcher = cluster.nodes.client()?;
    watcher.set_retry_policy(RetryPolicy::Unlimited);
    watcher.set_timeout(Some(job_time_max));
    let mut onlooker = Onlooker::default();
    let onlooker_client = cluster.nodes.client()?;
    let finish = async {
        let killed_us =
            if options.restart { restart_leader(&mut cluster, workload.task_time * 3 / 2).await? } else { 0 };
        wait_for_success(&watcher, &job, job_time_max).await.map(|()| killed_us)
    };
    let killed_us = tokio::select! { biased;
        Some(failed) = seats.join_next() => return Err(failed?),
        killed_us = finish => killed_us?,
        never = onlooker.watch(&onlooker_client, &job) => never,
    };

    let per_task = |total: u64| rounded(total as f64 / workload.task_count as f64);
    let leader = cluster.nodes.leader().await?;
    metrics["seconds"] = rounded(started.elapsed().as_secs_f64()).into();
    metrics["cpu_us_per_task"] = per_task(killed_us + cluster.node_cpu_us()? - hub_us_before).into();
    metrics["emulator_cpu_us_per_task"] = per_task(machine::cpu_us(std::process::id())? - own_us_before).into();
    metrics["rss_kib_peak"] = machine::rss_peak_kib(cluster.pid(&leader)?)?.into();
    metrics["files_per_task"] = per_task(file_count(&cluster.nodes.node(&leader)?.directory.join(blobs::DIR))?).into();
    metrics["requests"] = onlooker.metrics();
    for node in cluster.nodes.nodes.keys() {
        metrics["sessions_by_node"][node] = cluster.metric(node, "forge_agent_sessions").await?.into();
    }
    let export = cluster.client.export_log().await?;
    if let Some(forge) = options.forge.as_ref().filter(|_| options.show) {
        let small_job = cluster.client.submit(workload.upload(&cluster.client, SMALL_JOB_TASKS).await?).await?;
        wait_for_success(&watcher, &small_job, job_time_max).await?;
        seats.shutdown().await;
        sleep(3 * IDLE_TIME).await;
        metrics["job_show_ms"] = job_show_ms(forge, &cluster, &job, dir).await?.into();
        metrics["small_job_show_ms"] = job_show_ms(forge, &cluster, &small_job, dir).await?.into();
    }
    seats.shutdown().await;
    drop(cluster);

    std::fs::write(dir.join("fleet.forge"), &export).context("writing the export")?;
    let head = verified(&export).with_context(|| format!("after {metrics}"))?.world.head;
    let audit = Audit::of(&export, &workload, &arrivals.departed())?;
    metrics["events_per_task"] = per_task(head.events).into();
    metrics["batches_per_task"] = per_task(head.batches).into();
    metrics["log_bytes_per_task"] = per_task(export.len() as u64).into();
    metrics["audit"] = json!(audit);
    ensure!(audit.is_clean(), "tasks were lost or repeated without cause: {metrics}");
    Ok(metrics)
}

/// Starts the tasks that keep each seat of the fleet filled. One ends only if the hub turns its agent away.
fn start_fleet(options: &Rehearsal, arrivals: &Arc<Arrivals>, ideal_time: Duration) -> JoinSet<anyhow::Error> {
    let (arrival_time, job_start) = if options.burst || options.steady {
        let arrival_time = Duration::from_secs_f64(options.agents as f64 / ARRIVALS_PER_S);
        (arrival_time, arrival_time + 2 * IDLE_TIME)
    } else {
        (Duration::from_secs_f64(options.task_seconds), Duration::ZERO)
    };
    let churn_end = if options.steady { Duration::ZERO } else { job_start + ideal_time };
    let sockets = Vec::from_iter((0..SOCKETS).map(|_| Fleet::default()));
    let mut seats = JoinSet::new();
    for seat in 0..options.agents {
        let delay = arrival_time * seat as u32 / options.agents as u32;
        let churn = arrival_time.max(job_start)..churn_end;
        seats.spawn(arrivals.clone().fill_seat(seat, delay, churn, sockets[seat % SOCKETS].clone()));
    }
    seats
}

/// Kills the leader after a `delay`, and starts it again. Returns the CPU time that it had used, in microseconds.
async fn restart_leader(cluster: &mut BenchCluster, delay: Duration) -> Result<u64> {
    sleep(delay).await;
    let leader = cluster.nodes.leader().await?;
    let used_us = machine::cpu_us(cluster.pid(&leader)?)?;
    cluster.nodes.kill_node(&leader).await?;
    cluster.nodes.start_node(&leader).await?;
    Ok(used_us)
}

/// Counts the files in a folder and its subfolders.
fn file_count(folder: &Path) -> Result<u64> {
    let mut count = 0;
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { file_count(&entry.path())? } else { 1 };
    }
    Ok(count)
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
