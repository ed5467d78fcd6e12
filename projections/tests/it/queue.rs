//! Tests that nothing in the queue starves, and that no way of ending an attempt can be repeated for ever.

use crate::harness::cluster::Cluster;
use crate::harness::{Hub, fake};
use forge_event::{FailureCode, LeaseId};
use forge_projections::adapter::TaskVerdict;
use forge_projections::explain::{Audience, Explainer, Reason};

#[test]
fn retries_that_no_agent_can_run_hold_up_nobody() {
    let mut cluster = Cluster::new();
    let fleet = [(); 2].map(|()| cluster.agent(2100, 2100 * 8));
    let stranded = cluster.job(4200, 8);
    cluster.hub.start_all_tasks(&fleet);
    fleet.into_iter().for_each(|agent| cluster.leave(agent));
    assert_eq!(cluster.hub.leader.world.scheduler.work(stranded).unwrap().requeued_count(), 4200);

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
    let finished = (0..20).map(|_| cluster.finish(agent, TaskVerdict::Succeeded));
    let retry_count = finished.filter(|job| *job == retried).count();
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
            while cluster.hub.leader.world.scheduler.all_work().filter(|(_, work)| work.next_shard().is_some()).count()
                < 4
            {
                cluster.job(1, 1);
            }
            cluster.finish(agent, TaskVerdict::Succeeded);
        }
        assert_eq!(cluster.hub.leader.world.jobs[old].task_counts().succeeded, 6);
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
    cluster.submit(fake::task_spec(1_000_000, |name| if name == "mixed" { Some(1) } else { None }), 1);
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
    for _ in 0..30 {
        cluster.finish(agent, TaskVerdict::Succeeded);
    }
    cluster.job(100, 1);
    let finished = (0..20).map(|_| cluster.finish(agent, TaskVerdict::Succeeded));
    let old_count = finished.filter(|job| *job == old).count();
    assert!((8..=12).contains(&old_count), "the old job had {old_count} of 20 tasks");
}

#[test]
fn each_agent_is_held_for_the_first_work_that_it_could_run() {
    let mut cluster = Cluster::new();
    // Agents with 16 and 24 GiB fall into the same scheduling class, because classes round memory down to a power of
    // two. Within the class, the smaller agent is considered first.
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
    cluster.report(agent, FailureCode::AgentDisk);
    let reason = |hub: &Hub| Explainer(&hub.follower).job(job, Audience::Client).map(|why| why.reason);
    assert_eq!(reason(&cluster.hub), Some(Reason::BackingOff));
    cluster.job(1, 1);
    assert_eq!(reason(&cluster.hub), Some(Reason::NoFreeCpu));
}

#[test]
fn agent_is_paid_for_only_so_many_preemptions() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(1, 4);
    let job = cluster.job(1, 1);
    let mut charges = Vec::new();
    while charges.len() < 100 && cluster.await_lease(agent, job) {
        cluster.finish(agent, TaskVerdict::Preempted);
        charges.push(cluster.hub.leader.world.jobs[job].charged);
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
        numbers.push(cluster.hub.leader.world.scheduler.leases().of(agent)[0].number);
        cluster.report(agent, FailureCode::NotStartedInTime);
    }
    assert_eq!(numbers, [&[1; 32][..], &[1, 2, 3, 4, 5]].concat());
}

#[test]
fn every_shortage_holds_tasks_back_until_it_lapses() {
    use FailureCode::*;
    for code in [AgentDiskFull, AgentOutOfFiles, AgentOutOfMemory, AgentOutOfProcesses] {
        let mut cluster = Cluster::new();
        let agent = cluster.agent(4, 16);
        let job = cluster.job(8, 1);
        cluster.report(agent, code);
        assert_eq!(cluster.jobs_on(agent).len(), 3, "{code}");
        let why = Explainer(&cluster.hub.follower).job(job, Audience::Client).unwrap();
        assert_eq!(why.reason, Reason::AgentShortage);
        assert!(why.headline.contains(code.shortage().unwrap()), "{}", why.headline);

        cluster.finish(agent, TaskVerdict::Succeeded);
        assert_eq!(cluster.jobs_on(agent).len(), 3, "{code}");
        cluster.hub.advance(5_000, |_| ());
        assert_eq!(cluster.jobs_on(agent).len(), 4, "{code}");
        let grants = cluster.hub.leader.world.scheduler.leases().of(agent);
        assert!(grants.iter().all(|grant| grant.number == 1), "an attempt was used: {grants:?}");
    }
}

#[test]
fn agent_that_always_claims_a_shortage_is_set_aside() {
    let mut cluster = Cluster::new();
    let sound = cluster.agent(1, 4);
    let dishonest = cluster.agent(8, 32);
    let job = cluster.job(12, 1);
    for _ in 0..60 {
        if !cluster.jobs_on(dishonest).is_empty() {
            cluster.report(dishonest, FailureCode::AgentOutOfFiles);
        }
    }
    while cluster.await_lease(sound, job) {
        cluster.finish(sound, TaskVerdict::Succeeded);
        if cluster.hub.leader.world.jobs[job].task_counts().succeeded == 12 {
            let excluded = cluster.hub.leader.world.jobs[job].excluded_agents();
            assert_eq!(Vec::from_iter(excluded.iter().map(|excluded| excluded.agent)), [dishonest]);
            return;
        }
    }
    panic!("{job} has failed");
}

#[test]
fn project_that_fills_the_window_of_starts_cannot_stop_another() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(64, 64);
    // These tasks never report that they have started, and small jobs may fill twice the window.
    (0..40).for_each(|_| _ = cluster.job(1, 1));
    assert_eq!(cluster.jobs_on(agent).len() as u64, 2 * cluster.hub.leader.world.scheduler.start_window());

    cluster.project = cluster.hub.project(1, None);
    let Cluster { project, provider, .. } = cluster;
    cluster.hub.issue(project, 1_000_000_000);
    cluster.commit(cluster.hub.api_fact(forge_event::ProjectConsentSet { project, provider, is_allowed: true }));
    let other_agent = cluster.agent(64, 64);
    let job = cluster.job(10, 1);
    assert_eq!(cluster.jobs_on(other_agent), [job], "a project gets its first task, and only that");
}
