//! The demo of a user's own program, which is verified on a fleet with a dishonest agent.

use super::DemoOptions;
use super::checks::{CREDITS, expect, succeeded};
use super::narrator::Narrator;
use crate::terminal::output::Format;
use anyhow::{Context, Result};
use forge_api::agent::Agent;
use forge_api::job::Job;
use forge_api::page::Page;
use forge_hub::node::data_dir::CA_FILE;
use forge_local_cluster::{AgentOptions, Executable, LocalCluster};
use serde::Serialize;
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;

/// The number of honest agents in the demo. Two is the minimum that can form a majority against the dishonest one.
const HONEST_AGENT_COUNT: usize = 2;

/// What `-o json` reports.
#[derive(Serialize)]
pub struct Figures {
    kind: &'static str,
    tasks: u64,
    digest: String,
    /// Whether the other agents' results contradicted the dishonest agent's. It is `false` if the job was too small for
    /// that agent to get a task.
    caught: bool,
}

/// Runs the program with and without a dishonest agent, and compares the results.
///
/// # Errors
/// Returns [`Failed`](super::checks::Failed) if the job fails, a lie goes unnoticed, or the two results differ.
pub async fn run(options: &DemoOptions, directory: &Path, narrator: &mut Narrator, format: Format) -> Result<Figures> {
    narrator.step("A cluster starts");
    let mut cluster = start(&directory.join("cluster")).await?;
    let agent = AgentOptions { cpus: 1, is_anchor: false, is_dishonest: true, runs_commands: true, identity: None };
    let dishonest = cluster.start_agent(agent).await?;
    narrator.say(&format!("It has one hub node and three agents. Agent {dishonest} secretly returns wrong results."));

    narrator.step("Your program runs with `--verify critical`, so two providers compute each task");
    let table = if format.is_json() { Stdio::null() } else { Stdio::inherit() };
    let job = run_job(&cluster, options, "critical", table).await?;
    let mut outvoted = job.verification.iter().flat_map(|verification| &verification.outvoted);
    let caught = outvoted.any(|machine| machine.agent == dishonest);
    if caught {
        narrator.say(&format!("The other agents outvoted {dishonest}, and none of its results was used."));
    } else {
        let agent: Agent = cluster.client()?.get(&format!("/v1/agents/{dishonest}")).await?;
        let detail = format!("{dishonest} has returned a wrong result, and was not outvoted");
        expect(agent.accepted == 0, "dishonest agent", detail)?;
        narrator.say(&format!("The job was too small for {dishonest} to receive a task."));
    }
    cluster.stop().await;

    narrator.step("A second cluster, which has only honest agents, runs it again");
    let cluster = start(&directory.join("reference")).await?;
    let reference = run_job(&cluster, options, "none", Stdio::null()).await?;
    cluster.stop().await;
    let digest = digest_of(&job)?;
    let reference_digest = digest_of(&reference)?;
    let detail = format!("the result has the digest {digest}, but the second cluster's has {reference_digest}");
    expect(digest == reference_digest, "same-bits", detail)?;
    narrator.say(&format!("Both results have the digest {digest}."));
    Ok(Figures { kind: "command", tasks: job.progress.total, digest: digest.into(), caught })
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
    command.stdin(Stdio::null()).stdout(stdout).kill_on_drop(true).status().await.context("starting `forge run`")?;

    let client = cluster.client()?;
    let jobs: Page<Job> = client.get("/v1/jobs").await?;
    let job = jobs.data.first().context("the program was not submitted")?;
    succeeded(&client, &job.id).await
}

fn digest_of(job: &Job) -> Result<&str> {
    let result = job.result.as_ref().context("the job has no result")?;
    Ok(&result.digest)
}
