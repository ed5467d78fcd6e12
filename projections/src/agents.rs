//! Providers, their agents, enrolment and sessions.
//!
//! How busy and how fast an agent is belongs to the [`scheduler`](crate::scheduler), and how far it is trusted to
//! [`verification`](crate::verification).

use crate::cluster::Deadline;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::random::Random;
use crate::rejection::{Admitted, Rejection, check_name, ensure};
use alloc::string::String;
use alloc::sync::Arc;
use core::ops::Index;
use forge_event::limits::{NAME_BYTES_MAX, SLOTS_MAX, WORDS_MAX};
use forge_event::*;
use serde::{Deserialize, Serialize};

/// A live connection between an agent and a node.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Session {
    /// The node that holds the connection and dispatches shards over it.
    pub node: NodeId,
    pub slots: u32,
    pub draining: bool,
    pub joined: EventIndex,
}

/// The end of an agent's last session.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Lost {
    pub index: EventIndex,
    /// When it happened, not counting outages of the cluster since.
    pub since: Deadline,
}

/// An enrolled agent.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Agent {
    pub provider: ProviderId,
    pub anchor: bool,
    pub public_key: [u8; 32],
    /// The number of sessions so far. Messages that carry an earlier epoch are rejected.
    pub epoch: Epoch,
    pub session: Option<Session>,
    /// Set from the end of a session until the agent reconnects.
    pub lost: Option<Lost>,
    pub capabilities: Capabilities,
}

named! {
    /// An agent's state, as the API reports it.
    pub enum AgentState {
        Ready = "ready",
        Busy = "busy",
        Draining = "draining",
        Offline = "offline",
    }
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

/// A single-use token with which an agent enrols.
#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct Enrolment {
    pub provider: ProviderId,
    pub anchor: bool,
    pub expires_at: Timestamp,
    pub spent: Option<AgentId>,
}

/// The registry of providers and agents.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Agents {
    providers: CowMap<ProviderId, ProviderCreated>,
    /// Keyed by the `enrolment.created` event.
    enrolments: CowMap<EventIndex, Enrolment>,
    enrolment_tokens: CowMap<Digest, EventIndex>,
    agents: CowMap<AgentId, Arc<Agent>>,
    by_key: CowMap<[u8; 32], AgentId>,
    sessions: CowMap<(NodeId, AgentId), ()>,
    /// Anchors that have connected at least once and have not been removed.
    anchors: CowMap<AgentId, ()>,
}

impl_root!(Agents { providers, enrolments, enrolment_tokens, agents, by_key, sessions, anchors });

impl Index<AgentId> for Agents {
    type Output = Agent;

    fn index(&self, id: AgentId) -> &Agent {
        self.get(id).expect("events refer only to enrolled agents")
    }
}

impl Agents {
    pub fn get(&self, id: AgentId) -> Option<&Agent> {
        self.agents.get(&id).map(|agent| &**agent)
    }

    /// Returns all enrolled agents, oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (AgentId, &Agent)> {
        self.agents.iter().map(|(id, agent)| (*id, &**agent))
    }

    pub fn with_key(&self, public_key: &[u8; 32]) -> Option<AgentId> {
        self.by_key.get(public_key).copied()
    }

    /// Returns the agents that have a session, ordered by node.
    pub fn connected(&self) -> impl Iterator<Item = AgentId> {
        self.sessions.keys().map(|(_, id)| *id)
    }

    pub fn connected_to(&self, node: NodeId) -> impl Iterator<Item = AgentId> {
        self.sessions.of(node).map(|(id, ())| *id)
    }

    /// Returns every connected agent once, starting at a random one.
    pub(crate) fn connected_from_random(&self, random: Random) -> impl Iterator<Item = AgentId> {
        let wrapped = self.sessions.keys_from_random(random).chain(self.sessions.keys());
        wrapped.take(self.sessions.len() as usize).map(|(_, id)| *id)
    }

    /// Returns the anchors that have connected at least once and have not been removed.
    pub(crate) fn anchors(&self) -> impl Iterator<Item = AgentId> {
        self.anchors.keys().copied()
    }

    pub(crate) fn is_anchor(&self, id: AgentId) -> bool {
        self.anchors.contains(&id)
    }

    /// Stops relying on a removed agent as an anchor.
    pub(crate) fn retire_anchor(&mut self, id: AgentId) {
        self.anchors.remove(&id);
    }

    pub(crate) fn has_anchors(&self) -> bool {
        !self.anchors.is_empty()
    }

    pub fn provider(&self, id: ProviderId) -> Option<&ProviderCreated> {
        self.providers.get(&id)
    }

    pub fn providers(&self) -> impl DoubleEndedIterator<Item = (ProviderId, &ProviderCreated)> {
        self.providers.iter().map(|(id, provider)| (*id, provider))
    }

    /// Returns the enrolment that an `enrolment.created` event created.
    pub fn enrolment(&self, index: EventIndex) -> Option<&Enrolment> {
        self.enrolments.get(&index)
    }

    /// Returns the enrolment whose token has this digest, and the event that created it.
    pub fn enrolment_with_token(&self, token: &Digest) -> Option<(EventIndex, &Enrolment)> {
        let index = *self.enrolment_tokens.get(token)?;
        Some((index, self.enrolment(index)?))
    }

    pub(crate) fn require(&self, id: AgentId) -> Result<&Agent, Rejection> {
        self.get(id).ok_or(Rejection::AgentUnknown)
    }

    pub(crate) fn require_provider(&self, id: ProviderId) -> Admitted {
        ensure(self.providers.contains(&id), || Rejection::not_found(id))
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
                ensure(!self.enrolment_tokens.contains(&e.token_digest) && e.expires_at > at, || {
                    Rejection::internal("an enrolment needs a new token and an expiry in the future")
                })
            }
            Event::AgentEnrolled(e) => {
                let enrolment = self.enrolment(e.enrolment).filter(|enrolment| at < enrolment.expires_at);
                let enrolment = enrolment.ok_or(Rejection::TokenUnknown)?;
                ensure(enrolment.spent.is_none(), || Rejection::EnrolmentSpent)?;
                ensure((enrolment.provider, enrolment.anchor) == (e.provider, e.anchor), || {
                    Rejection::internal("the agent does not match its enrolment")
                })?;
                self.require_unused_key(&e.public_key)
            }
            // The node that received the request has verified the signature, and so does every offline replay.
            Event::AgentKeyReplaced(e) => {
                let is_current = self.require(e.agent)?.public_key == e.replaces;
                ensure(is_current, || Rejection::internal("the new key must be signed with the current one"))?;
                self.require_unused_key(&e.public_key)
            }
            Event::AgentJoined(e) => self.admit_session(e),
            Event::AgentDraining(e) => self.require_session(e.agent, e.epoch),
            Event::AgentLost(e) => self.require_session(e.agent, e.epoch),
            Event::AgentsObserved(e) => e.agents.iter().try_for_each(|seen| self.require(seen.agent).map(drop)),
            other => unreachable!("{} is not a fact about agents", other.name()),
        }
    }

    fn require_unused_key(&self, key: &[u8; 32]) -> Admitted {
        ensure(!self.by_key.contains(key), || Rejection::internal("another agent already has this public key"))
    }

    fn admit_session(&self, e: &AgentJoined) -> Admitted {
        let current = self.require(e.agent)?.epoch;
        ensure(e.epoch == current + 1, || Rejection::StaleEpoch { agent: e.agent, current })?;
        ensure((1..=SLOTS_MAX).contains(&e.slots), || Rejection::out_of_range("/slots", "must be between 1 and 4096"))?;
        ensure(e.crashed.len() <= limits::CRASHED_SHARDS_MAX && e.crashed.is_sorted_by(|a, b| a < b), || {
            Rejection::out_of_range("/crashed", "expected at most 256 leases in ascending order")
        })?;
        let Capabilities { cpu_class, gpu, region, software, kinds, .. } = &e.capabilities;
        let names = [cpu_class, region].into_iter().chain(gpu).chain(software).chain(kinds);
        let is_valid = !cpu_class.is_empty()
            && [software, kinds].iter().all(|list| list.len() <= WORDS_MAX && list.is_sorted_by(|a, b| a < b))
            && names.map(String::len).max() <= Some(NAME_BYTES_MAX);
        ensure(is_valid, || {
            let detail = "expected a CPU class and at most 64 sorted software names and kinds of up to 255 bytes each";
            Rejection::out_of_range("/capabilities", detail)
        })
    }

    /// Applies an event about providers, enrolment or sessions. Sessions end through [`Agents::disconnect`].
    pub(crate) fn apply(&mut self, event: &Event, index: EventIndex) {
        match event {
            Event::ProviderCreated(e) => drop(self.providers.insert(ProviderId::from_event(index), e.clone())),
            Event::EnrolmentCreated(e) => {
                let EnrolmentCreated { provider, anchor, expires_at, token_digest } = *e;
                self.enrolments.insert(index, Enrolment { provider, anchor, expires_at, spent: None });
                self.enrolment_tokens.insert(token_digest, index);
            }
            Event::AgentEnrolled(e) => {
                let (id, AgentEnrolled { provider, anchor, public_key, enrolment }) =
                    (AgentId::from_event(index), e.clone());
                self.agents.insert(id, Arc::new(Agent { provider, anchor, public_key, ..Agent::default() }));
                self.by_key.insert(public_key, id);
                self.enrolments.get_mut(&enrolment).expect("admitted with this enrolment").spent = Some(id);
            }
            Event::AgentKeyReplaced(e) => {
                self.agent_mut(e.agent).public_key = e.public_key;
                self.by_key.rekey(&e.replaces, e.public_key);
            }
            Event::AgentJoined(e) => {
                self.end_session(e.agent);
                let agent = self.agent_mut(e.agent);
                agent.epoch = e.epoch;
                agent.session = Some(Session { node: e.node, slots: e.slots, draining: false, joined: index });
                agent.lost = None;
                agent.capabilities = e.capabilities.clone();
                let is_anchor = agent.anchor;
                self.anchors.set_member(e.agent, is_anchor);
                self.sessions.insert((e.node, e.agent), ());
            }
            Event::AgentDraining(e) => {
                self.agent_mut(e.agent).session.as_mut().expect("admitted with a session").draining = true;
            }
            other => unreachable!("{} is not an event about agents", other.name()),
        }
    }

    pub(crate) fn disconnect(&mut self, id: AgentId, lost: Lost) {
        self.end_session(id);
        self.agent_mut(id).lost = Some(lost);
    }

    fn end_session(&mut self, id: AgentId) {
        if let Some(session) = self.agent_mut(id).session.take() {
            self.sessions.remove(&(session.node, id));
        }
    }

    fn agent_mut(&mut self, id: AgentId) -> &mut Agent {
        Arc::make_mut(self.agents.get_mut(&id).expect("events refer only to enrolled agents"))
    }
}
