//! The demo of a user's own program, which is verified on a fleet with a dishonest agent.

use super::DemoOptions;
use super::checks::expect;
use super::run::{CREDITS, print_progress, succeeded};
use anyhow::{Context, Result};
use forge_api::agent::Agent;
use forge_api::job::Job;
use forge_api::page::Page;
use forge_hub::node::data_dir::CA_FILE;
use forge_local_cluster::{AgentOptions, Executable, LocalCluster};
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;

/// Two honest agents are the fewest that can outvote a third.
const HONEST_AGENT_COUNT: usize = 2;

/// Runs the program with and without a dishonest agent, and returns the `OK demo` line.
///
/// # Errors
/// Returns [`Failed`](super::checks::Failed) if the job fails, a lie goes unnoticed, or the two results differ.
pub async fn run_steps(options: &DemoOptions, directory: &Path) -> Result<String> {
    print_progress("starting a hub and 3 agents as separate processes …");
    let mut cluster = start(&directory.join("cluster")).await?;
    let dishonest = cluster
        .start_agent(AgentOptions { cpus: 1, is_anchor: false, is_dishonest: true, runs_commands: true })
        .await?;
    print_progress(&format!("agent {dishonest} secretly returns wrong results; running with `--verify critical`"));
    let job = run_job(&cluster, options, "critical", Stdio::inherit()).await?;

    let mut outvoted = job.verification.iter().flat_map(|verification| &verification.outvoted);
    let is_caught = outvoted.any(|machine| machine.agent == dishonest);
    if !is_caught {
        let agent: Agent = cluster.client()?.get(&format!("/v1/agents/{dishonest}")).await?;
        expect(agent.accepted == 0, "dishonest agent", "an accepted result", "a lost dispute")?;
        print_progress(&format!("the job was too small for {dishonest} to receive any tasks"));
    }
    drop(cluster);

    print_progress("rerunning the job on a fresh cluster of honest agents");
    let cluster = start(&directory.join("reference")).await?;
    let reference = run_job(&cluster, options, "none", Stdio::null()).await?;
    let digest = digest_of(&job)?;
    let reference_digest = digest_of(&reference)?;
    expect(digest == reference_digest, "same-bits", digest, reference_digest)?;
    Ok(format!("OK demo kind=command tasks={} digest={digest} caught={}", job.progress.total, u8::from(is_caught)))
}

/// Starts one node, and honest agents with one CPU each.
async fn start(directory: &Path) -> Result<LocalCluster> {
    let mut cluster = LocalCluster::start(Executable::current()?, directory, 1, None).await?;
    cluster.issue_credits(CREDITS).await?;
    cluster.start_command_agents(HONEST_AGENT_COUNT, 1).await?;
    Ok(cluster)
}

/// Calls `forge run` on a cluster that has no jobs yet, and returns the job if it has succeeded.
async fn run_job(cluster: &LocalCluster, options: &DemoOptions, verify: &str, stdout: Stdio) -> Result<Job> {
    let node = cluster.node("n1")?;
    let mut command = Command::new(&cluster.program.path);
    command.env("FORGE_URL", &node.url).env("FORGE_KEY", &cluster.admin_key);
    command.env("FORGE_CA", node.directory.join(CA_FILE)).env_remove("FORGE_CONTEXT");
    command.args(["run", "--verify", verify]);
    for (flag, values) in [("each", &options.each), ("input", &options.input), ("output", &options.output)] {
        command.args(values.iter().map(|value| format!("--{flag}={value}")));
    }
    command.arg("--").args(&options.command);
    command.stdin(Stdio::null()).stdout(stdout).status().await.context("starting `forge run`")?;

    let client = cluster.client()?;
    let jobs: Page<Job> = client.get("/v1/jobs").await?;
    let job = jobs.data.first().context("the program was not submitted")?;
    succeeded(&client, &job.id).await
}

fn digest_of(job: &Job) -> Result<&str> {
    let result = job.result.as_ref().context("the job has no result")?;
    Ok(&result.digest)
}
