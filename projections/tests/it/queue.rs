//! Tests that nothing in the queue starves, and that no way of ending an attempt can be repeated for ever.

use crate::harness::{Hub, fake};
use forge_event::*;
use forge_projections::adapter::TaskVerdict;
use forge_projections::explain::{Explainer, Reason};

const GIB: u64 = 1 << 30;

struct Cluster {
    hub: Hub,
    project: ProjectId,
    provider: ProviderId,
}

impl Cluster {
    /// Returns a cluster whose bounded searches see as little as possible.
    fn new() -> Cluster {
        let mut hub = Hub::new();
        let project = hub.project(1, None);
        let provider = hub.provider();
        hub.issue(project, 1_000_000_000_000);
        let consent = hub.api_fact(ProjectConsentSet { project, provider, is_allowed: true });
        hub.batch(vec![consent, hub.api_fact(SearchesLimited { limit: 1 })]).unwrap();
        Cluster { hub, project, provider }
    }

    fn agent(&mut self, cores: u32, memory_gib: u64) -> AgentId {
        let agent = self.hub.agent(self.provider);
        let commands = CommandConsent { projects: vec![self.project.to_string()], ..CommandConsent::default() };
        let capabilities = Capabilities { commands, mem_bytes: memory_gib * GIB, ..Hub::capabilities() };
        self.commit(self.hub.joined(agent, NodeId(1), cores, capabilities));
        agent
    }

    fn job(&mut self, task_count: u64, memory_gib: u64) -> JobId {
        self.submit(fake::task_spec(task_count, |name| (name == "limit").then_some(3600)), memory_gib)
    }

    fn submit(&mut self, spec: Vec<u8>, memory_gib: u64) -> JobId {
        let job = JobSubmitted {
            adapter_version: fake::TASKS.version,
            spec,
            requirements: Requirements { mem_bytes_min: memory_gib * GIB, ..Requirements::default() },
            allow_wait: true,
            ..Hub::submission(self.project, 1)
        };
        let job = JobId::from_event(self.commit(self.hub.api_fact(job)));
        self.hub.run_effect(job).unwrap();
        job
    }

    fn commit(&mut self, fact: impl Into<Fact>) -> EventIndex {
        self.hub.batch(vec![fact.into()]).unwrap()
    }

    /// Ends an agent's first lease after two seconds, and returns its job.
    fn finish(&mut self, agent: AgentId, verdict: TaskVerdict) -> JobId {
        self.hub.advance(2000, |_| ());
        let LeaseId { job, shard, attempt } = self.hub.leases(agent)[0];
        self.commit(self.hub.received(agent, job, attempt, Runs::one(shard), fake::task_result(verdict, 2000)));
        self.commit(self.hub.signed(agent, self.hub.position(agent)));
        job
    }

    fn report(&mut self, agent: AgentId, code: FailureCode) {
        let LeaseId { job, shard, attempt } = self.hub.leases(agent)[0];
        let epoch = self.hub.epoch(agent);
        self.commit(ShardReportedFailed { job, agent, epoch, attempt, shards: Runs::one(shard), code });
    }

    fn leave(&mut self, agent: AgentId) {
        self.commit(AgentLost { agent, epoch: self.hub.epoch(agent), reason: LostReason::Left });
        self.hub.advance(1, |_| ());
    }

    fn jobs_on(&self, agent: AgentId) -> Vec<JobId> {
        self.hub.leases(agent).iter().map(|lease| lease.job).collect()
    }

    /// Lets time pass until an agent has a lease. Returns `false` if the job ends instead.
    fn await_lease(&mut self, agent: AgentId, job: JobId) -> bool {
        for _ in 0..60 {
            match self.hub.leader.jobs[job].ended {
                Some(_) => return false,
                None if self.jobs_on(agent).is_empty() => self.hub.advance(1000, |_| ()),
                None => return true,
            }
        }
        panic!("{job} neither started nor ended");
    }
}

#[test]
fn retries_that_no_agent_can_run_hold_up_nobody() {
    let mut cluster = Cluster::new();
    let fleet = [(); 2].map(|()| cluster.agent(2100, 2100 * 8));
    let stranded = cluster.job(4200, 8);
    fleet.into_iter().for_each(|agent| cluster.leave(agent));
    assert_eq!(cluster.hub.leader.scheduler.work(stranded).unwrap().requeued_count(), 4200);

    let agent = cluster.agent(1, 4);
    let job = cluster.job(1, 1);
    cluster.finish(agent, TaskVerdict::Preempted);
    assert_eq!(cluster.hub.leases(agent), [LeaseId { job, shard: 0, attempt: 2 }]);
}

#[test]
fn retries_and_new_work_share_an_agent() {
    let mut cluster = Cluster::new();
    let lost = cluster.agent(50, 64);
    let retried = cluster.job(50, 1);
    cluster.leave(lost);
    cluster.job(50, 1);
    let agent = cluster.agent(1, 4);
    let retry_count = (0..20).filter(|_| cluster.finish(agent, TaskVerdict::Succeeded) == retried).count();
    assert!((9..=11).contains(&retry_count), "{retry_count} of 20 tasks were retries");
}

#[test]
fn stream_of_new_jobs_starves_neither_retries_nor_the_rest_of_a_job() {
    for memory_gib in [1, 2] {
        let mut cluster = Cluster::new();
        let lost = cluster.agent(3, 8);
        let old = cluster.job(6, memory_gib);
        cluster.leave(lost);
        let agent = cluster.agent(1, 4);
        for _ in 0..40 {
            while cluster.hub.leader.scheduler.all_work().filter(|(_, work)| work.next_shard().is_some()).count() < 4 {
                cluster.job(1, 1);
            }
            cluster.finish(agent, TaskVerdict::Succeeded);
        }
        assert_eq!(cluster.hub.leader.jobs[old].task_counts().succeeded, 6);
    }
}

#[test]
fn small_job_passes_any_number_of_jobs_that_are_too_large() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    (5..300).for_each(|memory_gib| _ = cluster.job(1, memory_gib));
    let small = cluster.job(1, 4);
    assert_eq!(cluster.jobs_on(agent), [small]);
}

#[test]
fn small_tasks_pass_the_large_ones_of_their_job() {
    let mut cluster = Cluster::new();
    let small_agent = cluster.agent(1, 4);
    cluster.submit(fake::task_spec(1_000_000, |name| (name == "mixed").then_some(1)), 1);
    for task in (1..2000).step_by(2) {
        assert_eq!(cluster.hub.leases(small_agent)[0].shard, task);
        cluster.finish(small_agent, TaskVerdict::Succeeded);
    }
    let large_agent = cluster.agent(3, 24);
    assert_eq!(cluster.hub.leases(large_agent).iter().map(|lease| lease.shard).collect::<Vec<_>>(), [0, 2, 4]);
}

#[test]
fn job_that_is_too_large_gives_newcomers_no_advantage() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    cluster.job(1, 64);
    let old = cluster.job(100, 1);
    (0..30).for_each(|_| _ = cluster.finish(agent, TaskVerdict::Succeeded));
    cluster.job(100, 1);
    let old_count = (0..20).filter(|_| cluster.finish(agent, TaskVerdict::Succeeded) == old).count();
    assert!((8..=12).contains(&old_count), "the old job had {old_count} of 20 tasks");
}

#[test]
fn each_agent_is_held_for_the_first_work_that_it_could_run() {
    let mut cluster = Cluster::new();
    // The two agents are in one class, and the smaller has the better rank.
    let medium_agent = cluster.agent(4, 16);
    let large_agent = cluster.agent(4, 24);
    cluster.job(100, 1);
    cluster.job(1, 1000);
    let large = cluster.job(1, 24);
    let medium = cluster.job(1, 16);
    for (agent, job) in [(medium_agent, medium), (large_agent, large)] {
        cluster.finish(large_agent, TaskVerdict::Succeeded);
        let has_started = (0..6).any(|_| {
            cluster.finish(agent, TaskVerdict::Succeeded);
            cluster.jobs_on(agent) == [job]
        });
        assert!(has_started, "{agent} runs {:?} instead of {job}", cluster.jobs_on(agent));
    }
}

#[test]
fn backoff_is_not_given_as_the_reason_while_no_agent_has_room() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    let job = cluster.job(1, 1);
    cluster.report(agent, FailureCode::AgentDiskFull);
    let reason = |hub: &Hub| Explainer(&hub.follower).waiting_reasons().of(job, &hub.follower.jobs[job]);
    assert_eq!(reason(&cluster.hub), Some(Reason::BackingOff));
    cluster.job(1, 1);
    assert_eq!(reason(&cluster.hub), Some(Reason::NoFreeSlot));
}

#[test]
fn agent_is_paid_for_only_so_many_preemptions() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    let job = cluster.job(1, 1);
    let mut charges = Vec::new();
    while charges.len() < 100 && cluster.await_lease(agent, job) {
        cluster.finish(agent, TaskVerdict::Preempted);
        charges.push(cluster.hub.leader.jobs[job].charged);
    }
    assert_eq!(charges.len(), 20 + 5);
    assert_eq!(charges[24], 20 * charges[0]);
}

#[test]
fn task_that_one_agent_keeps_preempting_goes_to_another() {
    let mut cluster = Cluster::new();
    let dishonest = cluster.agent(1, 4);
    let job = cluster.job(1, 1);
    (0..20).for_each(|_| _ = cluster.finish(dishonest, TaskVerdict::Preempted));
    let honest = cluster.agent(1, 4);
    cluster.finish(dishonest, TaskVerdict::Preempted);
    cluster.hub.advance(250, |_| ());
    assert_eq!(cluster.jobs_on(honest), [job]);
}

#[test]
fn hand_backs_are_no_attempts_until_they_reach_their_limit() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    let job = cluster.job(1, 1);
    let mut numbers = Vec::new();
    while numbers.len() < 100 && cluster.await_lease(agent, job) {
        numbers.push(cluster.hub.leader.scheduler.leases().of(agent)[0].number);
        cluster.report(agent, FailureCode::NotStartedInTime);
    }
    assert_eq!(numbers, [&[1; 32][..], &[1, 2, 3, 4, 5]].concat());
}
