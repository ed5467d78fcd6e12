//! Why work waits. Explanations, job bodies, summaries and metrics all get their answer here.
//!
//! Metrics ask about every job, so a scan of the agents belongs in [`Supplies`], which jobs share, or in the funnel.
//!
//! A `Why` is a reason code, the event since which that reason applies, and a headline for people. A *demand* is what a
//! shard requires of its agent, and an *objection* is a rule against an agent that meets the demand. A shard is
//! *untouched* until its first assignment. A failure is *provisional* until it is known whether the agent was at fault.

use super::supply::Supply;
use super::{Explainer, NAMED_DEPENDENCIES_MAX, Reason, Remedy, Supplies, Why, describe, time_left, unit_of};
use crate::demand::{Demand, Sharing};
use crate::jobs::{Independence, Job, JobState};
use crate::rules::{Objection, explain_unserved, objections};
use crate::scheduler::{FreeCapacity, JobWork, Passed, Shortage, Stop};
use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::units::size;
use forge_event::{EventIndex, JobId, Phase, Resources, ShardId};

/// Every reason that [`Explainer::waiting`] can return.
pub const JOB_WAITING_REASONS: [Reason; 24] = [
    Reason::WaitingForStorage,
    Reason::WaitingForAgents,
    Reason::Planning,
    Reason::WaitingForDependencies,
    Reason::WaitingForCredits,
    Reason::BackingOff,
    Reason::AvoidingAgents,
    Reason::WaitingForMachines,
    Reason::NoAgents,
    Reason::NoMatchingAgent,
    Reason::AllAgentsLost,
    Reason::AllAgentsDraining,
    Reason::OutlastsAgents,
    Reason::BuildingSoftware,
    Reason::AgentShortage,
    Reason::NoFreeCpu,
    Reason::TasksStarting,
    Reason::ProjectLimit,
    Reason::ConcurrencyLimit,
    Reason::AwaitingTasks,
    Reason::BehindOtherProjects,
    Reason::BehindOtherJobs,
    Reason::Paused,
    Reason::NextInLine,
];

impl Explainer<'_> {
    /// Returns what a job or its next shard is waiting for, if anything.
    ///
    /// The first reason that applies is returned. `supplies` caches the searches for agents between calls.
    pub fn waiting(&self, id: JobId, job: &Job, supplies: &mut Supplies) -> Option<Why> {
        if job.ended.is_some() {
            return None;
        }
        if let Some(outage) = self.outage_of(id, job) {
            return Some(Why::new(outage.reason, outage.since, outage.text));
        }
        if job.reported_state() == JobState::Paused {
            return Some(why_paused(id, job));
        }
        // The blob quota is the main reason only if the job has no unmet dependencies and nothing running.
        if job.blob_quota.is_awaited && job.awaited.is_empty() && job.in_flight_count == 0 {
            return Some(self.why_over_blob_quota(job));
        }
        // A job that only needs its spot checks counts as under way, and `why_verifying` explains it.
        if job.state == JobState::Verifying {
            return None;
        }
        // `awaited` has the job's unmet dependencies. A job's ID is the index of the event that submitted it.
        if let Some(first) = job.awaited.first() {
            let why = Why::new(Reason::WaitingForDependencies, EventIndex(id.0), self.awaited_jobs(job));
            return Some(why.suggesting([Remedy::Explain(*first)]));
        }
        if let Some(earlier) = self.awaited_checkpoints(id, self.at) {
            let headline = format!("Waiting for the tasks of {earlier} to deliver their last checkpoints");
            return Some(Why::new(Reason::WaitingForDependencies, EventIndex(id.0), headline));
        }
        if job.stages.is_empty() || (job.is_complete() && job.has_next_stage()) {
            return Some(why_planning(id, job));
        }
        if self.jobs.is_unfunded(id) {
            return Some(self.why_unpaid(id, job));
        }
        if self.scheduler.is_only_building(id, job) {
            return Some(self.why_building(id));
        }
        let work = self.scheduler.work(id)?;
        if let Some(shard) = work.next_shard() {
            let shard = ShardId { job: id, shard };
            let mut why = Why { next_shard: Some(shard), ..self.why_pending(shard, job, work, supplies) };
            // If no agent matches at all, the headline names the restriction already.
            if why.code != Reason::NoMatchingAgent {
                why.headline += &self.note_on_restrictions(job);
            }
            return Some(why);
        }
        if job.running_count() == 0 && self.awaiting_verdict_count(id) > 0 {
            let headline = "Waiting for a task that has failed provisionally to run on another agent, to find out \
                whether the task or its agent was at fault";
            return Some(Why::new(Reason::AvoidingAgents, None, headline));
        }
        if job.accepts_tasks() && job.folded_count == job.shard_count {
            let headline = "All tasks so far have finished, and the job is open for more tasks to be added";
            return Some(Why::new(Reason::AwaitingTasks, job.updated, headline).suggesting([Remedy::Close(id)]));
        }
        None
    }

    /// Explains why a pending shard has not been assigned.
    pub(super) fn why_pending(&self, id: ShardId, job: &Job, work: &JobWork, supplies: &mut Supplies) -> Why {
        match Stop::of(job) {
            Some(Stop::Paused) => why_paused(id.job, job),
            Some(Stop::Starved) => self.why_unpaid(id.job, job),
            Some(Stop::BlobQuota) => self.why_over_blob_quota(job),
            Some(Stop::ConcurrencyLimit) => {
                Why::new(Reason::ConcurrencyLimit, job.updated, "The job has reached its `max_concurrency`")
            }
            None if self.scheduler.is_only_building(id.job, job) => self.why_building(id.job),
            None => {
                // The shard has waited since the event that last put it into the queue.
                let requeued = work.wait(id.shard).map(|wait| wait.origin);
                let since = requeued.or(work.untouched().run_of(id.shard).map(|run| run.origin));
                Why { since, ..self.why_queued(id, job, work, supplies) }
            }
        }
    }

    /// Explains why a shard in the queue has not been assigned yet.
    ///
    /// The possible obstacles are tested in turn, starting with the lack of any suitable agent, and ending with rules
    /// that keep the shard away from the agents that have free capacity.
    fn why_queued(&self, id: ShardId, job: &Job, work: &JobWork, supplies: &mut Supplies) -> Why {
        let unit = unit_of(job);
        let retry = work.wait(id.shard);
        let demand = &*work.demand(job, id.shard);
        let supply = supplies.of(*self, job.project(), demand, work.history(id.shard).stay_min);
        // The quota holds back only first attempts, because a retry already counts towards it. Pools respect it too.
        let is_throttled = retry.is_none() && self.scheduler.queue().is_throttled(job.project());
        let busy = match supply {
            Supply::Missing(why) => return why.clone(),
            _ if is_throttled => return self.why_limited(job),
            Supply::Pool(why) => return why.clone(),
            Supply::OneAgent => "The only matching agent is busy",
            Supply::SeveralAgents => "All matching agents are busy",
        };
        if let Some(shortage) = self.scheduler.shortage_in_the_way(demand) {
            return why_short("An agent", shortage, unit);
        }
        // A job with very many requeued shards starts no untouched ones.
        if retry.is_none() && work.is_backlogged() {
            let headline = format!(
                "The job's {} requeued {unit}s go first, before any of its new work starts",
                work.requeued_count()
            );
            return Why::new(Reason::NoFreeCpu, None, headline);
        }
        let fleet = self.scheduler.fleet();
        let Some(agent) = fleet.first_with_room(demand, |_| true) else {
            let mut why = self.why_behind(id, job, work, busy);
            // A suspect shard may have crashed an agent, and so needs one to itself.
            why.headline += &needs(demand, work.history(id.shard).failed_attempts.is_suspect(), unit);
            return why;
        };
        if self.scheduler.starts_left(job) == 0 {
            let headline =
                "The hub is starting many tasks at once, and assigns more as soon as agents have started those tasks";
            return Why::new(Reason::TasksStarting, None, headline);
        }
        // Report a backoff only if some agent has room for the shard. Otherwise the end of the backoff causes no event,
        // so the log's clock may be stale and the backoff long over.
        if let Some(retry) = retry
            && retry.ready_at > self.elapsed()
        {
            return self.why_backing_off(id, job, &time_left(self.at, self.clocks().date_of(retry.ready_at)));
        }
        // Looking for objections may scan the agents, so a query about very many jobs gives the rest a vaguer answer.
        if !supplies.admit_objection_search() {
            return Why::new(
                Reason::NoFreeCpu,
                None,
                "The agents with free capacity are not available to the job at the moment",
            );
        }
        let objection_to = objections(self.0, (id.job, id.shard), demand);
        if let Some(objection) = objection_to(agent)
            && fleet.first_with_room(demand, |other| objection_to(other).is_none()).is_none()
        {
            return self.why_avoiding(id.job, objection, unit);
        }
        // Only a shard that reserves something has to keep off the agents that are withheld for others.
        if demand.sharing != Sharing::Prefetched || demand.resources() != Resources::one_cpu(0) {
            let headline = format!("The agents with free capacity are being kept free for other {unit}s");
            return Why::new(Reason::NoFreeCpu, None, headline);
        }
        Why::new(Reason::NextInLine, None, "About to be assigned")
    }

    /// Explains why a shard is not given to an agent that has free capacity. `objection` is the rule that excludes the
    /// best such agent, and `unit` is "task" or "shard".
    fn why_avoiding(&self, job: JobId, objection: Objection, unit: &str) -> Why {
        let headline = match objection {
            Objection::Building => return self.why_building(job),
            Objection::Failures => "Failures in this job rule out the agents that have free capacity; a failed task \
                waits for an agent that is better placed to retry it"
                .into(),
            Objection::Failing { agent, until, is_compared } => {
                let host = &self.agents[agent].capabilities.host;
                let comparison = if is_compared { ", although they work on another machine" } else { "" };
                let left = time_left(self.at, until);
                format!(
                    "Tasks keep failing on {host} ({agent}){comparison}, so that agent gets its next task in {left}"
                )
            }
            Objection::NotIndependent if self.jobs[job].independence() == Independence::Provider => {
                "Waiting for another provider's machine to check the task's result".into()
            }
            Objection::NotIndependent => "Waiting for another machine to check the task's result".into(),
            Objection::OtherClass if self.jobs[job].uses_gpu() => {
                "Waiting for a machine with a CPU class and a GPU model on which the task's result can be compared \
                 with another machine's"
                    .into()
            }
            Objection::OtherClass => "Waiting for a machine of a CPU class in which the task's result can be compared \
                with another machine's"
                .into(),
            Objection::Unsettled => "The agents with free capacity get no more of this job's tasks until other agents \
                have checked their earlier results"
                .into(),
            Objection::OtherBuilds => "Waiting for an agent with the software build that the job has to use".into(),
            Objection::Unconfirmable => {
                let headline = "The agents with free capacity are quarantined, and no connected agent can confirm \
                    their results";
                let why = Why::new(Reason::AvoidingAgents, None, headline);
                return why.suggesting([Remedy::InviteAgent, Remedy::ReleaseAgent]);
            }
            Objection::LeavesTooSoon => "The agents with free capacity will shut down too soon for this task".into(),
            Objection::UnservedKey { key, starter } => {
                let (reason, remedy) = explain_unserved(self.0, key, starter);
                let headline =
                    format!("No agent with free capacity runs jobs in place for this job's API key: {reason}");
                return Why::new(Reason::AvoidingAgents, None, headline).suggesting(remedy);
            }
            Objection::AvoidedUntil(at) => {
                format!("Waiting up to {} for an agent that has not already failed this {unit}", time_left(self.at, at))
            }
            Objection::CrashWouldNotCount => {
                format!(
                    "The {unit} was running when an agent crashed, and waits for an anchor (trusted agent) or another \
                     provider's agent, to test whether it caused the crash"
                )
            }
            Objection::Stalling => format!("Waiting for an agent on which this {unit} has not already stalled"),
        };
        Why::new(Reason::AvoidingAgents, None, headline)
    }

    /// Explains a shard that has to wait before its next attempt. `left` is the remaining wait, already formatted.
    fn why_backing_off(&self, id: ShardId, job: &Job, left: &str) -> Why {
        let history = self.scheduler.history(id.job, id.shard);
        let outcome = if job.has_tasks() { "did not succeed" } else { "produced no result" };
        // Leases that never started are left out of the attempt numbers, so 0 means that there has been no attempt.
        let mut headline = match history.attempt_number(history.last_attempt) {
            0 => format!("An agent handed the task back unstarted; it can be assigned again in {left}"),
            attempt => format!("Attempt {attempt} {outcome}; the next attempt can start in {left}"),
        };
        if let count @ 1.. = self.aggregation.partial_shards().cells_done(id.job, id.shard) {
            headline += &format!(", resuming after {count} completed cells");
        }
        Why::new(Reason::BackingOff, None, headline)
    }

    fn why_limited(&self, job: &Job) -> Why {
        let project = &self.tenants[job.project()];
        let started = self.jobs.load(job.project()).started_count;
        let quota = project.quota.shards.unwrap_or(started);
        let headline = format!("Project `{}` has reached its quota of {quota} running {}s", project.name, unit_of(job));
        let raise = |max: u64| Remedy::RaiseShardQuota(project.name.clone(), max.max(1).saturating_mul(2));
        Why::new(Reason::ProjectLimit, None, headline).suggesting(project.quota.shards.map(raise))
    }

    /// Explains a job that waits for room in its project's blob quota, and suggests about twice what is in use as the
    /// new limit.
    fn why_over_blob_quota(&self, job: &Job) -> Why {
        let project = &self.tenants[job.project()];
        let name = project.name.clone();
        let used = self.tenants.blobs().usage(job.project());
        let (usage, raise) = if used.count >= project.blob_count_max() {
            let usage = format!("{} of {} blobs", used.count, project.blob_count_max());
            (usage, Remedy::RaiseBlobCount(name, 2 * used.count.max(1)))
        } else {
            let usage = format!("{} of {}", size(used.bytes), size(project.blob_bytes_max()));
            (usage, Remedy::RaiseBlobBytes(name, (2 * used.bytes + 1).next_multiple_of(1_000_000)))
        };
        let headline = format!("Waiting for room in the blob quota of project `{}` ({usage} in use)", project.name);
        Why::new(Reason::ProjectLimit, job.blob_quota.changed, headline).suggesting([Remedy::DeleteJobs, raise])
    }

    /// Says what is ahead of a shard for which no agent has room. The sentence starts with `busy`.
    fn why_behind(&self, id: ShardId, job: &Job, work: &JobWork, busy: &str) -> Why {
        let queue = self.scheduler.queue();
        // The queue is indexed by requirement class, which is what a shard requires of an agent apart from amounts.
        // Look at who else waits with the requirement class of the job's next shard.
        if let Some(requirement_class) = queue.requirement_classes_of(id.job).next() {
            // The search leaves out no size and no entry, so it finds the very head of the line.
            let first = queue.first(requirement_class, &FreeCapacity::UNLIMITED, &Passed::default());
            if first.is_some_and(|first| first.project != job.project()) {
                let headline = format!("{busy}, and another project is ahead in the queue");
                return Why::new(Reason::BehindOtherProjects, None, headline);
            }
            if queue.jobs(requirement_class, job.project()).any(|other| other != id.job) {
                let headline = format!("{busy}, and the job shares capacity with other work of its project");
                // The next higher priority doubles the job's share, but only among the jobs of the same person.
                let (project, owner) = queue.person_of(id.job).expect("the job is waiting");
                let mut own_jobs = queue.jobs_of_owner(requirement_class, project, owner);
                let priority = job.submitted.priority;
                let would_help = priority < 9 && own_jobs.any(|other| other != id.job);
                let remedy = if would_help { Some(Remedy::RaisePriority(id.job, priority + 1)) } else { None };
                return Why::new(Reason::BehindOtherJobs, None, headline).suggesting(remedy);
            }
        }
        let unit = unit_of(job);
        let headline = match work.untouched().first().map_or(0, |first| id.shard.saturating_sub(first)) {
            _ if work.wait(id.shard).is_some() => format!("{busy}; the job's requeued {unit}s go before its new ones"),
            0 => busy.into(),
            1 => format!("{busy}, and 1 {unit} of the job is ahead in the queue"),
            ahead_count => format!("{busy}, and {ahead_count} {unit}s of the job are ahead in the queue"),
        };
        Why::new(Reason::NoFreeCpu, None, headline)
    }

    fn why_building(&self, id: JobId) -> Why {
        let building = self.scheduler.attempts().of_job(id).filter(|(_, attempt)| attempt.phase == Phase::Building);
        let headline = match BTreeSet::from_iter(building.map(|(_, attempt)| attempt.agent)).len() {
            0 | 1 => "An agent is building the job's software".into(),
            count => format!("{count} agents are building the job's software"),
        };
        let since = self.scheduler.leases().of_job(id).next().map(|(_, grant)| grant.assigned);
        Why::new(Reason::BuildingSoftware, since, headline)
    }

    /// Returns a sentence about the dependencies that a job is waiting for.
    fn awaited_jobs(&self, job: &Job) -> String {
        let descriptions = job.awaited.iter().take(NAMED_DEPENDENCIES_MAX).map(|id| {
            // A dependency that is missing from the state is shown as finished. One that did not succeed can retire
            // before all of the jobs that wait for it have been failed.
            format!("{id} ({})", self.jobs.get(*id).map_or("finished", |job| job.reported_state().name()))
        });
        let mut entries: Vec<String> = descriptions.collect();
        if job.awaited.len() > NAMED_DEPENDENCIES_MAX {
            entries.push(format!("{} more", job.awaited.len() - NAMED_DEPENDENCIES_MAX));
        }
        let verb = if job.submitted.after.iter().any(|after| after.accepts_failure) { "finish" } else { "succeed" };
        match entries.split_last() {
            Some((last, others @ [_, ..])) => format!("Waiting for {} and {last} to {verb}", others.join(", ")),
            _ => format!("Waiting for {} to {verb}", entries.concat()),
        }
    }

    /// Returns how many of a job's tasks have failed provisionally: they wait until the hub has decided whether the
    /// task or its agent was at fault.
    pub(super) fn awaiting_verdict_count(&self, job: JobId) -> usize {
        let Some(work) = self.scheduler.work(job) else { return 0 };
        self.scheduler.provisional_failures(job).filter(|failure| work.is_accepted(failure.lease.shard)).count()
    }
}

fn why_paused(id: JobId, job: &Job) -> Why {
    let unit = unit_of(job);
    let running = match job.running_count() {
        0 => String::new(),
        1 => format!(", and 1 running {unit} is finishing"),
        n => format!(", and {n} running {unit}s are finishing"),
    };
    let headline = format!("The job is paused: no new {unit}s will start{running}");
    Why::new(Reason::Paused, job.paused, headline).suggesting([Remedy::Resume(id)])
}

/// Explains that an agent runs fewer shards at a time, because it has reported a shortage of some resource. `agent` is
/// the subject of the sentence, such as "An agent", and `unit` is "task" or "shard".
pub(super) fn why_short(agent: &str, shortage: Shortage, unit: &str) -> Why {
    let what = shortage.code.shortage().expect("only a shortage limits an agent");
    let count = match shortage.leases_max {
        1 => format!("1 {unit}"),
        count => format!("{count} {unit}s"),
    };
    let headline = format!("{agent} is short of {what}, and for now runs only {count} at a time");
    Why::new(Reason::AgentShortage, shortage.reported, headline)
}

/// Explains a job whose first or next stage has yet to be planned.
fn why_planning(id: JobId, job: &Job) -> Why {
    // A job's ID is the index of the event that submitted it. `running` is the planning, if that has started.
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
    Why::new(Reason::Planning, since, headline)
}

/// Returns a sentence, to be appended to a headline, about what a shard needs beyond one free CPU. It is empty if the
/// shard needs nothing more. `is_suspect` means that the shard was running when an agent crashed.
fn needs(demand: &Demand, is_suspect: bool, unit: &str) -> String {
    match demand.resources() {
        _ if demand.sharing == Sharing::Exclusive => {
            let cause = if is_suspect {
                "was running when an agent crashed"
            } else {
                "keeps failing when its agent runs short of resources"
            };
            format!(". The {unit} needs an agent to itself, because it {cause}")
        }
        resources if resources == Resources::one_cpu(0) => String::new(),
        resources => format!(". Each {unit} needs {}", describe(resources)),
    }
}
