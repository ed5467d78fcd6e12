//! Dependencies at a scale that scripts cannot show.

use crate::harness::Hub;
use forge_event::{Dependency, Digest, JobCancelRequested, JobId, JobSubmitted, KeyCreated, KeyId, ProjectId, Scope};
use forge_projections::Rejection;
use forge_projections::jobs::JobState;

fn submit(hub: &mut Hub, project: ProjectId, after: impl Iterator<Item = Vec<JobId>>) -> Result<JobId, Rejection> {
    let dependency = |job| Dependency { job, ..Dependency::default() };
    let fact = |after: Vec<JobId>| {
        let after = after.into_iter().map(dependency).collect();
        hub.api_fact(JobSubmitted { after, ..Hub::submission(project, 1) })
    };
    let facts = after.map(fact).collect();
    hub.batch(facts).map(JobId::from_event)
}

/// Nearly as many dependencies as a user can have.
const CHAIN_LENGTH: u64 = 4000;

/// Submits a job and a chain of jobs after it, and returns the first.
fn chain(hub: &mut Hub, project: ProjectId) -> JobId {
    let root = submit(hub, project, [Vec::new()].into_iter()).expect("the first job is admitted");
    for first in (0..CHAIN_LENGTH).step_by(500) {
        submit(hub, project, (first..first + 500).map(|at| vec![JobId(root.0 + at)])).expect("the chain is admitted");
    }
    root
}

#[test]
fn long_chains_fail_over_several_batches_and_hold_up_no_other_submission() {
    let (mut hub, project, _) = Hub::with_project_and_agent();
    let roots = [hub.project(1, None), hub.project(1, None), project].map(|project| chain(&mut hub, project));
    let root = roots[2];
    let unrelated = submit(&mut hub, project, [Vec::new()].into_iter()).expect("waiting jobs are not unplanned");

    let on_a_thousand = || (0..1000).map(|at| JobId(root.0 + at)).collect::<Vec<_>>();
    let too_many = submit(&mut hub, project, (0..3).map(|_| on_a_thousand()));
    assert!(matches!(too_many, Err(Rejection::TooManyJobs { .. })), "{too_many:?}");

    hub.batch(roots.map(|job| hub.api_fact(JobCancelRequested { job, reason: None })).into()).unwrap();
    let last = JobId(root.0 + CHAIN_LENGTH);
    assert!(hub.leader.world.jobs.unfinished(last).is_some(), "one batch should not fail all chains");
    hub.advance(0, |_| ());
    assert_eq!(hub.follower.jobs[last].state, JobState::Failed);
    assert_eq!(*hub.follower.jobs[last].awaited, [], "a finished job waits for nothing");
    let load = hub.follower.jobs.load(project);
    assert_eq!((load.unfinished_count, load.dependency_count), (1, 0), "only {unrelated} should be left");
}

#[test]
fn one_user_cannot_take_all_dependencies_of_a_project() {
    let (mut hub, project, _) = Hub::with_project_and_agent();
    let root = chain(&mut hub, project);
    let on_a_thousand = || std::iter::once((0..1000).map(|at| JobId(root.0 + at)).collect::<Vec<_>>());
    let over_user_limit = submit(&mut hub, project, on_a_thousand());
    assert!(matches!(over_user_limit, Err(Rejection::TooManyJobs { .. })), "{over_user_limit:?}");

    let key = KeyCreated {
        label: "ann".into(),
        scopes: Scope::ALL.to_vec(),
        project: Some(project),
        digest: Digest::of(b"ann"),
        ..KeyCreated::default()
    };
    hub.key = KeyId::from_event(hub.batch(vec![hub.api_fact(key)]).expect("the key is admitted"));
    submit(&mut hub, project, on_a_thousand()).expect("a colleague still has room");
    let over_project_limit = submit(&mut hub, project, on_a_thousand());
    assert!(matches!(over_project_limit, Err(Rejection::TooManyJobs { .. })), "{over_project_limit:?}");
}
