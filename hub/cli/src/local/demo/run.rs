//! The steps of the demo.

use super::checks::{CALL, Failed, black_scholes, drop_job, expect, forge, parse, raise_credit, raise_strike};
use super::{DemoOptions, Fault, program};
use crate::local::offline::{self, Expected};
use crate::terminal::output;
use anyhow::{Context, Result, anyhow};
use forge_adapters::monte_carlo::result::MonteCarloResult;
use forge_api::agent::{Agent, TrustLevel, TrustReason};
use forge_api::job::{Job, JobState};
use forge_client::{Client, Request};
use forge_hub::ingress::receipts;
use forge_hub::node::data_dir::CA_FILE;
use forge_local_cluster::{AgentOptions, Executable, LocalCluster, wait_for_success};
use forge_projections::replay::FaultCode;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Samples per shard in the reference run, chosen to divide neither the job nor its default shards.
const REFERENCE_CELLS: u64 = 1_000_003;
/// Job progress at which the leader is killed.
const KILL_AT_PERCENT: u64 = 30;
const JOB_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(30);
pub const CREDITS: &str = "1000.000000";

/// Runs the demo and returns the exit code.
///
/// # Errors
/// Fails if a process does not start or a request fails. A failed check is not an error; it returns exit code 9.
pub async fn run(options: &DemoOptions) -> Result<u8> {
    let started = Instant::now();
    let (directory, keep) = match &options.data {
        Some(data) => (data.clone(), true),
        None => (fresh_directory()?, false),
    };
    std::fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
    let outcome = if options.command.is_empty() {
        run_steps(options, &directory, started).await
    } else {
        program::run_steps(options, &directory).await
    };
    match outcome {
        Ok(line) => {
            if !keep {
                std::fs::remove_dir_all(&directory).with_context(|| format!("removing {}", directory.display()))?;
            }
            output::out(&format!("{line}\n"));
            Ok(0)
        }
        Err(error) => {
            // Only a failed check is reported here. Any other error is returned.
            let failed: Failed = error.downcast()?;
            print_progress(&format!("logs and exports are in {}", directory.display()));
            output::out(&format!("FAIL demo {failed}\n"));
            Ok(crate::terminal::fail::VERIFICATION)
        }
    }
}

fn fresh_directory() -> Result<PathBuf> {
    let directory =
        tempfile::Builder::new().prefix("forge-demo-").tempdir().context("creating a temporary directory")?;
    Ok(directory.keep())
}

pub fn print_progress(text: &str) {
    output::err(&format!(" {text}"));
}

/// Returns the submission that prices [`CALL`] by simulation.
fn job(samples: u64, shard_cells: Option<u64>) -> Value {
    let params = json!({
        "spot": CALL.spot, "strike": CALL.strike, "rate": CALL.rate, "dividend_yield": 0.0,
        "volatility": CALL.volatility, "maturity": CALL.maturity, "option": "call",
    });
    let spec = json!({"model": "european", "params": params, "samples": samples, "seed": 42});
    let verify = json!({"mode": "redundant", "percent": 20});
    json!({"kind": "monte_carlo", "name": "european call", "spec": spec, "shard_cells": shard_cells, "verify": verify})
}

/// Runs the demo and returns its `OK demo` line.
///
/// # Errors
/// Returns [`Failed`] if a check fails.
async fn run_steps(options: &DemoOptions, directory: &Path, started: Instant) -> Result<String> {
    print_progress("starting 3 hub nodes and 4 agents as separate processes …");
    let node_count = 3;
    let honest_agent_count = 3;
    let mut cluster = start(&directory.join("cluster"), node_count, honest_agent_count).await?;
    let dishonest = cluster
        .start_agent(AgentOptions { cpus: 1, is_anchor: false, is_dishonest: true, runs_commands: false })
        .await?;
    print_progress(&format!("agent {dishonest} secretly returns plausible but wrong results"));
    let client = cluster.client()?;
    print_progress(&format!(
        "ready after {:.1} s; pricing a European call with {} paths",
        started.elapsed().as_secs_f64(),
        options.samples
    ));

    let id = client.submit(job(options.samples, None)).await?;
    let midway = wait_for(&client, &id, |job| job.progress.percent >= KILL_AT_PERCENT).await?;
    let leader = cluster.leader().await?;
    cluster.kill_node(&leader).await?;
    print_progress(&format!("{id} is at {}%; killed leader {leader} with SIGKILL", midway.progress.percent));
    let client = cluster.client()?;
    let finished_job = succeeded(&client, &id).await?;
    let reason_for_removal = removal_reason(&client, &dishonest).await?;
    let (mut result, mut digest) = result(&client, &id).await?;
    print_progress(&format!(
        "{id} succeeded after {:.1} s; rerunning it on a fresh single-node cluster",
        started.elapsed().as_secs_f64()
    ));
    let envelope = client.send(Request::get(format!("/v1/jobs/{id}/receipt"))).await?.bytes;
    let ca_pem = std::fs::read_to_string(cluster.node(&leader)?.directory.join(CA_FILE))?;
    let receipt = Expected::Receipt(receipts::open(&envelope, &ca_pem).context("checking the job's receipt")?);
    let export = directory.join("demo.forge");
    std::fs::write(&export, client.export_log().await?).with_context(|| format!("writing {}", export.display()))?;
    drop(cluster);

    let reference = run_again(options, directory).await?;
    if let Some(fault) = options.fault {
        inject(fault, &mut result, &mut digest, &export)?;
    }
    let line = check(&finished_job, &result, &digest, &reference, (&export, &receipt), started)?;
    match &reason_for_removal {
        Some(reason) => {
            print_progress(&format!("the hub removed {dishonest}: {reason}"));
            print_progress("other agents recomputed its shards, so the result is still bit-exact");
        }
        None => print_progress(&format!("the job was too small for {dishonest} to receive any shards")),
    }
    expose_forgeries(&export, &receipt)?;
    Ok(format!("{line} caught={}", u8::from(reason_for_removal.is_some())))
}

/// Forges the export in two ways. The agents' signatures expose one of them, and only the job's receipt the other.
fn expose_forgeries(export: &Path, receipt: &Expected) -> Result<()> {
    let genuine = std::fs::read(export).context("reading the export")?;
    let file = export.with_file_name("forged.forge");
    let forgeries = [
        ("changed the strike to 190", forge(&genuine, raise_strike)?, None),
        ("removed the job", forge(&genuine, drop_job)?, Some(receipt)),
    ];
    for (what, forged, expected) in forgeries {
        std::fs::write(&file, forged).context("writing the forged export")?;
        let report = offline::check(&file, expected, None).map_err(|error| anyhow!("{error}"))?;
        let fault = report.fault.ok_or_else(|| Failed::new("forgery", what, "expected the audit to fail"))?;
        print_progress(&format!("{what} in a copy of the log, and recomputed all hashes"));
        print_progress(&format!("  caught: {}", fault.detail));
    }
    Ok(())
}

/// Checks that the dishonest agent was removed, and returns the reason. Returns `None` if it never got a shard.
async fn removal_reason(client: &Client, id: &str) -> Result<Option<String>> {
    let agent: Agent = client.get(&format!("/v1/agents/{id}")).await?;
    if agent.accepted == 0 {
        return Ok(None);
    }
    let seen = format!("{id} {} after {} wrong results", agent.trust_level, agent.accepted);
    let proven_wrong = agent.trust_level_change.filter(|change| change.code == TrustReason::ProvenWrong);
    let is_caught = agent.trust_level == TrustLevel::Removed && proven_wrong.is_some();
    expect(is_caught, "dishonest agent", seen, "removal for a wrong result")?;
    Ok(proven_wrong.map(|change| change.text))
}

/// Starts a cluster that has credits, and honest agents with one CPU each.
async fn start(directory: &Path, nodes: usize, agents: usize) -> Result<LocalCluster> {
    let mut cluster = LocalCluster::start(Executable::current()?, directory, nodes, None).await?;
    cluster.issue_credits(CREDITS).await?;
    cluster.start_agents(agents, 1).await?;
    Ok(cluster)
}

/// Reruns the job on a fresh single-node cluster with a different shard size, and returns its result.
async fn run_again(options: &DemoOptions, directory: &Path) -> Result<Vec<u8>> {
    let node_count = 1;
    let agent_count = 2;
    let cluster = start(&directory.join("reference"), node_count, agent_count).await?;
    let client = cluster.client()?;
    let id = client.submit(job(options.samples, Some(REFERENCE_CELLS))).await?;
    wait_for_success(&client, &id, JOB_TIMEOUT).await?;
    let (document, _digest) = result(&client, &id).await?;
    Ok(document)
}

/// Downloads a result document, and returns it with the digest that the hub reports for it.
async fn result(client: &Client, id: &str) -> Result<(Vec<u8>, String)> {
    let path = format!("/v1/jobs/{id}/result");
    let response = client.send(Request::get(&path)).await?;
    let digest = response.header("forge-result-digest").unwrap_or_default().to_owned();
    Ok((response.bytes.into(), digest))
}

/// Corrupts the result, its digest or the exported log, so that a check must fail.
fn inject(fault: Fault, result: &mut [u8], digest: &mut String, export: &Path) -> Result<()> {
    match fault {
        Fault::Result => {
            let middle = result.len() / 2;
            result[middle] ^= 1;
        }
        Fault::Digest => {
            let last = if digest.ends_with('0') { "1" } else { "0" };
            digest.truncate(digest.len().saturating_sub(1));
            digest.push_str(last);
        }
        Fault::Flip => {
            let mut bytes = std::fs::read(export).context("reading the export")?;
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(export, bytes).context("writing the export")?;
        }
        Fault::Credit => {
            let forged = forge(&std::fs::read(export).context("reading the export")?, raise_credit)?;
            std::fs::write(export, forged).context("writing the export")?;
        }
    }
    Ok(())
}

/// Checks the price, the result, its digest and the log, and returns the `OK demo` line.
fn check(
    job: &Job,
    result: &[u8],
    digest: &str,
    reference: &[u8],
    (export, receipt): (&Path, &Expected),
    started: Instant,
) -> Result<String, Failed> {
    let [computed_digest, reference_digest] =
        [result, reference].map(|bytes| forge_event::Digest::of(bytes).to_string());
    expect(result == reference, "same-bits", &computed_digest, reference_digest)?;
    let reported = job.result.as_ref().map(|result| &result.digest);
    expect(digest == computed_digest && reported == Some(&computed_digest), "digest", digest, &computed_digest)?;

    let estimate: MonteCarloResult = parse(result)?;
    let price = estimate.mean.0;
    let stderr = estimate.stderr.map_or(f64::NAN, |stderr| stderr.0);
    let exact = black_scholes(&CALL);
    print_progress(&format!(
        "price {price:.6} ± {stderr:.6}    Black–Scholes {exact:.6}    off by {:.2} standard errors",
        (price - exact) / stderr
    ));
    let is_near = (price - exact).abs() <= 4.0 * stderr;
    let seen = format!("{price} ± {stderr}");
    expect(is_near, "price", seen, format!("{exact} within 4 standard errors"))?;

    let report = offline::check(export, Some(receipt), None)
        .map_err(|e| Failed::new("log", e.to_string(), "expected a readable export"))?;
    let events = report.world.head.events;
    let rederived = report.rederived;
    print_progress(&format!("replayed the log offline: {events} events, {rederived} decisions re-derived"));
    if let Some(fault) = &report.fault {
        // Scripts match on these names. `law` means that the log violates the hub's rules.
        let name = match fault.code {
            FaultCode::DecisionDiffers | FaultCode::FactRejected => "law",
            FaultCode::Ledger => "ledger",
            _ => "log",
        };
        expect(false, name, output::text(fault), "a log that verifies")?;
    }
    let ledger_sum = forge_api::text::signed_credits(report.ledger_sum());
    expect(report.ledger_sum() == 0, "ledger", &ledger_sum, "0.000000")?;
    let replayed = offline::FinalState::of(&report).jobs.remove(&job.id).unwrap_or_default();
    expect(replayed == computed_digest, "replay", &replayed, &computed_digest)?;
    Ok(format!(
        "OK demo kind=monte_carlo price={price:.6} stderr={stderr:.6} black_scholes={exact:.6} \
         digest={computed_digest} nodes=3 \
         kills=1 events={events} rederived={rederived} differ=0 ledger_sum={ledger_sum} seconds={}",
        started.elapsed().as_secs()
    ))
}

/// Waits for a job to finish, and fails the check `job` unless it succeeded.
pub async fn succeeded(client: &Client, id: &str) -> Result<Job> {
    let job = wait_for(client, id, |_| false).await?;
    let detail = job.error.as_ref().map_or("", |error| &error.detail);
    let seen = format!("{id} {}: {detail}", job.state);
    expect(job.state == JobState::Succeeded, "job", seen, "succeeded")?;
    Ok(job)
}

/// Polls a job until it satisfies `condition` or finishes.
async fn wait_for(client: &Client, id: &str, condition: impl Fn(&Job) -> bool) -> Result<Job> {
    let deadline = Instant::now() + JOB_TIMEOUT;
    loop {
        let job: Job = client.get(&format!("/v1/jobs/{id}")).await?;
        if condition(&job) || crate::terminal::fail::exit_of_state(job.state).is_some() {
            return Ok(job);
        }
        if Instant::now() > deadline {
            return Err(anyhow!("{id} is still {} at {}% after {JOB_TIMEOUT:?}", job.state, job.progress.percent));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
