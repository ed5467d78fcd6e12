//! A single run: sets up a cluster with agents and clients, injects faults, heals them and runs the final checks.

use crate::clients::Client;
use crate::faults::FaultInjector;
use crate::invariants::Observation;
use crate::network::{LinkConditions, Network};
use crate::node::Cluster;
use crate::oracle::{Oracle, decode};
use crate::plan::{AgentKind, Plan};
use crate::report::Report;
use crate::rng::SimRng;
use crate::trace::Trace;
use crate::{Options, agents, clock, setup};
use forge_event::{Event, EventIndex, NodeId, Timestamp};
use forge_hub::storage::blobs::SWEEP_GRACE;
use forge_log::{Health, Log};
use forge_projections::genesis::PROJECT;
use forge_projections::jobs::Job;
use futures::StreamExt;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Timeout after the faults for all requests to get a response, in simulated time.
const RESPONSES_TIMEOUT: Duration = Duration::from_secs(240);
/// The same during lasting faults. Simulated clients choose a node at random for each request, and so keep waiting for
/// those that have failed.
const LASTING_RESPONSES_TIMEOUT: Duration = Duration::from_secs(1_200);
/// Timeout for all jobs to finish. Leases of lost agents must expire first, and every leader change extends them.
const JOBS_TIMEOUT: Duration = Duration::from_secs(1_200);
/// Timeout for all nodes to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a sweep to begin once the grace period has passed, and for expired jobs and blobs to be deleted before
/// that.
const SWEEP_SLACK: Duration = Duration::from_secs(20);
/// Time for the elections that follow the last fault.
const SETTLING_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of polls between listings of the nodes' blob directories.
const POLLS_PER_LISTING: u64 = 10;

/// Runs one seed.
pub fn run_seed(seed: u64, options: Options) -> Report {
    run_plan(&plan_of(seed, options), options)
}

/// Returns the plan that [`run_seed`] follows.
pub fn plan_of(seed: u64, options: Options) -> Plan {
    let mut plan = match options.long_shards {
        Some(long_shards) => long_shards.plan(seed),
        None if options.hub_faults => crate::hub_faults::plan(seed),
        None if options.upgrade => crate::upgrade::plan(seed),
        None if options.liveness => crate::lasting::plan(seed),
        None if options.cuts => crate::cuts::plan(seed),
        None => Plan::with_nodes(seed, if seed % 7 >= 5 { 5 } else { 3 }),
    };
    plan.is_wide_area |= options.wide_area;
    if options.without_faults {
        plan.schedule.clear();
        plan.upgrade.iter_mut().for_each(|upgrade| upgrade.faults.clear());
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
    if options.durability {
        crate::durability::run(plan, network, &oracle, &trace).await;
        return report(plan, &oracle, &trace, trace.now_us() / 1000);
    }
    if options.declared {
        crate::declared::run(plan, &oracle, &trace).await;
        return report(plan, &oracle, &trace, trace.now_us() / 1000);
    }
    let cluster = Cluster::new(plan, network.clone(), oracle.clone(), trace.clone());
    let mut tasks = JoinSet::new();
    if let Err(what) = run_scenario(plan, &cluster, &network, &oracle, &trace, &mut tasks).await {
        oracle.observe(&Observation::Stuck { what });
    }
    finish(&cluster, &oracle).await;
    tasks.abort_all();
    let virtual_ms = trace.now_us() / 1000;
    cluster.nodes().for_each(|node| cluster.crash(node));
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
    if plan.has_only_hub_faults {
        oracle.observe(&Observation::OnlyHubFaults);
    }
    if plan.is_wide_area {
        network.set_geography(crate::network::Geography::wide_area(plan.seed));
        trace.count_workload("wide-area network");
    }
    let mut clients = spawn_clients(plan, (cluster, network, oracle, trace));
    let injector = FaultInjector {
        cluster: cluster.clone(),
        network: network.clone(),
        oracle: oracle.clone(),
        trace: trace.clone(),
    };
    tasks.spawn(watch_storage(injector.clone()));
    if let Some(upgrade) = &plan.upgrade {
        injector.run_upgrade(plan, upgrade).await?;
    } else if let Some(case) = &plan.case {
        injector.run_case(case, plan, Client::new(1, plan, (cluster, network, oracle, trace))).await;
    } else {
        injector.run(plan).await;
    }
    injector.heal().await;
    release.send_replace(true);
    if let Some(faults) = &plan.lasting {
        injector.inject_lasting(faults);
        if let Err(what) = finish_workload(plan, &mut clients, oracle, LASTING_RESPONSES_TIMEOUT).await {
            oracle.observe(&Observation::NoProgress { what: format!("{what}, with {faults:?}") });
        }
        injector.heal().await;
    }
    let settled = oracle.clone();
    tasks.spawn(async move {
        tokio::time::sleep(SETTLING_TIME).await;
        settled.observe(&Observation::Settled);
    });
    finish_workload(plan, &mut clients, oracle, RESPONSES_TIMEOUT).await?;
    let retired = tokio::time::timeout(JOBS_TIMEOUT, until_no_job(oracle, |_| plan.retire_after_ms.is_some()));
    retired.await.map_err(|_| "jobs did not retire".to_owned())?;
    if plan.awaits_sweep {
        await_sweep(plan, &injector).await?;
    }
    let agreed = tokio::time::timeout(CONVERGENCE_TIMEOUT, all_agree(cluster, oracle));
    agreed.await.map_err(|_| "nodes did not converge".to_owned())
}

/// Waits until every client has had all its responses, and then until every job has ended.
async fn finish_workload(
    plan: &Plan,
    clients: &mut JoinSet<()>,
    oracle: &Oracle,
    responses_timeout: Duration,
) -> Result<(), String> {
    let answered = tokio::time::timeout(responses_timeout, async {
        while let Some(client) = clients.join_next().await {
            client.map_err(|e| format!("a client exited early: {e}"))?;
        }
        Ok(())
    });
    answered.await.unwrap_or_else(|_| Err("clients are still waiting for responses".to_owned()))?;
    let ended = tokio::time::timeout(jobs_timeout(plan), until_no_job(oracle, |job| job.ended.is_none()));
    ended.await.map_err(|_| "jobs did not finish".to_owned())
}

/// Returns how long the jobs may take to finish once the faults are over.
///
/// A shard can meet each agent that stalls for ever in turn. The hub waits ten minutes for the first of them, and twice
/// as long for each further one, in case the shard simply takes that long. [`JOBS_TIMEOUT`] allows for one such agent.
fn jobs_timeout(plan: &Plan) -> Duration {
    if !plan.stall_forever {
        return JOBS_TIMEOUT;
    }
    let staller_count = plan.agent_kinds.iter().filter(|kind| **kind == AgentKind::Staller).count() as u32;
    JOBS_TIMEOUT * 2u32.pow(staller_count.saturating_sub(1))
}

/// Starts the clients that submit the workload.
fn spawn_clients(plan: &Plan, surroundings: (&Cluster, &Network, &Oracle, &Trace)) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    if plan.case.is_some() {
        return clients;
    }
    for number in 1..=plan.clients {
        clients.spawn(Client::new(number, plan, surroundings).run());
    }
    if plan.long_shards.is_none() {
        clients.spawn(Client::new(plan.clients + 1, plan, surroundings).run_tasks());
        clients.spawn(Client::new(plan.clients + 2, plan, surroundings).run_mixed_sizes());
        clients.spawn(Client::new(plan.clients + 3, plan, surroundings).run_team());
        clients.spawn(Client::new(plan.clients + 4, plan, surroundings).run_verified());
        clients.spawn(Client::new(plan.clients + 6, plan, surroundings).run_watcher());
        clients.spawn(Client::new(plan.clients + 7, plan, surroundings).run_in_place());
        if plan.has_preemption() {
            clients.spawn(Client::new(plan.clients + 8, plan, surroundings).run_rivals());
        }
        if plan.has_retirement() {
            clients.spawn(Client::new(plan.clients + 9, plan, surroundings).run_provider());
        }
    }
    if plan.has_blob_quota {
        clients.spawn(Client::new(plan.clients + 5, plan, surroundings).run_quota());
    }
    clients
}

/// Checks the nodes' archives and blob files periodically, until the task is aborted.
async fn watch_storage(injector: FaultInjector) {
    for poll in 1..=u64::MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        injector.check_archives();
        if poll.is_multiple_of(POLLS_PER_LISTING) {
            injector.check_blob_files(false);
        }
    }
}

async fn until_no_job(oracle: &Oracle, is_pending: impl Fn(&Job) -> bool) {
    while oracle.read(|world| world.jobs.iter().any(|(_, job)| is_pending(job))) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Leaves the cluster idle until everything that has expired or was deleted must be gone from every disk.
async fn await_sweep(plan: &Plan, injector: &FaultInjector) -> Result<(), String> {
    let unrecorded_count = injector.check_blob_files(false);
    tokio::time::sleep(SWEEP_GRACE + SWEEP_SLACK).await;
    let swept_count = unrecorded_count.saturating_sub(injector.check_blob_files(true));
    (0..swept_count).for_each(|_| injector.trace.count_workload("blob file swept"));
    let (hub, _) = injector.cluster.hub(1).ok_or("n1 is not running")?;
    let retired = hub.retired().scan(|reader| reader.ended_by(PROJECT, Timestamp(u64::MAX), 1));
    let retired = retired.map_err(|error| error.to_string())?;
    let blob = hub.read(|world| {
        let (digest, _) = world.tenants.blobs().from(Default::default()).next()?;
        Some((digest, world.tenants.blobs().get(PROJECT, &digest).cloned()))
    });
    if plan.retention_ms.is_none() || (retired.is_empty() && blob.is_none()) {
        return Ok(());
    }
    Err(format!("jobs or blobs did not expire, such as {retired:?} and {blob:?}"))
}

/// Returns whether a node votes, and the leader reports it as healthy.
fn is_healthy(cluster: &Cluster, node: u64) -> bool {
    let Some(leader) = cluster.leader().and_then(|leader| cluster.log(leader)) else { return false };
    let status = leader.status();
    let member = status.members.iter().find(|member| member.node == NodeId(node));
    member.is_some_and(|member| member.voter && status.health(member) == Health::Healthy)
        && cluster.log(node).is_some_and(|log| !log.status().repairing)
}

async fn all_agree(cluster: &Cluster, oracle: &Oracle) {
    loop {
        let (expected, pruned) = oracle.read(|world| (world.head, world.cluster.pruned().last));
        // A node leaves a pruning undone if an upgrade has overtaken it.
        let is_overtaken = oracle.read(|world| pruned < world.cluster.versions().first_event());
        let has_pruned = |node| is_overtaken || cluster.log(node).is_some_and(|log| log.pruned() == pruned);
        let agrees = |node| cluster.committed(node).is_some_and(|c| c.read(|world| world.head == expected));
        if cluster.nodes().all(|node| agrees(node) && has_pruned(node) && is_healthy(cluster, node)) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks every node's final state and all the history that it has not pruned.
async fn finish(cluster: &Cluster, oracle: &Oracle) {
    let frames = oracle.frames();
    // Check states first, because the nodes keep running while history is read.
    for node in cluster.nodes() {
        let Some(committed) = cluster.committed(node) else { continue };
        oracle.check_final_state(node, &committed, is_healthy(cluster, node));
    }
    for node in cluster.nodes() {
        let Some(log) = cluster.log(node) else { continue };
        let mut history = log.read_frames(EventIndex(log.pruned().0 + 1));
        let mut batches = oracle.batch_count(log.pruned());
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
        write_ms_max: trace.write_time_max().as_millis() as u64,
        failures: oracle.failures(),
        lines: trace.lines(),
        ..Report::default()
    };
    oracle.read(|world| {
        report.batches = world.head.batches;
        report.events = world.head.events;
    });
    for frame in oracle.frames() {
        let Some(batch) = decode(&frame) else { continue };
        for (_, event) in batch.events() {
            match event {
                Event::LeaderStarted(_) => report.leader_changes += 1,
                Event::ResultAccepted(e) => report.shards += e.shards.count(),
                Event::JobSucceeded(_) => report.succeeded += 1,
                Event::JobSubmitted(_) | Event::JobCancelRequested(_) | Event::CreditIssued(_) => {
                    report.jobs += u64::from(matches!(event, Event::JobSubmitted(_)));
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
