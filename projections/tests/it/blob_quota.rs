//! Tests that a full blob quota holds work back, and fails none.

use crate::harness::Hub;
use crate::harness::cluster::Cluster;
use forge_event::{BlobDeleted, BlobRecorded, Digest, JobId, Quota, QuotaSet};
use forge_projections::adapter::TaskVerdict;
use forge_projections::explain::{Audience, Explainer, Reason};

const FILLER: Digest = Digest([7; 32]);

/// Returns a cluster for each part of the quota, which one blob of 10 bytes uses up.
fn clusters() -> [Cluster; 2] {
    let of_bytes = Quota { blob_bytes: Some(10), ..Quota::default() };
    let of_count = Quota { blob_count: Some(1), ..Quota::default() };
    [of_bytes, of_count].map(|quota| {
        let mut cluster = Cluster::new();
        cluster.commit(cluster.hub.api_fact(QuotaSet { project: cluster.project, quota, replaces: None }));
        cluster
    })
}

impl Cluster {
    fn fill_quota(&mut self) {
        let blob = BlobRecorded { project: self.project, digest: FILLER, bytes: 10, ..BlobRecorded::default() };
        self.commit(self.hub.api_fact(blob));
    }

    fn free_quota(&mut self) {
        self.commit(self.hub.api_fact(BlobDeleted { project: self.project, digest: FILLER }));
    }
}

#[test]
fn running_and_new_jobs_wait_and_carry_on_by_themselves() {
    for mut cluster in clusters() {
        let agent = cluster.agent(2, 4);
        let running = cluster.job(3, 1);
        cluster.fill_quota();
        let new = cluster.job(1, 1);
        cluster.finish(agent, TaskVerdict::Succeeded);
        cluster.finish(agent, TaskVerdict::Succeeded);
        assert_eq!(cluster.jobs_on(agent), []);
        for job in [running, new] {
            let why = Explainer(&cluster.hub.leader.world).job(job, Audience::Client).unwrap();
            assert_eq!(why.reason, Reason::ProjectLimit);
            assert!(why.headline.contains("blob quota"), "{}", why.headline);
        }
        cluster.free_quota();
        assert_eq!(cluster.jobs_on(agent).len(), 2);
    }
}

#[test]
fn refused_task_runs_again_only_if_the_quota_was_full_during_its_attempt() {
    for mut cluster in clusters() {
        let agent = cluster.agent(1, 4);
        let job = cluster.job(1, 1);
        cluster.fill_quota();
        cluster.finish(agent, TaskVerdict::Refused);
        assert_eq!(cluster.jobs_on(agent), []);
        cluster.free_quota();

        cluster.fill_quota();
        cluster.free_quota();
        cluster.finish(agent, TaskVerdict::Refused);
        assert_eq!(cluster.jobs_on(agent), [job], "the report may arrive after the shortage");

        cluster.finish(agent, TaskVerdict::Refused);
        assert_eq!(cluster.hub.leader.world.jobs[job].task_counts().failed, 1);
    }
}

#[test]
fn built_in_job_waits_only_if_it_was_submitted_during_the_shortage() {
    for mut cluster in clusters() {
        let submit = |cluster: &mut Cluster| {
            let job = JobId::from_event(cluster.commit(cluster.hub.api_fact(Hub::submission(cluster.project, 1))));
            cluster.hub.run_effect(job).unwrap();
            job
        };
        let busy = cluster.agent(1, 4);
        let earlier = submit(&mut cluster);
        cluster.fill_quota();
        let later = submit(&mut cluster);
        cluster.leave(busy);
        let agent = cluster.agent(2, 4);
        assert_eq!(cluster.jobs_on(agent), [earlier]);
        cluster.free_quota();
        assert_eq!(cluster.jobs_on(agent), [earlier, later]);
    }
}
