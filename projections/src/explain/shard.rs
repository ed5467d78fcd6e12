//! Explains the state of a shard.

use super::{AgentVerdict, Cost, Explanation, Reason, Remedy, Verdict, Why, describe, time_left, unit_of};
use crate::agents::Agent;

use super::Explainer;
use crate::demand::{Demand, Sharing};
use crate::jobs::Job;
use crate::rules::{Obstacle, allowed_by_failures};
use crate::scheduler::{Grant, JobWork, Passed, Room, ShardState};
use crate::verification::SpotCheck;
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use forge_event::{
    AgentId, Credits, JobId, LeaseId, Phase, ProjectId, Resources, Runs, ShardId, ShardIndex, Timestamp,
};

impl Explainer<'_> {
    /// Explains the state of a shard. Returns `None` if the shard does not exist. `sees_agents` allows naming agents.
    pub fn shard(&self, id: ShardId, sees_agents: bool) -> Option<Explanation> {
        let job = self.jobs.get(id.job)?;
        if u64::from(id.shard) >= job.shard_count || job.submitted.skips(id.shard) {
            return None;
        }
        let (state, why) = self.why_shard(id, job, sees_agents);
        // A task is priced as if it ran until its time limit. Any other shard has a fixed rate.
        let charge = match job.time_limit(id.shard) {
            Some(limit) => {
                self.ledger.price_of(job).map(|price| price.of_task(self.ledger.billed_cpus(job, id.shard), limit))
            }
            None => {
                let rates = self.ledger.group_by_charge(id.job, job, &Runs::one(id.shard));
                rates.keys().next().map(|rate| Credits(rate.of(1)))
            }
        };
        let is_metered = job.has_tasks();
        let cost = charge.map(|price| Cost { charged: None, planned: price, max: Some(price), is_metered });
        Some(Explanation { cost, ..self.explanation(id, state, why) })
    }

    /// Returns the name of a shard's state, and the reason for it.
    fn why_shard(&self, id: ShardId, job: &Job, sees_agents: bool) -> (&'static str, Why) {
        let Some(work) = self.scheduler.work(id.job) else {
            let why = self.why_job(id.job, job, sees_agents);
            return (job.state.name(), why);
        };
        if matches!(work.state(id.shard), ShardState::Held(_)) {
            let headline = "The task has failed provisionally, and runs again if its agent turns out to be at fault";
            return ("queued", Why::new(Reason::AvoidingAgents, None, headline));
        }
        if work.is_accepted(id.shard) {
            // Hide spot checks from clients, who could otherwise tip off the agents.
            if sees_agents && let Some(spot_check) = self.verification.spot_checks().get(id.job, id.shard) {
                return ("verifying", self.why_spot_checked(id, spot_check));
            }
            return self.why_done(id);
        }
        let first_of_batch = work.batch_of(id.shard).first;
        if let Some((agent, grant)) = self.grant_of(ShardId { shard: first_of_batch, ..id }) {
            return ("running", self.why_leased(agent, first_of_batch, grant, sees_agents));
        }
        let mut why = self.why_pending(id, job, work, sees_agents);
        if self.verification.recalls().of_job(id.job).is_some_and(|recall| recall.contains(id.shard)) {
            why.headline += ". Its previous result was recalled because an agent was proven wrong";
        }
        ("queued", why)
    }

    fn grant_of(&self, id: ShardId) -> Option<(AgentId, &Grant)> {
        self.scheduler.leases().of_job(id.job).find(|(_, grant)| grant.shards.contains(id.shard))
    }

    /// Explains a shard that `agent` holds under `grant`.
    fn why_leased(&self, agent: AgentId, shard: ShardIndex, grant: &Grant, sees_agents: bool) -> Why {
        let lease = LeaseId { job: grant.job, shard, attempt: grant.attempt };
        let who = if sees_agents { agent.to_string() } else { "an agent".to_string() };
        let term_left = time_left(self.at, self.cluster.time_of(grant.deadline));
        let reservation = match grant.reserved {
            _ if grant.set_aside.contains(shard) => ", and holds no CPU".to_string(),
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
        if sees_agents && let Some(record) = self.agents.get(agent) {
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

    /// Explains why a pending shard has not been assigned.
    pub(super) fn why_pending(&self, id: ShardId, job: &Job, work: &JobWork, sees_agents: bool) -> Why {
        if let Some(why) = self.why_paused(id.job, job) {
            return why;
        }
        if job.is_starved() {
            return self.why_unpaid(id.job, job);
        }
        if job.concurrency_room() == Some(0) {
            return Why::new(Reason::ConcurrencyLimit, job.updated, "The job has reached its `max_concurrency`");
        }
        let retry = work.wait(id.shard);
        let since = retry.map(|wait| wait.origin).or(work.untouched().run_of(id.shard).map(|run| run.origin));
        let cells_done = self.aggregation.partial_shards().cells_done(id.job, id.shard);
        let resumed_clause =
            if cells_done > 0 { format!(", resuming after {cells_done} completed cells") } else { String::new() };
        let demand = work.demand(job, id.shard);
        let funnel = self.funnel(&demand, &BTreeSet::new(), sees_agents);
        if let Some(why) = self.why_building(id.job, job, funnel.stop.is_none()) {
            return why;
        }
        if let Some(why) = self.why_no_machine(job, work, id.shard, funnel.stop) {
            return why;
        }
        // Report a backoff only if some agent has room for the shard. Otherwise the end of the backoff causes no event,
        // so the log's clock may be stale and the backoff long over.
        if funnel.stop.is_none()
            && let Some(retry) = retry
            && retry.ready_at > self.elapsed()
        {
            let left = time_left(self.at, self.clocks().date_of(retry.ready_at));
            let headline = backoff_headline(id, job, work, &left, &resumed_clause);
            return Why::new(Reason::BackingOff, since, headline);
        }

        let avoid = if funnel.stop.is_none() { self.avoided(id.job, work, id.shard) } else { BTreeSet::new() };
        let unit = unit_of(job);
        let funnel = if avoid.is_empty() { funnel } else { self.funnel(&demand, &avoid, sees_agents) };
        let matching = funnel.matching;
        let unmet_filter = funnel.by.clone().unwrap_or_default();
        let is_unmatched = funnel.stop == Some(Reason::NoMatchingAgent);
        let obstacle = if is_unmatched { Obstacle::find(self, &demand, self.agents.connected()) } else { None };
        let alternatives = obstacle.as_ref().and_then(|obstacle| obstacle.alternatives.as_ref());
        let available_clause =
            alternatives.map(|alternatives| format!(" (available: {alternatives})")).unwrap_or_default();
        let obstacle = if funnel.lacks_consent { obstacle } else { None };
        let (code, headline) = match funnel.stop {
            Some(Reason::NoAgents) => (Reason::NoAgents, "No agents are enrolled".to_string()),
            Some(Reason::AllAgentsLost) => (Reason::AllAgentsLost, "No eligible agent is connected".to_string()),
            Some(Reason::NoMatchingAgent) => match &obstacle {
                Some(obstacle) => {
                    (Reason::NoMatchingAgent, format!("No connected agent may run it: {}", obstacle.detail))
                }
                None => {
                    (Reason::NoMatchingAgent, format!("No connected agent matches {unmet_filter}{available_clause}"))
                }
            },
            Some(Reason::AvoidingAgents) if job.has_tasks() => (Reason::AvoidingAgents, super::AWAITING_PROBE.into()),
            Some(Reason::AvoidingAgents) => {
                let until = retry.map_or(self.at, |wait| self.clocks().date_of(wait.avoids_until));
                let left = time_left(self.at, until);
                (
                    Reason::AvoidingAgents,
                    format!("Waiting up to {left} for an agent that has not already failed this {unit}"),
                )
            }
            Some(Reason::AllAgentsDraining) => {
                (Reason::AllAgentsDraining, format!("{} draining", all_matching(funnel.draining)))
            }
            // The project's quota of running shards holds back only first attempts. A retry already counts towards it.
            Some(_) | None if retry.is_none() && self.scheduler.queue().is_throttled(job.project()) => {
                self.why_limited(job.project(), unit)
            }
            Some(_) | None if retry.is_none() && work.is_backlogged() => {
                (Reason::NoFreeCpu, format!("The job's {} requeued {unit}s go first", work.requeued_count()))
            }
            Some(_) if job.has_tasks() && !avoid.is_empty() => {
                (self.served_before(id.job, job), "Failures in this job rule out the agents that have room".into())
            }
            Some(_) => self.why_behind(id, job, work, retry.is_some(), matching),
            None if may_be_held_back(&demand) => {
                let or_unsuitable = if retry.is_some() { ", or may not retry this one" } else { "" };
                (
                    Reason::NoFreeCpu,
                    format!("The agents with room are being kept free for other {unit}s{or_unsuitable}"),
                )
            }
            None => (
                Reason::NextInLine,
                format!("About to be assigned to one of {matching} matching agents{resumed_clause}"),
            ),
        };

        let is_waiting_for_room = funnel.stop == Some(Reason::NoFreeCpu);
        let mut why =
            Why::new(code, since, if is_waiting_for_room { headline + &needs(&demand, unit) } else { headline });
        if is_waiting_for_room && self.are_gpus_fragmented(&demand) {
            why.headline += super::FRAGMENTED_GPUS;
        }
        why.suggestions = self.suggestions(&job.submitted.requirements, &demand, &funnel);
        if let Some(obstacle) = obstacle {
            why.suggestions.extend(obstacle.remedies);
        }
        why.suggestions.extend(self.remedy_for_wait(code, id, job));
        why.funnel = funnel.steps;
        why.agents = funnel.agents;
        why
    }

    /// Returns whether a matching agent has enough free GPU capacity only in total, spread over several GPUs.
    fn are_gpus_fragmented(&self, demand: &Demand) -> bool {
        let workers = self.scheduler.workers();
        let is_fragmented = |agent: AgentId| workers[agent].has_fragmented_gpus(demand) && workers.meets(agent, demand);
        demand.required.gpu.is_some() && self.agents.connected().any(is_fragmented)
    }

    /// Returns the action that would shorten a shard's wait, if the reason `code` has one.
    fn remedy_for_wait(&self, code: Reason, id: ShardId, job: &Job) -> Option<Remedy> {
        let project = job.project();
        let quota = self.tenants[job.project()].quota.shards;
        match code {
            Reason::NoAgents => Some(Remedy::InviteAgent),
            // The next higher priority doubles the job's share within its project.
            Reason::BehindOtherJobs if job.submitted.priority < 9 => {
                Some(Remedy::RaisePriority(id.job, job.submitted.priority + 1))
            }
            Reason::ProjectLimit => quota
                .map(|max| Remedy::RaiseShardQuota(self.0.tenants[project].name.clone(), max.max(1).saturating_mul(2))),
            _ => None,
        }
    }

    pub(super) fn why_limited(&self, project: ProjectId, unit: &str) -> (Reason, String) {
        let started = self.jobs.load(project).started_count;
        let headline =
            format!("Project `{}` has reached its quota of {started} running {unit}s", self.tenants[project].name);
        (Reason::ProjectLimit, headline)
    }

    /// Returns the agents that a waiting shard is avoiding now.
    pub(super) fn avoided(&self, job: JobId, work: &JobWork, shard: ShardIndex) -> BTreeSet<AgentId> {
        let failed_by = &work.history(shard).setbacks.failed_by;
        if work.wait(shard).is_some_and(|wait| self.elapsed() < wait.avoids_until) {
            return failed_by.iter().copied().collect();
        }
        // Most jobs have no failures, and need no scan of the agents.
        if failed_by.is_empty() && self.scheduler.provisional().of_job(job).next().is_none() {
            return BTreeSet::new();
        }
        let is_allowed = allowed_by_failures(self.0, job, shard);
        self.agents.connected().filter(|agent| !is_allowed(*agent)).collect()
    }

    /// Returns the number of a job's tasks that wait for the verdict on their provisional failures.
    pub(super) fn held_count(&self, job: JobId) -> usize {
        self.scheduler.provisional().of_job(job).map(|(_, suspicion)| suspicion.held.len()).sum()
    }

    /// Determines what is ahead of the job's next shard while all matching agents are busy.
    pub(super) fn served_before(&self, id: JobId, job: &Job) -> Reason {
        let queue = self.scheduler.queue();
        let first_in_queue =
            queue.shapes_of(id).next().and_then(|shape| queue.first(shape, &Room::UNLIMITED, &Passed::default()));
        if first_in_queue.is_some_and(|first_in_queue| first_in_queue.project != job.project()) {
            Reason::BehindOtherProjects
        } else if self.other_jobs(id, job).next().is_some() {
            Reason::BehindOtherJobs
        } else {
            Reason::NoFreeCpu
        }
    }

    /// Says what is ahead of a shard while all of the `matching` agents are busy.
    fn why_behind(&self, id: ShardId, job: &Job, work: &JobWork, is_retry: bool, matching: u64) -> (Reason, String) {
        let busy = format!("{} busy", all_matching(matching));
        let unit = unit_of(job);
        let code = self.served_before(id.job, job);
        let headline = match code {
            Reason::BehindOtherProjects => format!("{busy}, and another project is ahead in the queue"),
            Reason::BehindOtherJobs => {
                let other_job_count = BTreeSet::from_iter(self.other_jobs(id.job, job)).len();
                let jobs =
                    if other_job_count == 1 { "another job".into() } else { format!("{other_job_count} other jobs") };
                format!("{busy}, and the job shares capacity with {jobs} of its project")
            }
            _ if is_retry => format!("{busy}; the job's requeued {unit}s go before its new ones"),
            _ => match work.untouched().first().map_or(0, |first| id.shard.saturating_sub(first)) {
                0 => busy,
                1 => format!("{busy}, and 1 {unit} of the job is ahead in the queue"),
                ahead_count => format!("{busy}, and {ahead_count} {unit}s of the job are ahead in the queue"),
            },
        };
        (code, headline)
    }

    /// Returns up to 100 other waiting jobs with the same project and shape. A job may appear more than once.
    fn other_jobs(&self, id: JobId, job: &Job) -> impl Iterator<Item = JobId> {
        let queue = self.scheduler.queue();
        let waiting = queue.shapes_of(id).take(1).flat_map(|shape| queue.jobs(shape, job.project()));
        waiting.filter(move |other| *other != id).take(100)
    }
}

/// Returns whether a shard can be kept waiting by a reservation even though an agent has room for it.
pub(super) fn may_be_held_back(demand: &Demand) -> bool {
    demand.sharing != Sharing::Prefetched || demand.resources() != Resources::one_cpu(0)
}

/// Returns a sentence to append if a shard needs more than a free CPU.
fn needs(demand: &Demand, unit: &str) -> String {
    match demand.resources() {
        _ if demand.sharing == Sharing::Exclusive => {
            format!(". The {unit} needs an agent to itself, because it was running when one crashed")
        }
        resources if resources == Resources::one_cpu(0) => String::new(),
        resources => format!(". Each {unit} needs {}", describe(resources)),
    }
}

fn all_matching(count: u64) -> String {
    if count == 1 { "The only matching agent is".into() } else { format!("All {count} matching agents are") }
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

/// Describes a shard that is backing off. `left` is the remaining time, and `resumed` a note on its checkpoint.
fn backoff_headline(id: ShardId, job: &Job, work: &JobWork, left: &str, resumed: &str) -> String {
    let history = work.history(id.shard);
    let outcome = if job.has_tasks() { "did not succeed" } else { "produced no result" };
    match history.attempt_number(history.last_attempt) {
        0 => format!("An agent handed the task back unstarted; it can be assigned again in {left}"),
        attempt => format!("Attempt {attempt} {outcome}; the next attempt can start in {left}{resumed}"),
    }
}
