//! Predicts which shards a pool's next machine could run, by applying the scheduler's matching to the agent that the
//! pool is expected to start.
//!
//! A *pool* is a provider's source of agents, and its *engine*, such as Slurm, starts its machines. A *sample*
//! describes a machine that the pool may start, either as one of its agents has offered it or as assumed from its
//! settings. A *demand* is what a shard requires of its agent, and `stay_min` is how long that agent must go on taking
//! work.

use super::World;
use crate::agents::{Pool, PoolState, Sample};
use crate::demand::Demand;
use alloc::borrow::Cow;
use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_event::{Capabilities, CommandConsent, DurationMs, Elapsed, EventIndex, Gpus, PoolPolled, ProjectId, limits};

impl World {
    /// Returns descriptions of the machines that a pool may start and that would meet a shard's requirements
    /// (`demand`), most likely first.
    pub(crate) fn samples_for<'p>(&self, pool: &'p Pool, demand: &Demand) -> Vec<Cow<'p, Sample>> {
        let is_unsuitable =
            pool.state() == PoolState::Stopped || self.verification.trust().suspension(pool.provider).is_some();
        if is_unsuitable || would_waste_gpus(pool, demand) {
            return Vec::new();
        }
        let fleet = self.scheduler.fleet();
        let mut samples = Vec::from_iter(pool.samples.iter().map(Cow::Borrowed));
        // The pool may be able to start a machine that it has not started so far, so add what its settings allow.
        samples.push(Cow::Owned(best_allowed(pool, demand, self.elapsed())));
        samples.retain(|sample| fleet.would_meet(pool.provider, &sample.capabilities, sample.cpus, demand));
        samples
    }

    /// Returns the pools whose machines could run a shard with this demand, including those that are offline.
    pub fn pools_for(&self, demand: &Demand) -> impl Iterator<Item = &Pool> {
        self.agents.pools().iter().map(|(_, pool)| pool).filter(move |pool| !self.samples_for(pool, demand).is_empty())
    }

    /// Names the first condition, such as "not stopped", that a pool fails for a demand, or returns `None` if the pool
    /// can serve it.
    pub(crate) fn pool_excluded_by(&self, pool: &Pool, demand: &Demand, stay_min: DurationMs) -> Option<String> {
        if pool.state() == PoolState::Stopped {
            return Some("not stopped".into());
        }
        let samples = self.samples_for(pool, demand);
        if samples.iter().any(|sample| sample.stays_for(stay_min)) {
            return None;
        }
        // Some machine meets the demand, so the obstacle is that none stays long enough.
        if !samples.is_empty() {
            return Some(format!("time limit less drain timeout>={}s", stay_min.0 / 1000));
        }
        if would_waste_gpus(pool, demand) {
            return Some("not reserved for GPU work".into());
        }
        let failed_condition = self.failed_condition(pool, &best_allowed(pool, demand, self.elapsed()), demand);
        // If the machine meets every condition, the only reason left is that its provider is suspended.
        Some(failed_condition.unwrap_or_else(|| "provider not suspended".into()))
    }

    /// Returns whether a pool's next machine is likely to run a shard, and to stay for long enough.
    pub(crate) fn is_likely_to_serve(&self, pool: &Pool, demand: &Demand, stay_min: DurationMs) -> bool {
        self.samples_for(pool, demand).iter().any(|sample| pool.samples.is_likely(sample) && sample.stays_for(stay_min))
    }

    /// Names the first condition of a demand that one of a pool's machines fails.
    pub(crate) fn failed_condition(&self, pool: &Pool, sample: &Sample, demand: &Demand) -> Option<String> {
        self.scheduler.fleet().would_fail(pool.provider, &sample.capabilities, sample.cpus, demand)
    }

    /// Returns whether a pool's owner and a project have both agreed that its machines run the project's tasks.
    pub fn is_pool_of(&self, pool: &Pool, project: ProjectId) -> bool {
        self.have_agreed(pool.provider, &pool.spec.commands, project)
    }

    /// Returns a project that a poll newly lists among those that its pool serves, if no project of that name has
    /// allowed the pool's provider to run its tasks.
    ///
    /// Projects that the pool lists already are not checked, so that one project cannot stop a shared pool by
    /// withdrawing its consent.
    pub fn unmatched_project<'p>(&self, poll: &'p PoolPolled) -> Option<&'p String> {
        let pools = self.agents.pools();
        let existing = pools.named(poll.provider, &poll.name).map(|id| &pools[id].spec.commands.projects);
        // Entries that name an owner instead of a project are not checked.
        let mut added = poll
            .spec
            .commands
            .projects
            .iter()
            .filter(|entry| CommandConsent::owner_in(entry).is_none())
            .filter(|entry| existing.is_none_or(|existing| !existing.contains(entry)));
        added.find(|entry| {
            // `have_agreed` tests a whole list of projects, so give it a list that has only this entry.
            let given = CommandConsent { projects: vec![entry.to_string()], ..CommandConsent::default() };
            !self.tenants.projects().any(|(project, _)| self.have_agreed(poll.provider, &given, project))
        })
    }

    /// Returns the machines that a pool should cancel: those that its engine, such as Slurm, still lists although the
    /// hub considers them ended. None of them has work, or will ever get any.
    pub fn machines_to_cancel(&self, poll: &PoolPolled) -> BTreeSet<EventIndex> {
        let pools = self.agents.pools();
        let Some(id) = pools.named(poll.provider, &poll.name) else { return BTreeSet::new() };
        let listed = poll.listed.iter().flatten().copied();
        let mut ended = BTreeSet::from_iter(listed.filter(|machine| pools.machine(id, *machine).is_none()));
        if !ended.is_empty() {
            // Do not cancel a machine that has an enrolled agent, unless it has failed and is disconnected. It may
            // still be working although its record is gone, as when the pool was forgotten or a listing was incomplete.
            // An agent's `enrolment` is also its machine's ID.
            for (_, agent) in self.agents.iter().filter(|(_, agent)| agent.provider == poll.provider) {
                if agent.session.is_some() || poll.failed.binary_search(&agent.enrolment).is_err() {
                    ended.remove(&agent.enrolment);
                }
            }
        }
        ended
    }
}

fn would_waste_gpus(pool: &Pool, demand: &Demand) -> bool {
    pool.spec.gpu.is_some() && demand.required.gpu.is_none()
}

/// Returns a description of the most suitable machine that a pool's settings would allow it to start for a shard's
/// requirements.
///
/// Whatever the settings leave open is assumed to be just what the demand asks for, or unlimited.
fn best_allowed(pool: &Pool, Demand { required, .. }: &Demand, now: Elapsed) -> Sample {
    let spec = &pool.spec;
    let wanted = Gpus::of(required.gpu.as_deref().unwrap_or(Gpus::ANY));
    let gpu = spec.gpu.as_deref().map(Gpus::of).map(|declared| Gpus {
        model: if declared.model == Gpus::ANY { wanted.model } else { declared.model },
        memory_gib: if declared.memory_gib == 0 { wanted.memory_gib } else { declared.memory_gib },
        ..declared
    });
    let capabilities = Capabilities {
        cpu_class: required.cpu_class.clone().unwrap_or_default(),
        gpu: gpu.map(|gpus| gpus.to_string()),
        memory_bytes: spec.memory_bytes.unwrap_or(u64::MAX),
        disk_bytes: u64::MAX,
        region: spec.region.as_ref().or(required.regions.first()).cloned().unwrap_or_default(),
        software: required.software.clone(),
        kinds: spec.kinds.clone(),
        commands: spec.commands.clone(),
        time_left: spec.time_limit,
        ..Capabilities::default()
    };
    let cpus = spec.cpus.unwrap_or(limits::CPUS_MAX);
    Sample { cpus, capabilities, is_assumed: true, taken_at: now }
}
