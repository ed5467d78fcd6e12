//! The demo's story, with one function for each step.
//!
//! The narrator says only what the demo has done itself, or what it has read from the hub and checked.

use super::checks::{CREDITS, Failed, expect, succeeded, wait_for};
use super::forgeries::{drop_job, forge, raise_credit, raise_strike};
use super::narrator::Narrator;
use super::option::{self, CALL, black_scholes};
use super::{DemoOptions, Fault};
use crate::local::offline::{self, Expected};
use anyhow::{Context, Result, anyhow};
use forge_adapters::monte_carlo::result::MonteCarloResult;
use forge_api::agent::{Agent, TrustLevel};
use forge_api::cluster_summary::{ClusterSummary, ProviderSummary};
use forge_api::event::{EventData, LogEntry};
use forge_api::job::Job;
use forge_api::page::Page;
use forge_api::readable::{self, grouped};
use forge_api::text::{read_signed_credits, signed_credits};
use forge_client::{Client, Request};
use forge_event::{Digest, Event};
use forge_hub::ingress::receipts;
use forge_local_cluster::{AgentIdentity, AgentOptions, Executable, LocalCluster};
use forge_projections::replay::Report;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Instant;

const NODE_COUNT: usize = 3;
/// Job progress at which the leader is killed.
const KILL_AT_PERCENT: u64 = 30;
/// Samples per shard in the reference run, chosen to divide neither the job nor its default shards.
const REFERENCE_CELLS: u64 = 1_000_003;
const REFERENCE_AGENT_COUNT: usize = 2;
/// How far the simulated price may be from the exact one.
const STANDARD_ERRORS_MAX: f64 = 4.0;

/// The role of an agent in the demo. An anchor is an agent whose results the hub trusts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Anchor,
    Honest,
    Dishonest,
}

const AGENTS: [(AgentIdentity, Part); 4] = [
    (AgentIdentity { host: "dublin-1", region: "eu-west", provider: "own-servers" }, Part::Anchor),
    (AgentIdentity { host: "boston-7", region: "us-east", provider: "university" }, Part::Honest),
    (AgentIdentity { host: "mumbai-3", region: "ap-south", provider: "film-studio" }, Part::Honest),
    (AgentIdentity { host: "rack-13", region: "us-west", provider: "bargain-cloud" }, Part::Dishonest),
];

/// What `-o json` reports.
#[derive(Default, Serialize)]
pub struct Figures {
    kind: &'static str,
    nodes: usize,
    kills: u32,
    /// Whether the dishonest agent was removed. It is not if the job was too small for it to get a shard.
    caught: bool,
    price: f64,
    stderr: f64,
    black_scholes: f64,
    digest: String,
    /// The credits that the job has cost.
    cost: String,
    providers: Vec<ProviderSummary>,
    events: u64,
    /// The number of decisions that the audit has derived again from the log's facts. All of them equal the decisions
    /// in the log.
    rederived: u64,
    ledger_sum: String,
    pub seconds: f64,
}

/// What an auditor is given.
struct Evidence {
    /// The file with the exported log.
    export: PathBuf,
    /// The job's receipt, whose signature has been checked.
    receipt: Expected,
}

/// A job's result, as it was downloaded.
struct Download {
    document: Vec<u8>,
    /// The digest that the hub has sent with it.
    digest: String,
}

struct Story<'a> {
    options: &'a DemoOptions,
    directory: &'a Path,
    narrator: &'a mut Narrator,
    figures: Figures,
}

/// Runs and narrates all steps of the demo. Returns the figures for `-o json` and, with `--keep`, the running cluster.
///
/// # Errors
/// Returns [`Failed`] if a check fails.
pub async fn tell(
    options: &DemoOptions,
    directory: &Path,
    narrator: &mut Narrator,
) -> Result<(Figures, Option<LocalCluster>)> {
    let started = Instant::now();
    let figures = Figures { kind: "monte_carlo", nodes: NODE_COUNT, ..Figures::default() };
    let mut story = Story { options, directory, narrator, figures };

    story.narrator.print("Forge Hub runs jobs on machines that may fail or cheat. This demo makes both happen.\n");
    let (mut cluster, dishonest) = story.start_cluster().await?;
    let id = story.submit_job(&cluster.client()?).await?;
    let job = story.kill_leader(&mut cluster, &id).await?;
    let client = cluster.client()?;
    story.catch_dishonest_agent(&client, &job, &dishonest).await?;
    story.pay_providers(&client).await?;
    let result = download(&client, &id).await?;
    let evidence = collect_evidence(&cluster, &id, directory).await?;
    // The remaining steps do not need the cluster.
    let kept_cluster = if options.keep {
        Some(cluster)
    } else {
        cluster.stop().await;
        None
    };
    story.check_result(&job, result).await?;
    story.audit(&job, &evidence)?;
    story.expose_forgeries(&evidence)?;

    story.figures.seconds = started.elapsed().as_secs_f64();
    Ok((story.figures, kept_cluster))
}

impl Story<'_> {
    /// Starts the nodes and the agents, each as a process of its own. Also returns the dishonest agent's ID.
    async fn start_cluster(&mut self) -> Result<(LocalCluster, String)> {
        self.narrator.step("A cluster starts on this machine");
        let mut cluster = start_nodes(&self.directory.join("cluster"), NODE_COUNT).await?;
        let leader = cluster.leader().await?;
        self.narrator.say(&format!(
            "The hub coordinates the work. Its nodes n1, n2 and n3 replicate one event log with Raft; {leader} leads."
        ));
        self.narrator.say("Four workers, called agents, connect over QUIC. Each has a made-up owner: its provider.");
        let mut rows = Vec::new();
        let mut dishonest = String::new();
        for (identity, part) in AGENTS {
            let options = AgentOptions {
                cpus: 1,
                is_anchor: part == Part::Anchor,
                is_dishonest: part == Part::Dishonest,
                runs_commands: false,
                identity: Some(identity),
            };
            let id = cluster.start_agent(options).await?;
            if part == Part::Dishonest {
                dishonest.clone_from(&id);
            }
            let note = match part {
                Part::Anchor => "the anchor: run by the hub's operator, so trusted",
                Part::Honest => "",
                Part::Dishonest => "secretly returns plausible but wrong results",
            };
            rows.push([&id, identity.host, identity.region, identity.provider, note].map(String::from));
        }
        self.narrator.table(["AGENT", "HOST", "REGION", "PROVIDER", ""], rows);
        Ok((cluster, dishonest))
    }

    async fn submit_job(&mut self, client: &Client) -> Result<String> {
        self.narrator.step("A job is split");
        let id = client.submit(option::job(self.options.samples, None)).await?;
        let samples = grouped(self.options.samples);
        self.narrator
            .say(&format!("A client submits job {id} over REST: price a stock option from {samples} simulated paths."));
        let planned = wait_for(client, &id, |job| job.progress.total > 0).await?;
        let shards = readable::counted(planned.progress.total, "shard");
        self.narrator
            .say(&format!("The hub splits it into {shards}, numbered from {id}.0, and hands them to the agents."));
        Ok(id)
    }

    /// Kills the leader while the job is running, and returns the job once it has succeeded.
    async fn kill_leader(&mut self, cluster: &mut LocalCluster, id: &str) -> Result<Job> {
        self.narrator.step("The leader is killed");
        let midway = wait_for(&cluster.client()?, id, |job| job.progress.percent >= KILL_AT_PERCENT).await?;
        let leader = cluster.leader().await?;
        cluster.kill_node(&leader).await?;
        let killed_at = Instant::now();
        self.figures.kills += 1;
        self.narrator
            .say(&format!("The job is {}% done when {leader} is killed with SIGKILL.", midway.progress.percent));
        let successor = cluster.leader().await?;
        let seconds = killed_at.elapsed().as_secs_f64();
        self.narrator.say(&format!(
            "{successor} is elected after {seconds:.1} s. It has the same log, so it carries on where {leader} stopped."
        ));
        let job = succeeded(&cluster.client()?, id).await?;
        self.narrator.say("The job succeeds. The client did not have to submit it again.");
        Ok(job)
    }

    /// Checks that the dishonest agent was removed or at least quarantined, unless it never returned a result.
    async fn catch_dishonest_agent(&mut self, client: &Client, job: &Job, id: &str) -> Result<()> {
        self.narrator.step("The dishonest agent is caught");
        self.narrator.say("Meanwhile, the hub spot-checked random shards: it had them computed again by other agents.");
        let agent: Agent = client.get(&format!("/v1/agents/{id}")).await?;
        if agent.accepted == 0 {
            self.narrator.say(&format!("But the job was too small for {id} to return a result."));
            return Ok(());
        }
        // Proving an agent wrong takes a third agent, and a small job can end while the others are still looking for
        // the new leader.
        if agent.trust_level == TrustLevel::Quarantined {
            self.figures.caught = true;
            self.narrator
                .say(&format!("The anchor and {id} had different results, and no third agent answered in time."));
            self.narrator.say(&format!("The hub quarantined {id}, and had its shards computed again by other agents."));
            return Ok(());
        }
        let proofs: Page<LogEntry> =
            client.get(&format!("/v1/events?subject={}&type=agent.proven_wrong", job.id)).await?;
        let shard = proofs.data.iter().find_map(|event| match event.payload()? {
            EventData::Fields(Event::AgentProvenWrong(proof)) if proof.agent.to_string() == id => Some(proof.shard),
            _ => None,
        });
        let Some(shard) = shard.filter(|_| agent.trust_level == TrustLevel::Removed) else {
            let detail = format!("{id} has returned wrong results, but its trust level is {}", agent.trust_level);
            return Err(Failed { check: "dishonest agent", detail }.into());
        };
        self.figures.caught = true;
        let confirmed = job.result.as_ref().map_or(0, |result| result.verification.spot_checked);
        let total = job.progress.total;
        let job = &job.id;
        self.narrator.say(&format!(
            "On shard {job}.{shard}, the anchor and another agent agreed on a result, and {id} had a different one."
        ));
        self.narrator.say(&format!(
            "The hub removed {id} and discarded all of its results. Other agents computed those shards again."
        ));
        self.narrator.say(&format!(
            "Of the {total} results that the job uses, {confirmed} were spot-checked. (A client can ask to have all checked.)"
        ));
        Ok(())
    }

    /// Shows who has earned what. The cluster has run only this job, so its totals are the job's.
    async fn pay_providers(&mut self, client: &Client) -> Result<()> {
        self.narrator.step("The providers are paid");
        let ClusterSummary { credits, mut providers, .. } = client.get("/v1/cluster/summary").await?;
        providers.sort_by_key(|provider| AGENTS.iter().position(|(agent, _)| agent.provider == provider.name));
        let cost = credits.spent;
        self.narrator.say(&format!("The job cost its client {cost} credits, the hub's unit of account. They went to:"));
        let micro_credits = |amount: &str| read_signed_credits(amount).context("reading an amount of credits");
        let mut rows = Vec::new();
        for provider in &providers {
            let forfeited = micro_credits(&provider.forfeited)?;
            let kept = signed_credits(micro_credits(&provider.earned)? - forfeited);
            let mut note = String::new();
            if forfeited > 0 {
                note = format!("forfeited the {} that it had earned", provider.forfeited);
            }
            rows.push([provider.name.clone(), kept, note]);
        }
        let note = "its fee and the forfeit, less the cost of the extra work";
        rows.push(["the hub".into(), credits.kept_by_hub, note.into()]);
        self.narrator.table(["RECIPIENT", "CREDITS", ""], rows);
        self.figures.cost = cost;
        self.figures.providers = providers;
        Ok(())
    }

    /// Compares the result with that of a second cluster, with its digest, and with the exact price.
    async fn check_result(&mut self, job: &Job, mut result: Download) -> Result<()> {
        self.narrator.step("The result is checked");
        self.break_result(&mut result);
        let digest = Digest::of(&result.document).to_string();
        let reference = Digest::of(&self.run_reference().await?.document).to_string();
        let detail = format!("the result has the digest {digest}, but the second cluster's has {reference}");
        expect(digest == reference, "same-bits", detail)?;
        for reported in [&result.digest, &job.result.as_ref().context("the job has no result")?.digest] {
            let detail = format!("the hub reports the digest {reported}, but the result has {digest}");
            expect(*reported == digest, "digest", detail)?;
        }
        self.narrator
            .say("A second cluster, with only honest agents and differently sized shards, gets an identical result,");
        self.narrator.say("because a path's random numbers depend only on its index, and all sums are exact.");

        let estimate: MonteCarloResult = serde_json::from_slice(&result.document).context("reading the result")?;
        let price = estimate.mean.0;
        let stderr = estimate.stderr.map_or(f64::NAN, |stderr| stderr.0);
        let exact = black_scholes(&CALL);
        let detail = format!("{price} ± {stderr} is more than {STANDARD_ERRORS_MAX} standard errors from {exact}");
        expect((price - exact).abs() <= STANDARD_ERRORS_MAX * stderr, "price", detail)?;
        self.narrator.say(&format!(
            "The option is worth {price:.4} ± {stderr:.4} (one standard error). The Black–Scholes formula gives {exact:.4}."
        ));
        self.figures.price = price;
        self.figures.stderr = stderr;
        self.figures.black_scholes = exact;
        self.figures.digest = digest;
        Ok(())
    }

    /// Corrupts the result or its digest, if `--break` asks for that.
    fn break_result(&self, result: &mut Download) {
        match self.options.fault {
            Some(Fault::Result) => {
                self.narrator.say("Because of --break, one bit of the result is flipped first.");
                flip_one_bit(&mut result.document);
            }
            Some(Fault::Digest) => {
                self.narrator.say("Because of --break, the last digit of the result's digest is changed first.");
                let other_digit = if result.digest.pop() == Some('0') { '1' } else { '0' };
                result.digest.push(other_digit);
            }
            Some(Fault::Flip | Fault::Credit) | None => {}
        }
    }

    /// Runs the job on a fresh cluster of one node, with another size of shard.
    async fn run_reference(&self) -> Result<Download> {
        let mut cluster = start_nodes(&self.directory.join("reference"), 1).await?;
        cluster.start_agents(REFERENCE_AGENT_COUNT, 1).await?;
        let client = cluster.client()?;
        let id = client.submit(option::job(self.options.samples, Some(REFERENCE_CELLS))).await?;
        succeeded(&client, &id).await?;
        let result = download(&client, &id).await?;
        cluster.stop().await;
        Ok(result)
    }

    /// Replays the exported log, and checks that it leads to the same result and to a balanced ledger.
    fn audit(&mut self, job: &Job, evidence: &Evidence) -> Result<()> {
        self.narrator.step("An auditor replays the log");
        self.narrator
            .say("The auditor works offline, with a copy of the log and a receipt that the hub signed for the job.");
        self.break_export(&evidence.export)?;
        let report = verify(&evidence.export, Some(&evidence.receipt))?;
        if let Some(fault) = &report.fault {
            let detail = format!("the log is invalid at event {}: {}", fault.index, fault.detail);
            return Err(Failed { check: "audit", detail }.into());
        }
        let ledger_sum = signed_credits(report.ledger_sum());
        expect(report.ledger_sum() == 0, "ledger", format!("the accounts sum to {ledger_sum} instead of zero"))?;
        let replayed = offline::FinalState::of(&report).jobs.remove(&job.id).unwrap_or_default();
        let digest = &self.figures.digest;
        expect(replayed == *digest, "replay", format!("the replay gives the digest {replayed} instead of {digest}"))?;

        let events = report.world.head.events;
        let decisions = report.rederived;
        let facts = events - decisions;
        self.narrator.say(&format!(
            "The log has {facts} facts, such as the agents' signed results, and {decisions} decisions, such as payments."
        ));
        self.narrator.say("From the facts alone, the hub's rules derive the same decisions and the same result.");
        self.figures.events = events;
        self.figures.rederived = decisions;
        self.figures.ledger_sum = ledger_sum;
        Ok(())
    }

    /// Corrupts or forges the export, if `--break` asks for that.
    fn break_export(&self, export: &Path) -> Result<()> {
        let mut bytes = std::fs::read(export).context("reading the export")?;
        match self.options.fault {
            Some(Fault::Flip) => {
                self.narrator.say("Because of --break, one bit of the export is flipped first.");
                flip_one_bit(&mut bytes);
            }
            Some(Fault::Credit) => {
                self.narrator
                    .say("Because of --break, one payment in the export is doubled first, and all hashes are redone.");
                bytes = forge(&bytes, raise_credit)?;
            }
            Some(Fault::Result | Fault::Digest) | None => return Ok(()),
        }
        std::fs::write(export, bytes).context("writing the export")
    }

    /// Forges the export in three ways, each of which a different part of the audit has to catch.
    fn expose_forgeries(&mut self, evidence: &Evidence) -> Result<()> {
        use forge_projections::replay::FaultCode::{DecisionDiffers, HeadMissing, QuestionDiffers};
        self.narrator.step("The auditor catches three forgeries");
        self.narrator
            .say("Hashes chain the log's events together. A forger edits three copies, and recomputes the hashes.");
        let genuine = std::fs::read(&evidence.export).context("reading the export")?;
        let file = evidence.export.with_file_name("forged.forge");
        // The receipt would expose any forgery, so only the last one is checked against it.
        let forgeries = [
            (
                "double a payment",
                forge(&genuine, raise_credit)?,
                None,
                DecisionDiffers,
                "the rules derive another amount",
            ),
            (
                "change the option's terms",
                forge(&genuine, raise_strike)?,
                None,
                QuestionDiffers,
                "the agents' signatures cover the original terms",
            ),
            (
                "cut the job off the log's end",
                forge(&genuine, drop_job)?,
                Some(&evidence.receipt),
                HeadMissing,
                "the receipt names an event that is missing",
            ),
        ];
        let mut rows = Vec::new();
        for (edit, forged, receipt, expected_code, reason) in forgeries {
            std::fs::write(&file, forged).context("writing the forged export")?;
            let code = verify(&file, receipt)?.fault.map(|fault| fault.code);
            let detail = format!("the audit has not reported `{expected_code}` after this edit: {edit}");
            expect(code == Some(expected_code), "forgery", detail)?;
            rows.push([edit.into(), reason.into()]);
        }
        self.narrator.table(["EDIT", "CAUGHT BECAUSE"], rows);
        Ok(())
    }
}

/// Starts the nodes of a cluster, whose project has credits.
async fn start_nodes(directory: &Path, count: usize) -> Result<LocalCluster> {
    let cluster = LocalCluster::start(Executable::current()?, directory, count, None).await?;
    cluster.issue_credits(CREDITS).await?;
    Ok(cluster)
}

async fn download(client: &Client, job: &str) -> Result<Download> {
    let response = client.send(Request::get(format!("/v1/jobs/{job}/result"))).await?;
    let digest = response.header("forge-result-digest").unwrap_or_default().to_owned();
    Ok(Download { document: response.bytes.into(), digest })
}

/// Fetches a job's receipt, and then exports the log into `directory`.
async fn collect_evidence(cluster: &LocalCluster, job: &str, directory: &Path) -> Result<Evidence> {
    let client = cluster.client()?;
    let envelope = client.send(Request::get(format!("/v1/jobs/{job}/receipt"))).await?.bytes;
    let receipt = receipts::open(&envelope, &cluster.ca_pem).context("checking the job's receipt")?;
    let export = directory.join("demo.forge");
    std::fs::write(&export, client.export_log().await?).with_context(|| format!("writing {}", export.display()))?;
    Ok(Evidence { export, receipt: Expected::Receipt(receipt) })
}

/// Audits an export, as `forge audit verify` does.
fn verify(export: &Path, receipt: Option<&Expected>) -> Result<Report> {
    offline::check(export, receipt, None).map_err(|error| anyhow!("{error}"))
}

fn flip_one_bit(bytes: &mut [u8]) {
    bytes[bytes.len() / 2] ^= 1;
}
