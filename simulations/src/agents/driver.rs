//! A simulated agent process: the production session code on a host with configurable behaviour.

use super::Behaviour;
use crate::clock::sleep_until;
use crate::invariants::Observation;
use crate::network::Network;
use crate::oracle::Oracle;
use crate::plan::NODES;
use crate::rng::SimRng;
use crate::trace::{Kind, Trace};
use crate::work;
use forge_agent::session::{self, AgentState, End, Host, Order, ShardEvent};
use forge_event::{AgentId, Capabilities, LeaseId, signing};
use forge_network::{Connection, Identity, StreamReceiver, StreamSender};
use forge_protocol::{AgentSession, AgentToHub, Assign, AttemptOutcome, HubAddress, frame};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Nominal duration of a stalled shard, used to schedule its checkpoint.
const UNFINISHED_MS: u64 = 200;
const SECOND_SESSION_EVERY: Duration = Duration::from_millis(1_500);

/// One simulated agent.
pub(crate) struct SimAgent {
    pub number: u64,
    pub id: AgentId,
    pub identity: Identity,
    pub behaviour: Box<dyn Behaviour>,
    pub slots: u32,
    /// Faulty nodes hand this agent other agents' leases, possibly repeatedly, so its computations are not checked.
    pub is_dishonest: bool,
    pub network: Network,
    pub oracle: Oracle,
    pub trace: Trace,
    pub rng: SimRng,
    /// True once the faults are over.
    pub released: watch::Receiver<bool>,
}

/// A shard that is being computed.
struct Shard {
    assign: Assign,
    /// `None` while the shard is stalled.
    done_at: Option<Instant>,
    checkpoint_at: Option<Instant>,
}

/// Computes the shards of an agent, in simulated time.
struct SimHost {
    number: u64,
    is_dishonest: bool,
    behaviour: Box<dyn Behaviour>,
    /// Number of process restarts. Each one loses all in-memory state.
    start_number: u64,
    shards: BTreeMap<LeaseId, Shard>,
    oracle: Oracle,
    trace: Trace,
    rng: SimRng,
    released: watch::Receiver<bool>,
}

fn after_ms(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

impl SimHost {
    fn take_due(&mut self) -> Option<ShardEvent> {
        let now = Instant::now();
        for (lease, shard) in &mut self.shards {
            if shard.checkpoint_at.take_if(|at| *at <= now).is_some()
                && let Some((cells, result)) = work::half_result(&shard.assign.kind, &shard.assign.payload)
            {
                return Some(ShardEvent::Checkpoint { lease: *lease, cells, result });
            }
        }
        let due = self.shards.iter().find(|(_, shard)| shard.done_at.is_some_and(|at| at <= now));
        let lease = due.map(|(lease, _)| *lease)?;
        let Assign { kind, payload, .. } = self.shards.remove(&lease)?.assign;
        let outcome = match work::compute(&kind, &payload) {
            Some(honest) => AttemptOutcome::of(self.behaviour.result(honest, &mut self.rng)),
            None => AttemptOutcome::Failed { code: "bad-payload".into(), detail: String::new() },
        };
        Some(ShardEvent::Ended(lease, outcome))
    }

    /// Resumes stalled shards once the faults are over.
    fn release(&mut self) {
        for shard in self.shards.values_mut().filter(|shard| shard.done_at.is_none()) {
            shard.done_at = self.behaviour.duration_ms(0, true, &mut self.rng).map(after_ms);
        }
    }
}

impl Host for SimHost {
    fn start(&mut self, assign: Assign) -> Option<AttemptOutcome> {
        let lease = assign.lease;
        if !self.is_dishonest {
            let (agent, start_number) = (self.number, self.start_number);
            self.oracle.observe(&Observation::Computed { agent, start_number, lease });
        }
        self.trace.note(Kind::Computed, self.number, lease.job.0, &lease.shard.to_le_bytes());
        let (honest_ms, released) = (work::duration_ms(&assign.kind, &assign.payload), *self.released.borrow());
        let duration_ms = self.behaviour.duration_ms(honest_ms, released, &mut self.rng);
        // A checkpoint is sent halfway through, even for shards that never finish.
        let checkpoint_at = after_ms(duration_ms.unwrap_or(UNFINISHED_MS) / 2);
        let checkpoint_at = (!self.is_dishonest && assign.kind == "monte_carlo").then_some(checkpoint_at);
        self.shards.insert(lease, Shard { assign, done_at: duration_ms.map(after_ms), checkpoint_at });
        None
    }

    fn cancel(&mut self, lease: LeaseId) {
        self.shards.remove(&lease);
    }

    async fn next(&mut self) -> ShardEvent {
        loop {
            if let Some(event) = self.take_due() {
                return event;
            }
            let next = self.shards.values().flat_map(|shard| [shard.done_at, shard.checkpoint_at]).flatten().min();
            tokio::select! { biased;
                () = sleep_until(next) => {}
                Ok(()) = self.released.changed() => self.release(),
            }
        }
    }

    fn load_permille(&self) -> u16 {
        0
    }

    fn connected(&mut self, _: &[HubAddress]) {
        self.trace.note(Kind::Session, self.number, 0, &[]);
    }

    fn hubs_changed(&mut self, _: &[HubAddress]) {}

    fn save_chain(&mut self, _: (u64, [u8; 32])) {}
}

/// Runs an agent until the simulation ends, or until the hub's record of its results diverges from its own.
pub(crate) async fn run(mut agent: SimAgent) {
    let second_rng = agent.rng.fork();
    let second = (agent.network.clone(), agent.number, agent.id, agent.released.clone(), agent.trace.clone());
    let is_faulty = agent.behaviour.repeats_messages();
    tokio::select! { biased;
        () = run_sessions(agent) => {}
        () = open_second_sessions(second, second_rng), if is_faulty => {}
    }
}

async fn run_sessions(agent: SimAgent) {
    let SimAgent { number, id, identity, behaviour, slots, is_dishonest, network, oracle, trace, rng, released } =
        agent;
    let is_faulty = behaviour.repeats_messages();
    let (shards, start_number) = (BTreeMap::new(), 0);
    let host = SimHost { number, is_dishonest, behaviour, start_number, shards, oracle, trace, rng, released };
    let mut agent = AgentState::new(AgentSession::new(id, 0, signing::START), host, identity, slots, capabilities());
    let (_orders, mut order) = watch::channel(Order::Run);
    loop {
        let host = &mut agent.host;
        let node = host.rng.between(1, NODES);
        let repeats = is_faulty.then(|| host.rng.fork());
        let mut left = false;
        if let Ok(connection) = network.dial(number, node, repeats).await {
            if !agent.host.shards.is_empty() {
                agent.host.trace.count_fault("leases resumed");
            }
            let released = *agent.host.released.borrow();
            let SimHost { behaviour, rng, .. } = &mut agent.host;
            let leaves_at = behaviour.disconnects_after(released, rng).map(|after| Instant::now() + after);
            tokio::select! { biased;
                end = session::run(&connection, &mut agent, &mut order) => if let End::Chain(fault) = end {
                    let detail = fault.to_string();
                    return agent.host.oracle.observe(&Observation::ChainFault { agent: number, detail });
                },
                () = sleep_until(leaves_at) => left = true,
            }
            agent.machine.handle_disconnected();
        }
        let SimHost { behaviour, rng, trace, .. } = &mut agent.host;
        let mut pause = rng.ms(30, 400);
        if left {
            trace.count_fault("agent left");
            if behaviour.crashes(rng) {
                trace.count_fault("agent crashed");
                agent.machine = AgentSession::new(id, 0, signing::START);
                agent.host.shards.clear();
                agent.host.start_number += 1;
            }
            let SimHost { behaviour, rng, .. } = &mut agent.host;
            pause = behaviour.stays_disconnected(rng);
        }
        tokio::time::sleep(pause).await;
    }
}

/// Periodically opens and drops a second session, which evicts the agent's first one.
async fn open_second_sessions(
    (network, number, id, released, trace): (Network, u64, AgentId, watch::Receiver<bool>, Trace),
    mut rng: SimRng,
) {
    loop {
        tokio::time::sleep(SECOND_SESSION_EVERY).await;
        let node = rng.between(1, NODES);
        if *released.borrow() || !rng.chance(300) {
            continue;
        }
        let Ok(connection) = network.dial(number, node, None).await else { continue };
        let Ok((mut send, mut recv)) = connection.open_stream().await else { continue };
        trace.count_fault("second session opened");
        let hello = AgentToHub::Hello(AgentSession::new(id, 0, signing::START).hello(1, capabilities()));
        if send.write_all(&frame::encode(&hello)).await.is_ok() {
            let _ = tokio::time::timeout(Duration::from_millis(200), recv.read()).await;
        }
    }
}

fn capabilities() -> Capabilities {
    Capabilities { cpu_class: "avx2".into(), mem_bytes: 1 << 30, region: "sim".into(), ..Capabilities::default() }
}
