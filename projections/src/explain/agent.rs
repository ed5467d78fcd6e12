//! Explains why an agent is or is not receiving work.
//!
//! A `Why` is a reason code, the event since which that reason applies, and a headline for people.
//! A shard is *pending* while it waits to be assigned, and its *demand* is what it
//! requires of an agent.

use super::supply::OBJECTION_SEARCHES_MAX;
use super::{Audience, Explainer};
use super::{Explanation, Reason, Remedy, Step, Why, describe, time_left};
use crate::agents::Agent;
use crate::rules::objections;
use crate::scheduler::{FleetAgent, JobWork};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, JobId, Resources, TrustLevel, TrustReason};

impl Explainer<'_> {
    /// Explains why an agent is or is not receiving work. Returns `None` if the agent does not exist.
    pub fn agent(&self, id: AgentId, audience: Audience) -> Option<Explanation> {
        let agent = self.agents.get(id)?;
        let mut why = self.why_agent(id, agent, audience);
        // Add the projects in which other agents have outvoted this one. A client is not told which they are.
        for (project, outvoted) in self.scheduler.fleet().outvotes(id) {
            if !audience.sees_agents() {
                why.headline += ". It was outvoted in a project (other agents agreed on a different result), and gets \
                    only verified work there";
                break;
            }
            let name = &self.tenants[project].name;
            why.headline += &format!(
                ". It was outvoted in {} (other agents agreed on a different result), and gets only verified work of \
                 project `{name}`",
                outvoted.job
            );
            why.suggestions.push(Remedy::ClearAgent(name.clone(), Some(id)));
        }
        Some(self.explanation(id, self.agent_state(id).name(), why))
    }

    /// Returns a clause that says why the agent's trust level last changed, for example why it was quarantined. Returns
    /// `None` if the level has never changed or the reason is unknown.
    pub fn trust_level(&self, id: AgentId) -> Option<String> {
        let reputation = self.verification.trust().get(id)?;
        let change = reputation.changed.as_ref()?;
        let what = match reputation.trust_level {
            TrustLevel::Removed => "removed it",
            TrustLevel::Quarantined => "quarantined it",
            TrustLevel::Probation | TrustLevel::Trusted => "released it",
        };
        Some(match (change.reason, change.evidence) {
            (TrustReason::Requested, _) => {
                format!("an operator {what}: {}", change.note.as_deref().unwrap_or_default())
            }
            (TrustReason::Contradicted, _) => {
                "another agent returned a different result for the same shard, and too few agents were available to \
                 settle the dispute"
                    .into()
            }
            (TrustReason::Outvoted | TrustReason::Refuted, Some((event, shard))) => {
                format!("other agents recomputed {shard} and returned a different result (event {event})")
            }
            (TrustReason::InvalidResult, _) => {
                "one of its results was malformed and failed the hub's structural checks".into()
            }
            (TrustReason::Outvoted | TrustReason::Refuted, None) => {
                "other agents recomputed one of its shards and returned a different result".into()
            }
            (TrustReason::ProvenWrong, Some((event, shard))) => {
                format!("its result for {shard} was proven wrong (event {event})")
            }
            (TrustReason::Provider | TrustReason::Suspended, Some((event, _))) => {
                format!("other agents of its provider were proven wrong, most recently in event {event}")
            }
            (TrustReason::ProvenWrong, None) => "one of its results was proven wrong".into(),
            (TrustReason::Provider | TrustReason::Suspended, None) => {
                "other agents of its provider were proven wrong".into()
            }
            (TrustReason::Failing, _) => {
                "it failed repeatedly, including on a shard that other agents completed".into()
            }
            (TrustReason::Inconclusive, _) => {
                "another agent returned a different result for the same shard, possibly because their software differs"
                    .into()
            }
            (TrustReason::Cleared, _) => "other agents took its side in a dispute".into(),
            (TrustReason::Unknown, _) => return None,
            (TrustReason::Verified, _) => "enough of its results passed spot checks".into(),
        })
    }

    /// Explains why an agent that is quarantined or on probation may hold only a few leases, or none. Returns `None` if
    /// its trust level is not what limits it.
    fn why_limited_agent(&self, id: AgentId) -> Option<Why> {
        let reputation = &self.verification.trust()[id];
        let record = &self.scheduler.fleet()[id];
        let since = reputation.changed.as_ref().map(|change| change.index);
        match reputation.trust_level {
            TrustLevel::Quarantined => {
                let why = self.trust_level(id).unwrap_or_default();
                let effect = if reputation.is_suspended {
                    "receives no work until an operator releases it"
                } else if reputation.is_held() {
                    "is limited to one shard at a time until an operator releases it"
                } else {
                    "is limited to one shard at a time"
                };
                let headline = format!("The agent is quarantined and {effect}, because {why}");
                Some(Why::new(Reason::Quarantined, since, headline))
            }
            // Probation matters only once the agent has used up its leases for shards other than tasks.
            TrustLevel::Probation if record.leases_left(false) == 0 => {
                let shards = match reputation.lease_limit() {
                    1 => "one shard".into(),
                    limit => format!("{limit} shards"),
                };
                let confirmed = reputation.confirmed_count;
                let headline = format!(
                    "The agent is on probation and limited to {shards} at a time. The limit grows with each result that \
                     passes a spot check ({confirmed} so far)"
                );
                Some(Why::new(Reason::Probation, since, headline))
            }
            _ => None,
        }
    }

    /// Returns the first reason that keeps an agent from receiving work, from the most lasting to the least.
    fn why_agent(&self, id: AgentId, agent: &Agent, audience: Audience) -> Why {
        let reputation = &self.verification.trust()[id];
        let record = &self.scheduler.fleet()[id];
        if reputation.trust_level == TrustLevel::Removed {
            let why = self.trust_level(id).unwrap_or_default();
            let since = reputation.changed.as_ref().map(|change| change.index);
            return Why::new(Reason::Removed, since, format!("The agent was removed because {why}"));
        }
        if let Some(reason) = &agent.incompatibility {
            return Why::new(
                Reason::Incompatible,
                None,
                format!("The agent's last connection was rejected because {reason}"),
            );
        }
        let Some(session) = agent.session else {
            let Some(lost) = agent.lost else {
                return Why::new(Reason::NeverJoined, None, "The agent is enrolled but has not connected yet");
            };
            let headline = match self.scheduler.leases().of(id).iter().map(|grant| grant.deadline).min() {
                None => "The agent is offline and holds no leases".into(),
                // A deadline never passes while the lease clock is paused for an outage.
                Some(earliest_deadline) if self.cluster.timeline().passes_at(earliest_deadline).is_none() => {
                    format!(
                        "The agent is offline and holds {} leases, which are paused and cannot expire while the hub \
                         waits for its agents to reconnect",
                        record.leases
                    )
                }
                Some(earliest_deadline) => format!(
                    "The agent is offline and holds {} leases; the first will be revoked in {}",
                    record.leases,
                    time_left(self.at, self.cluster.time_of(earliest_deadline))
                ),
            };
            return Why::new(Reason::Offline, lost.index, headline);
        };
        if session.draining {
            let state = match record.leases {
                0 if agent.drain.is_none() => "The agent takes no new work and holds no leases".into(),
                0 => "The agent is drained and can be stopped".into(),
                1 => "The agent is draining and still holds 1 lease".into(),
                count => format!("The agent is draining and still holds {count} leases"),
            };
            let cause = match &agent.drain {
                Some(drain) => {
                    let reason = drain.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
                    let who = if drain.is_by_provider { "Its provider" } else { "An operator" };
                    format!("{who} drained it{reason}")
                }
                // The agent does not tell the hub why it drains.
                None => "It is shutting down or cannot use its data directory; its log says which".into(),
            };
            let since = agent.drain.as_ref().map(|drain| drain.index);
            // Only a drain that an operator has requested can be undone, and only such a drain has a `since`.
            let suggestions = Vec::from_iter(since.map(|_| Remedy::Undrain(id)));
            return Why { suggestions, ..Why::new(Reason::Draining, since, format!("{state}. {cause}")) };
        }
        if record.free_leases() == 0 {
            // An agent that has reported a shortage of some resource gets fewer leases for a while.
            if let Some(shortage) = record.shortage {
                return super::waiting::why_short("The agent", shortage, "shard");
            }
            if let Some(why) = self.why_limited_agent(id) {
                return why;
            }
            let headline = format!(
                "The agent is busy: it holds {} leases and will receive another when it finishes a shard{}",
                record.leases,
                reservations(record)
            );
            return Why::new(Reason::WindowFull, record.freed_by, headline);
        }
        self.why_idle(id, audience)
    }

    /// Explains why an agent is not given any of the pending shards.
    fn why_idle(&self, id: AgentId, audience: Audience) -> Why {
        let fleet = self.scheduler.fleet();
        let demand_of = |job: JobId| {
            let work = self.scheduler.work(job).expect("a pending job is unfinished");
            work.demand(&self.jobs[job], work.next_shard().expect("a pending job has a next shard"))
        };
        let agent = &fleet[id];
        let pending: Vec<JobId> = self.pending_jobs().collect();
        let matching: Vec<JobId> = pending.iter().copied().filter(|job| fleet.meets(id, &demand_of(*job))).collect();
        let has_room = matching.iter().any(|job| agent.room_for(&demand_of(*job)) > 0);
        // Blame the trust level's lease limit only if the agent has room for none of the matching jobs. Tasks are
        // exempt from that limit, so reaching it does not always stop the agent.
        if !has_room
            && !matching.is_empty()
            && agent.leases_left(false) == 0
            && let Some(why) = self.why_limited_agent(id)
        {
            return why;
        }
        let step = |filter: &str, count: usize| Step { filter: filter.into(), remaining: count as u64 };
        let leases = agent.leases;
        // The window is the number of prefetched shards that the agent may hold.
        let window = agent.window;
        let is_building = |job: &JobId| self.scheduler.is_building(id, *job);
        // The agent meets such a job's demand, but the rules object to giving it the job's next shard.
        let is_avoided = |job: &JobId| {
            let next = self.scheduler.work(*job).and_then(JobWork::next_shard);
            next.is_some_and(|shard| objections(self.0, (*job, shard), &demand_of(*job))(id).is_some())
        };
        // A lease is parked while its agent builds the job's software.
        let builds_any = self.scheduler.leases().of(id).iter().any(|grant| !grant.parked.is_empty());
        let (code, headline) = match (pending.len(), matching.len()) {
            _ if builds_any && matching.iter().all(is_building) => {
                (Reason::BuildingSoftware, "The agent is building software for the tasks that it will run".into())
            }
            (0, _) => {
                (Reason::NothingPending, format!("No shards are pending; the agent holds {leases} of {window} leases"))
            }
            (job_count, 0) => {
                let unmet_clause = match self.first_unmet(id, &demand_of(pending[0])) {
                    Some(unmet) => format!("; it does not meet the first job's {unmet} requirement"),
                    None => String::new(),
                };
                (
                    Reason::NoMatchingWork,
                    format!("{} pending shards, but none that this agent can run{unmet_clause}", jobs_have(job_count)),
                )
            }
            (_, job_count) if matching.iter().take(OBJECTION_SEARCHES_MAX).all(is_avoided) => (
                Reason::NoMatchingWork,
                format!("{} pending shards that have to run on other agents", jobs_have(job_count)),
            ),
            (_, job_count) if !has_room => (
                Reason::ResourcesReserved,
                format!("{} pending shards that need more than the agent has free", jobs_have(job_count)),
            ),
            (_, job_count) => {
                (Reason::NextInLine, format!("{} pending shards that this agent can run", jobs_have(job_count)))
            }
        };
        let mut why = Why::new(code, agent.freed_by, headline);
        why.funnel = alloc::vec![
            step("jobs with pending shards", pending.len()),
            step("that this agent can run", matching.len())
        ];
        if audience.sees_agents()
            && let Some(first) = matching.first()
        {
            why.headline = format!("{}, starting with {first}", why.headline);
        }
        why.headline += &reservations(agent);
        if !has_room && matching.iter().any(|job| agent.has_fragmented_gpus(&demand_of(*job))) {
            why.headline += super::FRAGMENTED_GPUS;
        }
        why
    }

    /// Active, unpaused jobs that have pending shards.
    fn pending_jobs(&self) -> impl Iterator<Item = JobId> {
        let is_pending = |work: &JobWork| !work.is_paused && work.next_shard().is_some();
        self.scheduler.all_work().filter(move |(_, work)| is_pending(work)).map(|(job, _)| job)
    }
}

/// Returns a sentence, to be appended to a headline, about the resources that the agent's shards have reserved. It is
/// empty if they have reserved none.
fn reservations(agent: &FleetAgent) -> String {
    match agent.reserved {
        Resources::NONE => String::new(),
        reserved => format!(". Its shards have reserved {}", describe(reserved)),
    }
}

fn jobs_have(count: usize) -> String {
    if count == 1 { "1 job has".into() } else { format!("{count} jobs have") }
}
