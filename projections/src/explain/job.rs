//! Explains the state of a job.
//!
//! A `Why` is a reason code, the event since which that reason applies, and a headline for people. A finished job is
//! *recalled* if its results rest on an agent that has since been found wrong. An *anchor* is an agent that the
//! operator trusts.

use super::{Audience, Cost, Explainer, Explanation, Reason, Remedy, Supplies, Why, message, unit_of};
use crate::jobs::{Job, JobState};
use crate::rules::stage_price;
use alloc::format;
use alloc::string::String;
use forge_event::{Credits, EventIndex, Failure, JobId, Phase};

impl Explainer<'_> {
    /// Explains the state of a job. Returns `None` if the job does not exist.
    pub fn job(&self, id: JobId, audience: Audience) -> Option<Explanation> {
        let job = self.jobs.get(id)?;
        let explanation = self.explanation(id, job.reported_state().name(), self.why_job(id, job, audience));
        Some(Explanation { cost: self.cost_of(id, job), ..explanation })
    }

    /// Returns what a job has been charged and may cost in all, or `None` if that is not known yet.
    fn cost_of(&self, id: JobId, job: &Job) -> Option<Cost> {
        // Tasks are billed by the time that they take, so their job has no price until it ends. It is reported with
        // what has been reserved for it so far.
        if job.has_tasks() && job.ended.is_none() {
            let planned = job.funding?.amount;
            let max = job.submitted.limits.max_credits();
            return Some(Cost { charged: Some(Credits(job.charged)), planned, max, is_metered: true });
        }
        // A finished job costs what it was charged. Any other costs what is reserved for it, plus the price of a stage
        // that still waits for funding.
        let planned = match job.funding {
            _ if job.ended.is_some() => Credits(job.charged),
            Some(funding) if !self.jobs.is_unfunded(id) => funding.amount,
            funding => Credits(funding.map_or(0, |funding| funding.amount.0) + stage_price(self, id)?.0),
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
    pub(super) fn why_job(&self, id: JobId, job: &Job, audience: Audience) -> Why {
        if let Some(ended) = job.ended {
            return self.why_finished(id, job, ended);
        }
        let Some(mut why) = self.waiting(id, job, &mut Supplies::default()) else {
            return self.why_under_way(id, job, audience);
        };
        if let Some(shard) = why.next_shard {
            // Add how many agents pass each of the shard's requirements.
            self.add_funnel(&mut why, shard, audience);
            let unit = unit_of(job);
            let running = match job.running_count() {
                0 => return why,
                1 => format!("1 {unit} is"),
                count => format!("{count} {unit}s are"),
            };
            why.headline = format!("{running} running{}; {shard} is next. {}", self.phases(id), why.headline);
        }
        why
    }

    /// If a finished job's results are in doubt (*recalled*), because they depend on an agent that has since been found
    /// wrong, returns the reason and what the user can do. Returns `None` otherwise.
    pub fn recall(&self, id: JobId, job: &Job) -> Option<(String, Remedy)> {
        self.verification.recalled_at(job)?;
        if let Some(source) = self.verification.recalled_source(job.project(), job.input_contributions()) {
            return Some((
                format!("its inputs come from the recalled job {source}, whose results may be wrong"),
                Remedy::RerunInput(source),
            ));
        }
        let reason = if job.has_tasks() {
            "it contains results from a machine that was later outvoted or removed as dishonest"
        } else {
            "it contains unchecked results from an agent that was later proven wrong"
        };
        Some((reason.into(), Remedy::Rerun(id)))
    }

    /// Returns a sentence about suitable agents that may not run this job, because other agents have outvoted one of
    /// their results. It is appended to the reason why the job waits or has failed, and is empty if there are no such
    /// agents.
    pub fn note_on_restrictions(&self, job: &Job) -> String {
        let is_affected = match &job.error {
            Some(failure) => matches!(failure, Failure::Tasks { .. } | Failure::TasksNotStarted { .. }),
            None => job.ended.is_none(),
        };
        let Some(stage) = job.stages.first().filter(|_| is_affected) else { return String::new() };
        match self.scheduler.fleet().restricted_count(&stage.demand) {
            0 => String::new(),
            1 => ". 1 suitable agent was outvoted (other agents agreed on a different result), and gets only verified \
                work"
                .into(),
            count => format!(
                ". {count} suitable agents were outvoted (other agents agreed on different results), and get only \
                 verified work"
            ),
        }
    }

    /// Explains how a job ended, and adds any doubts about its results. `ended` is the event that finished it.
    fn why_finished(&self, id: JobId, job: &Job, ended: EventIndex) -> Why {
        let mut why = Why::new(Reason::JobFinished, ended, outcome(id, job) + &self.note_on_restrictions(job));
        if let Some((reason, remedy)) = self.recall(id, job) {
            why.headline += &format!(", but is recalled: {reason}");
            why.suggestions.push(remedy);
        }
        // The lineage lists the agents on whose results the job builds. A full list may have left some out.
        if job.lineage.reused.is_full() || job.lineage.inputs.is_full() {
            why.headline += ". It builds on the results of too many machines to track, so it may not be flagged if one \
                of them is later proven wrong";
        }
        if self.verification.of_job(id).is_unconfirmed {
            why.headline +=
                ". Its result is unconfirmed: no anchor (trusted agent) or second provider was available to check it";
        }
        if job.withholds_results() {
            why.headline +=
                ". Its unverified results are withheld, because the job ended before verification was complete";
        }
        match job.wrong_result_count {
            0 => {}
            _ if job.task_verification().is_some_and(|verification| !verification.outvoted.is_empty()) => {
                why.headline += ". The results of outvoted machines were discarded, because other machines agreed on \
                    different results";
            }
            1 => why.headline += ". 1 wrong result was caught and discarded",
            count => why.headline += &format!(". {count} wrong results were caught and discarded"),
        }
        why
    }

    /// Explains a job that has all its results and is waiting for spot checks.
    fn why_verifying(&self, id: JobId, audience: Audience) -> Why {
        let spot_checks = self.verification.spot_checks();
        let count = spot_checks.of_job(id).count();
        // The event would tell a client which result is being checked.
        let since =
            if audience.sees_agents() { spot_checks.of_job(id).map(|(_, check)| check.origin).min() } else { None };
        // A required check can be done only by an anchor or another provider. It has a `ready_at` while no agent is
        // working on it.
        let awaits_agent = spot_checks.of_job(id).all(|(_, check)| check.is_required && check.ready_at.is_some());
        let headline = match count {
            0 => {
                "All results are in; waiting for the outcome of a dispute that involves one of the job's agents".into()
            }
            1.. if awaits_agent => {
                "All results are in; waiting for an anchor (trusted agent) or another provider's agent to confirm them"
                    .into()
            }
            1 => "All results are in; waiting for 1 spot check".into(),
            _ => format!("All results are in; waiting for {count} spot checks"),
        };
        Why::new(Reason::Verifying, since, headline)
    }

    /// Returns a remark in parentheses that counts the job's attempts which are building software, fetching inputs or
    /// delivering results. It is empty if there are none.
    fn phases(&self, id: JobId) -> String {
        let in_phase =
            |phase| self.scheduler.attempts().of_job(id).filter(|(_, attempt)| attempt.phase == phase).count();
        match [Phase::Fetching, Phase::Building, Phase::Delivering].map(in_phase) {
            [0, 0, 0] => String::new(),
            [fetching, 0, delivering] => format!(" ({fetching} fetching inputs, {delivering} delivering)"),
            [fetching, building, delivering] => {
                format!(" ({building} building software, {fetching} fetching inputs, {delivering} delivering)")
            }
        }
    }

    /// Explains an unfinished job that is not waiting.
    fn why_under_way(&self, id: JobId, job: &Job, audience: Audience) -> Why {
        if job.state == JobState::Verifying {
            return self.why_verifying(id, audience);
        }
        if job.is_complete() {
            let since = job.running.map(|effect| effect.started);
            return Why::new(Reason::Reducing, since, "All results are in; the result document is being built");
        }
        let leased_count = job.running_count();
        let unit = unit_of(job);
        let phases = self.phases(id);
        if let count @ 1.. = self.awaiting_verdict_count(id) {
            let headline = format!(
                "The last tasks are running{phases}, apart from {count} that failed provisionally and will run again \
                 if the agent was at fault"
            );
            return Why::new(Reason::Leased, None, headline);
        }
        if leased_count > 0 {
            let since = self.scheduler.leases().of_job(id).find(|(_, grant)| grant.role.is_work());
            let since = since.map(|(_, grant)| grant.assigned);
            let count =
                if leased_count == 1 { "the last one is".into() } else { format!("the last {leased_count} are") };
            return Why::new(Reason::Leased, since, format!("No {unit}s are queued; {count} running{phases}"));
        }
        // An accepted result is *folded* into the job's aggregate only once its agent has signed it.
        let unfolded_count = job.shard_count - job.folded_count;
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
