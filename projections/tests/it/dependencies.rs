//! Dependencies at a scale that scripts cannot show.

use crate::harness::Hub;
use forge_event::*;
use forge_projections::Rejection;
use forge_projections::jobs::JobState;

fn submit(hub: &mut Hub, project: ProjectId, after: impl Iterator<Item = Vec<JobId>>) -> Result<JobId, Rejection> {
    let dependency = |job| Dependency { job, folder: None, has_succeeded: false };
    let fact = |after: Vec<JobId>| {
        let after = after.into_iter().map(dependency).collect();
        hub.api_fact(JobSubmitted { after, ..Hub::submission(project, 1) })
    };
    let facts = after.map(fact).collect();
    hub.batch(facts).map(JobId::from_event)
}

#[test]
fn long_chain_fails_over_several_batches_and_holds_up_no_other_submission() {
    let (mut hub, project, _) = Hub::with_project_and_agent();
    let root = submit(&mut hub, project, [Vec::new()].into_iter()).unwrap();
    for first in [0, 500, 1000] {
        submit(&mut hub, project, (first..first + 500).map(|at| vec![JobId(root.0 + at)])).unwrap();
    }
    let unrelated = submit(&mut hub, project, [Vec::new()].into_iter()).expect("waiting jobs are not unplanned");

    let on_a_thousand = || (0..1000).map(|at| JobId(root.0 + at)).collect::<Vec<_>>();
    let too_many = submit(&mut hub, project, (0..3).map(|_| on_a_thousand()));
    assert!(matches!(too_many, Err(Rejection::TooManyJobs { .. })), "{too_many:?}");

    hub.batch(vec![hub.api_fact(JobCancelRequested { job: root, reason: None })]).unwrap();
    let last = JobId(root.0 + 1500);
    assert!(hub.leader.jobs.open(last).is_some(), "one batch should not fail the whole chain");
    hub.advance(0, |_| ());
    assert_eq!(hub.follower.jobs[last].state, JobState::Failed);
    let load = hub.follower.jobs.load(project);
    assert_eq!((load.open_count, load.dependency_count), (1, 0), "only {unrelated} should be left");
}
