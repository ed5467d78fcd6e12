//! Tests that the hub's trouble costs a job nothing, that a dead agent's work moves anyway, and how the two clocks
//! differ.

use crate::harness::Hub;
use crate::harness::cluster::Cluster;
use forge_event::{
    AgentId, AgentJoined, AgentLost, AgentStopping, AttemptStatus, AttemptsObserved, BlobRecorded, BlobsClaimed,
    ClockRead, Digest, DurationMs, Fact, JobCancelRequested, JobChange, JobDeleted, JobId, JobLimit, JobSubmitted,
    LeaderResumed, LostReason, NodeId, Phase, ProjectRetentionSet, StorageChanged, StorageFault,
};
use forge_memory_hub::facts::joined;
use forge_projections::Rejection;
use forge_projections::adapter::TaskVerdict;
use forge_projections::explain::{Audience, Explainer, Reason};

const NODE: NodeId = NodeId(1);
const HOUR_S: u64 = 3_600;
const DAY_MS: i64 = 86_400_000;

impl Cluster {
    /// Returns an empty cluster whose date is late enough to be set back by days.
    fn aged() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.hub.advance(10 * DAY_MS as u64, |_| ());
        cluster.commit(ClockRead { node: NODE });
        cluster
    }

    /// Returns a cluster in which each of `N` agents runs one task of a job, and has room for no other.
    fn busy<const N: usize>() -> (Cluster, [AgentId; N], JobId) {
        let mut cluster = Cluster::aged();
        let agents = [(); N].map(|()| cluster.agent(1, 4));
        let job = cluster.job(N as u64, 1);
        (cluster, agents, job)
    }

    fn lose(&mut self, agent: AgentId) {
        self.commit(AgentLost { agent, epoch: self.hub.epoch(agent), reason: LostReason::Disconnected });
    }

    fn rejoin(&mut self, agent: AgentId) {
        self.commit(self.hub.joined(agent, NODE, 1, self.hub.leader.world.agents[agent].capabilities.clone()));
    }

    /// Lets time pass, during which the connected agents have their leases renewed.
    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.hub.advance(1000, |_| ());
            let Hub { leader, now, .. } = &self.hub;
            let renewal = |agent| {
                leader.world.scheduler.renewal((agent, self.hub.epoch(agent)), |_| true, &leader.world.cluster, *now)
            };
            let renewals = Vec::from_iter(leader.world.agents.connected().filter_map(renewal).map(Fact::from));
            if !renewals.is_empty() {
                self.hub.batch_of_admitted(renewals);
            }
        }
    }

    fn failed_attempts(&self, job: JobId) -> u64 {
        self.hub.leader.world.jobs[job].failed_attempt_count
    }

    fn reason(&self, job: JobId) -> Reason {
        Explainer(&self.hub.leader.world).job(job, Audience::Client).unwrap().reason
    }

    /// Returns a job that has just ended, as the fact with which retention would delete it.
    fn finished_job(&mut self) -> Fact {
        let job = self.job(1, 1);
        self.commit(self.hub.api_fact(JobCancelRequested { job, reason: None }));
        JobDeleted { project: self.project, job, ended_at: self.hub.now }.into()
    }
}

#[test]
fn agents_keep_their_work_through_a_day_without_a_network() {
    let (mut cluster, agents, job) = Cluster::busy::<3>();
    for agent in agents {
        cluster.run(2);
        cluster.lose(agent);
    }
    cluster.run(24 * HOUR_S);
    assert_eq!(cluster.reason(job), Reason::WaitingForAgents);
    for agent in agents {
        cluster.rejoin(agent);
        cluster.run(7);
    }
    cluster.run(600);
    assert_eq!(cluster.failed_attempts(job), 0);
    assert_eq!(cluster.reason(job), Reason::Leased);
}

#[test]
fn work_moves_from_agents_that_stay_silent() {
    // Each case gives how many of the three agents are lost, the seconds for which their work must stay with them, and
    // the seconds by which it must have moved. If all three are lost, a new agent connects an hour later.
    for (lost_count, kept_s, moved_s) in [(1, 9, 10), (2, 9, 10), (3, 15, 35)] {
        let (mut cluster, agents, job) = Cluster::busy::<3>();
        agents[..lost_count].iter().for_each(|agent| cluster.lose(*agent));
        if lost_count == 3 {
            cluster.run(HOUR_S);
            cluster.agent(1, 4);
        }
        cluster.run(kept_s);
        assert_eq!(cluster.failed_attempts(job), 0, "with {lost_count} lost");
        cluster.run(moved_s - kept_s);
        assert_eq!(cluster.failed_attempts(job), lost_count as u64);
    }
}

#[test]
fn agents_have_time_to_return_while_the_hub_admits_others_or_has_no_leader() {
    let (mut cluster, agents, job) = Cluster::busy::<7>();
    agents.into_iter().for_each(|agent| cluster.lose(agent));
    for agent in &agents[1..] {
        cluster.rejoin(*agent);
        cluster.hub.now.0 += 45_000;
        cluster.commit(LeaderResumed { node: NODE });
        cluster.run(14);
    }
    assert_eq!(cluster.failed_attempts(job), 0);
    // An agent that has returned once cannot prolong the pause.
    for _ in 0..5 {
        cluster.lose(agents[1]);
        cluster.rejoin(agents[1]);
        cluster.run(5);
    }
    assert_eq!(cluster.failed_attempts(job), 1);
}

#[test]
fn task_fails_if_its_machines_keep_vanishing_but_not_if_they_return_or_give_notice() {
    for (is_announced, returns, fails) in [(false, false, true), (false, true, false), (true, false, false)] {
        let mut cluster = Cluster::aged();
        // This agent is too small for the task, and keeps the leases from pausing.
        cluster.agent(1, 1);
        let mut agent = cluster.agent(1, 4);
        let job = cluster.job(1, 2);
        for _ in 0..10 {
            let held = cluster.hub.leases(agent);
            assert_eq!(held.len(), 1);
            if is_announced {
                cluster.commit(AgentStopping { agent, epoch: 1 });
            }
            cluster.lose(agent);
            cluster.run(10);
            let successor = cluster.agent(1, 4);
            if returns {
                let capabilities = cluster.hub.leader.world.agents[agent].capabilities.clone();
                cluster.commit(AgentJoined { node: NODE, held, ..joined(agent, 2, 1, capabilities) });
                cluster.leave(agent);
            }
            agent = successor;
        }
        let has_failed = cluster.hub.leader.world.jobs[job].ended.is_some();
        assert_eq!(has_failed, fails, "announced: {is_announced}, returns: {returns}");
    }
}

#[test]
fn dead_agent_loses_its_work_under_a_leader_that_keeps_stalling() {
    let (mut cluster, [dead, healthy @ ..], job) = Cluster::busy::<3>();
    cluster.lose(dead);
    for _ in 0..30 {
        cluster.hub.now.0 += 45_000;
        cluster.commit(LeaderResumed { node: NODE });
        healthy.into_iter().for_each(|agent| cluster.lose(agent));
        cluster.run(1);
        healthy.into_iter().for_each(|agent| cluster.rejoin(agent));
        cluster.run(2);
        cluster.commit(ClockRead { node: NODE });
    }
    assert_eq!(cluster.jobs_on(dead), []);
    assert_eq!(cluster.failed_attempts(job), 1);
}

#[test]
fn storage_fault_uses_up_no_allowance() {
    for fault in StorageFault::ALL {
        let (mut cluster, [_, _, dead], job) = Cluster::busy::<3>();
        cluster.run(HOUR_S + 595);
        cluster.commit(StorageChanged { fault: Some(fault) });
        cluster.lose(dead);
        cluster.run(5 * HOUR_S);
        assert_eq!(cluster.reason(job), Reason::WaitingForStorage);
        cluster.commit(StorageChanged { fault: None });
        cluster.run(60);
        assert_eq!(cluster.failed_attempts(job), 1, "only the dead agent's attempt ends");
        cluster.run(HOUR_S);
        assert_eq!(cluster.failed_attempts(job), 3, "the allowance applies again");
    }
}

#[test]
fn transfer_lasts_as_long_as_it_makes_progress() {
    for (bytes_per_report, failed_attempts) in [(1_000, 0), (0, 1)] {
        let (mut cluster, [agent], job) = Cluster::busy();
        let lease = cluster.hub.leases(agent)[0];
        for report in 1..=120 {
            let transferred_bytes = report * bytes_per_report;
            let status = AttemptStatus {
                lease,
                phase: Phase::Fetching,
                ran: DurationMs(0),
                batch_size: None,
                transferred_bytes,
            };
            cluster.hub.batch_of_admitted(vec![AttemptsObserved { agent, epoch: 1, attempts: vec![status] }.into()]);
            cluster.run(60);
        }
        assert_eq!(cluster.failed_attempts(job), failed_attempts);
    }
}

/// A long task's lease terms last half an hour, so at some of these minutes the old time limit has already shortened
/// the current term.
#[test]
fn lease_lasts_as_long_as_a_raised_time_limit() {
    for minute in [1, 50, 59, 69] {
        let (mut cluster, [_], job) = Cluster::busy();
        cluster.run(minute * 60);
        let changes = vec![JobChange::TimeLimit(DurationMs(2 * HOUR_S * 1000))];
        cluster.commit(cluster.hub.changed(job, changes, None));
        cluster.run(2 * HOUR_S - minute * 60);
        assert_eq!(cluster.failed_attempts(job), 0, "raised in minute {minute}");
        cluster.run(601);
        assert_eq!(cluster.failed_attempts(job), 1, "an attempt that overruns the new limit still expires");
    }
}

#[test]
fn full_disk_finishes_and_deletes_work_but_starts_none() {
    let (mut cluster, [agent], _) = Cluster::busy();
    let queued = cluster.job(1, 1);
    let finished = cluster.finished_job();
    cluster.commit(StorageChanged { fault: Some(StorageFault::LogFull) });
    let submission = cluster.hub.api_fact(Hub::submission(cluster.project, 1));
    assert_eq!(cluster.hub.batch(vec![submission]), Err(Rejection::DiskFull));
    cluster.finish(agent, TaskVerdict::Succeeded);
    cluster.commit(cluster.hub.api_fact(finished.event));
    cluster.run(60);
    assert_eq!(cluster.jobs_on(agent), []);
    cluster.commit(StorageChanged { fault: None });
    assert_eq!(cluster.jobs_on(agent), [queued]);
}

#[test]
fn leases_and_deadlines_run_on_elapsed_time() {
    for jump_ms in [3 * DAY_MS, -3 * DAY_MS] {
        let (mut cluster, [_, _, dead], job) = Cluster::busy::<3>();
        let changes = vec![JobChange::Limit(JobLimit::Deadline, Some(600_000))];
        cluster.commit(cluster.hub.changed(job, changes, None));
        cluster.lose(dead);
        cluster.hub.jump(jump_ms);
        cluster.run(9);
        assert_eq!(cluster.failed_attempts(job), 0);
        cluster.run(590);
        assert_eq!((cluster.failed_attempts(job), cluster.hub.leader.world.jobs[job].ended_at), (1, None));
        cluster.run(1);
        assert_eq!(cluster.hub.leader.world.jobs[job].ended_at, Some(cluster.hub.now));
    }
}

#[test]
fn retention_follows_a_new_date_only_once_it_has_held() {
    for was_behind in [false, true] {
        let mut cluster = Cluster::aged();
        let period = Some(DurationMs(2 * DAY_MS as u64));
        cluster.commit(cluster.hub.api_fact(ProjectRetentionSet { project: cluster.project, period }));
        if was_behind {
            cluster.hub.jump(-3 * DAY_MS);
        }
        let expiry = cluster.finished_job();
        for (jump_ms, held_s) in [(3 * DAY_MS, HOUR_S - 1), (-3 * DAY_MS, 2 * HOUR_S), (3 * DAY_MS, HOUR_S - 1)] {
            cluster.hub.jump(jump_ms);
            cluster.run(held_s);
            assert!(cluster.hub.batch(vec![expiry.clone()]).is_err(), "deleted after a jump of {jump_ms} ms");
        }
        cluster.run(1);
        cluster.commit(expiry);
    }
}

#[test]
fn claimed_input_outlives_the_other_job_that_holds_it() {
    let mut cluster = Cluster::aged();
    let project = cluster.project;
    let digest = Digest::of(b"input");
    let upload = BlobRecorded { project, digest, bytes: 5, is_implicit: true, ..BlobRecorded::default() };
    cluster.commit(cluster.hub.api_fact(upload));
    cluster.commit(cluster.hub.api_fact(BlobsClaimed { project, digests: vec![digest] }));
    for bytes_left in [5, 0] {
        let spec = format!(r#"{{"shards":1,"input":"{digest}"}}"#).into_bytes();
        let submission = JobSubmitted { spec, inputs: vec![digest], allow_wait: true, ..Hub::submission(project, 1) };
        let job = JobId::from_event(cluster.commit(cluster.hub.api_fact(submission)));
        cluster.commit(cluster.hub.api_fact(JobCancelRequested { job, reason: None }));
        cluster.commit(cluster.hub.api_fact(JobDeleted { project, job, ended_at: cluster.hub.now }));
        assert_eq!(cluster.hub.leader.world.tenants.blobs().usage(project).bytes, bytes_left);
    }
}
