//! An open job with more additions than the state can hold at once.

use crate::harness::{Hub, fake};
use forge_event::{Fact, JobId, JobSubmitted, Runs, TasksAdded, TasksCancelRequested};
use forge_projections::Rejection;

fn addition(hub: &Hub, job: JobId, first: u32) -> Fact {
    hub.api_fact(TasksAdded { job, first, count: 1, spec_patch: b"{}".into(), inputs: Vec::new(), plan_body: vec![7] })
}

#[test]
fn only_unfinished_additions_are_limited_and_take_space() {
    let mut hub = Hub::new();
    let project = hub.project(1, None);
    hub.issue(project, 1_000_000_000_000);
    let job = JobSubmitted {
        adapter_version: fake::TASKS.version,
        spec: fake::task_spec(1, |_| None),
        is_open: true,
        allow_wait: true,
        ..Hub::submission(project, 1)
    };
    let job = JobId::from_event(hub.batch(vec![hub.api_fact(job)]).unwrap());
    hub.run_effect(job).unwrap();
    let size = |hub: &Hub| postcard::to_vec(&hub.leader.world).expect("the state should serialize").len();
    let before = size(&hub);

    for start in (1..=4096).step_by(512) {
        hub.batch((start..start + 512).map(|first| addition(&hub, job, first)).collect()).unwrap();
    }
    assert_eq!(hub.batch(vec![addition(&hub, job, 4096)]), Err(Rejection::NotNextTask { first: 4096, next: 4097 }));
    let excess = hub.batch(vec![addition(&hub, job, 4097)]);
    assert!(matches!(excess, Err(Rejection::TooManyJobs { .. })), "{excess:?}");

    // One addition that stays unfinished does not keep the later ones in the state.
    hub.batch(vec![hub.api_fact(TasksCancelRequested { job, tasks: Runs::span(2, 4096) })]).unwrap();
    hub.batch(vec![addition(&hub, job, 4097)]).unwrap();
    assert_eq!(Vec::from_iter(hub.leader.world.jobs[job].stages.iter().map(|stage| stage.shards.first)), [0, 1, 4097]);
    let after = size(&hub);
    assert!(after < before + 1000, "the state grew from {before} to {after} bytes");
}
