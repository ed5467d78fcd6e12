//! A shard has one lease at a time, apart from speculative attempts. Attempt numbers have no gaps, only the holder of
//! a live lease can have a result accepted, and only completed shards are spot-checked. Checked from events alone.

use super::{Invariant, Observation, ensure};
use forge_event::{
    AgentId, AgentJoined, AttemptNumber, Class, Epoch, Event, JobId, LeaseId, NodeId, NodeLost, NodeRemoved, ProcessId,
    RequeueReason, ResultRejection, Role, Runs, ShardAssigned, ShardIndex,
};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct LeasesExclusiveAndFenced {
    /// Per agent, the epoch of its latest session, and its node while the session is live.
    sessions: BTreeMap<AgentId, (Epoch, Option<NodeId>)>,
    live: BTreeMap<(JobId, ShardIndex), Vec<(AttemptNumber, AgentId)>>,
    attempts: BTreeMap<(JobId, ShardIndex), AttemptNumber>,
    accepted: BTreeSet<(JobId, ShardIndex)>,
    /// The recalled shards that are waiting to run again. A further recall in their job raises their next attempt
    /// number.
    recalled: BTreeSet<(JobId, ShardIndex)>,
    /// Leases for spot checks, with their holders.
    spot_checks: BTreeMap<LeaseId, AgentId>,
    /// The attempts that agents have said they still have, and may get back.
    held: BTreeSet<(AgentId, LeaseId)>,
    /// The process of each agent's latest session, if it has identified itself.
    processes: BTreeMap<AgentId, Option<ProcessId>>,
    /// The jobs whose tasks run in place.
    in_place: BTreeSet<JobId>,
}

impl Invariant for LeasesExclusiveAndFenced {
    fn name(&self) -> &'static str {
        "leases_exclusive_and_fenced"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Committed { batch, .. } = observation else { return Ok(()) };
        let mut first = Ok(());
        for (index, event) in batch.batch.events() {
            if let Event::JobSubmitted(e) = event
                && serde_json::from_slice::<serde_json::Value>(&e.spec).is_ok_and(|spec| spec["in_place"].is_object())
            {
                self.in_place.insert(JobId::from_event(index));
            }
            let held = self.event(event).map_err(|reason| format!("event {index}: {reason}"));
            first = first.and(held);
        }
        first
    }
}

impl LeasesExclusiveAndFenced {
    fn event(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::AgentJoined(e) => {
                let before = self.sessions.insert(e.agent, (e.epoch, Some(e.node))).map_or(0, |(epoch, _)| epoch);
                self.held.extend(e.held.iter().map(|lease| (e.agent, *lease)));
                // A reported crash ends those of the leases that the agent still holds.
                for lease in &e.crashed {
                    self.spot_checks.retain(|check, holder| (check, *holder) != (lease, e.agent));
                    self.live.entry((lease.job, lease.shard)).or_default().retain(|l| *l != (lease.attempt, e.agent));
                }
                let previous_process = self.processes.insert(e.agent, e.process).flatten();
                if e.process.is_none() || e.process != previous_process {
                    self.end_forgotten_in_place(e);
                }
                ensure(e.epoch == before + 1, || format!("{} joined in epoch {} after {before}", e.agent, e.epoch))
            }
            Event::AgentLost(e) => {
                let held = self.in_session(e.agent, e.epoch);
                self.sessions.insert(e.agent, (e.epoch, None));
                held
            }
            Event::NodeLost(NodeLost { node, .. }) | Event::NodeRemoved(NodeRemoved { node }) => {
                self.sessions.values_mut().filter(|(_, on)| *on == Some(*node)).for_each(|(_, on)| *on = None);
                Ok(())
            }
            Event::ShardAssigned(e) => self.assigned(e),
            Event::LeaseExpired(e) => self.end(e.job, e.agent, e.attempt, &e.shards),
            Event::LeaseRevoked(e) => self.end(e.job, e.agent, e.attempt, &e.shards),
            Event::ShardReportedFailed(e) => {
                self.in_session(e.agent, e.epoch)?;
                self.end(e.job, e.agent, e.attempt, &e.shards)
            }
            Event::ResultReceived(e) => self.in_session(e.agent, e.epoch),
            Event::ResultAccepted(e) => {
                let held = self.end(e.job, e.agent, e.attempt, &e.shards);
                if e.class == Class::Recomputed {
                    return held;
                }
                let fresh = e.shards.iter().all(|shard| self.accepted.insert((e.job, shard)));
                held.and(ensure(fresh, || format!("a shard of {} was accepted twice", e.job)))
            }
            Event::ResultRejected(e) if e.code == ResultRejection::BadResult => {
                self.end(e.job, e.agent, e.attempt, &e.shards)
            }
            Event::ShardRequeued(e) => {
                if e.reason == RequeueReason::Recalled {
                    self.recalled.extend(e.shards.iter().map(|shard| (e.job, shard)));
                }
                if matches!(e.reason, RequeueReason::Voided | RequeueReason::Recalled) || e.reason.follows_result() {
                    for shard in e.shards.iter() {
                        self.accepted.remove(&(e.job, shard));
                        let last = self.attempts.entry((e.job, shard)).or_default();
                        *last = (*last).max(e.attempt);
                    }
                }
                let live = e.shards.iter().find(|shard| self.live.get(&(e.job, *shard)).is_some_and(|l| !l.is_empty()));
                ensure(live.is_none(), || format!("a leased shard of {} was requeued", e.job))
            }
            _ => Ok(()),
        }
    }

    /// Ends the leases of tasks in place that a new process of an agent does not list as its own.
    fn end_forgotten_in_place(&mut self, e: &AgentJoined) {
        for (&(job, shard), live) in self.live.iter_mut().filter(|((job, _), _)| self.in_place.contains(job)) {
            live.retain(|&(attempt, agent)| agent != e.agent || e.held.contains(&LeaseId { job, shard, attempt }));
        }
    }

    fn in_session(&self, agent: AgentId, epoch: Epoch) -> Result<(), String> {
        let current = self.sessions.get(&agent).filter(|(_, on)| on.is_some()).map(|(epoch, _)| *epoch);
        ensure(current == Some(epoch), || format!("{agent} used epoch {epoch}, but its session is in {current:?}"))
    }

    fn assigned(&mut self, e: &ShardAssigned) -> Result<(), String> {
        let mut held = self.in_session(e.agent, e.epoch);
        for shard in e.shards.iter() {
            let key = (e.job, shard);
            let is_spot_check = !e.role.is_work();
            if is_spot_check {
                self.spot_checks.insert(LeaseId { job: e.job, shard, attempt: e.attempt }, e.agent);
            } else {
                let live = self.live.entry(key).or_default();
                let is_allowed =
                    live.is_empty() != (e.role == Role::Speculative) && live.iter().all(|(_, a)| *a != e.agent);
                held = held.and(ensure(is_allowed, || {
                    format!(
                        "{}.{shard} was leased as {} to {} despite live leases {live:?}",
                        e.job,
                        e.role.name(),
                        e.agent
                    )
                }));
                live.push((e.attempt, e.agent));
            }
            let before = self.attempts.insert(key, e.attempt).unwrap_or(0);
            let is_restored = self.held.remove(&(e.agent, LeaseId { job: e.job, shard, attempt: e.attempt }));
            let is_next = if self.recalled.remove(&key) {
                e.attempt > before
            } else {
                e.attempt == before + AttemptNumber::from(!is_restored)
            };
            held = held.and(ensure(is_next, || format!("{}.{shard} has attempt {} after {before}", e.job, e.attempt)));
            let is_done = self.accepted.contains(&key);
            held = held.and(ensure(is_done == is_spot_check, || {
                format!("{}.{shard} was leased as {} (completed: {is_done})", e.job, e.role.name())
            }));
        }
        held
    }

    fn end(&mut self, job: JobId, agent: AgentId, attempt: AttemptNumber, shards: &Runs) -> Result<(), String> {
        let mut held = Ok(());
        for shard in shards.iter() {
            if self.spot_checks.remove(&LeaseId { job, shard, attempt }) == Some(agent) {
                continue;
            }
            let live = self.live.entry((job, shard)).or_default();
            let at = live.iter().position(|lease| *lease == (attempt, agent));
            held = held.and(ensure(at.is_some(), || {
                format!("{job}.{shard}.{attempt} of {agent} is not among the live leases {live:?}")
            }));
            if let Some(at) = at {
                live.remove(at);
            }
        }
        held
    }
}
