//! The lives of emulated agents. Each enrols with a key of its own, and runs the session code of a real agent.

use super::host::EmulatedHost;
use super::spread;
use super::workload::Workload;
use anyhow::{Error, Result, bail};
use forge_agent::session::{self, AgentState, End, Order};
use forge_agent::{Fleet, Identity};
use forge_event::{AgentId, Capabilities, CommandConsent, ProjectId, Timestamp, signing};
use forge_protocol::limits::FRAME_BYTES_MAX;
use forge_protocol::{
    ALPN_AGENT, ALPN_ENROL, AgentSession, AgentToHub, CloseCode, EnrolRejection, Greeting, HubAddress, HubToAgent,
    Token, frame,
};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

pub const CPUS: u32 = 8;
/// The interval between two faults of the agent in one position of the fleet, in task durations.
const FAULT_INTERVAL_TASKS: u32 = 10;
/// The longest pause before an agent connects again, which is that of a real agent with work.
const PAUSE_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// The agent finishes its tasks and leaves.
    Drain,
    /// The agent abandons its tasks, and tells the hub.
    Stop,
    /// The connection breaks, and the agent never returns.
    Crash,
    /// The connection breaks, and the agent returns with its tasks.
    Disconnect,
}

const FAULTS: [Fault; 4] = [Fault::Drain, Fault::Stop, Fault::Crash, Fault::Disconnect];

/// Starts the agents of a fleet, and replaces those that leave.
pub struct Arrivals {
    token: Token,
    offer: Capabilities,
    workload: Arc<Workload>,
    departed: Mutex<BTreeMap<AgentId, Timestamp>>,
}

impl Arrivals {
    pub fn new(token: Token, project: ProjectId, workload: Arc<Workload>) -> Arrivals {
        let offer = Capabilities {
            host: "emulated".into(),
            cpu_class: "emulated".into(),
            memory_bytes: 64 << 30,
            disk_bytes: 1 << 40,
            is_ephemeral: true,
            commands: CommandConsent { projects: vec![project.to_string()], ..CommandConsent::default() },
            ..Capabilities::default()
        };
        Arrivals { token, offer, workload, departed: Mutex::default() }
    }

    /// Returns the agents that have left, stopped or crashed, and when they did.
    pub fn departed(&self) -> MutexGuard<'_, BTreeMap<AgentId, Timestamp>> {
        self.departed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts an agent after `delay`, and replaces it whenever it leaves. `seat` is its position in the fleet. Returns
    /// only if the hub turns an agent away for good.
    ///
    /// Faults happen only within the period `churn`, so that the job's last tasks can finish.
    pub async fn fill_seat(
        self: Arc<Self>,
        seat: usize,
        delay: Duration,
        churn: Range<Duration>,
        fleet: Fleet,
    ) -> Error {
        let started = Instant::now();
        let interval = self.workload.task_time * FAULT_INTERVAL_TASKS;
        let first = churn.start + interval.mul_f64(spread(seat));
        let times = (0u32..).map(|count| first + interval * count).take_while(|time| *time < churn.end);
        let kinds = FAULTS.into_iter().cycle().skip(seat % FAULTS.len());
        let mut faults = Vec::from_iter(times.map(|time| started + time).zip(kinds));
        sleep(delay).await;
        loop {
            if let Err(error) = self.run_agent(&fleet, &mut faults).await {
                return error;
            }
        }
    }

    /// Runs a new agent until one of the `faults` ends it, and removes those that have happened.
    async fn run_agent(&self, fleet: &Fleet, faults: &mut Vec<(Instant, Fault)>) -> Result<()> {
        let key = Identity::generate();
        let id = enrol(fleet, &key, &self.token).await?;
        let host = EmulatedHost::new(self.workload.clone(), self.offer.resources(CPUS));
        let offers = watch::Sender::new(self.offer.clone());
        let machine = AgentSession::new(id, 0, signing::START);
        let mut agent = AgentState::new(machine, host, key.clone(), self.token.cluster, CPUS, offers.subscribe());
        let (orders, mut order) = watch::channel(Order::Run);
        loop {
            if let Ok(connection) = agent.while_offline(fleet.connect(&key, ALPN_AGENT, any_hub(&self.token))).await {
                let end = tokio::select! { biased;
                    end = session::run(&connection, &mut agent, &mut order) => end,
                    () = self.inflict(faults, id, &connection, &orders) => return Ok(()),
                };
                match end {
                    // The hub may have assigned it tasks that never arrived, because it was already leaving.
                    End::Left => {
                        self.departed().insert(id, now());
                        return Ok(());
                    }
                    End::Chain(_) | End::Removed(_) | End::Closed { code: CloseCode::Unknown, .. } => {
                        bail!("{id} cannot go on: {end}")
                    }
                    _ => agent.host.connected_at.send_replace(None),
                };
            }
            agent.while_offline(pause()).await;
        }
    }

    /// Makes the `faults` happen when they are due. Returns once one has ended the agent.
    async fn inflict(
        &self,
        faults: &mut Vec<(Instant, Fault)>,
        agent: AgentId,
        connection: &quinn::Connection,
        orders: &watch::Sender<Order>,
    ) {
        while let Some(&(at, fault)) = faults.first() {
            sleep_until(at).await;
            faults.remove(0);
            if fault == Fault::Drain {
                orders.send_replace(Order::Drain);
                continue;
            }
            let inflicted_at = now();
            let code = if fault == Fault::Stop { CloseCode::GoingAway } else { CloseCode::Done };
            connection.close(code.number().into(), code.phrase().as_bytes());
            if fault != Fault::Disconnect {
                self.departed().insert(agent, inflicted_at);
                return;
            }
        }
        std::future::pending().await
    }
}

/// Enrols an agent with this key, and keeps trying while the hub is unavailable.
pub async fn enrol(fleet: &Fleet, key: &Identity, token: &Token) -> Result<AgentId> {
    loop {
        match request_enrolment(fleet, key, token).await {
            Some(HubToAgent::Enrolled(enrolled)) => return Ok(enrolled.agent),
            Some(HubToAgent::EnrolRejected(EnrolRejection::Unavailable)) | None => pause().await,
            Some(other) => bail!("the hub did not enrol an agent: {other:?}"),
        }
    }
}

async fn request_enrolment(fleet: &Fleet, key: &Identity, token: &Token) -> Option<HubToAgent> {
    let connection = fleet.connect(key, ALPN_ENROL, any_hub(token)).await.ok()?;
    let (mut request, mut response) = connection.open_bi().await.ok()?;
    request.write_all(&Greeting::of_agent().followed_by(&AgentToHub::Enrol { secret: token.secret })).await.ok()?;
    request.finish().ok()?;
    let (message, _) = frame::decode(&response.read_to_end(FRAME_BYTES_MAX).await.ok()?).ok()??;
    Some(message)
}

fn any_hub(token: &Token) -> &HubAddress {
    &token.hubs[rand::random_range(0..token.hubs.len())]
}

fn now() -> Timestamp {
    Timestamp(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64)
}

async fn pause() {
    sleep(rand::random_range(Duration::ZERO..PAUSE_MAX)).await;
}
