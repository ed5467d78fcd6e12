//! The table of live leases, which says which agent may compute which shard, and until when.
//!
//! A *lease* is one agent's right to make one attempt at one shard. The hub looks leases up for every result, and has
//! to find them by job and by deadline too. A map entry per lease would cost several searches for each of millions of
//! short shards. The table therefore stores one [`Grant`] for all the leases of a `shard.assigned` event, which share
//! their job, attempt number and deadline. Grants are kept in one list per agent, because every event that ends a lease
//! names the agent. Two indexes list the grants by job and by deadline.
//!
//! A grant's deadline is the end of its current *term*. From the middle of the term, the grant is renewed if the agent
//! reports that it is still working on it. No term extends past the attempt's *timeout* ([`Grant::limit`]), except
//! during a storage outage. When the agent disconnects, the deadline is cut short to the end of a *grace period*, if
//! that is earlier. These times are on the lease clock ([`Deadline`]), which stops during outages of the hub.
//!
//! The `terms` module computes the durations. A grant's *size* is its expected run time or, if that is more, its age.
//!
//! | Duration | Usual value | Bounds |
//! |---|---|---|
//! | term | 16 times the size | 30 s to 30 minutes |
//! | grace period | a quarter of the size | 10 s to 10 minutes |
//! | timeout (built-in kind) | 16 times the expected run time, plus time for transfers | 10 minutes to 30 days |
//!
//! # Example
//!
//! 1. At 0 s, event 500 assigns shards 0 to 3 of job j7 to agent A, and they are expected to take 1 s. The table gets
//!    one grant with four leases, a deadline of 30 s and a timeout of 10 minutes.
//! 2. At 2 s, the results of shards 0 and 1 are accepted. The grant shrinks to shards 2 and 3, and keeps its deadline.
//! 3. At 15 s, A reports that it is still working. The grant is 15 s old, so the new term is 240 s and ends at 255 s.
//! 4. At 60 s, A's connection breaks. The grace period is 15 s, so the deadline becomes 75 s.
//! 5. If A reconnects in time and still has the capacity, a new term starts. Otherwise both leases are revoked, the
//!    grant is removed, and shards 2 and 3 are requeued. A result that A then sends for these leases is rejected.
//!
//! A lease does not end merely because its deadline has passed. [`Leases::expired`] lists the overdue grants, earliest
//! deadline first and then oldest first, and the rules end them with events. The lease of a disconnected agent is
//! *revoked*, which uses none of the shard's retries. The lease of a connected agent, or one that has reached its
//! timeout, *expires*, which counts as a failed attempt. A batch judges its results before it ends overdue leases.
//!
//! # Invariants
//!
//! * Every grant has at least one lease. A grant never gains leases, and is removed when its last lease ends.
//! * Each agent's grants are sorted by their `shard.assigned` event, which identifies the grant.
//! * Each grant has exactly one entry in each index. A deadline must therefore change only through [`Leases::retime`].
//! * Several agents can have a lease of the same shard, for example during a speculative attempt.

use crate::cluster::Deadline;
use crate::collections::CowMap;
use crate::digest::impl_root;
use crate::jobs::AttemptStart;
use alloc::sync::Arc;
use alloc::vec::Vec;
use forge_event::{
    AgentId, AttemptNumber, Clocks, DurationMs, Elapsed, EventIndex, GpuSet, JobId, LeaseId, Resources, Role, Runs,
};
use serde::{Deserialize, Serialize};

/// The leases from one `shard.assigned` event that their agent still holds. Invariant: `shards` is not empty.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Grant {
    /// The `shard.assigned` event.
    pub assigned: EventIndex,
    pub assigned_at: Clocks,
    pub job: JobId,
    pub attempt: AttemptNumber,
    /// The number under which users see the attempt.
    pub number: AttemptNumber,
    pub role: Role,
    /// Whether the job's shards are tasks.
    pub(super) are_tasks: bool,
    /// The total number of leases, of any job, that the agent held right after this assignment.
    #[serde(rename = "held")]
    pub leased_count: u32,
    /// What each lease reserves on the agent. Nothing if the shards were prefetched, unless they are tasks that
    /// have turned out to be long.
    pub reserved: Resources,
    /// The GPUs that hold the reservation. A grant that has any is for a single lease.
    pub gpus: GpuSet,
    /// The expected time from assignment to result.
    pub expected: DurationMs,
    /// When the shards are expected to have ended. This follows from their time limit at the time of the assignment or,
    /// if they have none, from their expected run time.
    #[serde(default)]
    pub planned_end: Elapsed,
    /// When the leases run out unless they are renewed. While the agent is disconnected, this is the end of its grace
    /// period.
    pub deadline: Deadline,
    /// When the leases become due for renewal, which is halfway through the current lease term.
    pub(super) renew_at: Deadline,
    /// The end of the attempt's timeout, beyond which the leases are not renewed.
    pub limit: Deadline,
    /// The event that withdrew the agent's permission to run these tasks, if any. Their leases are then about to be
    /// revoked.
    pub withdrawn: Option<EventIndex>,
    pub shards: Runs,
    /// The shards that wait for a build, and to which `reserved` and `gpus` no longer apply.
    #[serde(rename = "set_aside")]
    pub parked: Runs,
}

impl Grant {
    /// Returns how the attempts under these leases began: the assigning event, its time, and the role of the attempts.
    pub fn start(&self) -> AttemptStart {
        AttemptStart { index: self.assigned, at: self.assigned_at.at, role: self.role }
    }

    /// Returns the time since the assignment.
    pub fn age(&self, now: Elapsed) -> DurationMs {
        now.since(self.assigned_at.elapsed)
    }

    /// Returns the number of these leases, not counting those that have given up their reservation to wait for a
    /// software build.
    pub fn active_count(&self) -> u64 {
        self.shards.count() - self.parked.count()
    }

    /// Returns the ID of each lease.
    pub fn leases(&self) -> impl Iterator<Item = LeaseId> + '_ {
        self.shards.iter().map(|shard| LeaseId { job: self.job, shard, attempt: self.attempt })
    }
}

/// What the scheduler removed from the lease table for one event.
#[derive(Default)]
pub(super) struct Released {
    pub count: u64,
    pub prefetched_count: u64,
    pub parked_count: u64,
    /// The total resources that the released leases had reserved, including the memory of any software builds that were
    /// billed to them.
    pub reserved: Resources,
    /// The GPUs and the reservation of each lease that had GPUs.
    pub gpus: Vec<(GpuSet, Resources)>,
    pub is_work: bool,
    pub are_tasks: bool,
    /// For the last assignment that had any of the released leases: when it was made, and how many leases were
    /// competing for the agent's CPUs then.
    pub grant: (Elapsed, u32),
    /// Like `grant`, but for the last assignment whose leases have now all ended, or `None` if there is no such
    /// assignment.
    pub finished_grant: Option<(Elapsed, u32)>,
}

/// All live leases.
///
/// They are kept as one list of grants per agent, because every event that ends a lease names its agent. A map entry
/// per lease would cost several searches per shard.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Leases {
    /// Each agent's grants, oldest first. An idle agent keeps its entry.
    #[serde(rename = "held")]
    grants: CowMap<AgentId, Arc<Vec<Grant>>>,
    by_job: CowMap<(JobId, EventIndex), AgentId>,
    by_deadline: CowMap<(Deadline, EventIndex), AgentId>,
}

impl_root!(Leases { grants, by_job, by_deadline });

impl Leases {
    /// Returns an agent's grants, oldest first.
    pub fn of(&self, agent: AgentId) -> &[Grant] {
        self.grants.get(&agent).map_or(&[], |grants| grants.as_slice())
    }

    /// Returns the grant (the leases from one assignment) that includes `lease`, or `None` if the agent does not hold
    /// that lease.
    pub fn find(&self, agent: AgentId, lease: LeaseId) -> Option<&Grant> {
        let holds = |grant: &&Grant| {
            (grant.job, grant.attempt) == (lease.job, lease.attempt) && grant.shards.contains(lease.shard)
        };
        self.of(agent).iter().find(holds)
    }

    /// Returns whether an agent holds a lease.
    pub fn holds(&self, agent: AgentId, lease: LeaseId) -> bool {
        self.find(agent, lease).is_some()
    }

    /// Returns a job's grants with their agents, oldest first.
    pub fn of_job(&self, job: JobId) -> impl Iterator<Item = (AgentId, &Grant)> {
        self.by_job.of(job).map(|(assigned, agent)| self.indexed(*agent, *assigned))
    }

    /// Returns all grants with their agents.
    pub fn iter(&self) -> impl Iterator<Item = (AgentId, &Grant)> {
        self.grants.iter().flat_map(|(agent, grants)| grants.iter().map(|grant| (*agent, grant)))
    }

    /// Returns the leases that an agent still holds from the `shard.assigned` event at index `assigned`, or `None` if
    /// all of them have ended.
    pub(crate) fn granted(&self, agent: AgentId, assigned: EventIndex) -> Option<&Grant> {
        let grants = self.of(agent);
        grants.binary_search_by_key(&assigned, |grant| grant.assigned).ok().map(|index| &grants[index])
    }

    /// Returns the grants whose deadline is at or before `now`.
    pub(crate) fn expired(&self, now: Deadline) -> impl Iterator<Item = (AgentId, &Grant)> {
        let expired = self.by_deadline.iter().take_while(move |((deadline, _), _)| *deadline <= now);
        expired.map(|((_, assigned), agent)| self.indexed(*agent, *assigned))
    }

    pub(crate) fn next_deadline(&self) -> Option<Deadline> {
        self.by_deadline.first_key().map(|(deadline, _)| *deadline)
    }

    fn indexed(&self, agent: AgentId, assigned: EventIndex) -> (AgentId, &Grant) {
        (agent, self.granted(agent, assigned).expect("the indexes refer only to live grants"))
    }

    pub(super) fn add(&mut self, agent: AgentId, grant: Grant) {
        self.by_job.insert((grant.job, grant.assigned), agent);
        self.by_deadline.insert((grant.deadline, grant.assigned), agent);
        Arc::make_mut(self.grants.get_or_default(agent)).push(grant);
    }

    /// Drops the entry of an agent that holds no leases.
    pub(super) fn forget_agent(&mut self, agent: AgentId) {
        self.grants.remove(&agent);
    }

    /// Returns the leases that an agent still holds from the event `assigned`, for modification. The caller must not
    /// change their deadline, which is indexed: use `retime` for that.
    pub(super) fn granted_mut(&mut self, agent: AgentId, assigned: EventIndex) -> Option<&mut Grant> {
        let grants = Arc::make_mut(self.grants.get_mut(&agent)?);
        let index = grants.binary_search_by_key(&assigned, |grant| grant.assigned).ok()?;
        Some(&mut grants[index])
    }

    pub(super) fn extend_limit(&mut self, agent: AgentId, assigned: EventIndex, limit: Deadline) {
        if let Some(grant) = self.granted_mut(agent, assigned) {
            grant.limit = limit.max(grant.limit);
        }
    }

    /// Extends by `extra` the timeout of the leases that an agent holds from the event `assigned`, and allows them to
    /// be renewed from `now` on.
    pub(super) fn add_to_limit(&mut self, agent: AgentId, assigned: EventIndex, extra: DurationMs, now: Deadline) {
        let grants = Arc::make_mut(self.grants.get_or_default(agent));
        if let Some(grant) = grants.iter_mut().find(|grant| grant.assigned == assigned && grant.withdrawn.is_none()) {
            grant.limit = Deadline(grant.limit.0.saturating_add(extra.0));
            // Allow a renewal at once. The old limit may have shortened the current term, so that the lease would
            // expire before its usual renewal time.
            grant.renew_at = grant.renew_at.min(now);
        }
    }

    /// Calls `change` on each of an agent's grants (the leases from one assignment), and updates the index of deadlines
    /// to match.
    pub(super) fn retime(&mut self, agent: AgentId, change: impl Fn(&mut Grant)) {
        let Some(grants) = self.grants.get_mut(&agent).filter(|grants| !grants.is_empty()) else { return };
        for grant in Arc::make_mut(grants) {
            let old_deadline = grant.deadline;
            change(grant);
            self.by_deadline.remove(&(old_deadline, grant.assigned));
            self.by_deadline.insert((grant.deadline, grant.assigned), agent);
        }
    }

    /// Ends an agent's leases of `shards` in one attempt. For each affected grant, it calls `on_change` with what is
    /// left of the grant, the number of its leases that ended, and how many of those were parked.
    ///
    /// A lease is *parked* if it has given up its reservation while its agent builds the job's software. A grant
    /// that has no leases left is removed.
    pub(super) fn end(
        &mut self,
        agent: AgentId,
        attempt: (JobId, AttemptNumber),
        shards: &Runs,
        mut on_change: impl FnMut(&Grant, u64, u64),
    ) {
        let Some(grants) = self.grants.get_mut(&agent).map(Arc::make_mut) else { return };
        // The shards can be spread over several grants. Once all have been found, the other grants are left alone.
        let mut remaining_count = shards.count();
        grants.retain_mut(|grant| {
            // `subtract` removes the shards from the grant, and returns how many of them it had.
            if remaining_count > 0
                && (grant.job, grant.attempt) == attempt
                && let ended_count @ 1.. = grant.shards.subtract(shards)
            {
                remaining_count -= ended_count;
                let parked_count = if grant.parked.is_empty() { 0 } else { grant.parked.subtract(shards) };
                on_change(grant, ended_count, parked_count);
                if grant.shards.is_empty() {
                    self.by_job.remove(&(grant.job, grant.assigned));
                    self.by_deadline.remove(&(grant.deadline, grant.assigned));
                }
            }
            !grant.shards.is_empty()
        });
        if grants.is_empty() {
            // Free the allocation, because most agents are idle most of the time.
            *grants = Vec::new();
        }
    }
}
