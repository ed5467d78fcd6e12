//! Providers, their agents and pools, enrolment and sessions.
//!
//! How busy and how fast an agent is belongs to the [`scheduler`](crate::scheduler), and how far it is trusted to
//! [`verification`](crate::verification).
//!
//! A *provider* owns agents and earns their credits. An agent *enrols* once, with an enrolment token, and then has a
//! *session* for each connection to a node. The agent's *epoch* numbers its sessions. Further terms in this file:
//!
//! * An *anchor* is an agent that the operator trusts to settle disputes about results.
//! * A *fleet* agent (`is_fleet`) has enrolled with a reusable token, which stays in the state while such agents do.
//! * A *loss* is a recent disconnect. Losses are tracked in order to pause all leases if every agent is lost at once.
//! * An *absence* says how long an offline agent stays in the state, before it is *forgotten* (removed).
//! * A *draining* agent keeps its leases, but gets no new ones.
//! * A *pool* starts *machines* on demand. Each machine has a single-use token, with which its agent enrols.
//!
//! A *fact* is an event that reports something from outside. The `admit` functions check a fact before it enters the
//! log, so that applying it cannot fail.

mod absences;
mod enrolments;
mod losses;
mod pools;
mod samples;

pub(crate) use absences::Kept;
pub use enrolments::{Enrolment, EnrolmentState, Enrolments};

use crate::cluster::{Deadline, Now};
use crate::collections::{CowMap, CowSet};
use crate::digest::impl_root;
use crate::random::Random;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use absences::Absences;
use alloc::string::String;
use alloc::sync::Arc;
use core::ops::Index;
use forge_event::limits::{CPUS_MAX, NAME_BYTES_MAX, WORDS_MAX};
use forge_event::{
    AgentDrained, AgentEnrolled, AgentId, AgentJoined, Capabilities, CommandConsent, EnrolmentCreated, Epoch, Event,
    EventIndex, Features, KeyId, MachineEnded, MachineRequested, NodeId, ProcessId, ProviderCreated, ProviderId,
    Requirements, Timestamp, limits,
};
use serde::{Deserialize, Serialize};

pub use forge_contract::states::{AgentState, PoolState};
pub use losses::Losses;
pub use pools::{Machine, Pool, Pools};
pub(crate) use samples::Sample;

/// The number of agents at which a provider can enrol no more with reusable tokens. The limit keeps a leaked token from
/// filling the hub's memory with agents.
pub const PROVIDER_AGENTS_MAX: u32 = 100_000;

/// A live connection between an agent and a node.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Session {
    /// The node that holds the connection and dispatches shards over it.
    pub node: NodeId,
    pub cpus: u32,
    /// Whether the agent gets no new work, because it is shutting down or has been drained.
    pub draining: bool,
    pub is_shutting_down: bool,
    pub joined: EventIndex,
}

/// An order to give an agent no new work. Unlike a shutdown, it outlasts the session.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Drain {
    /// The `agent.drained` event.
    pub index: EventIndex,
    pub at: Timestamp,
    /// When the drain began, on the lease clock, which stops during the hub's outages.
    pub since: Deadline,
    pub reason: Option<String>,
    /// Whether the drain was requested with a provider's API key. If it was not, only an operator can replace or lift
    /// the drain.
    pub is_by_provider: bool,
}

/// The end of an agent's last session.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Lost {
    pub index: EventIndex,
    /// When the session ended, on the lease clock, which stops during the hub's outages.
    pub since: Deadline,
    /// Whether the connection was lost without warning: the agent had neither said that it was leaving, nor that it was
    /// shutting down.
    #[serde(default)]
    pub is_unannounced: bool,
}

/// What the hub has learned about the API key that started an agent which runs its owner's jobs in place.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub enum Starter {
    /// The next key that claims the agent counts as having started it.
    #[default]
    Unclaimed,
    /// The agent comes from an imported state that does not tell which key started it.
    Unknown,
    Key(KeyId),
}

/// An enrolled agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Agent {
    pub provider: ProviderId,
    /// Whether the agent is an anchor: an agent that the operator trusts to settle disputes about results.
    pub anchor: bool,
    /// The Ed25519 key that verifies the agent's signatures.
    pub public_key: [u8; 32],
    /// The token with which the agent enrolled. The token may have been removed from the state since.
    pub enrolment: EventIndex,
    /// Whether the agent enrolled with a reusable token.
    pub is_fleet: bool,
    pub drain: Option<Drain>,
    /// The number of sessions so far. Messages that carry an earlier epoch are rejected.
    pub epoch: Epoch,
    pub session: Option<Session>,
    /// Set from the end of a session until the agent reconnects.
    pub lost: Option<Lost>,
    pub capabilities: Capabilities,
    /// Why the hub refused the agent's last connection because its software release is incompatible. Cleared when the
    /// agent connects successfully.
    pub incompatibility: Option<String>,
    /// Identifies the agent process that opened the latest session, so that the hub can tell a reconnect from a
    /// restart. `None` if the agent did not report its process.
    #[serde(default)]
    pub process: Option<ProcessId>,
    /// Whether the agent has been permanently taken out of service by its provider. A retired agent cannot connect
    /// again.
    #[serde(default)]
    pub is_retired: bool,
    /// Counts only if the agent's capabilities name no key.
    #[serde(default)]
    pub starter: Starter,
}

impl Agent {
    /// Returns whether the agent is connected and not draining.
    pub fn accepts_work(&self) -> bool {
        self.session.is_some_and(|session| !session.draining)
    }

    /// Returns the agent's builds of the software that a job requires, such as `ffmpeg/5.1.9/…` for `ffmpeg`.
    pub(crate) fn builds_for(&self, required: &Requirements) -> impl Iterator<Item = &String> {
        let is_required = |program: &str| required.software.iter().any(|name| name == program);
        let software = self.capabilities.software.iter();
        software.filter(move |name| name.split_once('/').is_some_and(|(program, _)| is_required(program)))
    }
}

/// The registry of providers and agents.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Agents {
    providers: CowMap<ProviderId, ProviderCreated>,
    enrolments: Enrolments,
    /// The number of each provider's entries in `agents`.
    agent_counts: CowMap<ProviderId, u32>,
    absences: Absences,
    losses: Losses,
    pools: Pools,
    agents: CowMap<AgentId, Arc<Agent>>,
    by_key: CowMap<[u8; 32], AgentId>,
    sessions: CowSet<(NodeId, AgentId)>,
    /// The anchors (agents that the operator trusts to settle disputes) that have connected at least once and have not
    /// been removed.
    anchors: CowSet<AgentId>,
}

impl_root!(Agents { providers, enrolments, agent_counts, absences, losses, pools, agents, by_key, sessions, anchors });

impl Index<AgentId> for Agents {
    type Output = Agent;

    fn index(&self, id: AgentId) -> &Agent {
        self.get(id).expect("events refer only to enrolled agents")
    }
}

impl Agents {
    /// Returns an enrolled agent, or `None` if it is unknown or has been dropped from the state after a long time
    /// offline.
    pub fn get(&self, id: AgentId) -> Option<&Agent> {
        self.agents.get(&id).map(|agent| &**agent)
    }

    /// Returns all enrolled agents, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (AgentId, &Agent)> {
        self.agents.iter().map(|(id, agent)| (*id, &**agent))
    }

    /// Returns the agent that has this public key.
    pub fn with_key(&self, public_key: &[u8; 32]) -> Option<AgentId> {
        self.by_key.get(public_key).copied()
    }

    /// Returns the agents that have a session, ordered by node.
    pub fn connected(&self) -> impl Iterator<Item = AgentId> {
        self.sessions.iter().map(|(_, id)| *id)
    }

    /// Returns the agents that have a session on a node.
    pub fn connected_to(&self, node: NodeId) -> impl Iterator<Item = AgentId> {
        self.sessions.of(node).copied()
    }

    /// Returns every connected agent once, starting at a random one.
    pub(crate) fn connected_from_random(&self, random: Random) -> impl Iterator<Item = AgentId> {
        let wrapped = self.sessions.iter_from_random(random).chain(self.sessions.iter());
        wrapped.take(self.sessions.len() as usize).map(|(_, id)| *id)
    }

    /// Returns the anchors (agents that the operator trusts to settle disputes) that have connected at least once and
    /// have not been removed.
    pub(crate) fn anchors(&self) -> impl Iterator<Item = AgentId> {
        self.anchors.iter().copied()
    }

    pub(crate) fn is_anchor(&self, id: AgentId) -> bool {
        self.anchors.contains(&id)
    }

    /// Takes an agent that has been removed off the list of anchors, the trusted agents that settle disputes.
    pub(crate) fn retire_anchor(&mut self, id: AgentId) {
        self.anchors.remove(&id);
    }

    pub(crate) fn has_anchors(&self) -> bool {
        !self.anchors.is_empty()
    }

    /// Returns the event that created a provider.
    pub fn provider(&self, id: ProviderId) -> Option<&ProviderCreated> {
        self.providers.get(&id)
    }

    /// Returns all providers, oldest first.
    pub fn providers(&self) -> impl DoubleEndedIterator<Item = (ProviderId, &ProviderCreated)> {
        self.providers.iter().map(|(id, provider)| (*id, provider))
    }

    /// Returns the enrolment tokens.
    pub fn enrolments(&self) -> &Enrolments {
        &self.enrolments
    }

    /// Returns the pools and their machines.
    pub fn pools(&self) -> &Pools {
        &self.pools
    }

    pub(crate) fn pools_mut(&mut self) -> &mut Pools {
        &mut self.pools
    }

    /// Returns the number of agents that have a session.
    pub fn connected_count(&self) -> u64 {
        self.sessions.len()
    }

    /// Returns the agents that were lost recently and have not reconnected.
    pub fn losses(&self) -> &Losses {
        &self.losses
    }

    pub(crate) fn losses_mut(&mut self) -> &mut Losses {
        &mut self.losses
    }

    pub(crate) fn absences(&self) -> &Absences {
        &self.absences
    }

    pub(crate) fn absences_mut(&mut self) -> &mut Absences {
        &mut self.absences
    }

    pub(crate) fn require(&self, id: AgentId) -> Result<&Agent, Rejection> {
        self.get(id).ok_or(Rejection::AgentUnknown)
    }

    pub(crate) fn require_provider(&self, id: ProviderId) -> Admitted {
        ensure(self.providers.contains(&id), || Rejection::not_found(id))
    }

    /// Checks that a provider has fewer than [`PROVIDER_AGENTS_MAX`] agents.
    pub(crate) fn require_room(&self, id: ProviderId) -> Admitted {
        ensure(self.agent_counts.get(&id).is_none_or(|count| *count < PROVIDER_AGENTS_MAX), || {
            Rejection::QuotaExceeded {
                detail: alloc::format!(
                    "provider {id} already has {PROVIDER_AGENTS_MAX} agents, which is the limit for enrolling with a \
                     reusable token"
                ),
            }
        })
    }

    /// Checks that `epoch` identifies the agent's current session.
    pub(crate) fn require_session(&self, id: AgentId, epoch: Epoch) -> Admitted {
        let agent = self.require(id)?;
        ensure(agent.session.is_some() && agent.epoch == epoch, || Rejection::StaleEpoch {
            agent: id,
            current: agent.epoch,
        })
    }

    /// Checks a fact about providers, enrolment or sessions.
    pub(crate) fn admit(&self, event: &Event, at: Timestamp) -> Admitted {
        match event {
            Event::ProviderCreated(e) => check_name("/name", &e.name),
            Event::EnrolmentCreated(e) => {
                self.require_provider(e.provider)?;
                self.enrolments.admit_new(e, at)
            }
            Event::EnrolmentRevoked(e) => ensure(self.enrolments.get(e.enrolment).is_some(), || {
                Rejection::not_found(alloc::format!("enrolment token {}", e.enrolment))
            }),
            Event::AgentEnrolled(e) => {
                let is_reusable = self.enrolments.admit_use(e, at)?.is_reusable();
                if is_reusable {
                    self.require_room(e.provider)?;
                }
                self.require_unused_key(&e.public_key)
            }
            // The node that received the request has verified the signature, and so does every offline replay.
            Event::AgentKeyReplaced(e) => {
                let is_current = self.require(e.agent)?.public_key == e.replaces;
                ensure(is_current, || {
                    Rejection::internal("an agent's new public key must be signed with its current key")
                })?;
                self.require_unused_key(&e.public_key)
            }
            Event::PoolPolled(e) => self.require_provider(e.provider).and_then(|()| self.pools.admit(e)),
            Event::AgentJoined(e) => self.admit_session(e),
            Event::AgentRejected(e) => {
                ensure(self.require(e.agent)?.session.is_none(), || {
                    Rejection::internal("cannot record a refused connection for an agent that is currently connected")
                })?;
                check_name("/release", &e.release)?;
                check_name("/reason", &e.reason)
            }
            Event::AgentStopping(e) => self.require_session(e.agent, e.epoch),
            Event::AgentDrained(e) => {
                ensure(self.agents.contains(&e.agent), || Rejection::not_found(e.agent))?;
                e.reason.iter().try_for_each(|reason| check_name("/reason", reason))
            }
            Event::AgentUndrained(e) => ensure(self.agents.contains(&e.agent), || Rejection::not_found(e.agent)),
            Event::AgentLost(e) => self.require_session(e.agent, e.epoch),
            Event::AgentsObserved(e) => e.agents.iter().try_for_each(|seen| self.require(seen.agent).map(drop)),
            other => unreachable!("{} is not a fact about agents", other.name()),
        }
    }

    fn require_unused_key(&self, key: &[u8; 32]) -> Admitted {
        ensure(!self.by_key.contains(key), || Rejection::internal("another agent already has this public key"))
    }

    /// Checks that a new session has the agent's next epoch, and that what the agent declares is within the limits.
    fn admit_session(&self, e: &AgentJoined) -> Admitted {
        let current = self.require(e.agent)?.epoch;
        ensure(e.epoch == current + 1, || Rejection::StaleEpoch { agent: e.agent, current })?;
        ensure((1..=CPUS_MAX).contains(&e.cpus), || Rejection::out_of_range("/cpus", "must be between 1 and 4096"))?;
        // `crashed` has the leases that were running when the agent's previous process crashed, and `held` has those
        // that the agent kept running while it was disconnected.
        ensure(e.crashed.len() <= limits::CRASHED_SHARDS_MAX && e.crashed.is_sorted_by(|a, b| a < b), || {
            Rejection::out_of_range("/crashed", "expected at most 256 leases of crashed shards, in ascending order")
        })?;
        ensure(e.held.len() <= limits::LISTED_ATTEMPTS_MAX, || {
            Rejection::internal("the connecting agent lists more running leases than the limit allows")
        })?;
        let Capabilities { host, cpu_class, gpu, region, software, kinds, commands, release, features, .. } =
            &e.capabilities;
        ensure(features.as_ref().is_none_or(Features::is_valid), || {
            Rejection::out_of_range("/capabilities/features", "expected at most 4096 printable ASCII characters")
        })?;
        let names = [host, cpu_class, region, release].into_iter().chain(gpu);
        let is_valid = !cpu_class.is_empty() && are_bounded(names, software, kinds, commands);
        ensure(is_valid, || {
            let detail = "expected a CPU class, and at most 64 sorted software names, kinds, projects, secrets and volumes of up to 255 bytes each";
            Rejection::out_of_range("/capabilities", detail)
        })
    }

    /// Applies an event about providers, enrolment or sessions. Sessions end through [`Agents::disconnect`], and
    /// drains start through [`Agents::drain`].
    pub(crate) fn apply(&mut self, event: &Event, now: Now) {
        let Now { index, at, .. } = now;
        match event {
            Event::ProviderCreated(e) => drop(self.providers.insert(ProviderId::from_event(index), e.clone())),
            Event::EnrolmentCreated(e) => self.enrolments.create(index, e),
            Event::EnrolmentRevoked(e) => self.enrolments.revoke(e.enrolment, at),
            Event::EnrolmentForgotten(e) => self.enrolments.forget(e.enrolment),
            Event::AgentEnrolled(e) => {
                let id = AgentId::from_event(index);
                let AgentEnrolled { provider, anchor, public_key, enrolment } = e.clone();
                let is_fleet = self.enrolments.record_use(enrolment, at);
                let mut agent = Agent { provider, anchor, public_key, enrolment, is_fleet, ..Agent::default() };
                // Mark a pool's agent as ephemeral now instead of when it connects, so that it is forgotten promptly
                // even if it dies before its first session.
                agent.capabilities.is_ephemeral = self.pools.record_enrolment(enrolment, id);
                self.agents.insert(id, Arc::new(agent));
                self.by_key.insert(public_key, id);
                *self.agent_counts.get_or_default(provider) += 1;
            }
            Event::AgentKeyReplaced(e) => {
                self.agent_mut(e.agent).public_key = e.public_key;
                self.by_key.rekey(&e.replaces, e.public_key);
            }
            Event::AgentJoined(e) => {
                // The new session replaces any that is still on record, and the agent no longer counts as lost.
                self.end_session(e.agent);
                self.end_loss(e.agent);
                // If all leases are paused, this connection shows that the hub can be reached again.
                let lost = self[e.agent].lost;
                self.losses.note_connection(lost, now);
                let agent = self.agent_mut(e.agent);
                agent.epoch = e.epoch;
                agent.process = e.process;
                // A drain outlasts a session, so an agent cannot lift it by reconnecting.
                let draining = agent.drain.is_some();
                agent.session =
                    Some(Session { node: e.node, cpus: e.cpus, draining, is_shutting_down: false, joined: index });
                agent.lost = None;
                agent.incompatibility = None;
                agent.capabilities = e.capabilities.clone();
                // An anchor counts only from its first session, and not from its enrolment.
                let is_anchor = agent.anchor;
                self.anchors.set_member(e.agent, is_anchor);
                self.sessions.insert((e.node, e.agent));
            }
            // The hub has refused a session to the agent's release. Keep the release and the reason.
            Event::AgentRejected(e) => {
                let agent = self.agent_mut(e.agent);
                agent.capabilities.release.clone_from(&e.release);
                agent.incompatibility = Some(e.reason.clone());
            }
            Event::AgentStopping(e) => {
                let session = self.agent_mut(e.agent).session.as_mut().expect("admitted with a session");
                session.draining = true;
                session.is_shutting_down = true;
            }
            Event::AgentUndrained(e) => self.set_drain(e.agent, None),
            Event::AgentRetired(e) => self.agent_mut(e.agent).is_retired = true,
            other => unreachable!("{} is not an event about agents", other.name()),
        }
    }

    /// Adds a requested machine to its pool, with a single-use token for its agent to enrol with.
    pub(crate) fn add_machine(&mut self, e: &MachineRequested, now: Now) {
        let pool = &self.pools[e.pool];
        let token = EnrolmentCreated {
            provider: pool.provider,
            anchor: false,
            name: Some(pool.name.clone()),
            expires_at: None,
            uses_max: Some(1),
            token_digest: e.token_digest,
        };
        // The token and the machine both get this event's index as their ID, which is how an enrolling agent is matched
        // to its machine. The token needs no expiry, because it is removed when the machine ends.
        self.enrolments.create(now.index, &token);
        self.pools.add_machine(e.pool, now);
    }

    /// Removes a machine and its token.
    pub(crate) fn end_machine(&mut self, e: &MachineEnded, now: Now) {
        self.pools.end_machine(e, now);
        self.enrolments.forget(e.machine);
    }

    pub(crate) fn forget_pool(&mut self, id: EventIndex) {
        for machine in self.pools.forget(id) {
            self.enrolments.forget(machine);
        }
    }

    pub(crate) fn drain(&mut self, e: &AgentDrained, is_by_provider: bool, Now { index, at, lease, .. }: Now) {
        self.set_drain(e.agent, Some(Drain { index, at, since: lease, reason: e.reason.clone(), is_by_provider }));
    }

    pub(crate) fn disconnect(&mut self, id: AgentId, lost: Lost) {
        self.end_session(id);
        self.agent_mut(id).lost = Some(lost);
    }

    /// Removes an agent from the state, with its entries in the indexes. The agent must be offline and not an anchor.
    pub(crate) fn forget(&mut self, id: AgentId) {
        // A pause of all leases must not go on waiting for this agent to return.
        self.end_loss(id);
        let agent = self.agents.remove(&id).expect("only enrolled agents are forgotten");
        self.by_key.remove(&agent.public_key);
        // A reusable token counts its agents, and can be removed only once none of them is left.
        if agent.is_fleet {
            self.enrolments.forget_agent(agent.enrolment);
        }
        // The agent is gone, so no deadline or job has to keep it any more.
        self.absences.set(id, None);
        *self.agent_counts.get_or_default(agent.provider) -= 1;
    }

    /// Sets or lifts an agent's drain. An agent that is shutting down keeps draining either way.
    fn set_drain(&mut self, id: AgentId, drain: Option<Drain>) {
        let agent = self.agent_mut(id);
        if let Some(session) = &mut agent.session {
            session.draining = session.is_shutting_down || drain.is_some();
        }
        agent.drain = drain;
    }

    /// Deletes the record of an agent's recent disconnect, so that the agent does not count as missing when the hub
    /// decides whether to pause or resume all leases.
    pub(crate) fn end_loss(&mut self, id: AgentId) {
        if let Some(lost) = self[id].lost {
            self.losses.remove(id, lost.index);
        }
    }

    fn end_session(&mut self, id: AgentId) {
        if let Some(session) = self.agent_mut(id).session.take() {
            self.sessions.remove(&(session.node, id));
        }
    }

    pub(crate) fn set_starter(&mut self, id: AgentId, starter: Starter) {
        self.agent_mut(id).starter = starter;
    }

    fn agent_mut(&mut self, id: AgentId) -> &mut Agent {
        Arc::make_mut(self.agents.get_mut(&id).expect("events refer only to enrolled agents"))
    }
}

/// Returns whether the names and lists that describe a machine are within their limits, and the lists are sorted.
///
/// `names` are single names, such as the host's. `commands` is what the machine's owner allows: a list of projects, and
/// secrets and volumes as pairs of a project and a name. The order of those pairs is not checked.
fn are_bounded<'a>(
    names: impl Iterator<Item = &'a String>,
    software: &'a [String],
    kinds: &'a [String],
    commands: &'a CommandConsent,
) -> bool {
    let lists = [software, kinds, &commands.projects[..]];
    let secret_and_volume_names =
        commands.secrets.iter().chain(&commands.volumes).flat_map(|(project, name)| [project, name]);
    commands.secrets.len().max(commands.volumes.len()) <= WORDS_MAX
        && lists.iter().all(|list| list.len() <= WORDS_MAX && list.is_sorted_by(|a, b| a < b))
        && names
            .chain(lists.into_iter().flatten())
            .chain(secret_and_volume_names)
            .all(|name| name.len() <= NAME_BYTES_MAX)
}
