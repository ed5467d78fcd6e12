//! Leases that are *parked*: they give up their reservation while their agent builds their job's software.
//!
//! Such a lease keeps the agent's access to the job's files, but reserves nothing, so other jobs use its CPU. The agent
//! gets no more of that job until it has handed these leases back, and their tasks then prefer it.
//!
//! Of a job's tasks that wait on one agent, exactly one *stands for* the build: that task reserves the build's memory,
//! and is billed for the build's time.
//!
//! A *grant* is the set of an agent's leases that came from one assignment. An attempt is *observed* once its agent has
//! reported its phase, and it stands for the build if its report has `build_memory_bytes`.

use super::{Observed, Scheduler};
use crate::cluster::Deadline;
use crate::jobs::Job;
use forge_event::{
    AgentId, DurationMs, EventIndex, JobId, LeaseId, Phase, Runs, build_memory_bytes, is_parked_by_build,
};

impl Scheduler {
    /// Frees the resources that a lease has reserved, because the event `reported` shows that its agent is still
    /// building the job's software. Does nothing for an attempt that keeps its reservation during a build.
    pub(crate) fn park(&mut self, agent: AgentId, lease: LeaseId, reported: EventIndex) {
        let grant = self.leases.find(agent, lease).expect("only live leases are observed");
        // A task is parked only a limited number of times. After that, it keeps its reservation during builds.
        if grant.parked.contains(lease.shard) || !is_parked_by_build(lease, grant.number) {
            return;
        }
        self.fleet.update(agent, |record| record.park(grant.reserved, grant.gpus, reported));
        let assigned = grant.assigned;
        let grant = self.leases.granted_mut(agent, assigned).expect("the grant is live");
        grant.parked = Runs::unsorted(grant.parked.iter().chain([lease.shard]).collect());
    }

    /// Chooses one of a job's tasks that wait on an agent for the job's software to be built, to reserve the build's
    /// memory and to be billed for its time. Does nothing if a task has been chosen already.
    ///
    /// `unbilled` is how long the build may have run by `now` without anyone paying for it, and the chosen task is
    /// billed for that time too. `now` is on the lease clock, which stops during the hub's outages.
    pub(crate) fn account_for_build(
        &mut self,
        agent: AgentId,
        id: JobId,
        job: &Job,
        unbilled: DurationMs,
        now: Deadline,
    ) {
        // Find the first of the job's tasks on this agent that waits for the build.
        let mut first_waiting = None;
        for lease in self.leases.of(agent).iter().filter(|grant| grant.job == id).flat_map(|grant| grant.leases()) {
            let Some(seen) = self.attempts.observed(lease) else { continue };
            if seen.build_memory_bytes.is_some() {
                return;
            }
            if seen.phase == Phase::Building && first_waiting.is_none() {
                first_waiting = Some((lease, *seen));
            }
        }
        let Some((lease, seen)) = first_waiting else { return };
        // A task that is parked reserves memory for the build, as far as the agent has any free. Any other task
        // builds within its own reservation.
        let mut memory_bytes = 0;
        if self.is_parked(agent, lease) {
            let needed_bytes = build_memory_bytes(job.demand(lease.shard).resources().memory_bytes);
            memory_bytes = needed_bytes.min(self.fleet[agent].free().memory_bytes);
        }
        // The agent's record has the total reservation. The report remembers this task's part, so that the same amount
        // is freed when its lease ends.
        self.fleet.update(agent, |record| record.reserved.memory_bytes += memory_bytes);
        self.attempts
            .observe(lease, Observed { build_memory_bytes: Some(memory_bytes), built: unbilled, at: now, ..seen });
    }

    /// Returns whether a lease has given up its reservation while its agent builds the job's software.
    pub fn is_parked(&self, agent: AgentId, lease: LeaseId) -> bool {
        self.leases.find(agent, lease).is_some_and(|grant| grant.parked.contains(lease.shard))
    }

    /// Returns whether any of an agent's leases of a job has given up its reservation to wait for the job's software to
    /// be built.
    pub fn is_building(&self, agent: AgentId, job: JobId) -> bool {
        self.fleet[agent].parked_count > 0
            && self.leases.of(agent).iter().any(|grant| grant.job == job && !grant.parked.is_empty())
    }

    /// Returns whether a job has tasks on agents, and all of them are waiting for its software.
    pub fn is_only_building(&self, id: JobId, job: &Job) -> bool {
        let building = self.attempts.of_job(id).take_while(|(_, seen)| seen.phase == Phase::Building);
        job.in_flight_count > 0 && building.count() as u64 >= job.in_flight_count
    }
}
