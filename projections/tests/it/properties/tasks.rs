//! Jobs with tasks in random histories, and at scale. The harness checks their rows after every batch.

use super::metering;
use crate::harness::cluster::Cluster;
use crate::harness::{Hub, fake};
use forge_event::{
    AgentId, AgentJoined, AgentLost, AttemptSalvaged, AttemptSaving, BlobRecorded, Capabilities, Dependency, Digest,
    DurationMs, Fact, FailureCode, JobCancelRequested, JobId, JobSubmitted, LeaseId, LostReason, NodeId, Requirements,
    Reuse, Runs, ShardReportedFailed,
};
use forge_projections::adapter::TaskVerdict;

/// Turns a submission into one with tasks, whose options follow from the bits of `options`.
pub fn convert(job: &mut JobSubmitted, shards: u64, options: u8) {
    let bit = |number: u8| options >> number & 1 == 1;
    job.spec = fake::task_spec(shards, |name| match name {
        "limit" => Some(2),
        "retries" if bit(0) => Some(2),
        "max_failures" if bit(1) && bit(2) => Some(2),
        "max_memory_gib" if bit(3) => Some(16),
        "speculate" if bit(4) => Some(1),
        _ => None,
    });
    job.adapter_version = fake::TASKS.version;
    if bit(5) {
        job.verify = None;
    }
    job.requirements = Requirements { memory_bytes: 2 << 30, ..Requirements::default() };
}

/// Returns a task's result, which has any verdict.
pub fn result(byte: u8) -> Vec<u8> {
    let verdicts = [&[TaskVerdict::Succeeded; 2][..], &fake::VERDICTS].concat();
    fake::task_result(verdicts[usize::from(byte / 8) % verdicts.len()], u32::from(byte) * 10)
}

/// Returns the request to retry the failed tasks of a job, if it has any and has settled.
pub fn retry(hub: &Hub, id: JobId) -> Option<Fact> {
    let job = hub.leader.world.jobs.get(id).filter(|job| job.has_tasks() && job.shard_count > 0)?;
    let is_possible = hub.leader.world.jobs.is_settled(id) && job.task_counts().succeeded < job.shard_count;
    let after =
        vec![Dependency { job: id, accepts_failure: true, reuse: Some(Reuse::Succeeded), ..Dependency::default() }];
    if is_possible { Some(hub.api_fact(JobSubmitted { after, ..(*job.submitted).clone() })) } else { None }
}

/// Starts a job of a million tasks, which are retried once, on `agent_count` agents.
fn huge_job(agent_count: usize, cpus: u32) -> (Hub, JobId, Vec<AgentId>) {
    let mut hub = Hub::new();
    let project = hub.project(1, None);
    let provider = hub.provider();
    hub.issue(project, 1_000_000_000_000);
    hub.batch(vec![metering::consent(&hub, project, provider, true)]).unwrap();
    let agents: Vec<AgentId> = (0..agent_count).map(|_| hub.agent(provider)).collect();
    let capabilities = Capabilities { commands: metering::all_projects(), ..Hub::capabilities() };
    hub.batch(agents.iter().map(|agent| hub.joined(*agent, NodeId(1), cpus, capabilities.clone())).collect()).unwrap();
    let spec = fake::task_spec(1_000_000, |name| if matches!(name, "limit" | "retries") { Some(1) } else { None });
    let job = JobSubmitted { adapter_version: fake::TASKS.version, spec, ..Hub::submission(project, 1) };
    let job = JobId::from_event(hub.batch(vec![hub.api_fact(job)]).unwrap());
    hub.run_effect(job).unwrap();
    (hub, job, agents)
}

#[test]
fn state_does_not_grow_as_tasks_finish() {
    let (mut hub, job, agents) = huge_job(1, 8);
    // Every task fails its first attempt, so that each one has a history for a while. With a second agent, that would
    // look like a broken machine.
    let mut size_after = |finished_count: u64| {
        while hub.leader.world.jobs[job].task_counts().succeeded < finished_count {
            hub.now = hub.now.after(DurationMs(3000));
            for &agent in &agents {
                let results = (hub.leader.position(agent) + 1..).zip(hub.leases(agent)).map(|(position, lease)| {
                    let verdict = if lease.attempt == 1 { TaskVerdict::Failed } else { TaskVerdict::Succeeded };
                    let result = fake::task_result(verdict, 900);
                    hub.received_at(position, agent, job, lease.attempt, Runs::one(lease.shard), result)
                });
                hub.batch(results.collect()).unwrap();
                hub.batch(vec![hub.signed(agent, hub.leader.position(agent))]).unwrap();
            }
        }
        postcard::to_vec(&hub.leader.world).expect("the state should serialize").len()
    };
    let early = size_after(200);
    let late = size_after(200 + 1024);
    assert!(late < early + 1000, "the state grew from {early} to {late} bytes over 1,024 tasks");
}

#[test]
fn job_starts_no_new_tasks_while_too_many_are_requeued() {
    let (mut hub, job, agents) = huge_job(1, 4096);
    let agent = agents[0];
    let epoch = hub.epoch(agents[0]);
    // No time passes, so the requeued tasks keep waiting.
    for _ in 0..4 {
        let shards = Runs::ascending(hub.leases(agent).iter().map(|lease| lease.shard));
        assert_eq!(shards.count(), 4096);
        hub.batch(vec![
            ShardReportedFailed {
                job,
                agent,
                epoch,
                attempt: 1,
                shards,
                code: FailureCode::Killed,
                never_started: false,
            }
            .into(),
        ])
        .unwrap();
    }
    assert_eq!(hub.leases(agent), []);

    // New tasks follow as soon as the retries have found agents, but not on the one whose claims are unsettled.
    let capabilities = Capabilities { commands: metering::all_projects(), ..Hub::capabilities() };
    let provider = hub.leader.world.agents[agent].provider;
    let others: Vec<AgentId> = (0..5).map(|_| hub.agent(provider)).collect();
    hub.batch(others.iter().map(|other| hub.joined(*other, NodeId(1), 4096, capabilities.clone())).collect()).unwrap();
    assert_eq!(hub.leader.world.jobs[job].in_flight_count, 0);
    hub.advance(250, |_| ());
    assert_eq!(hub.leader.world.jobs[job].in_flight_count, 4096, "the others wait for these to start");
    hub.start_all_tasks(&others);
    assert_eq!(hub.leader.world.jobs[job].in_flight_count, 5 * 4096);
}

#[test]
fn checkpoint_takes_only_its_own_upload_with_it() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 1);
    let job = cluster.job(2, 1);
    let project = cluster.project;
    let digest = Digest([0; 32]);
    let upload = |cluster: &mut Cluster| {
        let uploader = Some((agent, cluster.hub.leases(agent)[0]));
        cluster.commit(BlobRecorded { project, digest, bytes: 5, job: Some(job), uploader, ..Default::default() })
    };
    let output = upload(&mut cluster);
    cluster.finish(agent, TaskVerdict::Succeeded);
    for upload_count in [2, 1, 0] {
        assert!(cluster.await_lease(agent, job));
        for _ in 0..upload_count {
            upload(&mut cluster);
        }
        cluster.finish(agent, TaskVerdict::Checkpointed(digest));
        assert_eq!(cluster.hub.rows.blobs.len(), 2, "the output and the latest checkpoint");
    }
    assert!(cluster.await_lease(agent, job));
    cluster.finish(agent, TaskVerdict::Succeeded);
    assert!(cluster.hub.rows.blobs.contains(&(job, digest, output)));
    assert_eq!(
        cluster.hub.leader.world.tenants.blobs().usage(project).bytes,
        10,
        "the last checkpoint outlasts its task"
    );
}

#[test]
fn retry_waits_for_a_checkpoint_that_has_been_announced() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 1);
    let job = cluster.job(1, 1);
    cluster.commit(cluster.hub.api_fact(JobCancelRequested { job, reason: None }));
    let after = vec![Dependency { job, accepts_failure: true, resumes: true, ..Dependency::default() }];
    let retry = JobSubmitted { after, ..JobSubmitted::clone(&cluster.hub.leader.world.jobs[job].submitted) };
    let retry = JobId::from_event(cluster.commit(cluster.hub.api_fact(retry)));
    // Whether the retry waits for checkpoints now, after five minutes and after two hours.
    let waits = |hub: &Hub| {
        [0, 300_000, 7_200_000]
            .map(|ms| hub.leader.world.awaited_checkpoints(retry, hub.now.after(DurationMs(ms))).is_some())
    };
    assert_eq!(waits(&cluster.hub), [true, false, false]);
    cluster.commit(AttemptSaving { job, agent, shard: 0, attempt: 1 });
    assert_eq!(waits(&cluster.hub), [true, true, false]);
    cluster.commit(AgentLost { agent, epoch: 1, reason: LostReason::Disconnected });
    assert_eq!(waits(&cluster.hub), [true, false, false]);
    let held = vec![LeaseId { job, shard: 0, attempt: 1 }];
    let joined = forge_memory_hub::facts::joined(agent, 2, 1, Hub::capabilities());
    cluster.commit(AgentJoined { held, ..joined });
    assert_eq!(waits(&cluster.hub), [true, true, false]);
    let result = fake::task_result(TaskVerdict::Checkpointed(Digest([0; 32])), 10);
    cluster.commit(AttemptSalvaged { job, agent, shard: 0, attempt: 1, result });
    assert_eq!(waits(&cluster.hub), [false; 3]);
}
