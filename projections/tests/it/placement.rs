//! Which agent gets a shard. In each test, two agents differ in one thing only; without it, the first one would get the shard.

use crate::rig::Hub;
use crate::rig::fake;
use forge_event::*;
use forge_projections::explain::Explainer;

struct Scene {
    hub: Hub,
    project: ProjectId,
    agents: Vec<AgentId>,
}

fn in_region(region: &str) -> Capabilities {
    Capabilities { region: region.into(), ..Hub::capabilities() }
}

impl Scene {
    /// Agents with these capabilities and two slots each.
    fn new(capabilities: &[Capabilities]) -> Scene {
        let mut hub = Hub::new();
        let project = hub.project(1, None);
        hub.issue(project, 50_000_000);
        let provider = hub.provider();
        let agents: Vec<AgentId> = capabilities.iter().map(|_| hub.agent(provider)).collect();
        for (agent, capabilities) in agents.iter().zip(capabilities) {
            let joined = hub.joined(*agent, NodeId(1), 2, capabilities.clone());
            hub.batch(vec![joined]).unwrap();
        }
        Scene { hub, project, agents }
    }

    fn submit(&mut self, submitted: JobSubmitted) -> JobId {
        let fact = self.hub.asked(submitted);
        let job = JobId::from_event(self.hub.batch(vec![fact]).unwrap());
        self.hub.run_effect(job).unwrap();
        job
    }

    /// The places in `agents` of those that hold shards of a job.
    fn holders(&self, job: JobId) -> Vec<usize> {
        let holds = |agent: &AgentId| self.hub.leases(*agent).iter().any(|lease| lease.job == job);
        (0..self.agents.len()).filter(|place| holds(&self.agents[*place])).collect()
    }

    fn holders_of_new_job(&mut self) -> Vec<usize> {
        let job = self.submit(Hub::submission(self.project, 1));
        self.holders(job)
    }

    fn observe(&mut self, place: usize, latency_us: u32, load_permille: u16) {
        let seen = Observation { agent: self.agents[place], latency_us, load_permille };
        self.hub.batch(vec![AgentsObserved { node: NodeId(1), agents: vec![seen] }.into()]).unwrap();
    }

    fn deliver(&mut self, place: usize, job: JobId) {
        let agent = self.agents[place];
        let shards = self.hub.leases(agent).iter().filter(|lease| lease.job == job).map(|lease| lease.shard).collect();
        let fact = self.hub.received(agent, job, 1, Runs::unsorted(shards), fake::good(1));
        self.hub.batch(vec![fact]).unwrap();
    }
}

/// Agents of one class are ranked, those of different classes are compared: both must prefer the same.
fn of_one_class_and_of_two(prefers_second: impl Fn(&mut Scene)) {
    for region in ["eu", "us"] {
        let mut scene = Scene::new(&[in_region("eu"), in_region(region)]);
        assert_eq!(scene.holders_of_new_job(), [0], "without a difference, the first agent gets it");
        scene = Scene::new(&[in_region("eu"), in_region(region)]);
        prefers_second(&mut scene);
        assert_eq!(scene.holders_of_new_job(), [1], "the other agent is in {region}");
    }
}

#[test]
fn a_near_agent_is_preferred() {
    of_one_class_and_of_two(|scene| scene.observe(0, 80_000, 0));
}

#[test]
fn an_agent_that_does_nothing_else_is_preferred() {
    of_one_class_and_of_two(|scene| scene.observe(0, 0, 900));
}

#[test]
fn an_agent_without_other_shards_is_preferred() {
    of_one_class_and_of_two(|scene| {
        let job = scene.submit(Hub::submission(scene.project, 1));
        assert_eq!(scene.holders(job), [0]);
    });
}

#[test]
fn a_reliable_agent_is_preferred() {
    of_one_class_and_of_two(|scene| {
        let job = scene.submit(Hub::submission(scene.project, 1));
        let (agent, shards) = (scene.agents[0], Runs::one(0));
        let cancel = scene.hub.asked(JobCancelRequested { job, reason: None });
        let failed = ShardReportedFailed { job, agent, epoch: 1, attempt: 1, shards, code: "crashed".into() };
        scene.hub.batch(vec![failed.into(), cancel]).unwrap();
    });
}

#[test]
fn a_class_that_is_fast_at_this_kind_is_preferred() {
    let slow = Capabilities { cpu_class: "sse2".into(), ..Hub::capabilities() };
    let mut scene = Scene::new(&[slow, Hub::capabilities()]);
    let job = scene.submit(Hub::submission(scene.project, 2));
    assert_eq!(scene.holders(job), [0, 1]);
    scene.hub.now = scene.hub.now.after(DurationMs(1_000));
    scene.deliver(1, job);
    scene.hub.now = scene.hub.now.after(DurationMs(3_000));
    scene.deliver(0, job);
    assert_eq!(scene.holders_of_new_job(), [1]);
}

#[test]
fn an_agent_that_has_the_input_is_preferred() {
    let mut scene = Scene::new(&[in_region("eu"), in_region("eu")]);
    let (project, digest) = (scene.project, Digest::of(b"video"));
    let recorded = scene.hub.asked(BlobRecorded { project, digest, bytes: 5 << 30, job: None });
    scene.hub.batch(vec![recorded]).unwrap();
    let spec = format!("{{\"shards\":1,\"input\":\"{digest}\"}}").into_bytes();
    let reads_it = || JobSubmitted { spec: spec.clone(), inputs: vec![digest], ..Hub::submission(project, 1) };
    // The first agent is busy at first.
    let other = scene.submit(Hub::submission(project, 1));
    let job = scene.submit(reads_it());
    assert_eq!((scene.holders(other), scene.holders(job)), (vec![0], vec![1]));
    scene.deliver(0, other);
    let next = scene.submit(reads_it());
    assert_eq!(scene.holders(next), [1], "waiting for its other shard is shorter than the download");
}

#[test]
fn a_job_spreads_over_regions() {
    let mut scene = Scene::new(&["eu", "eu", "us"].map(in_region));
    let job = scene.submit(Hub::submission(scene.project, 2));
    assert_eq!(scene.holders(job), [0, 2]);
}

#[test]
fn gpus_are_counted() {
    let mut scene = Scene::new(&[Capabilities { gpu: Some("a100:3:80GiB".into()), ..Hub::capabilities() }]);
    let needing = |gpu: &str| Requirements { gpu: Some(gpu.into()), ..Requirements::default() };
    let submission = |gpu| JobSubmitted { requirements: needing(gpu), ..Hub::submission(scene.project, 2) };
    let (pairs, plain) = (submission("any:2:40GiB"), Hub::submission(scene.project, 2));
    let too_many = JobSubmitted { allow_wait: true, ..submission("a100:4") };
    let count = |scene: &Scene, job| {
        scene.hub.leases(scene.agents[0]).iter().filter(|lease: &&LeaseId| lease.job == job).count()
    };
    let job = scene.submit(pairs);
    assert_eq!(count(&scene, job), 1, "three GPUs are enough for one shard at a time that needs two");
    let other = scene.submit(plain);
    assert_eq!(count(&scene, other), 2, "shards without GPUs use the other slots");
    let never = scene.submit(too_many);
    scene.deliver(0, job);
    assert_eq!((count(&scene, job), count(&scene, never)), (1, 0), "the next shard follows");
    let why = Explainer(&scene.hub.leader).job(never, false).unwrap();
    assert_eq!(why.headline, "No connected agent matches gpu=a100:4");
}

#[test]
fn requirements_and_capabilities_that_nobody_has_any_longer_are_forgotten() {
    let mut scene = Scene::new(&[in_region("eu")]);
    for number in 0..20 {
        let requirements = Requirements { mem_bytes_min: 1024 + number, ..Requirements::default() };
        let job = scene.submit(JobSubmitted { requirements, ..Hub::submission(scene.project, 1) });
        let cancelled = scene.hub.asked(JobCancelRequested { job, reason: None });
        let capabilities = Capabilities { software: vec![format!("tool-{number}")], ..Hub::capabilities() };
        let joined = scene.hub.joined(scene.agents[0], NodeId(1), 2, capabilities);
        scene.hub.batch(vec![cancelled, joined]).unwrap();
    }
    let scheduler = &scene.hub.leader.scheduler;
    assert!(scheduler.shape_count() <= 2 && scheduler.workers().classes().count() <= 2, "{scheduler:?}");
}
