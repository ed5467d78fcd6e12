//! A single run: sets up a cluster with agents and clients, injects faults, heals them and runs the final checks.

use crate::Options;
use crate::agents;
use crate::clients::Client;
use crate::clock;
use crate::faults::FaultInjector;
use crate::invariants::Observation;
use crate::network::{LinkConditions, Network};
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::{NODES, Plan};
use crate::report::Report;
use crate::rng::SimRng;
use crate::setup;
use crate::trace::Trace;
use forge_event::{Event, EventIndex};
use forge_log::Log;
use forge_projections::jobs::JobState;
use futures::StreamExt;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Timeout after the faults for all requests to get a response, in simulated time.
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for all jobs to finish. Leases of lost agents must expire first, and every leader change extends them.
const JOBS_TIMEOUT: Duration = Duration::from_secs(1_200);
/// Timeout for all nodes to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs one seed.
pub fn run_seed(seed: u64, options: Options) -> Report {
    run_plan(&plan_of(seed, options), options)
}

/// Returns the plan that [`run_seed`] follows.
pub fn plan_of(seed: u64, options: Options) -> Plan {
    let mut plan = options.long_shards.map_or_else(|| Plan::of(seed), |long_shards| long_shards.plan(seed));
    if options.without_faults {
        plan.schedule.clear();
        plan.conditions = LinkConditions::perfect();
    }
    plan
}

/// Runs a plan, such as one that was minimised by hand.
pub fn run_plan(plan: &Plan, options: Options) -> Report {
    clock::simulate(plan.seed, run_simulation(plan, options))
}

async fn run_simulation(plan: &Plan, options: Options) -> Report {
    let trace = Trace::new(options.keep_lines);
    let oracle = Oracle::new(trace.clone());
    let seen = oracle.clone();
    let on_promise = std::sync::Arc::new(move |node, term| seen.observe(&Observation::Promised { node, term }));
    let network = Network::new(SimRng::of(plan.seed, "network"), trace.clone(), on_promise);
    let cluster = Cluster::new(plan, network.clone(), oracle.clone(), trace.clone());
    let mut tasks = JoinSet::new();
    if let Err(what) = run_scenario(plan, &cluster, &network, &oracle, &trace, &mut tasks).await {
        oracle.observe(&Observation::Stuck { what });
    }
    finish(&cluster, &oracle).await;
    tasks.abort_all();
    let virtual_ms = trace.now_us() / 1000;
    (1..=NODES).for_each(|node| cluster.crash(node));
    tokio::time::sleep(Duration::from_secs(6)).await;
    report(plan, &oracle, &trace, virtual_ms)
}

/// Runs the scenario from the first node's start until the last job finishes.
async fn run_scenario(
    plan: &Plan,
    cluster: &Cluster,
    network: &Network,
    oracle: &Oracle,
    trace: &Trace,
    tasks: &mut JoinSet<()>,
) -> Result<(), String> {
    setup::form(cluster, plan).await?;
    let (release, released) = watch::channel(false);
    for agent in setup::agents(cluster, plan, network, oracle, trace, &released).await? {
        tasks.spawn(agents::run(agent));
    }
    if let Some(long_shards) = plan.long_shards {
        long_shards.start(cluster, oracle).await?;
    }
    let mut clients = JoinSet::new();
    for number in 1..=plan.clients {
        clients.spawn(Client::new(number, plan, (cluster, network, oracle, trace)).run());
    }
    let injector = FaultInjector {
        cluster: cluster.clone(),
        network: network.clone(),
        oracle: oracle.clone(),
        trace: trace.clone(),
    };
    let watcher = injector.clone();
    tasks.spawn(async move {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            watcher.check_archives();
        }
    });
    injector.run(plan).await;
    injector.heal().await;
    release.send_replace(true);
    let answered = tokio::time::timeout(RESPONSES_TIMEOUT, async {
        while let Some(client) = clients.join_next().await {
            client.map_err(|e| format!("a client exited early: {e}"))?;
        }
        Ok(())
    });
    answered.await.unwrap_or_else(|_| Err("clients are still waiting for responses".to_owned()))?;
    let ended = tokio::time::timeout(JOBS_TIMEOUT, all_ended(oracle));
    ended.await.map_err(|_| "jobs did not finish".to_owned())?;
    let agreed = tokio::time::timeout(CONVERGENCE_TIMEOUT, all_agree(cluster, oracle));
    agreed.await.map_err(|_| "nodes did not converge".to_owned())
}

async fn all_ended(oracle: &Oracle) {
    while oracle.read(|world| world.jobs.iter().any(|(_, job)| job.ended.is_none())) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn all_agree(cluster: &Cluster, oracle: &Oracle) {
    loop {
        let expected = oracle.read(|world| world.head);
        let agrees = |node| cluster.committed(node).is_some_and(|c| c.read(|world| world.head == expected));
        if (1..=NODES).all(agrees) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks every node's final state and its entire history.
async fn finish(cluster: &Cluster, oracle: &Oracle) {
    let frames = oracle.frames();
    // Check states first, because the nodes keep running while history is read.
    for node in 1..=NODES {
        cluster.committed(node).iter().for_each(|committed| oracle.check_final_state(node, committed));
    }
    for node in 1..=NODES {
        let Some(log) = cluster.log(node) else { continue };
        let mut history = log.read(EventIndex(1));
        let mut batches = 0;
        let reason = loop {
            if batches == frames.len() {
                break None;
            }
            match history.next().await {
                Some(Ok(batch)) if frames.get(batches) == Some(&batch.frame) => batches += 1,
                Some(Ok(batch)) => break Some(format!("batch {} differs when read back", batch.head.batches)),
                Some(Err(error)) => break Some(format!("history ends after batch {batches}: {error}")),
                None => break Some(format!("history ends after batch {batches}")),
            }
        };
        if let Some(reason) = reason {
            oracle.observe(&Observation::HistoryBroken { node, reason });
        }
    }
    oracle.end();
}

fn report(plan: &Plan, oracle: &Oracle, trace: &Trace, virtual_ms: u64) -> Report {
    let (digest, steps) = trace.digest();
    let mut report = Report {
        seed: plan.seed,
        trace: digest,
        steps,
        virtual_ms,
        workloads: trace.workloads(),
        faults: trace.faults(),
        failures: oracle.failures(),
        lines: trace.lines(),
        ..Report::default()
    };
    oracle.read(|world| {
        report.batches = world.head.batches;
        report.events = world.head.events;
        report.jobs = world.jobs.count();
        report.succeeded = world.jobs.iter().filter(|(_, j)| j.state == JobState::Succeeded).count() as u64;
    });
    for frame in oracle.frames() {
        let Ok((batch, _)) = forge_event::codec::decode_batch(&frame) else { continue };
        for (_, event) in batch.events() {
            match event {
                Event::LeaderStarted(_) => report.leader_changes += 1,
                Event::ResultAccepted(e) => report.shards += e.shards.count(),
                Event::JobSubmitted(_) | Event::JobCancelRequested(_) | Event::CreditsIssued(_) => {
                    report.acknowledged += 1;
                }
                _ => {}
            }
        }
    }
    // The first leader's term is recorded twice: in the genesis batch and in the leader's own first batch.
    report.leader_changes = report.leader_changes.saturating_sub(2);
    report
}
