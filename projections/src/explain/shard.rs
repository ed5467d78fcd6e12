//! Why a shard waits, runs or is done.

use super::{Cost, Explanation, Reason, Suggestion, Why, span};
use crate::agents::Agent;
use crate::aggregator::{Outcome, UnsealedResult};
use crate::decide::AVOID_MS;
use crate::jobs::Job;
use crate::scheduler::{Grant, JobWork, Retry};
use crate::state::World;
use crate::verification::SpotCheck;
use alloc::format;
use alloc::string::{String, ToString};
use forge_event::*;

impl World {
    /// `None` if there is no such shard. `sees_agents`: whether the caller may see agents.
    pub fn explain_shard(&self, id: ShardId, sees_agents: bool) -> Option<Explanation> {
        let job = self.jobs.jobs.get(&id.job)?;
        if u64::from(id.shard) >= job.shard_count {
            return None;
        }
        let (state, why) = self.why_shard(id, job, sees_agents);
        let charge = self.price_of(id.job).and_then(|_| self.by_charge(id.job, &Runs::one(id.shard)).pop_first());
        let cost = charge.map(|(rate, _)| Cost { charged: None, at_most: Credits(rate.of(1)).to_string() });
        Some(Explanation { cost, ..self.explanation(id, state, why) })
    }

    fn why_shard(&self, id: ShardId, job: &Job, sees_agents: bool) -> (&'static str, Why) {
        let Some(work) = self.scheduler.work.get(&id.job) else {
            let why = self.why_job(id.job, job, sees_agents);
            return (job.state.name(), why);
        };
        if work.accepted.contains(id.shard) {
            // Clients must not learn which results are checked: they could tell the agents.
            let spot_check = self.added.verification.spot_checks.get(&(id.job, id.shard)).filter(|_| sees_agents);
            return spot_check
                .map_or_else(|| self.why_done(id), |spot_check| ("verifying", self.why_spot_checked(id, spot_check)));
        }
        if let Some((agent, grant)) = self.grant_of(id) {
            return ("running", self.why_leased(agent, id.shard, grant, sees_agents));
        }
        let mut why = self.why_pending(id, job, work, sees_agents);
        if self.added.recalls.get(&id.job).is_some_and(|recall| recall.shards.contains(id.shard)) {
            why.headline += ". It had a result, which was taken back because an agent gave wrong ones";
        }
        ("queued", why)
    }

    fn grant_of(&self, id: ShardId) -> Option<(AgentId, &Grant)> {
        self.scheduler.leases.of_job(id.job).find(|(_, grant)| grant.shards.contains(id.shard))
    }

    fn why_leased(&self, agent: AgentId, shard: ShardIndex, grant: &Grant, sees_agents: bool) -> Why {
        let lease = LeaseId { job: grant.job, shard, attempt: grant.attempt };
        let who = if sees_agents { agent.to_string() } else { "an agent".to_string() };
        let deadline = span(self.at, self.cluster.deadline_of(grant.deadline_base));
        let lost = self.agents.agents.get(&agent).and_then(|a| a.lost);
        let headline = match lost {
            Some(lost) => format!(
                "Leased to {who}, whose session is over; it may come back for {}",
                span(self.at, self.cluster.deadline_of(lost.grace_base))
            ),
            None => format!("Attempt {} is leased to {who} for another {deadline}", grant.attempt),
        };
        let mut why = Why::new(Reason::Leased, grant.assigned, headline);
        if let Some(known) = self.agents.agents.get(&agent).filter(|_| sees_agents) {
            why.agents.push(holder(agent, known, lease, self.cluster.deadline_of(grant.deadline_base)));
        }
        why
    }

    /// A result is there, and is being computed again.
    fn why_spot_checked(&self, id: ShardId, spot_check: &SpotCheck) -> Why {
        let (known, purpose) = match spot_check.is_disputed() {
            true => ("Agents got different results", "to find the right one"),
            false => ("Its result is there", "to check it"),
        };
        let Some((agent, grant)) = self.grant_of(id) else {
            let headline = format!("{known}. As soon as an agent is free, it computes the shard again, {purpose}");
            return Why::new(Reason::Verifying, spot_check.origin, headline);
        };
        let headline = format!("{known}. {agent} computes the shard again, {purpose}");
        let mut why = Why::new(Reason::Verifying, grant.assigned, headline);
        let lease = LeaseId { job: grant.job, shard: id.shard, attempt: grant.attempt };
        let deadline = self.cluster.deadline_of(grant.deadline_base);
        why.agents.extend(self.agents.agents.get(&agent).map(|known| holder(agent, known, lease, deadline)));
        why
    }

    fn why_done(&self, id: ShardId) -> (&'static str, Why) {
        let is_result =
            |r: &UnsealedResult| (r.lease.job, r.lease.shard) == (id.job, id.shard) && r.outcome == Outcome::Accepted;
        match self.aggregator.unsealed.iter().map(|(_, _, result)| result).find(|result| is_result(result)) {
            Some(result) => {
                let left = span(self.at, self.cluster.deadline_of(result.wait_base));
                let headline = format!("Accepted; its agent has to sign it within {left}, or the shard is done again");
                ("accepted", Why::new(Reason::WaitsForSeal, result.received, headline))
            }
            None => ("done", Why::new(Reason::Done, None, "Accepted, signed, and folded into the result")),
        }
    }

    /// Why a pending shard has no agent.
    pub(super) fn why_pending(&self, id: ShardId, job: &Job, work: &JobWork, sees_agents: bool) -> Why {
        if let Some(why) = self.why_paused(id.job, job) {
            return why;
        }
        let retry = work.retries.get(&id.shard).filter(|r| r.pending);
        let unassigned = work.unassigned.iter().find(|f| f.next <= id.shard && id.shard <= f.last);
        let since = retry.map(|r| r.origin).or(unassigned.map(|f| f.origin));
        let done = self.cells_done(id.job, id.shard);
        let behind = if done > 0 { format!(", behind the {done} cells that are done") } else { String::new() };
        if let Some(retry) = retry.filter(|r| r.ready_at > self.at) {
            let (attempt, left) = (retry.attempt, span(self.at, retry.ready_at));
            let excused = match self.added.excused_counts.get(&(id.job, id.shard)).copied().unwrap_or(0) {
                0 => String::new(),
                n => format!(" ({n} attempts do not count, because their agents were lost or had no room)"),
            };
            let headline = format!(
                "Waiting: attempt {attempt} ended without a result{excused}; the next one may start in {left}{behind}"
            );
            return Why::new(Reason::BackingOff, since, headline);
        }
        let avoid: &[AgentId] = match retry {
            Some(retry) if self.avoids(retry) => &retry.avoid,
            _ => &[],
        };
        let required = &job.submitted.requirements;
        let funnel = self.funnel(required, avoid, sees_agents);
        let matching = funnel.matching;
        let by = funnel.by.clone().unwrap_or_default();
        let (code, headline) = match funnel.stop {
            Some(Reason::NoAgents) => (
                Reason::NoAgents,
                "Waiting: no agent is enrolled yet; `forge agents invite` prints a token for one".to_string(),
            ),
            Some(Reason::AllAgentsLost) => {
                (Reason::AllAgentsLost, "Waiting: no agent that could do it is connected".to_string())
            }
            Some(Reason::NoMatchingAgent) => (Reason::NoMatchingAgent, format!("Waiting: no connected agent has {by}")),
            Some(Reason::AvoidingAgents) => {
                let until = retry.map_or(self.at, |r| r.ready_at.after(DurationMs(AVOID_MS)));
                let left = span(self.at, until);
                (Reason::AvoidingAgents, format!("Waiting up to {left} for an agent that did not fail at it before"))
            }
            Some(Reason::AllAgentsDraining) => {
                (Reason::AllAgentsDraining, format!("Waiting: {} draining", all_matching(funnel.draining)))
            }
            // A shard that was started before counts already.
            Some(_) | None if retry.is_none() && self.is_at_shard_limit(job.project()) => {
                self.why_limited(job.project())
            }
            Some(_) => self.why_behind(id, job, work, retry.is_some(), matching),
            None => (Reason::NextInLine, format!("One of {matching} matching agents gets it in the next turn{behind}")),
        };
        let mut why = Why::new(code, since, headline);
        why.would_help = self.suggestions(required, &funnel);
        if code == Reason::BehindOtherJobs {
            why.would_help.extend(higher_priority(id.job, work));
        }
        if code == Reason::ProjectLimit {
            why.would_help.extend(self.more_shards(job.project()));
        }
        why.funnel = funnel.steps;
        why.agents = funnel.agents;
        why
    }

    fn why_limited(&self, project: ProjectId) -> (Reason, String) {
        let started = self.projects.projects.get(&project).map_or(0, |project| project.started_count);
        let headline = format!("Waiting: {started} shards of {project} are under way, as many as its quota allows");
        (Reason::ProjectLimit, headline)
    }

    /// Twice the project's quota of running shards.
    fn more_shards(&self, project: ProjectId) -> Option<Suggestion> {
        let more = self.projects.projects.get(&project)?.quota.shards?.max(1).saturating_mul(2);
        Some(Suggestion {
            change: format!("let {more} shards of the project run at once"),
            command: Some(format!("forge project quota {project} --shards {more}")),
            ..Suggestion::default()
        })
    }

    pub(super) fn avoids(&self, retry: &Retry) -> bool {
        self.at < retry.ready_at.after(DurationMs(AVOID_MS))
    }

    /// All matching agents are busy: what is served before the job's next shard?
    pub(super) fn served_before(&self, id: JobId, job: &Job, work: &JobWork, is_retry: bool) -> Reason {
        if is_retry {
            Reason::NoFreeSlot
        } else if self.scheduler.next_project(work.shape).is_some_and(|(_, project)| project != job.project()) {
            Reason::BehindOtherProjects
        } else if self.other_jobs(id, job, work).next().is_some() {
            Reason::BehindOtherJobs
        } else {
            Reason::NoFreeSlot
        }
    }

    fn why_behind(&self, id: ShardId, job: &Job, work: &JobWork, is_retry: bool, matching: u64) -> (Reason, String) {
        let busy = format!("{} busy", all_matching(matching));
        let code = self.served_before(id.job, job, work, is_retry);
        let headline = match code {
            _ if is_retry => format!("Waiting: {busy}; requeued shards are served first"),
            Reason::BehindOtherProjects => format!("Waiting: {busy}, and another project is served first"),
            Reason::BehindOtherJobs => {
                let others = self.other_jobs(id.job, job, work).count();
                let jobs = if others == 1 { "another job".into() } else { format!("{others} other jobs") };
                format!("Waiting: {busy}, and the job takes turns with {jobs} of its project")
            }
            _ => match work.unassigned.first().map_or(0, |f| id.shard.saturating_sub(f.next)) {
                0 => format!("Waiting: {busy}"),
                1 => format!("Waiting: {busy}, and another shard of the job comes first"),
                before => format!("Waiting: {busy}, and {before} shards of the job come first"),
            },
        };
        (code, headline)
    }

    /// Jobs of the same project and shape that wait too; at most 100.
    fn other_jobs(&self, id: JobId, job: &Job, work: &JobWork) -> impl Iterator<Item = JobId> {
        let waiting = self.added.job_rotation.next(work.shape, job.project()).take(100);
        waiting.filter(move |other| *other != id)
    }
}

/// Each step doubles a job's share of its project's turns.
fn higher_priority(id: JobId, work: &JobWork) -> Option<Suggestion> {
    let next = Some(work.priority + 1).filter(|next| *next <= 9)?;
    Some(Suggestion {
        change: format!("priority {} -> {next}", work.priority),
        command: Some(format!("forge job set {id} --priority {next}")),
        ..Suggestion::default()
    })
}

fn all_matching(count: u64) -> String {
    if count == 1 { "the only matching agent is".into() } else { format!("all {count} matching agents are") }
}

fn holder(id: AgentId, agent: &Agent, lease: LeaseId, deadline: Timestamp) -> super::AgentVerdict {
    super::AgentVerdict {
        id: id.to_string(),
        owner: agent.provider.to_string(),
        verdict: "holds",
        by: None,
        until: Some(deadline.to_string()),
        runs: Some(lease.to_string()),
    }
}
