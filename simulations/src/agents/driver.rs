//! A simulated agent process: the production session code on a host with configurable behaviour.

use super::Behaviour;
use super::host::SimHost;
use crate::clock::sleep_until;
use crate::invariants::Observation;
use crate::long_shards::LongShards;
use crate::network::Network;
use crate::node::Cluster;
use crate::oracle::Oracle;
use crate::plan::AGENT_MEMORY_BYTES;
use crate::rng::SimRng;
use crate::trace::Trace;
use forge_agent::session::{self, AgentState, End, Order};
use forge_event::{AgentId, Capabilities, CommandConsent, Features, signing};
use forge_network::{Connection, Identity, StreamReceiver, StreamSender};
use forge_projections::genesis::{ADMIN, ADMIN_KEY, PROJECT};
use forge_protocol::{AgentSession, AgentToHub, Greeting};
use futures::FutureExt;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const SECOND_SESSION_EVERY: Duration = Duration::from_millis(1_500);
const OFFER_CHANGE_EVERY: Duration = Duration::from_millis(9_000);
const OFFER_REDUCED_FOR: Duration = Duration::from_millis(2_000);
/// The share of crashes that leave no record of the running shards.
const POWER_CUT_PERMILLE: u32 = 400;

/// One simulated agent.
pub(crate) struct SimAgent {
    pub number: u64,
    pub id: AgentId,
    pub identity: Identity,
    pub behaviour: Box<dyn Behaviour>,
    pub cpus: u32,
    pub cpu_class: &'static str,
    pub long_shards: Option<LongShards>,
    /// Faulty nodes hand this agent other agents' leases, possibly repeatedly, so its computations are not checked.
    pub is_dishonest: bool,
    /// Whether the agent loses its volumes and a GPU from time to time.
    pub changes_offer: bool,
    /// Whether the agent loses its connection while its next salvaged result is on the way.
    pub disconnects_at_salvage: bool,
    pub cluster: Cluster,
    pub network: Network,
    pub oracle: Oracle,
    pub trace: Trace,
    pub rng: SimRng,
    /// True once the faults are over.
    pub released: watch::Receiver<bool>,
}

/// Runs an agent until the simulation ends, or until the hub's record of its results diverges from its own.
pub(crate) async fn run(mut agent: SimAgent) {
    let second_rng = agent.rng.fork();
    let node_count = agent.cluster.node_count();
    let second =
        (agent.network.clone(), agent.number, (agent.id, agent.cpus), agent.released.clone(), agent.trace.clone());
    let is_faulty = agent.behaviour.repeats_messages();
    let features = Some(features(agent.number));
    let cpu_class = agent.cpu_class.into();
    let (offers, offer) = watch::channel(Capabilities { cpu_class, features, ..capabilities(agent.cpus) });
    let changes = change_offer(offers, agent.number, agent.released.clone(), agent.trace.clone());
    let is_changing = agent.changes_offer && !offer.borrow().commands.volumes.is_empty();
    tokio::select! { biased;
        () = run_sessions(agent, offer) => {}
        () = changes, if is_changing => {}
        () = open_second_sessions(second, node_count, second_rng), if is_faulty => {}
    }
}

async fn run_sessions(agent: SimAgent, offer: watch::Receiver<Capabilities>) {
    let cpus = agent.cpus;
    let identity = agent.identity.clone();
    let network = agent.network.clone();
    let number = agent.number;
    let is_faulty = agent.behaviour.repeats_messages();
    let cluster = agent.oracle.read(|world| world.genesis);
    let host = SimHost::new(agent, capabilities(cpus).resources(cpus));
    let on_salvage = host.on_salvage.clone();
    let mut state = AgentState::new(host.new_session(), host, identity, cluster, cpus, offer);
    let node_count = state.host.agent.cluster.node_count();
    let (_orders, mut order) = watch::channel(Order::Run);
    loop {
        let rng = &mut state.host.agent.rng;
        let node = rng.between(1, node_count);
        let repeats = is_faulty.then(|| rng.fork());
        let mut left = false;
        if let Ok(connection) = state.while_offline(network.dial(number, node, repeats)).await {
            let SimAgent { behaviour, rng, trace, released, .. } = &mut state.host.agent;
            if state.machine.unfinished().next().is_some() {
                trace.count_fault("leases resumed");
            }
            let leaves_at = behaviour.disconnects_after(*released.borrow(), rng).map(|after| Instant::now() + after);
            let disconnects_at_salvage = state.host.agent.disconnects_at_salvage;
            // Like a real agent, close the connection before the session is dropped. Dropping it finishes its streams,
            // which would tell the hub that their attempts have failed.
            let close = |()| connection.close(0, "");
            tokio::select! { biased;
                end = session::run(&connection, &mut state, &mut order) => if let End::Chain(fault) = end {
                    let detail = fault.to_string();
                    return state.host.agent.oracle.observe(&Observation::ChainFault { agent: number, detail });
                },
                () = sleep_until(leaves_at).map(close) => left = true,
                () = on_salvage.notified().map(close), if disconnects_at_salvage => {
                    state.host.agent.disconnects_at_salvage = false;
                    state.host.agent.trace.count_fault("salvage interrupted");
                }
            }
            state.machine.handle_disconnected();
            state.host.observe_session_end(&Vec::from_iter(state.machine.salvages()));
        }
        let SimAgent { behaviour, rng, trace, .. } = &mut state.host.agent;
        let mut pause = rng.ms(30, 400);
        if left {
            trace.count_fault("agent left");
            pause = behaviour.stays_disconnected(rng);
            if behaviour.crashes(rng) {
                trace.count_fault("agent crashed");
                // After a power cut, an agent does not know what it was running.
                let is_power_cut = rng.chance(POWER_CUT_PERMILLE);
                let running = state.host.crash();
                let crashed = if is_power_cut { Vec::new() } else { running };
                state.machine = state.host.new_session().after_crash(crashed);
            }
        }
        state.while_offline(tokio::time::sleep(pause)).await;
    }
}

/// Periodically takes an agent's volumes and one GPU away for a moment, until the faults are over. Never returns.
async fn change_offer(offers: watch::Sender<Capabilities>, number: u64, released: watch::Receiver<bool>, trace: Trace) {
    let whole = offers.borrow().clone();
    tokio::time::sleep(Duration::from_secs(2 + number % 7)).await;
    while !*released.borrow() {
        trace.count_fault("offer changed");
        offers.send_modify(|offer| {
            offer.commands.volumes.clear();
            offer.gpu = offer.gpu.as_ref().map(|_| "sim-80gb:1".into());
        });
        tokio::time::sleep(OFFER_REDUCED_FOR).await;
        offers.send_replace(whole.clone());
        tokio::time::sleep(OFFER_CHANGE_EVERY).await;
    }
    std::future::pending().await
}

/// Periodically opens and drops a second session, which evicts the agent's first one.
async fn open_second_sessions(
    (network, number, (id, cpus), released, trace): (Network, u64, (AgentId, u32), watch::Receiver<bool>, Trace),
    node_count: u64,
    mut rng: SimRng,
) {
    loop {
        tokio::time::sleep(SECOND_SESSION_EVERY).await;
        let node = rng.between(1, node_count);
        if *released.borrow() || !rng.chance(300) {
            continue;
        }
        let Ok(connection) = network.dial(number, node, None).await else { continue };
        let Ok((mut send, mut recv)) = connection.open_stream().await else { continue };
        trace.count_fault("second session opened");
        let hello = AgentToHub::Hello(AgentSession::new(id, 0, signing::START).hello(cpus, capabilities(cpus)));
        if send.write_all(&Greeting::of_agent().followed_by(&hello)).await.is_ok() {
            let _ = tokio::time::timeout(Duration::from_millis(200), recv.read()).await;
        }
    }
}

/// Returns what an agent's build knows. Some agents are outdated, but never an anchor, so that every job can finish.
fn features(number: u64) -> Features {
    let is_outdated = number % 4 == 1;
    let is_recent = |name: &str| {
        name.ends_with(".volumes")
            || name.starts_with("python/")
            || [Features::VERIFY, Features::PREEMPT].contains(&name)
    };
    let is_known = |name: &&str| !(is_outdated && is_recent(name));
    forge_agent::Registry::standard().features().iter().filter(is_known).collect()
}

fn capabilities(cpus: u32) -> Capabilities {
    let for_project = |name: &str| vec![(PROJECT.to_string(), name.into())];
    Capabilities {
        cpu_class: "avx2".into(),
        gpu: if cpus > 2 { Some("sim-80gb:2".into()) } else { None },
        memory_bytes: AGENT_MEMORY_BYTES,
        region: "sim".into(),
        software: vec!["python-3.12".into()],
        commands: CommandConsent {
            projects: vec![
                CommandConsent::key_entry(ADMIN_KEY),
                PROJECT.to_string(),
                CommandConsent::owner_entry(ADMIN),
            ],
            secrets: if cpus == crate::plan::AGENT_CPUS_MAX { for_project("TOKEN") } else { Vec::new() },
            volumes: if cpus > 1 { [for_project("/users"), for_project("grids")].concat() } else { Vec::new() },
            ..CommandConsent::default()
        },
        ..Capabilities::default()
    }
}
