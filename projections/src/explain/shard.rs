//! Explains the state of a shard.
//!
//! A `Why` is a reason code, the event since which that reason applies, and a headline for people. A *grant* is the
//! leases that an agent got from one assignment. Deadlines are on the lease clock, which pauses during outages, and
//! `cluster.time_of` converts them to dates.

use super::{
    AgentVerdict, Audience, Cost, Explainer, Explanation, Reason, Supplies, Verdict, Why, describe, time_left, unit_of,
};
use crate::agents::Agent;
use crate::jobs::Job;
use crate::scheduler::{Grant, ShardState};
use crate::verification::SpotCheck;
use alloc::format;
use alloc::string::{String, ToString};
use forge_event::{AgentId, Credits, LeaseId, Phase, Resources, Runs, ShardId, ShardIndex, Timestamp};

impl Explainer<'_> {
    /// Explains the state of a shard. Returns `None` if the shard does not exist.
    pub fn shard(&self, id: ShardId, audience: Audience) -> Option<Explanation> {
        let job = self.jobs.get(id.job)?;
        // A recheck runs only a sample of another job's tasks, and skips the others.
        if u64::from(id.shard) >= job.shard_count || job.submitted.skips(id.shard) {
            return None;
        }
        let (state, why) = self.why_shard(id, job, audience);
        // A task is priced as if it ran until its time limit. Any other shard has a fixed rate.
        let charge = match job.time_limit(id.shard) {
            Some(limit) => {
                self.ledger.price_of(job).map(|price| price.of_task(self.ledger.billed_cpus(job, id.shard), limit))
            }
            None => {
                // The query is for a single shard, so it returns at most one rate.
                let rates = self.ledger.group_by_charge(id.job, job, &Runs::one(id.shard));
                rates.keys().next().map(|rate| Credits(rate.of(1)))
            }
        };
        let is_metered = job.has_tasks();
        let cost = charge.map(|price| Cost { charged: None, planned: price, max: Some(price), is_metered });
        Some(Explanation { cost, ..self.explanation(id, state, why) })
    }

    /// Returns the name of a shard's state, and the reason for it.
    fn why_shard(&self, id: ShardId, job: &Job, audience: Audience) -> (&'static str, Why) {
        // The scheduler has no shards of a job that has finished or has not been admitted, so explain the job instead.
        let Some(work) = self.scheduler.work(id.job) else {
            let why = self.why_job(id.job, job, audience);
            return (job.state.name(), why);
        };
        // `Pending` means that the task waits for a verdict on its result. It counts as accepted, so test it first.
        if matches!(work.state(id.shard), ShardState::Pending(_)) {
            let headline = "The task has failed provisionally, and runs again if its agent turns out to be at fault \
                rather than its program";
            return ("queued", Why::new(Reason::AvoidingAgents, None, headline));
        }
        if work.is_accepted(id.shard) {
            // Hide spot checks from clients, who could otherwise tip off the agents.
            if audience.sees_agents()
                && let Some(spot_check) = self.verification.spot_checks().get(id.job, id.shard)
            {
                return ("verifying", self.why_spot_checked(id, spot_check));
            }
            return self.why_done(id);
        }
        // Short tasks can share one lease, which belongs to the first of them.
        let first_of_batch = work.batch_of(id.shard).first;
        if let Some((agent, grant)) = self.grant_of(ShardId { shard: first_of_batch, ..id }) {
            return ("running", self.why_leased(agent, first_of_batch, grant, audience));
        }
        let mut why = self.why_pending(id, job, work, &mut Supplies::default());
        self.add_funnel(&mut why, id, audience);
        if self.verification.recalls().of_job(id.job).is_some_and(|recall| recall.contains(id.shard)) {
            let verdict = if job.has_tasks() { "outvoted or removed" } else { "proven wrong" };
            why.headline += &format!(". Its previous result was recalled (discarded) because an agent was {verdict}");
        }
        ("queued", why)
    }

    fn grant_of(&self, id: ShardId) -> Option<(AgentId, &Grant)> {
        self.scheduler.leases().of_job(id.job).find(|(_, grant)| grant.shards.contains(id.shard))
    }

    /// Explains a shard that is leased to `agent`. `grant` is the set of leases that the agent got in the same
    /// assignment.
    fn why_leased(&self, agent: AgentId, shard: ShardIndex, grant: &Grant, audience: Audience) -> Why {
        let lease = LeaseId { job: grant.job, shard, attempt: grant.attempt };
        let who = if audience.sees_agents() { agent.to_string() } else { "an agent".to_string() };
        let term_left = time_left(self.at, self.cluster.time_of(grant.deadline));
        // A lease is parked while its agent builds the job's software.
        let reservation = match grant.reserved {
            _ if grant.parked.contains(shard) => ", and holds no CPU".to_string(),
            Resources::NONE => String::new(),
            reserved => format!(", with {} reserved", describe(reserved)),
        };
        let doing = match self.scheduler.attempts().phase(lease) {
            Phase::Assigned => "leased to",
            Phase::Fetching => "fetching its inputs on",
            Phase::Building => "building its software on",
            Phase::Running | Phase::Unknown => "running on",
            Phase::Delivering => "delivering its result from",
        };
        let headline = match self.agents[agent].session {
            None if self.cluster.timeline().passes_at(grant.deadline).is_none() => {
                format!("Leased to {who}, which is offline; leases are paused while the hub waits for its agents")
            }
            None => format!("Leased to {who}, which is offline and has {term_left} left to reconnect"),
            Some(_) => format!(
                "Attempt {} is {doing} {who}{reservation}. The lease is renewed while the {} runs, for up to {} more",
                grant.number,
                unit_of(&self.jobs[grant.job]),
                time_left(self.at, self.cluster.time_of(grant.limit))
            ),
        };
        let mut why = Why::new(Reason::Leased, grant.assigned, headline);
        if self.scheduler.preemptions().is_ordered(lease) {
            why.headline += ". It is being stopped so that someone else can have their fair share, and will run again";
        }
        if audience.sees_agents()
            && let Some(record) = self.agents.get(agent)
        {
            why.agents.push(holder_verdict(agent, record, lease, self.cluster.time_of(grant.deadline)));
        }
        why
    }

    /// Explains a shard whose accepted result is being spot-checked.
    fn why_spot_checked(&self, id: ShardId, spot_check: &SpotCheck) -> Why {
        let status = if spot_check.is_disputed() {
            "Agents returned different results"
        } else {
            "The result was selected for a spot check"
        };
        let Some((agent, grant)) = self.grant_of(id) else {
            let headline = format!("{status}; waiting for a free agent to recompute the shard");
            return Why::new(Reason::Verifying, spot_check.origin, headline);
        };
        let headline = format!("{status}; {agent} is recomputing the shard");
        let mut why = Why::new(Reason::Verifying, grant.assigned, headline);
        let lease = LeaseId { job: grant.job, shard: id.shard, attempt: grant.attempt };
        let deadline = self.cluster.time_of(grant.deadline);
        if let Some(record) = self.agents.get(agent) {
            why.agents.push(holder_verdict(agent, record, lease, deadline));
        }
        why
    }

    /// Returns the state's name and the reason for a shard whose result has been accepted.
    fn why_done(&self, id: ShardId) -> (&'static str, Why) {
        // An agent's chain lists the results that it has delivered, and keeps them until it signs them.
        match self.aggregation.chains().awaiting_signature(id.job).find(|result| result.lease.shard == id.shard) {
            Some(result) => {
                let left = time_left(self.at, self.cluster.time_of(result.deadline));
                let unit = unit_of(&self.jobs[id.job]);
                let headline =
                    format!("The result is accepted; its agent must sign it within {left}, or the {unit} is requeued");
                ("accepted", Why::new(Reason::AwaitingSignature, result.received, headline))
            }
            None if self.jobs[id.job].withholds_results() => {
                let headline = "The task has run; its result appears once the whole job has been verified";
                ("queued", Why::new(Reason::Verifying, None, headline))
            }
            None if self.jobs[id.job].has_tasks() => ("done", Why::new(Reason::Done, None, "The task has finished")),
            None => ("done", Why::new(Reason::Done, None, "The result is accepted, signed and aggregated")),
        }
    }
}

/// Describes the agent that holds a shard's lease.
fn holder_verdict(id: AgentId, agent: &Agent, lease: LeaseId, deadline: Timestamp) -> AgentVerdict {
    AgentVerdict {
        id,
        provider: agent.provider,
        verdict: Verdict::Assigned,
        excluded_by: None,
        until: Some(deadline),
        lease: Some(lease),
    }
}
