//! One project with agents that run its tasks.

use super::{Hub, fake};
use forge_event::{
    AgentId, AgentLost, Capabilities, CommandConsent, EventIndex, Fact, FailureCode, JobId, JobSubmitted, LeaseId,
    LostReason, NodeId, ProjectConsentSet, ProjectId, ProviderId, Requirements, Runs, SearchesLimited,
    ShardReportedFailed, Verify,
};
use forge_projections::adapter::TaskVerdict;

pub const GIB: u64 = 1 << 30;

pub struct Cluster {
    pub hub: Hub,
    pub project: ProjectId,
    pub provider: ProviderId,
    /// The mode of the jobs that are submitted from now on.
    pub verify: Option<Verify>,
}

impl Cluster {
    /// Returns a cluster whose bounded searches see as little as possible.
    pub fn new() -> Cluster {
        let mut hub = Hub::new();
        let project = hub.project(1, None);
        let provider = hub.provider();
        hub.issue(project, 1_000_000_000_000);
        let consent = hub.api_fact(ProjectConsentSet { project, provider, is_allowed: true });
        hub.batch(vec![consent, hub.api_fact(SearchesLimited { limit: 1 })]).unwrap();
        Cluster { hub, project, provider, verify: None }
    }

    pub fn agent(&mut self, cpus: u32, memory_gib: u64) -> AgentId {
        let agent = self.hub.agent(self.provider);
        self.connect(agent, cpus, memory_gib);
        agent
    }

    pub fn connect(&mut self, agent: AgentId, cpus: u32, memory_gib: u64) {
        let commands = CommandConsent { projects: vec![self.project.to_string()], ..CommandConsent::default() };
        let capabilities = Capabilities { commands, memory_bytes: memory_gib * GIB, ..Hub::capabilities() };
        self.commit(self.hub.joined(agent, NodeId(1), cpus, capabilities));
    }

    pub fn job(&mut self, task_count: u64, memory_gib: u64) -> JobId {
        self.submit(fake::task_spec(task_count, |name| if name == "limit" { Some(3600) } else { None }), memory_gib)
    }

    pub fn submit(&mut self, spec: Vec<u8>, memory_gib: u64) -> JobId {
        let job = JobSubmitted {
            verify: self.verify,
            adapter_version: fake::TASKS.version,
            spec,
            requirements: Requirements { memory_bytes: memory_gib * GIB, ..Requirements::default() },
            allow_wait: true,
            ..Hub::submission(self.project, 1)
        };
        let job = JobId::from_event(self.commit(self.hub.api_fact(job)));
        self.hub.run_effect(job).unwrap();
        job
    }

    pub fn commit(&mut self, fact: impl Into<Fact>) -> EventIndex {
        self.hub.batch(vec![fact.into()]).unwrap()
    }

    /// Ends an agent's first lease after two seconds, and returns its job.
    pub fn finish(&mut self, agent: AgentId, verdict: TaskVerdict) -> JobId {
        self.hub.advance(2000, |_| ());
        let LeaseId { job, shard, attempt } = self.hub.leases(agent)[0];
        self.commit(self.hub.received(agent, job, attempt, Runs::one(shard), fake::task_result(verdict, 2000)));
        self.commit(self.hub.signed(agent, self.hub.leader.position(agent)));
        job
    }

    pub fn report(&mut self, agent: AgentId, code: FailureCode) {
        let LeaseId { job, shard, attempt } = self.hub.leases(agent)[0];
        let epoch = self.hub.epoch(agent);
        self.commit(ShardReportedFailed {
            job,
            agent,
            epoch,
            attempt,
            shards: Runs::one(shard),
            code,
            never_started: false,
        });
    }

    pub fn leave(&mut self, agent: AgentId) {
        self.commit(AgentLost { agent, epoch: self.hub.epoch(agent), reason: LostReason::Left });
        self.hub.advance(1, |_| ());
    }

    pub fn jobs_on(&self, agent: AgentId) -> Vec<JobId> {
        self.hub.leases(agent).iter().map(|lease| lease.job).collect()
    }

    /// Lets time pass until an agent has a lease. Returns `false` if the job ends instead.
    pub fn await_lease(&mut self, agent: AgentId, job: JobId) -> bool {
        for _ in 0..60 {
            match self.hub.leader.world.jobs[job].ended {
                Some(_) => return false,
                None if self.jobs_on(agent).is_empty() => self.hub.advance(1000, |_| ()),
                None => return true,
            }
        }
        panic!("{job} neither started nor ended");
    }
}
