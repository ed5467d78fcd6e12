//! Admission of jobs: what could not run soon is refused at once, not accepted and failed later.

use super::{Admitted, ensure, internal, invalid, name_fits, not_found};
use crate::adapter::Adapters;
use crate::jobs::Job;
use crate::projects::Project;
use crate::rejection::{FieldFault, Rejection};
use crate::state::World;
use crate::transitions::are_comparable;
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_event::limits::{INLINE_BYTES_MAX, LABELS_MAX, NAME_BYTES_MAX, WORDS_MAX};
use forge_event::*;

/// Open jobs that every project may have. It may have more while fewer than these wait for their plan.
pub const OPEN_JOBS_MIN: u64 = 100;
/// Above [`OPEN_JOBS_MIN`] jobs, a project may submit only while fewer shards of its jobs remain to be done. The number of
/// shards counts, not their length, because that is the hub's own work.
pub const REMAINING_SHARDS_MAX: u64 = 200_000;
/// Most agents that compute each shard of a job with `quorum`.
pub const QUORUM_COPIES_MAX: u8 = 9;

impl World {
    /// Checks how a client wants the results of a job verified.
    fn admit_verify(&self, verify: Option<Verify>) -> Admitted {
        if self.batch.rules_version < RulesVersion(3)
            && matches!(verify, Some(Verify::Redundant { .. } | Verify::Quorum { .. }))
        {
            return Err(invalid("/verify/mode", "not-supported", "this version verifies by mode none or care"));
        }
        match verify {
            Some(Verify::Redundant { percent }) => {
                ensure((1..=100).contains(&percent), || invalid("/verify/percent", "out-of-range", "1 to 100 percent"))
            }
            Some(Verify::Quorum { copies, agree }) => {
                let fits = (2..=QUORUM_COPIES_MAX).contains(&copies) && (2..=copies).contains(&agree);
                ensure(fits, || invalid("/verify/copies", "out-of-range", "2 to 9 copies, of which at least 2 agree"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the connected agents can verify a job's results as its client wants.
    ///
    /// # Errors
    /// If honest agents may get different results, or too few providers have an agent.
    pub fn can_verify(&self, e: &JobSubmitted, adapters: &dyn Adapters) -> Admitted {
        let needs_equal_results = matches!(e.verify, Some(Verify::Redundant { .. } | Verify::Quorum { .. }));
        ensure(!needs_equal_results || are_comparable(e, adapters), || {
            let detail = "honest agents may get different results for this kind: use mode adaptive";
            invalid("/verify/mode", "out-of-range", detail)
        })?;
        let Some(needed) = self.providers_needed(e.verify) else { return Ok(()) };
        let mut providers = BTreeSet::new();
        let agents = self.agents.sessions.iter().map(|((_, agent), ())| self.agent(*agent));
        let able = agents
            .filter(|agent| self.batch.rules_version < RulesVersion(7) || self.agent_meets(agent, &e.requirements));
        let mut sessions = able.map(|agent| agent.provider);
        // Ends early: most clusters have so many providers among their first agents.
        let enough = sessions.any(|provider| {
            providers.insert(provider);
            providers.len() >= usize::from(needed)
        });
        ensure(enough, || {
            let is_quorum = matches!(e.verify, Some(Verify::Quorum { .. }));
            let found = providers.len();
            Rejection::Invalid(alloc::vec![FieldFault {
                pointer: if is_quorum { "/verify/copies" } else { "/verify/assurance" }.into(),
                code: "out-of-range".into(),
                detail: alloc::format!(
                    "these checks need {needed} providers with a connected agent for this job; the hub has {found}"
                ),
                fix: Some(
                    "connect agents of another provider, or use mode redundant, which any second agent can do".into()
                ),
            }])
        })
    }

    pub(super) fn admit_submitted(
        &self,
        by: Option<&RequestOrigin>,
        e: &JobSubmitted,
        adapters: &dyn Adapters,
    ) -> Admitted {
        self.known_project(e.project)?;
        self.may_act_for(by, e.project)?;
        e.name.as_deref().map_or(Ok(()), |name| name_fits("/name", name))?;
        let labels = e.labels.len() <= LABELS_MAX
            && e.labels.windows(2).all(|w| w[0].0 < w[1].0)
            && e.labels.iter().all(|(k, v)| !k.is_empty() && k.len() <= NAME_BYTES_MAX && v.len() <= NAME_BYTES_MAX);
        ensure(labels, || invalid("/labels", "out-of-range", "at most 64 labels of 255 bytes"))?;
        let needs = [&e.requirements.regions, &e.requirements.software];
        let words = needs.iter().all(|n| n.len() <= WORDS_MAX && n.iter().all(|word| word.len() <= NAME_BYTES_MAX));
        ensure(words, || invalid("/requirements", "out-of-range", "at most 64 regions and 64 software names"))?;
        ensure(e.priority <= 9, || invalid("/priority", "out-of-range", "a priority is 0 to 9"))?;
        let attempts = e.limits.max_attempts.is_none_or(|n| (1..=100).contains(&n));
        ensure(attempts, || invalid("/limits/max_attempts", "out-of-range", "attempts are 1 to 100"))?;
        ensure(e.spec.len() <= INLINE_BYTES_MAX, || invalid("/spec", "too-large-inline", "a spec is at most 64 KiB"))?;
        self.admit_verify(e.verify)?;
        self.admit_spec(e, adapters)?;
        self.can_verify(e, adapters)?;
        if self.batch.rules_version >= RulesVersion(2) {
            let adapter = adapters.adapter(&e.kind, e.adapter_version);
            let accumulator_bytes = adapter.map_or(0, |adapter| adapter.accumulator_bytes_expected(&e.spec));
            self.check_job_limits(e.project, accumulator_bytes, e.allow_wait)?;
        }
        self.check_schedulable(e)
    }

    /// The job that a client wants to change.
    ///
    /// # Errors
    /// If there is none, or it is over. `asked`: what the client wants, for the error.
    pub(super) fn open_job(&self, by: Option<&RequestOrigin>, id: JobId, asked: &str) -> Result<&Job, Rejection> {
        let job = self.jobs.jobs.get(&id).ok_or_else(|| not_found(id))?;
        self.may_act_for(by, job.project()).map_err(|_| not_found(id))?;
        let Some(ended) = job.ended else { return Ok(job) };
        let reason = alloc::format!("the job already {} at index {ended}", job.state.name());
        Err(Rejection::InvalidTransition { asked: asked.into(), reason })
    }

    pub(super) fn admit_changed(&self, by: Option<&RequestOrigin>, e: &JobChanged, at: Timestamp) -> Admitted {
        let job = self.open_job(by, e.job, "change")?;
        let are_ordered = !e.changes.is_empty() && e.changes.windows(2).all(|w| w[0].order() < w[1].order());
        ensure(are_ordered, || internal("a change names each setting once, in their order"))?;
        e.changes.iter().try_for_each(|change| admit_change(job, change, at))?;
        let is_changed =
            |name: &str| e.changes.iter().any(|c| matches!(c, JobChange::Label(changed, _) if changed == name));
        let kept = job.submitted.labels.iter().filter(|(name, _)| !is_changed(name)).count();
        let set = e.changes.iter().filter(|c| matches!(c, JobChange::Label(_, Some(_)))).count();
        ensure(kept + set <= LABELS_MAX, || invalid("/labels", "out-of-range", "a job has at most 64 labels"))
    }

    fn admit_spec(&self, e: &JobSubmitted, adapters: &dyn Adapters) -> Admitted {
        let adapter = adapters
            .adapter(&e.kind, e.adapter_version)
            .ok_or_else(|| invalid("/kind", "unknown-kind", "this hub does not know this kind in this version"))?;
        let spec =
            serde_json::from_slice(&e.spec).map_err(|_| invalid("/spec", "invalid-request", "the spec is not JSON"))?;
        let checked = adapter
            .check_spec(&spec, e.shard_cells)
            .map_err(|faults| Rejection::Invalid(faults.into_iter().map(Into::into).collect::<Vec<FieldFault>>()))?;
        let canonical = checked.spec == e.spec && checked.inputs == e.inputs;
        ensure(canonical, || internal("the spec is recorded in its canonical form"))?;
        self.inputs_known(e)
    }

    /// Checks that the project has every blob that a submission names.
    ///
    /// # Errors
    /// A fault for each missing blob, at the field that names it.
    pub fn inputs_known(&self, e: &JobSubmitted) -> Admitted {
        let missing = e.inputs.iter().filter(|digest| self.projects.blobs.get(e.project, digest).is_none());
        let spec = serde_json::from_slice(&e.spec).unwrap_or_default();
        let faults: Vec<FieldFault> = missing.map(|digest| blob_missing(&spec, digest)).collect();
        ensure(faults.is_empty(), || Rejection::Invalid(faults))
    }

    /// Checks that a project may submit one more job, whose first accumulator is expected to take `accumulator_bytes`. A job
    /// that may wait needs no memory yet.
    ///
    /// # Errors
    /// [`Rejection::TooManyJobs`] while other jobs are in the way, [`Rejection::QuotaExceeded`] if this one alone is too large.
    pub fn check_job_limits(&self, id: ProjectId, accumulator_bytes: u64, may_wait: bool) -> Admitted {
        let project = self.projects.projects.get(&id).ok_or_else(|| not_found(id))?;
        let Project { open_count, unplanned_count, remaining_count, .. } = project;
        if *open_count >= OPEN_JOBS_MIN
            && (*unplanned_count >= OPEN_JOBS_MIN || *remaining_count >= REMAINING_SHARDS_MAX)
        {
            let detail = alloc::format!(
                "project {id} has {open_count} open jobs with {remaining_count} shards to do, {unplanned_count} wait for their plan; try again when some are done"
            );
            return Err(Rejection::TooManyJobs { detail });
        }
        self.check_budget(id, may_wait)?;
        let budget = project.accumulator_bytes_max();
        if may_wait {
            return Ok(());
        }
        if accumulator_bytes > budget {
            let detail = alloc::format!(
                "the job may keep {accumulator_bytes} bytes between its results; the budget of project {id} is {budget}"
            );
            return Err(Rejection::QuotaExceeded { detail });
        }
        let taken = project.accumulator_bytes + project.expected_accumulator_bytes;
        if taken + accumulator_bytes > budget {
            let detail = alloc::format!(
                "open jobs of project {id} may keep {taken} bytes between their results, this one {accumulator_bytes} more; the budget is {budget}; try again when one has ended"
            );
            return Err(Rejection::TooManyJobs { detail });
        }
        Ok(())
    }

    /// Checks a project's limits of this minute and day.
    fn check_budget(&self, id: ProjectId, may_wait: bool) -> Admitted {
        let Some(budget) = self.added.budgets.get(id) else { return Ok(()) };
        if let Some(most) = budget.submissions_per_minute.filter(|most| budget.submitted(self.at) >= *most) {
            let detail = alloc::format!("project {id} may submit {most} jobs a minute; try again in the next one");
            return Err(Rejection::TooManyJobs { detail });
        }
        if let Some(most) = budget.credits_per_day.filter(|most| budget.spent(self.at) >= *most && !may_wait) {
            let detail = alloc::format!(
                "project {id} has spent its {most} credits of today; submit again after midnight (UTC), or set allow_wait"
            );
            return Err(Rejection::QuotaExceeded { detail });
        }
        Ok(())
    }

    /// Refuses a job that no class of agents could run. While no agent has ever joined, every job is taken and waits: a new
    /// cluster must accept its first jobs.
    fn check_schedulable(&self, e: &JobSubmitted) -> Admitted {
        let mut joined = self.agents.agents.iter().map(|(_, a)| a).filter(|a| a.epoch > 0);
        if e.allow_wait || joined.next().is_none() {
            return Ok(());
        }
        let classes = self.scheduler.classes.iter();
        let any =
            classes.filter(|c| !c.cpu_class.is_empty()).any(|c| c.meets_by(self.batch.rules_version, &e.requirements));
        let detail = "no registered agent class matches `requirements`; relax them, or set allow_wait to queue the job";
        ensure(any, || Rejection::Unschedulable { detail: detail.into() })
    }
}

fn admit_change(job: &Job, change: &JobChange, at: Timestamp) -> Admitted {
    let out_of_range = |field: &str, detail: &str| Err(invalid(field, "out-of-range", detail));
    match change {
        JobChange::Name(name) => name.as_deref().map_or(Ok(()), |name| name_fits("/name", name)),
        JobChange::Label(name, value) => {
            let fits = !name.is_empty() && name.len().max(value.as_ref().map_or(0, String::len)) <= NAME_BYTES_MAX;
            ensure(fits, || invalid("/labels", "out-of-range", "a label's name and value have at most 255 bytes"))
        }
        JobChange::Priority(10..) => out_of_range("/priority", "a priority is 0 to 9"),
        JobChange::MaxCredits(Some(max)) if job.hold.is_some_and(|hold| hold.amount > *max) => {
            out_of_range("/limits/max_credits", "more credits are reserved for the job already")
        }
        JobChange::Deadline(Some(ms)) if job.created_at.after(DurationMs(*ms)) <= at => {
            out_of_range("/limits/deadline", "it counts from the job's submission, and would have passed already")
        }
        JobChange::MaxAttempts(Some(0 | 101..)) => out_of_range("/limits/max_attempts", "attempts are 1 to 100"),
        _ => Ok(()),
    }
}

fn blob_missing(spec: &serde_json::Value, digest: &Digest) -> FieldFault {
    let mut pointer = String::from("/spec");
    find_text(spec, &digest.to_string(), &mut pointer);
    FieldFault {
        pointer,
        code: "blob-missing".into(),
        detail: alloc::format!("the project has no blob {digest}"),
        fix: Some("upload it first: PUT /v1/blobs/{digest}, or `forge blob put FILE`".into()),
    }
}

/// Extends `pointer` to the first field whose value is `text`.
fn find_text(value: &serde_json::Value, text: &str, pointer: &mut String) -> bool {
    let mut within = |key: &str, value: &serde_json::Value| {
        let length = pointer.len();
        pointer.push('/');
        pointer.push_str(&key.replace('~', "~0").replace('/', "~1"));
        let found = find_text(value, text, pointer);
        if !found {
            pointer.truncate(length);
        }
        found
    };
    match value {
        serde_json::Value::String(found) => found == text,
        serde_json::Value::Array(items) => items.iter().enumerate().any(|(i, item)| within(&i.to_string(), item)),
        serde_json::Value::Object(fields) => fields.iter().any(|(key, item)| within(key, item)),
        _ => false,
    }
}
