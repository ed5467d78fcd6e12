//! One run: a cluster with agents and clients, faults, repairs, and the final checks.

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

/// Time after the faults until all requests are answered. Units: simulated time.
const ANSWERED_WAIT: Duration = Duration::from_secs(60);
/// Time until all jobs end. Leases of vanished agents must expire first, and each change of leader extends them.
const ENDED_WAIT: Duration = Duration::from_secs(1_200);
/// Time until all nodes have the same state.
const AGREE_WAIT: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Runs one seed.
pub fn run_seed(seed: u64, options: Options) -> Report {
    run_plan(&plan_of(seed, options), options)
}

fn plan_of(seed: u64, options: Options) -> Plan {
    let mut plan = Plan::of(seed);
    if options.without_faults {
        plan.schedule.clear();
        plan.conditions = LinkConditions::perfect();
    }
    plan
}

/// Runs a plan, for example one that was shortened by hand.
pub fn run_plan(plan: &Plan, options: Options) -> Report {
    clock::simulate(plan.seed, play(plan, options))
}

async fn play(plan: &Plan, options: Options) -> Report {
    let trace = Trace::new(options.keep_lines);
    let oracle = Oracle::new(trace.clone());
    let seen = oracle.clone();
    let on_promise = std::sync::Arc::new(move |node, term| seen.observe(&Observation::Promised { node, term }));
    let network = Network::new(SimRng::of(plan.seed, "network"), trace.clone(), on_promise);
    let cluster = Cluster::new(plan, network.clone(), oracle.clone(), trace.clone());
    let mut tasks = JoinSet::new();
    if let Err(what) = act(plan, &cluster, &network, &oracle, &trace, &mut tasks).await {
        oracle.observe(&Observation::Stuck { what });
    }
    finish(&cluster, &oracle).await;
    tasks.abort_all();
    let virtual_ms = trace.now_us() / 1000;
    (1..=NODES).for_each(|node| cluster.crash(node));
    tokio::time::sleep(Duration::from_secs(6)).await;
    report(plan, &oracle, &trace, virtual_ms)
}

/// Everything from the first node's start to the last job's end.
async fn act(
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
            tokio::time::sleep(LOOK_EVERY).await;
            watcher.check_archives();
        }
    });
    injector.run(plan).await;
    injector.heal().await;
    release.send_replace(true);
    let answered = tokio::time::timeout(ANSWERED_WAIT, async {
        while let Some(client) = clients.join_next().await {
            client.map_err(|e| format!("a client ended early: {e}"))?;
        }
        Ok(())
    });
    answered.await.unwrap_or_else(|_| Err("clients still wait for answers".to_owned()))?;
    let ended = tokio::time::timeout(ENDED_WAIT, all_ended(oracle));
    ended.await.map_err(|_| "jobs do not end".to_owned())?;
    let agreed = tokio::time::timeout(AGREE_WAIT, all_agree(cluster, oracle));
    agreed.await.map_err(|_| "the nodes do not come to the same turn".to_owned())
}

async fn all_ended(oracle: &Oracle) {
    while oracle.read(|world| world.jobs.iter().any(|(_, job)| job.ended.is_none())) {
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn all_agree(cluster: &Cluster, oracle: &Oracle) {
    loop {
        let expected = oracle.read(|world| world.head);
        let agrees = |node| cluster.committed(node).is_some_and(|c| c.read(|world| world.head == expected));
        if (1..=NODES).all(agrees) {
            return;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// Checks the final state of every node, and its history from the first event on.
async fn finish(cluster: &Cluster, oracle: &Oracle) {
    let frames = oracle.frames();
    // Before reading history, because the nodes continue meanwhile.
    for node in 1..=NODES {
        cluster.committed(node).iter().for_each(|committed| oracle.check_final_state(node, committed));
    }
    for node in 1..=NODES {
        let Some(log) = cluster.log(node) else { continue };
        let mut history = log.read(EventIndex(1));
        let mut batches = 0;
        let why = loop {
            if batches == frames.len() {
                break None;
            }
            match history.next().await {
                Some(Ok(batch)) if frames.get(batches) == Some(&batch.frame) => batches += 1,
                Some(Ok(batch)) => break Some(format!("turn {} reads back as another", batch.head.batches)),
                Some(Err(error)) => break Some(format!("history ends behind turn {batches}: {error}")),
                None => break Some(format!("history ends behind turn {batches}")),
            }
        };
        if let Some(why) = why {
            oracle.observe(&Observation::HistoryBroken { node, why });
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
    // The first leader's term is recorded twice: in the first turn of the cluster and in its own.
    report.leader_changes = report.leader_changes.saturating_sub(2);
    report
}
