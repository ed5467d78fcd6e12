//! Explains the state of a job.

use super::{Cost, Explainer, Explanation, NAMED_DEPENDENCIES_MAX, Reason, Remedy, Why, message, unit_of};
use crate::jobs::{Independence, Job, JobState};
use crate::ledger::Account;
use crate::rules::{Escrow, reservation, stage_cost, stage_price};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{Credits, EventIndex, Failure, JobId, Phase, ShardId};

impl Explainer<'_> {
    /// Explains the state of a job. Returns `None` if the job does not exist. `sees_agents` allows naming agents.
    pub fn job(&self, id: JobId, sees_agents: bool) -> Option<Explanation> {
        let job = self.jobs.get(id)?;
        let explanation = self.explanation(id, job.reported_state().name(), self.why_job(id, job, sees_agents));
        Some(Explanation { cost: self.cost_of(id, job), ..explanation })
    }

    /// Returns what a job has been charged and may cost in all, or `None` if that is not known yet.
    fn cost_of(&self, id: JobId, job: &Job) -> Option<Cost> {
        if job.has_tasks() && job.ended.is_none() {
            let planned = job.hold?.amount;
            let max = job.submitted.limits.max_credits();
            return Some(Cost { charged: Some(Credits(job.charged)), planned, max, is_metered: true });
        }
        let planned = match job.hold {
            _ if job.ended.is_some() => Credits(job.charged),
            Some(hold) if !self.jobs.is_unfunded(id) => hold.amount,
            hold => Credits(hold.map_or(0, |hold| hold.amount.0) + stage_price(self, id)?.0),
        };
        // Never report less than has been charged. What the job paid for discarded stages may exceed the price of the
        // stages that have replaced them so far.
        let planned = planned.max(Credits(job.charged));
        // The price is final only for a finished job or one with a single stage. With several stages, even the last can
        // be planned again, at another price, if an earlier one proves wrong.
        let is_final = job.ended.is_some() || job.is_single_stage();
        let max = if is_final { Some(planned) } else { job.submitted.limits.max_credits() };
        Some(Cost { charged: Some(Credits(job.charged)), planned, max, is_metered: job.has_tasks() })
    }

    /// Returns the main reason for a job's current state.
    pub(super) fn why_job(&self, id: JobId, job: &Job, sees_agents: bool) -> Why {
        if let Some(ended) = job.ended {
            return self.why_finished(id, job, ended);
        }
        if let Some(outage) = self.outage_of(id, job) {
            return Why::new(outage.reason, outage.since, outage.text);
        }
        if job.state == JobState::Verifying {
            return self.why_verifying(id, job, sees_agents);
        }
        if let Some(why) = self.why_paused(id, job) {
            return why;
        }
        if let Some(first) = job.awaited.first() {
            let mut why = Why::new(Reason::WaitingForDependencies, EventIndex(id.0), self.awaited_jobs(job));
            why.suggestions.push(Remedy::Explain(*first));
            return why;
        }
        if let Some(headline) = self.checkpoints_on_their_way(id) {
            return Why::new(Reason::WaitingForDependencies, EventIndex(id.0), headline);
        }
        if job.stages.is_empty() || (job.is_complete() && job.has_next_stage()) {
            let since = if job.stages.is_empty() { EventIndex(id.0) } else { job.updated };
            let since = job.running.map_or(since, |effect| effect.started);
            let subject = match job.valid_stages().count() {
                0 => "The job".into(),
                done_count => format!("Stage {done_count} is complete; the next stage"),
            };
            let headline = match job.running {
                Some(running) => {
                    format!("{subject} is being planned on {} (attempt {})", running.node, running.try_number)
                }
                None => format!("{subject} is waiting to be planned"),
            };
            return Why::new(Reason::Planning, since, headline);
        }
        if self.jobs.is_unfunded(id) {
            return self.why_unpaid(id, job);
        }
        if job.is_complete() {
            let since = job.running.map(|effect| effect.started);
            return Why::new(Reason::Reducing, since, "All results are in; the result document is being built");
        }
        self.why_unfinished(id, job, sees_agents)
    }

    /// Says that a retry is waiting for the last checkpoints of the job that it resumes, if it is.
    pub fn checkpoints_on_their_way(&self, id: JobId) -> Option<String> {
        let earlier = self.awaited_checkpoints(id, self.at)?;
        Some(format!("Waiting for the tasks of {earlier} to deliver their last checkpoints"))
    }

    /// Returns a sentence about the dependencies that a job is waiting for.
    pub fn awaited_jobs(&self, job: &Job) -> String {
        let descriptions = job.awaited.iter().take(NAMED_DEPENDENCIES_MAX).map(|id| {
            // A dependency that is missing from the state is shown as finished. One that did not succeed can retire
            // before all of the jobs that wait for it have been failed.
            format!("{id} ({})", self.jobs.get(*id).map_or("finished", |job| job.reported_state().name()))
        });
        let mut parts: Vec<String> = descriptions.collect();
        if job.awaited.len() > NAMED_DEPENDENCIES_MAX {
            parts.push(format!("{} more", job.awaited.len() - NAMED_DEPENDENCIES_MAX));
        }
        let verb = if job.submitted.after.iter().any(|after| after.accepts_failure) { "finish" } else { "succeed" };
        match parts.split_last() {
            Some((last, others @ [_, ..])) => format!("Waiting for {} and {last} to {verb}", others.join(", ")),
            _ => format!("Waiting for {} to {verb}", parts.concat()),
        }
    }

    fn why_finished(&self, id: JobId, job: &Job, ended: EventIndex) -> Why {
        let mut why = Why::new(Reason::JobFinished, ended, outcome(id, job));
        if self.verification.recalled_at(job).is_some() {
            why.headline +=
                ", but is recalled: it contains unchecked results from an agent that was later proven wrong";
            why.suggestions.push(Remedy::Rerun(id));
        }
        if self.verification.of_job(id).is_unconfirmed {
            why.headline += ". Its result is unconfirmed: no anchor or second provider was available";
        }
        if job.withholds_results() {
            why.headline += ". Its unverified results are withheld";
        }
        match job.wrong_result_count {
            0 => {}
            1 => why.headline += ". 1 wrong result was caught and discarded",
            count => why.headline += &format!(". {count} wrong results were caught and discarded"),
        }
        why
    }

    /// Explains a paused job. Returns `None` if the job is not paused.
    pub(super) fn why_paused(&self, id: JobId, job: &Job) -> Option<Why> {
        if job.reported_state() != JobState::Paused {
            return None;
        }
        let since = job.paused?;
        let unit = unit_of(job);
        let running = match job.running_count() {
            0 => String::new(),
            1 => format!(", and 1 running {unit} is finishing"),
            n => format!(", and {n} running {unit}s are finishing"),
        };
        let mut why = Why::new(Reason::Paused, since, format!("The job is paused: no new {unit}s will start{running}"));
        why.suggestions.push(Remedy::Resume(id));
        Some(why)
    }

    /// Explains a job that has all its results and is waiting for spot checks.
    fn why_verifying(&self, id: JobId, job: &Job, sees_agents: bool) -> Why {
        // The copies of tasks are charged to their job, so they wait for the same things as its tasks.
        if let Some(why) = self.why_paused(id, job) {
            return why;
        }
        if job.is_starved() {
            return self.why_unpaid(id, job);
        }
        let spot_checks = self.verification.spot_checks();
        let count = spot_checks.of_job(id).count();
        let since = if sees_agents { spot_checks.of_job(id).map(|(_, check)| check.origin).min() } else { None };
        let awaits_agent = spot_checks.of_job(id).all(|(_, check)| check.is_required && check.ready_at.is_some());
        let headline = match count {
            1.. if awaits_agent && job.independence() == Independence::Provider => {
                "All results are in; waiting for an anchor or another provider's agent to confirm them".into()
            }
            1 => "All results are in; waiting for 1 spot check".into(),
            _ => format!("All results are in; waiting for {count} spot checks"),
        };
        Why::new(Reason::Verifying, since, headline)
    }

    /// Explains a job whose next stage or task has not been funded.
    pub(super) fn why_unpaid(&self, id: JobId, job: &Job) -> Why {
        let since = job.stages.last().map(|stage| stage.planned);
        let first_unfunded = self.jobs.first_unfunded(job.project());
        match reservation(self, id) {
            Err(failure) => {
                let verb = if job.hold.is_some() { "continue" } else { "be admitted" };
                let headline = match job.running_count() {
                    0 => format!("The job cannot {verb} yet: {}", message::of_job(id, &failure)),
                    count => format!("The job cannot run more than {count} at once: {}", message::of_job(id, &failure)),
                };
                let mut why = Why::new(Reason::WaitingForCredits, since, headline);
                let project = job.project();
                let has_next_stage = job.has_next_stage();
                let missing = self.missing_credits(id, job);
                why.suggestions.extend(missing.map(|amount| Remedy::AddCredits {
                    project: self.0.tenants[project].name.clone(),
                    amount,
                    has_next_stage,
                }));
                why.suggestions.extend(self.higher_limit(id, job));
                why
            }
            Ok(_) if first_unfunded != Some(id) => {
                let first_unfunded = first_unfunded.map_or("another job".into(), |job| format!("job {job}"));
                Why::new(
                    Reason::WaitingForCredits,
                    since,
                    format!("Waiting for credits behind {first_unfunded} of the same project"),
                )
            }
            Ok(cost) => {
                Why::new(Reason::NextInLine, since, format!("{cost} credits are about to be reserved for the job"))
            }
        }
    }

    /// Suggests the `max_credits` that a job needs in order to start one more task.
    fn higher_limit(&self, id: JobId, job: &Job) -> Option<Remedy> {
        let needed = Escrow::of(self, id)?.hold_for_one();
        if needed > job.submitted.limits.max_credits()? { Some(Remedy::RaiseMaxCredits(id, needed)) } else { None }
    }

    /// Returns how many credits the project lacks for the job's next task or stage, if any.
    fn missing_credits(&self, id: JobId, job: &Job) -> Option<Credits> {
        let cost = match Escrow::of(self, id) {
            Some(escrow) => Credits(escrow.shortfall(1)),
            None => stage_cost(self, id)?,
        };
        if cost <= self.spendable(job.project()) {
            return None;
        }
        let balance = self.ledger.balance(Account::ProjectAvailable(job.project()));
        // The cost minus the balance, which is negative if the project is overdrawn.
        Some(Credits(cost.0.saturating_add_signed(-balance)))
    }

    /// Explains an admitted, unfinished job, usually by the reason why its first pending shard is waiting.
    fn why_unfinished(&self, id: JobId, job: &Job, sees_agents: bool) -> Why {
        let has_room = false;
        if let Some(why) = self.why_building(id, job, has_room) {
            return why;
        }
        let work = self.scheduler.work(id).expect("an admitted, unfinished job has work");
        let leased_count = job.running_count();
        let unit = unit_of(job);
        let in_phase =
            |phase| self.scheduler.attempts().of_job(id).filter(|(_, attempt)| attempt.phase == phase).count();
        let phases = match [Phase::Fetching, Phase::Building, Phase::Delivering].map(in_phase) {
            [0, 0, 0] => String::new(),
            [fetching, 0, delivering] => format!(" ({fetching} fetching inputs, {delivering} delivering)"),
            [fetching, building, delivering] => {
                format!(" ({building} building software, {fetching} fetching inputs, {delivering} delivering)")
            }
        };
        if let Some(shard) = work.next_shard() {
            let mut why = self.why_pending(ShardId { job: id, shard }, job, work, sees_agents);
            if leased_count > 0 {
                let count =
                    if leased_count == 1 { format!("1 {unit} is") } else { format!("{leased_count} {unit}s are") };
                why.headline = format!("{count} running{phases}; {id}.{shard} is next. {}", why.headline);
            }
            return why;
        }
        match self.held_count(id) {
            0 => {}
            _ if leased_count == 0 => return Why::new(Reason::AvoidingAgents, None, super::AWAITING_PROBE),
            count => {
                let headline =
                    format!("The last tasks are running{phases}, apart from {count} that failed provisionally");
                return Why::new(Reason::Leased, None, headline);
            }
        }
        if leased_count > 0 {
            let since = self.scheduler.leases().of_job(id).find(|(_, grant)| grant.role.is_work());
            let since = since.map(|(_, grant)| grant.assigned);
            let count =
                if leased_count == 1 { "the last one is".into() } else { format!("the last {leased_count} are") };
            return Why::new(Reason::Leased, since, format!("No {unit}s are queued; {count} running{phases}"));
        }
        let unfolded_count = job.shard_count - job.folded_count;
        if job.accepts_tasks() && unfolded_count == 0 {
            let mut why = Why::new(
                Reason::AwaitingTasks,
                job.updated,
                "All tasks so far have finished, and the job is open for more",
            );
            why.suggestions.push(Remedy::Close(id));
            return why;
        }
        Why::new(
            Reason::AwaitingSignature,
            None,
            format!("All results are accepted; waiting for agents to sign {unfolded_count} of them"),
        )
    }
}

/// Returns a sentence that says how a finished job ended.
fn outcome(id: JobId, job: &Job) -> String {
    match &job.error {
        Some(Failure::Cancelled(Some(note))) if !note.is_empty() => format!("The job was cancelled: {note}"),
        Some(Failure::Cancelled(_)) => "The job was cancelled".into(),
        Some(failure) => format!("The job failed ({}): {}", failure.code(), message::of_job(id, failure)),
        None => "The job succeeded".into(),
    }
}
