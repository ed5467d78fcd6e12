//! Whether there is an agent for a demand at all, or a pool that can start one. Dry runs ask this too.
//!
//! A *demand* is what a shard requires of its agent, and `stay_min` is how long that agent must go on taking work. It
//! is above 0 only for a task that has outlasted an earlier agent. A *pool* starts machines on demand.

use super::{Explainer, Reason, Remedy, Why, time_left};
use crate::agents::{Pool, PoolState};
use crate::demand::Demand;
use crate::rules::UnmetRequirement;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::{AgentId, DurationMs, EventIndex, JobId, ProjectId, ShardIndex};

/// Maximum number of pools listed in an explanation.
const POOLS_MAX: usize = 20;
/// Maximum number of jobs for which one query checks whether scheduling rules keep a shard away from the free agents,
/// because each check may scan all agents. The limit covers the largest page of a job list.
pub(super) const OBJECTION_SEARCHES_MAX: usize = 500;

/// Whether any agent could run a shard, however busy it is now, or a pool could start such an agent.
#[derive(Debug)]
pub enum Supply {
    Missing(Why),
    /// No connected agent can run the shard, but a pool can start a machine that could.
    Pool(Why),
    OneAgent,
    SeveralAgents,
}

/// Caches, for each set of requirements, whether any agent or pool could meet it. A query about many jobs then scans
/// the agents only once for each set. The cache is valid for only one version of the state.
#[derive(Debug, Default)]
pub struct Supplies {
    found: BTreeMap<(ProjectId, Demand, DurationMs), Supply>,
    objection_search_count: usize,
}

impl Supplies {
    /// Counts one scan for rules that keep a shard away from free agents, and returns whether the query is still within
    /// its limit on such scans.
    pub(super) fn admit_objection_search(&mut self) -> bool {
        self.objection_search_count += 1;
        self.objection_search_count <= OBJECTION_SEARCHES_MAX
    }

    pub(super) fn of(
        &mut self,
        world: Explainer<'_>,
        project: ProjectId,
        demand: &Demand,
        stay_min: DurationMs,
    ) -> &Supply {
        self.found.entry((project, demand.clone(), stay_min)).or_insert_with(|| world.supply(project, demand, stay_min))
    }
}

impl Explainer<'_> {
    /// Returns the pools that `are_visible` accepts, each with the requirement that keeps the pool from running a
    /// waiting shard, or with `None` if the pool could run it.
    ///
    /// `shard` defaults to the job's next shard. The list is empty if the shard is not waiting for an agent.
    pub fn pools(
        &self,
        id: JobId,
        shard: Option<ShardIndex>,
        are_visible: impl Fn(&Pool) -> bool,
    ) -> Vec<(EventIndex, Option<String>)> {
        let Some(work) = self.scheduler.work(id).filter(|work| !work.is_paused) else { return Vec::new() };
        // A shard waits for an agent if it has been requeued, or has had no attempt yet.
        let is_waiting = |shard: &ShardIndex| work.wait(*shard).is_some() || work.untouched().run_of(*shard).is_some();
        let Some(shard) = shard.or(work.next_shard()).filter(is_waiting) else { return Vec::new() };
        let demand = work.demand(&self.jobs[id], shard);
        let mut pools = Vec::new();
        for (id, pool) in self.agents.pools().iter() {
            if are_visible(pool) {
                pools.push((id, self.pool_excluded_by(pool, &demand, work.history(shard).stay_min)));
            }
        }
        // Suitable pools come first, and within each group the stopped ones come last.
        pools.sort_by_key(|(id, excluded_by)| {
            (excluded_by.is_some(), self.agents.pools()[*id].state() == PoolState::Stopped)
        });
        pools.truncate(POOLS_MAX);
        pools
    }

    /// Returns whether a connected agent, or else a pool, could run a project's shard with this demand. The agent must
    /// go on accepting work for at least `stay_min`.
    pub fn supply(&self, project: ProjectId, demand: &Demand, stay_min: DurationMs) -> Supply {
        let is_usable = |id: &AgentId| {
            self.agents[*id].accepts_work() && self.scheduler.fleet()[*id].stays_for(stay_min, self.elapsed())
        };
        // The answer tells only none, one and several apart, so the scan can stop at the second agent.
        match self.agents_for(demand).filter(is_usable).take(2).count() {
            0 => {}
            1 => return Supply::OneAgent,
            _ => return Supply::SeveralAgents,
        }
        let pools = self.pools_for(demand).filter(|pool| self.pool_excluded_by(pool, demand, stay_min).is_none());
        // A pool is unlikely to serve if its settings allow a suitable machine, but its real machines have not been
        // suitable.
        let is_unlikely = |pool: &Pool| !self.is_likely_to_serve(pool, demand, stay_min);
        // Report the pool with the best prospects, preferring one that already has machines pending.
        let Some(pool) = pools.min_by_key(|pool| (is_unlikely(pool), pool.state(), pool.pending_count == 0)) else {
            return Supply::Missing(self.why_no_agent(demand, stay_min));
        };
        // The pool keeps trying, but the user has to know that the task has outlasted its machines.
        if is_unlikely(pool) && stay_min.0 > 0 {
            return Supply::Missing(self.why_no_agent(demand, stay_min));
        }
        let headline = if !self.is_pool_of(pool, project) {
            // An unrelated provider's pool can run a built-in kind, but its name and messages are private.
            "Waiting for a pool to start a machine".into()
        } else if is_unlikely(pool)
            && let Some(newest) = pool.samples.iter().next()
            && let Some(condition) = self.failed_condition(pool, newest, demand)
        {
            format!("{}; its last machine did not meet the condition `{condition}`", describe_wait_for(pool))
        } else {
            describe_wait_for(pool)
        };
        Supply::Pool(Why::new(Reason::WaitingForMachines, None, headline))
    }

    /// Explains why none of the agents that accept work could run a shard.
    fn why_no_agent(&self, demand: &Demand, stay_min: DurationMs) -> Why {
        let fleet = self.scheduler.fleet();
        // No suitable agent accepts work, so any that is connected must be draining.
        let draining =
            Vec::from_iter(self.agents_for(demand).filter(|id| fleet[*id].stays_for(stay_min, self.elapsed())));
        if !draining.is_empty() {
            let subject = if draining.len() == 1 { "The only matching agent is" } else { "All matching agents are" };
            let mut headline = format!("{subject} draining");
            if draining.iter().any(|id| self.agents[*id].drain.is_none()) {
                headline += ", because of a shutdown or a full or unusable disk";
            }
            return Why::new(Reason::AllAgentsDraining, None, headline);
        }
        if stay_min.0 > 0 {
            let headline = format!(
                "The task outlasted its agent's time limit without a checkpoint, and waits for an agent that takes \
                 work for at least {}",
                time_left(self.at, self.at.after(stay_min))
            );
            return Why::new(Reason::OutlastsAgents, None, headline)
                .suggesting([Remedy::LengthenAgents, Remedy::SaveCheckpoints]);
        }
        if self.agents.iter().next().is_none() {
            return Why::new(Reason::NoAgents, None, "No agents are enrolled").suggesting([Remedy::InviteAgent]);
        }
        let could_return = |id| fleet.meets(id, demand) && !self.is_shut_out(id);
        if self.agents.connected().next().is_none() || self.agents.iter().any(|(id, _)| could_return(id)) {
            return Why::new(Reason::AllAgentsLost, None, "No eligible agent is connected");
        }
        let Some(UnmetRequirement { detail, remedies, requirement }) =
            UnmetRequirement::find(self, demand, self.agents.connected())
        else {
            return Why::new(Reason::NoMatchingAgent, None, "No connected agent matches the requirements");
        };
        let headline = match requirement {
            Some(requirement) => format!("No connected agent matches {requirement}"),
            None => format!("No connected agent may run the job: {detail}"),
        };
        Why::new(Reason::NoMatchingAgent, None, headline).suggesting(remedies)
    }
}

/// Returns a sentence about the pool that a shard is waiting for.
fn describe_wait_for(pool: &Pool) -> String {
    let name = &pool.name;
    let note = pool.note.as_ref().map(|note| format!(" ({note})")).unwrap_or_default();
    match (pool.error(), pool.pending_count) {
        _ if !pool.is_live() => {
            format!("Waiting for pool `{name}`, which is offline; {} ran it last", pool.spec.runner)
        }
        (Some(error), _) => format!("Waiting for pool `{name}`, which is failing: {error}"),
        (None, 0) => format!("Waiting for pool `{name}` to start a machine"),
        (None, 1) => format!("Waiting for pool `{name}`, which has 1 machine pending{note}"),
        (None, count) => format!("Waiting for pool `{name}`, which has {count} machines pending{note}"),
    }
}
