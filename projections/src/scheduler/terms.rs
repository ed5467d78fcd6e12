//! How long a lease lasts: its term, its grace period after a disconnect, and the timeout that bounds its renewals.
//!
//! All three grow with the size of the shard, which is its expected run time or, if that is more, its age.
//!
//! * The *term* is the time until the lease's `deadline`. From the middle of a term, the lease can be renewed.
//! * The *grace period* is how long a disconnected agent keeps the lease.
//! * The *timeout* is the time that the whole attempt may take. It ends at the lease's `limit`.
//!
//! A *grant* is the set of leases from one assignment, which share these times. It is *withdrawn* if the consent to its
//! tasks has ended. A *task* runs the client's own program and has a time limit, whereas a shard of a built-in kind has
//! an estimate from the *cost model*. A *spot check* computes a shard again to verify its result. A *prefetched* shard
//! reserves nothing, and waits in its agent's queue.
//!
//! Deadlines and limits are on the *lease clock*, which stops during the hub's outages. `Cluster::deadline` converts a
//! date to a reading of that clock, and `Leases::retime` applies a change to each of an agent's grants.

use super::{Grant, Scheduler};
use crate::cluster::{Cluster, Deadline};
use crate::jobs::{Job, Jobs};
use crate::rejection::{Admitted, Rejection, ensure};
use alloc::collections::BTreeSet;
use forge_event::{
    AgentId, AgentJoined, AttemptStatus, DurationMs, Elapsed, Epoch, EventIndex, JobId, LeaseId, LeasesRenewed, Phase,
    Resources, Role, Runs, ShardIndex, Timestamp, limits,
};

/// A lease lasts, until it has to be renewed, for this multiple of the shard's expected run time (or of the lease's
/// age, if that is more). `TERM_MS_MIN` and `TERM_MS_MAX` bound the result.
const TERM_FACTOR: u64 = 16;
const TERM_MS_MIN: u64 = 30_000;
const TERM_MS_MAX: u64 = 1_800_000;
/// The grace period after a disconnect is the shard's expected run time (or its age, if that is more) divided by this.
const GRACE_DIVISOR: u64 = 4;
/// A lease is renewed halfway through its term, so an agent that disconnects always has its whole grace period left.
const _: () = assert!(GRACE_MIN.0 < TERM_MS_MIN / 2 && limits::GRACE_MS_MAX < TERM_MS_MAX / 2);
/// The shortest time for which a disconnected agent keeps a lease. It applies to short shards, and to agents that have
/// announced their shutdown.
pub const GRACE_MIN: DurationMs = DurationMs(10_000);

/// An attempt may take this multiple of its expected run time, within these bounds in ms.
const TIMEOUT_FACTOR: u64 = 16;
const TIMEOUT_MS_MIN: u64 = 600_000;
const TIMEOUT_MS_MAX: u64 = 30 * 86_400_000;
/// The time that a task gets for file transfers, on top of its time limit.
const TASK_TRANSFERS_MS: u64 = 600_000;
/// A task gets this long to fetch its inputs, and at least as long to deliver its outputs.
const TASK_PHASE: DurationMs = DurationMs(3_600_000);
/// The slowest transfer rate allowed for. A built-in shard gets enough time to move its inputs, and outputs of the same
/// size, at this rate.
const TRANSFER_BYTES_PER_MS_MIN: u64 = 16;
/// A spot check may take this multiple of its expected run time. That is less than for other attempts, because the job
/// is waiting for the check, and a slow check is not duplicated on another agent.
const SPOT_CHECK_FACTOR: u64 = 8;
const SPOT_CHECK_MS_MIN: u64 = 5_000;
/// Each unanswered spot check multiplies the next one's timeout by this, in case the shard takes longer than
/// expected.
const SPOT_CHECK_GROWTH: u64 = 4;

/// How long an agent keeps its leases after its session has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Grace {
    /// The agent will not return.
    None,
    /// The agent keeps its leases for [`GRACE_MIN`], because it has announced that it will shut down, and probably has.
    Short,
    /// The agent keeps each lease for a time that grows with the shard's expected run time, or with the lease's age.
    Full,
}

/// How long a new attempt is expected to take, and how long it may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms {
    pub expected: DurationMs,
    pub timeout: DurationMs,
}

impl Terms {
    /// Returns how long the lease lasts before its first renewal.
    pub fn first_term(self, cluster: &Cluster) -> DurationMs {
        let term = term(self.expected);
        if cluster.storage_outage().is_some() { term } else { term.min(self.timeout) }
    }
}

fn term(size: DurationMs) -> DurationMs {
    DurationMs(size.0.saturating_mul(TERM_FACTOR).clamp(TERM_MS_MIN, TERM_MS_MAX))
}

impl Grant {
    /// Returns whether the leases are past half of their term and can still be extended.
    pub fn is_renewable(&self, cluster: &Cluster, at: Timestamp) -> bool {
        self.deadline < self.effective_limit(cluster) && self.renew_at <= cluster.deadline(at)
    }

    /// Returns the time beyond which these leases cannot be renewed. There is no such limit during an outage of the
    /// hub's storage, which may be delaying the attempt, unless the permission for the leases has been withdrawn.
    pub(crate) fn effective_limit(&self, cluster: &Cluster) -> Deadline {
        let is_waived = cluster.storage_outage().is_some() && self.withdrawn.is_none();
        if is_waived { Deadline(u64::MAX) } else { self.limit }
    }

    /// Returns the time that terms and grace periods scale with: the expected run time, or the age if that is more.
    fn size(&self, cluster: &Cluster, at: Timestamp) -> DurationMs {
        self.expected.max(self.age(cluster.timeline().now().elapsed_at(at)))
    }

    /// Renews the leases: moves their deadline to one term from `at`, but not beyond the attempt's timeout.
    pub(super) fn renew(&mut self, cluster: &Cluster, at: Timestamp) {
        let term = term(self.size(cluster, at));
        self.deadline = cluster.deadline(at.after(term)).min(self.effective_limit(cluster));
        self.renew_at = halfway(cluster, at, term);
    }

    /// Returns how long the agent may stay away from now on without losing this work.
    pub(crate) fn grace(&self, cluster: &Cluster, at: Timestamp) -> DurationMs {
        DurationMs((self.size(cluster, at).0 / GRACE_DIVISOR).clamp(GRACE_MIN.0, limits::GRACE_MS_MAX))
    }
}

pub(super) fn halfway(cluster: &Cluster, start: Timestamp, term: DurationMs) -> Deadline {
    cluster.deadline(start.after(DurationMs(term.0 / 2)))
}

impl Scheduler {
    /// Returns how long new leases of `shards` on `agent` are expected to take, and their timeout. Both count from
    /// the assignment.
    ///
    /// `role` says whether the leases are work or spot checks. `overruns` is the number of earlier attempts at them
    /// that ran out of time.
    pub(crate) fn terms(
        &self,
        jobs: &Jobs,
        (id, shards): (JobId, &Runs),
        agent: AgentId,
        role: Role,
        overruns: u32,
    ) -> Terms {
        let job = &jobs[id];
        let first_shard = shards.0[0].first;
        // The turnaround is the job's typical time from an assignment to the acceptance of its result.
        let expected_ms = job.turnaround_ms().max(self.assumed_run_ms(job, first_shard, agent));
        let overrun_factor = 2u64.saturating_pow(overruns);
        let timeout_ms = if let Some(limit) = job.time_limit(first_shard) {
            // A task is allowed its time limit plus time for transfers. Only the latter doubles after each overrun: the
            // agent enforces the time limit, so the program itself cannot have caused the delay.
            let transfers_ms = TASK_TRANSFERS_MS.saturating_mul(overrun_factor).min(TIMEOUT_MS_MAX);
            limit.0.saturating_add(transfers_ms)
        } else if role.is_work() {
            // Allow for downloading the inputs that the agent lacks, and for uploading outputs of the same size.
            let transfer_ms = self.lacking_bytes(job, first_shard, agent) / TRANSFER_BYTES_PER_MS_MIN * 2;
            let run_ms = expected_ms.saturating_mul(TIMEOUT_FACTOR).max(TIMEOUT_MS_MIN);
            run_ms.saturating_add(transfer_ms).saturating_mul(overrun_factor).min(TIMEOUT_MS_MAX)
        } else {
            // The download time is capped, because an agent can influence the estimate of its own bandwidth.
            let download_ms = (self.download_us(job, first_shard, agent) / 1000).min(TIMEOUT_MS_MIN);
            let check_ms = expected_ms.saturating_mul(SPOT_CHECK_FACTOR).max(SPOT_CHECK_MS_MIN).max(2 * download_ms);
            let check_ms = check_ms.saturating_mul(SPOT_CHECK_GROWTH.saturating_pow(overruns));
            let queue_ms = self.queue_ms(jobs, (id, shards), agent).saturating_mul(SPOT_CHECK_FACTOR);
            check_ms.max(queue_ms).min(TIMEOUT_MS_MAX)
        };
        Terms { expected: DurationMs(expected_ms), timeout: DurationMs(timeout_ms) }
    }

    /// Returns how long `agent` is assumed to need for a shard.
    fn assumed_run_ms(&self, job: &Job, shard: ShardIndex, agent: AgentId) -> u64 {
        if let Some(tasks) = job.tasks() {
            return tasks.times.typical().0;
        }
        // The cost model is a floor: a dishonest agent that responds instantly must not be able to shorten the leases
        // of its own spot checks until they expire.
        let cost_ns = job.stage_of(shard).map_or(0, |stage| stage.shard_cost_ns);
        self.expected_ns(job, agent, cost_ns).max(cost_ns) / 1_000_000
    }

    /// Returns how long the last of these new shards would wait in the agent's own queue: for the prefetched shards
    /// that are there already, and for the other new ones.
    fn queue_ms(&self, jobs: &Jobs, (id, shards): (JobId, &Runs), agent: AgentId) -> u64 {
        let run_ms = |job: JobId, shards: &Runs| self.assumed_run_ms(&jobs[job], shards.0[0].first, agent);
        let mut work_ms = run_ms(id, shards) * (shards.count() - 1);
        for grant in self.leases.of(agent).iter().filter(|grant| grant.reserved == Resources::NONE) {
            work_ms = work_ms.saturating_add(run_ms(grant.job, &grant.shards) * grant.shards.count());
        }
        work_ms / u64::from(self.fleet[agent].cpus().unwrap_or(1))
    }

    /// Returns the event that renews the leases which an agent is still working on, or `None` if none of them is due
    /// for renewal.
    ///
    /// `is_running` says whether the agent has reported that it is working on a lease. `epoch` identifies the agent's
    /// session.
    pub fn renewal(
        &self,
        (agent, epoch): (AgentId, Epoch),
        is_running: impl Fn(&LeaseId) -> bool,
        cluster: &Cluster,
        at: Timestamp,
    ) -> Option<LeasesRenewed> {
        let running = || self.leases.of(agent).iter().filter(|grant| grant.leases().any(|lease| is_running(&lease)));
        if !running().any(|grant| grant.is_renewable(cluster, at)) {
            return None;
        }
        // Renewing all of the agent's grants keeps their terms in step, so that one event per term is enough.
        Some(LeasesRenewed { agent, epoch, grants: running().map(|grant| grant.assigned).collect() })
    }

    /// Admits a renewal of leases only if at least one of them is due, so that an agent cannot fill the log. Listed
    /// leases that have just ended are ignored.
    pub(crate) fn admit_renewal(&self, e: &LeasesRenewed, cluster: &Cluster, at: Timestamp) -> Admitted {
        ensure(e.grants.is_sorted_by(|a, b| a < b), || {
            Rejection::internal("the assignments in a lease renewal must be sorted and unique")
        })?;
        let mut grants = e.grants.iter().filter_map(|assigned| self.leases.granted(e.agent, *assigned));
        ensure(grants.any(|grant| grant.is_renewable(cluster, at)), || {
            Rejection::invalid_transition("renew the leases", "none of them is due for renewal")
        })
    }

    pub(crate) fn renew(&mut self, e: &LeasesRenewed, cluster: &Cluster, at: Timestamp) {
        self.leases.retime(e.agent, |grant| {
            if e.grants.binary_search(&grant.assigned).is_ok() {
                grant.renew(cluster, at);
            }
        });
    }

    /// Starts a new term for all leases of these agents, except those that are about to be revoked.
    pub(crate) fn renew_all(&mut self, agents: impl Iterator<Item = AgentId>, cluster: &Cluster, at: Timestamp) {
        for agent in agents {
            self.leases.retime(agent, |grant| {
                // A deadline of zero marks leases that have to end at once, for example because consent was withdrawn.
                let is_being_revoked = grant.deadline == Deadline::default();
                if !is_being_revoked {
                    grant.renew(cluster, at);
                }
            });
        }
    }

    /// After an outage of the hub's storage, extends each running attempt's timeout by the time that the outage may
    /// have cost it, plus `slack`.
    ///
    /// `outage` is how long the outage has lasted.
    pub(crate) fn extend_timeouts(&mut self, outage: DurationMs, slack: DurationMs, now: Elapsed) {
        let holders: BTreeSet<AgentId> = self.leases.iter().map(|(agent, _)| agent).collect();
        for agent in holders {
            self.leases.retime(agent, |grant| {
                if grant.withdrawn.is_none() {
                    // An attempt that began during the outage has lost only its own age.
                    let lost_ms = outage.min(grant.age(now)).0;
                    // Terms may have run past the limit during the outage, so the new limit is at least the deadline.
                    let limit_ms = grant.limit.0.saturating_add(lost_ms).max(grant.deadline.0);
                    grant.limit = Deadline(limit_ms.saturating_add(slack.0));
                }
            });
        }
    }

    /// Extends by `extra` the timeout of the leases that an agent holds from the event `assigned`, because their job's
    /// time limit has been raised.
    pub(crate) fn extend_timeout(&mut self, agent: AgentId, assigned: EventIndex, extra: DurationMs, now: Deadline) {
        self.leases.add_to_limit(agent, assigned, extra, now);
    }

    /// Extends the timeout of an attempt that has entered a phase, so that it gets the full time for that phase
    /// however long the earlier ones took.
    pub(crate) fn allow_phase(
        &mut self,
        agent: AgentId,
        status: &AttemptStatus,
        job: &Job,
        cluster: &Cluster,
        at: Timestamp,
    ) {
        // Only a live attempt at a task has phases.
        let (Some(grant), Some(tasks), Some(limit)) =
            (self.leases.find(agent, status.lease), job.tasks(), job.time_limit(status.lease.shard))
        else {
            return;
        };
        let age = grant.age(cluster.timeline().now().elapsed);
        let timeout = match status.phase {
            // Here, `limit` is the task's time limit, and the grace period is the extra time that the program gets to
            // stop.
            Phase::Running => DurationMs(limit.0 + tasks.policy.metering.grace_period.0 + TASK_TRANSFERS_MS),
            // Wait at least as long as the attempt has taken so far, since giving up would mean repeating all of that
            // work.
            _ => TASK_PHASE.max(age),
        };
        let assigned = grant.assigned;
        // The new timeout counts from now. `extend_limit` never lowers the limit.
        let timeout_at = cluster.deadline(at.after(timeout));
        // A withdrawn grant's limit was cleared so that it cannot be renewed, and has to stay that way.
        if grant.withdrawn.is_none() {
            self.leases.extend_limit(agent, assigned, timeout_at);
        }
    }

    /// Starts an agent's session. The agent's existing leases are renewed if it still has the capacity for them, and
    /// otherwise end at once.
    pub(crate) fn connect(&mut self, e: &AgentJoined, cluster: &Cluster, now: crate::cluster::Now) {
        let before = &self.fleet[e.agent];
        let capacity = e.capabilities.resources(e.cpus);
        // Prefetched tasks may have reserved more than the agent ever had.
        let in_use = before.reserved.at_most(before.capacity);
        // GPUs are left out of this comparison, and checked for each lease below, so that losing a GPU ends only the
        // leases that use it.
        let has_room = capacity.covers(Resources { cpus: before.capacity.cpus, gpu_permille: 0, ..in_use });
        self.fleet.connect(e, now);
        // Note the tasks that the agent has kept running, so that it can get back the leases that it has lost.
        self.pending_work.returned.extend(e.held.iter().map(|lease| (e.agent, *lease)));
        self.leases.retime(e.agent, |grant| {
            if has_room && grant.gpus.is_within(capacity) {
                grant.renew(cluster, now.at);
            } else {
                // A deadline of zero has already passed, so the leases end at once.
                grant.deadline = Deadline::default();
            }
        });
    }

    /// Ends an agent's session, and shortens each of its leases to the grace period in which the agent may reconnect.
    pub(crate) fn disconnect(&mut self, agent: AgentId, grace: Grace, cluster: &Cluster, at: Timestamp) {
        self.fleet.disconnect(agent, cluster.timeline().now().elapsed);
        self.leases.retime(agent, |grant| {
            let grace_end = match grace {
                // A deadline of zero has already passed, so the leases end at once.
                Grace::None => Deadline::default(),
                Grace::Short => cluster.deadline(at.after(GRACE_MIN)),
                Grace::Full => cluster.deadline(at.after(grant.grace(cluster, at))),
            };
            grant.deadline = grant.deadline.min(grace_end);
        });
    }
}
