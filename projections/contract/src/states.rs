//! The states that users see, and the reasons for them. Every name here is part of the REST API.

use alloc::string::String;
use forge_event::named;

named! {
    /// A job's state.
    // The indexes of `jobs.redb` store a state's position, so a new one goes at the end.
    #[derive(Default)]
    pub enum JobState {
        #[default]
        Planning = "planning",
        Queued = "queued",
        Running = "running",
        Reducing = "reducing",
        Succeeded = "succeeded",
        Failed = "failed",
        Cancelled = "cancelled",
        /// All results are in, and the job is waiting for spot checks.
        Verifying = "verifying",
        /// The client paused the job. This state is only reported, and never stored.
        Paused = "paused",
        ..
    }
}

impl JobState {
    /// Returns whether the job has succeeded, failed or been cancelled.
    pub fn is_final(self) -> bool {
        matches!(self, JobState::Succeeded | JobState::Failed | JobState::Cancelled)
    }

    /// Returns the words that follow a job's ID in a sentence about this state, such as "was cancelled".
    pub fn outcome(self) -> String {
        match self {
            JobState::Succeeded | JobState::Failed => self.name().into(),
            JobState::Cancelled => "was cancelled".into(),
            _ => alloc::format!("is {}", self.name()),
        }
    }
}

named! {
    /// An agent's state, as the API reports it.
    pub enum AgentState {
        Ready = "ready",
        Busy = "busy",
        Draining = "draining",
        Offline = "offline",
        /// The agent cannot connect, because its release is too old or too new.
        Incompatible = "incompatible",
        /// The agent's provider has retired it, and it cannot connect again.
        Retired = "retired",
        ..
    }
}

named! {
    /// Whether an enrolment token can be used, and if not, why.
    pub enum EnrolmentState {
        Active = "active",
        Spent = "spent",
        Expired = "expired",
        Revoked = "revoked",
        ..
    }
}

named! {
    /// The state of a pool, which is a source of on-demand machines for agents, such as a Slurm partition.
    pub enum PoolState {
        Active = "active",
        /// The system that supplies the pool's machines, such as Slurm, has reported an error, or the last machine has
        /// failed to start. The pool keeps trying.
        Failing = "failing",
        /// The process that runs the pool has not contacted the hub for five minutes.
        Offline = "offline",
        /// The process that runs the pool was stopped.
        Stopped = "stopped",
        ..
    }
}

named! {
    /// Why a job, shard or agent is in its current state. The names are part of the REST API.
    pub enum Reason {
        /// The job's next stage has not been split into shards yet.
        Planning = "planning",
        /// Some of the jobs that this one runs after have not finished yet.
        WaitingForDependencies = "waiting_for_dependencies",
        /// The project cannot currently pay for the job.
        WaitingForCredits = "waiting_for_credits",
        /// The shard is waiting out a delay before it is retried after a failed attempt.
        BackingOff = "backing_off",
        /// The agents with free capacity are ruled out, for example because the shard has already failed on them. Or a
        /// failed task is waiting to be rerun, to find out whether the task or its agent was at fault.
        AvoidingAgents = "avoiding_agents",
        /// No connected agent can take the shard, but a pool of on-demand machines can start one for it.
        WaitingForMachines = "waiting_for_machines",
        /// No agent has enrolled yet.
        NoAgents = "no_agents",
        /// No connected agent meets the requirements.
        NoMatchingAgent = "no_matching_agent",
        /// Every agent that meets the requirements is offline.
        AllAgentsLost = "all_agents_lost",
        /// All agents that meet the requirements are draining.
        AllAgentsDraining = "all_agents_draining",
        /// The task was still running when its agent reached its time limit, and it saved no checkpoint. It is waiting
        /// for an agent that will stay available long enough.
        OutlastsAgents = "outlasts_agents",
        /// Agents are unpacking the job's image or installing its packages.
        BuildingSoftware = "building_software",
        /// An agent has free CPUs, but is short of something that its shards share, such as disk space.
        AgentShortage = "agent_shortage",
        /// All agents that meet the requirements are busy.
        NoFreeCpu = "no_free_cpu",
        /// Agents have free capacity, but the hub waits for the many tasks that it has just assigned to start before it
        /// assigns more.
        TasksStarting = "tasks_starting",
        /// The project has reached its quota of running shards.
        ProjectLimit = "project_limit",
        /// The job is running as many tasks or shards as its `max_concurrency` allows.
        ConcurrencyLimit = "concurrency_limit",
        /// The job is open, so more tasks can be added to it, and all of its tasks so far have finished.
        AwaitingTasks = "awaiting_tasks",
        /// Other projects are ahead in the queue.
        BehindOtherProjects = "behind_other_projects",
        /// Other jobs of the same project are ahead in the queue.
        BehindOtherJobs = "behind_other_jobs",
        /// The hub's disk is full or failing, or its object store is unavailable.
        WaitingForStorage = "waiting_for_storage",
        /// The hub has lost contact with all of its agents. They keep their shards while the hub waits for them to
        /// reconnect.
        WaitingForAgents = "waiting_for_agents",
        /// The job is paused.
        Paused = "paused",
        /// Nothing holds the shard back, and the scheduler will assign it in its next round.
        NextInLine = "next_in_line",
        /// An agent holds the shard's lease.
        Leased = "leased",
        /// The result has been accepted, but its agent has not signed it yet.
        AwaitingSignature = "awaiting_signature",
        /// The shard is complete: its agent has signed the result, and the hub has merged it into the job's results.
        Done = "done",
        /// All results are in, and spot checks are still running.
        Verifying = "verifying",
        /// All results are aggregated, and the result document is being built.
        Reducing = "reducing",
        /// The job has succeeded, failed or been cancelled.
        JobFinished = "job_finished",
        /// The agent was removed from the cluster.
        Removed = "removed",
        /// The agent is quarantined, which limits how many shards it may run at once, and it has reached that limit.
        Quarantined = "quarantined",
        /// The agent is on probation (not yet trusted), which limits how many shards it may run at once, and it has
        /// reached that limit.
        Probation = "probation",
        /// The agent has never connected.
        NeverJoined = "never_joined",
        /// The agent's release is too old or too new for the hub.
        Incompatible = "incompatible",
        /// The agent is disconnected.
        Offline = "offline",
        /// The agent is draining: it finishes the shards that it has, but takes no new ones.
        Draining = "draining",
        /// The agent already holds as many leases as it may, and gets another shard when it finishes one.
        WindowFull = "window_full",
        /// The pending shards need CPUs, memory, GPUs or disk space that running shards have reserved.
        ResourcesReserved = "resources_reserved",
        /// No job has pending shards.
        NothingPending = "nothing_pending",
        /// The agent does not meet the requirements of any pending shard.
        NoMatchingWork = "no_matching_work",
        ..
    }
}

named! {
    /// Whether an agent could run a shard.
    pub enum Verdict {
        /// The agent can run the shard, and has a free CPU.
        Free = "free",
        /// The agent can run the shard, but has no free CPU.
        Busy = "busy",
        /// The agent does not meet one of the shard's requirements.
        Excluded = "excluded",
        Draining = "draining",
        Offline = "offline",
        Removed = "removed",
        /// The agent has free capacity but is ruled out, for example because this shard has already failed on it.
        Avoided = "avoided",
        /// The agent holds the shard's lease.
        Assigned = "assigned",
        ..
    }
}

named! {
    /// Why an agent cannot run a job: its state, or the first requirement that it does not meet.
    pub enum Mismatch {
        Offline = "offline",
        Draining = "draining",
        /// The agent's owner has not allowed it to run this project's commands.
        AgentConsent = "agent_consent",
        /// The project has not allowed its jobs to run on the agents of this agent's provider.
        ProjectConsent = "project_consent",
        Network = "network",
        /// The agent's owner does not provide a secret that the job needs.
        Secret = "secret",
        Volume = "volume",
        Quarantined = "quarantined",
        Kind = "kind",
        Cpus = "cpus",
        Disk = "disk",
        CpuClass = "cpu_class",
        Gpu = "gpu",
        Memory = "memory",
        Region = "region",
        Software = "software",
        /// The agent's release does not support this version of the job's kind, or one of the options that the job
        /// uses.
        Feature = "feature",
        ..
    }
}
