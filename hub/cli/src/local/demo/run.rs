//! The steps of the demo.

use super::checks::{CALL, Failed, black_scholes, expect, forge_credit};
use super::kinds::{self, FinishedJob};
use super::{Damage, DemoOptions};
use crate::commands::offline;
use crate::output;
use anyhow::{Context, Result, anyhow};
use forge_local_cluster::{AgentOptions, Client, LocalCluster, Program};
use reqwest::Method;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Samples of a shard in the reference run. The number divides neither the job nor its usual shards.
const REFERENCE_CELLS: u64 = 1_000_003;
/// The leader is killed when this part of the job is done. Units: percent.
const KILL_AT: u64 = 30;
/// A job ends within this time.
const JOB_WAIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(30);
const CREDITS: &str = "1000.000000";

/// Runs the demo; gives the exit code.
///
/// # Errors
/// If a process does not start or a request fails. A check that fails is not an error, but exit code 9.
pub async fn run(options: &DemoOptions) -> Result<u8> {
    let started = Instant::now();
    let (folder, keep) = match &options.data {
        Some(data) => (data.clone(), true),
        None => (fresh_folder()?, false),
    };
    std::fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
    match run_steps(options, &folder, started).await {
        Ok(line) => {
            if !keep {
                std::fs::remove_dir_all(&folder).with_context(|| format!("removing {}", folder.display()))?;
            }
            output::out(&format!("{line}\n"));
            Ok(0)
        }
        Err(error) => {
            let failed: Failed = error.downcast()?;
            print_progress(&format!("logs and exports: {}", folder.display()));
            output::out(&format!("FAIL demo {failed}\n"));
            Ok(crate::fail::VERIFICATION)
        }
    }
}

fn fresh_folder() -> Result<PathBuf> {
    let folder = tempfile::Builder::new().prefix("forge-demo-").tempdir().context("making a folder")?;
    Ok(folder.keep())
}

pub fn print_progress(text: &str) {
    output::err(&format!(" {text}"));
}

fn job(samples: u64, shard_cells: Option<u64>) -> Value {
    let params = json!({
        "spot": CALL.spot, "strike": CALL.strike, "rate": CALL.rate, "dividend_yield": 0.0,
        "volatility": CALL.volatility, "maturity": CALL.maturity, "option": "call",
    });
    let spec = json!({
        "model": "european", "params": params, "samples": samples, "seed": 42,
        "outputs": ["mean", "variance", "stderr"],
    });
    // Every result of a new agent is computed again.
    let verify = json!({"mode": "adaptive", "assurance": "high"});
    json!({"kind": "monte_carlo", "name": "european call", "spec": spec, "shard_cells": shard_cells, "verify": verify})
}

/// Runs the demo; gives its last line.
///
/// # Errors
/// [`Failed`] if a check fails.
async fn run_steps(options: &DemoOptions, folder: &Path, started: Instant) -> Result<String> {
    print_progress("starting 3 hub nodes and 4 agents, each a process of its own …");
    let mut cluster = start(&folder.join("cluster"), 3, 3).await?;
    let liar = cluster.start_agent(AgentOptions { slots: 1, is_anchor: false, is_liar: true }).await?;
    print_progress(&format!("the agent {liar} gives wrong results that look right, and the hub does not know it"));
    let client = cluster.client()?;
    print_progress(&format!(
        "ready after {:.1} s; submitting {} paths of a European call",
        started.elapsed().as_secs_f64(),
        options.samples
    ));
    let id = client.submit(job(options.samples, None)).await?;
    let midway = wait_for(&client, &id, |j| percent(j) >= KILL_AT || is_final(j)).await?;
    let leader = cluster.leader().await?;
    cluster.kill_node(&leader).await?;
    print_progress(&format!("{id} at {} %: killed the leader {leader} with SIGKILL", percent(&midway)));
    let client = cluster.client()?;
    let done = wait_for(&client, &id, is_final).await?;
    if done["state"] != "succeeded" {
        return Err(
            Failed::new("job", format!("{id} {}: {}", done["state"], done["error"]), "expected succeeded").into()
        );
    }
    let caught = reason_of_removal(&client, &liar).await?;
    let (mut result, mut digest) = result(&client, &id).await?;
    print_progress(&format!(
        "{id} succeeded after {:.1} s; running it again in a new cluster of one node",
        started.elapsed().as_secs_f64()
    ));
    let others = run_other_kinds(options, &client, folder, false).await?;
    let export = folder.join("demo.forge");
    std::fs::write(&export, client.export_log().await?).with_context(|| format!("writing {}", export.display()))?;
    drop(cluster);
    let (reference, other_references) = run_again(options, folder).await?;
    kinds::compare(&others, &other_references)?;
    if let Some(damage) = options.damage {
        apply(damage, &mut result, &mut digest, &export)?;
    }
    let line = check(&id, &done, &result, &digest, &reference, &export, (started, others.len() + 1))?;
    match &caught {
        Some(reason) => {
            print_progress(&format!("the hub removed {liar}: {reason}"));
            print_progress("other agents did its work again, so the result is right to the last bit");
        }
        None => print_progress(&format!("{liar} got no work: the job was too small")),
    }
    others.iter().for_each(|other| output::out(&format!("{}\n", other.line)));
    Ok(format!("{line} caught={}", u8::from(caught.is_some())))
}

/// Why the hub removed the agent that lied. `None` if it got no shard, because the job was so small.
async fn reason_of_removal(client: &Client, liar: &str) -> Result<Option<String>> {
    let agent = client.get(&format!("/v1/agents/{liar}")).await?;
    if agent["accepted"] == 0 {
        return Ok(None);
    }
    let (trust_level, change) = (&agent["trust_level"], &agent["trust_level_change"]);
    let seen = format!("{liar} is {trust_level} after {} wrong results", agent["accepted"]);
    expect(trust_level == "removed" && change["code"] == "convicted", "liar", seen, "it removed for a wrong result")?;
    Ok(Some(change["text"].as_str().unwrap_or_default().into()))
}

/// Runs the additional jobs of `--kind all`. `second` chooses their other size of shards.
async fn run_other_kinds(
    options: &DemoOptions,
    client: &Client,
    folder: &Path,
    second: bool,
) -> Result<Vec<FinishedJob>> {
    if options.kind == "all" { kinds::run(client, folder, second).await } else { Ok(Vec::new()) }
}

async fn start(folder: &Path, nodes: usize, agents: usize) -> Result<LocalCluster> {
    let mut cluster = LocalCluster::start(Program::current()?, folder, nodes, None).await?;
    cluster.issue_credits(CREDITS).await?;
    cluster.start_agents(agents, 1).await?;
    Ok(cluster)
}

/// Runs the same jobs in a new cluster of one node, with shards of other sizes. Their results must be the same.
async fn run_again(options: &DemoOptions, folder: &Path) -> Result<(Vec<u8>, Vec<FinishedJob>)> {
    let cluster = start(&folder.join("reference"), 1, 2).await?;
    let client = cluster.client()?;
    let id = client.submit(job(options.samples, Some(REFERENCE_CELLS))).await?;
    client.wait_for_success(&id, JOB_WAIT).await?;
    let others = run_other_kinds(options, &client, folder, true).await?;
    Ok((result(&client, &id).await?.0, others))
}

/// The result's bytes, and the digest that the hub gives with them.
pub async fn result(client: &Client, id: &str) -> Result<(Vec<u8>, String)> {
    let path = format!("/v1/jobs/{id}/result");
    let response = client.retry(|| client.request(Method::GET, &path)).await?;
    let digest = response.header("forge-result-digest").unwrap_or_default().to_owned();
    Ok((response.bytes.into(), digest))
}

/// Damages the result, its digest or the exported log, so that a check must fail.
fn apply(damage: Damage, result: &mut [u8], digest: &mut String, export: &Path) -> Result<()> {
    match damage {
        Damage::Result => {
            let at = result.len() / 2;
            result[at] ^= 1;
        }
        Damage::Digest => {
            let last = if digest.ends_with('0') { "1" } else { "0" };
            digest.truncate(digest.len().saturating_sub(1));
            digest.push_str(last);
        }
        Damage::Flip => {
            let mut bytes = std::fs::read(export).context("reading the export")?;
            let at = bytes.len() / 2;
            bytes[at] ^= 1;
            std::fs::write(export, bytes).context("writing the export")?;
        }
        Damage::Credit => {
            let forged = forge_credit(&std::fs::read(export).context("reading the export")?)?;
            std::fs::write(export, forged).context("writing the export")?;
        }
    }
    Ok(())
}

/// Checks the price, the result, its digest and the log; gives the demo's last line.
fn check(
    id: &str,
    done: &Value,
    result: &[u8],
    digest: &str,
    reference: &[u8],
    export: &Path,
    (started, kinds): (Instant, usize),
) -> Result<String, Failed> {
    let [computed, again] = [result, reference].map(|bytes| forge_event::Digest::of(bytes).to_string());
    expect(result == reference, "same-bits", &computed, again)?;
    expect(digest == computed && done["result"]["digest"] == *computed, "digest", digest, &computed)?;
    let body: Value =
        serde_json::from_slice(result).map_err(|e| Failed::new("result", e.to_string(), "expected JSON"))?;
    let (price, stderr) = (body["mean"]["value"].as_f64(), body["stderr"]["value"].as_f64());
    let (Some(price), Some(stderr)) = (price, stderr) else {
        return Err(Failed::new("result", body.to_string(), "expected mean and stderr"));
    };
    let exact = black_scholes(&CALL);
    print_progress(&format!(
        "price {price:.6} ± {stderr:.6}    Black–Scholes {exact:.6}    off by {:.2} standard errors",
        (price - exact) / stderr
    ));
    let (is_near, seen) = ((price - exact).abs() <= 4.0 * stderr, format!("{price} ± {stderr}"));
    expect(is_near, "price", seen, format!("{exact} within 4 standard errors"))?;
    let report =
        offline::check(export, None).map_err(|e| Failed::new("log", e.to_string(), "expected a readable export"))?;
    let found: Value = serde_json::from_str(&report.replay_json()).unwrap_or_default();
    print_progress(&format!(
        "the log replayed offline: {} events, {} decisions derived again",
        found["events"], found["decisions"]["rederived"]
    ));
    let name = match found["error"]["code"].as_str() {
        // The log breaks the hub's rules. Scripts know this check by its name.
        Some("decision-differs" | "fact-refused") => "law",
        Some("ledger") => "ledger",
        _ => "log",
    };
    expect(report.is_ok(), name, &found["error"], "every decision derived again, 0 differ")?;
    expect(found["ledger_sum"] == "0.000000", "ledger", &found["ledger_sum"], "0.000000")?;
    expect(found["jobs"][id] == *computed, "replay", &found["jobs"][id], &computed)?;
    Ok(format!(
        "OK demo kinds={kinds} price={price:.6} stderr={stderr:.6} black_scholes={exact:.6} digest={computed} nodes=3 kills=1 events={} rederived={} differ={} ledger_sum={} seconds={}",
        found["events"],
        found["decisions"]["rederived"],
        found["decisions"]["differ"],
        found["ledger_sum"].as_str().unwrap_or_default(),
        started.elapsed().as_secs()
    ))
}

fn percent(job: &Value) -> u64 {
    job["progress"]["percent"].as_f64().unwrap_or(0.0) as u64
}

pub fn is_final(job: &Value) -> bool {
    matches!(job["state"].as_str(), Some("succeeded" | "failed" | "cancelled"))
}

pub async fn wait_for(client: &Client, id: &str, until: impl Fn(&Value) -> bool) -> Result<Value> {
    let deadline = Instant::now() + JOB_WAIT;
    loop {
        let job = client.get(&format!("/v1/jobs/{id}")).await?;
        if until(&job) {
            return Ok(job);
        }
        if Instant::now() > deadline {
            return Err(anyhow!(
                "{id} is still {} at {} % after {} s",
                job["state"],
                percent(&job),
                JOB_WAIT.as_secs()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
