//! Tests for shard placement.
//!
//! In each preference test, two agents differ in exactly one respect. Otherwise the first agent would get the shard.

use crate::harness::Hub;
use crate::harness::cluster::{Cluster, GIB};
use crate::harness::fake;
use forge_event::{
    AgentEnrolled, AgentId, AgentLink, AgentsObserved, BlobRecorded, Capabilities, Digest, DurationMs,
    EnrolmentCreated, EventIndex, Fact, FailureCode, JobCancelRequested, JobId, JobLimit, JobSubmitted, KeyCreated,
    KeyId, LeaseId, LeasesRenewed, Limits, NodeId, Observation, ProjectId, Requirements, Runs, Scope,
    ShardReportedFailed,
};
use forge_projections::adapter::TaskVerdict;
use forge_projections::explain::{Audience, Explainer};

struct Fixture {
    hub: Hub,
    project: ProjectId,
    agents: Vec<AgentId>,
}

fn in_region(region: &str) -> Capabilities {
    Capabilities { region: region.into(), ..Hub::capabilities() }
}

impl Fixture {
    /// Connects one two-CPU agent for each entry in `capabilities`.
    fn new(capabilities: &[Capabilities]) -> Fixture {
        let mut hub = Hub::new();
        let project = hub.project(1, None);
        hub.issue(project, 50_000_000);
        let provider = hub.provider();
        let consent = hub.api_fact(forge_event::ProjectConsentSet { project, provider, is_allowed: true });
        hub.batch(vec![consent]).unwrap();
        let agents: Vec<AgentId> = capabilities.iter().map(|_| hub.agent(provider)).collect();
        for (agent, capabilities) in agents.iter().zip(capabilities) {
            let joined = hub.joined(*agent, NodeId(1), 2, capabilities.clone());
            hub.batch(vec![joined]).unwrap();
        }
        Fixture { hub, project, agents }
    }

    fn submit(&mut self, submitted: JobSubmitted) -> JobId {
        let fact = self.hub.api_fact(submitted);
        let job = JobId::from_event(self.hub.batch(vec![fact]).unwrap());
        self.hub.run_effect(job).unwrap();
        job
    }

    /// Returns the indices of the agents that hold a lease for `job`.
    fn holders(&self, job: JobId) -> Vec<usize> {
        let holds = |agent: &AgentId| self.hub.leases(*agent).iter().any(|lease| lease.job == job);
        (0..self.agents.len()).filter(|index| holds(&self.agents[*index])).collect()
    }

    fn holders_of_new_job(&mut self) -> Vec<usize> {
        let job = self.submit(Hub::submission(self.project, 1));
        self.holders(job)
    }

    fn observe(&mut self, index: usize, latency_us: u32, load_permille: u16) {
        let seen = Observation {
            agent: self.agents[index],
            link: AgentLink { latency_us, ..AgentLink::default() },
            load_permille,
        };
        self.hub.batch(vec![AgentsObserved { node: NodeId(1), agents: vec![seen] }.into()]).unwrap();
    }

    fn deliver(&mut self, index: usize, job: JobId) {
        let agent = self.agents[index];
        let shards = self.hub.leases(agent).iter().filter(|lease| lease.job == job).map(|lease| lease.shard).collect();
        let fact = self.hub.received(agent, job, 1, Runs::unsorted(shards), fake::good(1));
        self.hub.batch(vec![fact]).unwrap();
    }
}

/// Asserts that `prefer_second` sends the next shard to the second agent, both within one class (where agents are
/// ranked) and across two classes (where they are compared).
fn assert_second_is_preferred(prefer_second: impl Fn(&mut Fixture)) {
    for region in ["eu", "us"] {
        let mut fixture = Fixture::new(&[in_region("eu"), in_region(region)]);
        assert_eq!(fixture.holders_of_new_job(), [0], "a tie should go to the first agent");
        fixture = Fixture::new(&[in_region("eu"), in_region(region)]);
        prefer_second(&mut fixture);
        assert_eq!(fixture.holders_of_new_job(), [1], "second agent in region {region}");
    }
}

#[test]
fn low_latency_agent_is_preferred() {
    assert_second_is_preferred(|fixture| fixture.observe(0, 80_000, 0));
}

#[test]
fn lightly_loaded_agent_is_preferred() {
    assert_second_is_preferred(|fixture| fixture.observe(0, 0, 900));
}

#[test]
fn agent_without_leases_is_preferred() {
    assert_second_is_preferred(|fixture| {
        let job = fixture.submit(Hub::submission(fixture.project, 1));
        assert_eq!(fixture.holders(job), [0]);
    });
}

#[test]
fn reliable_agent_is_preferred() {
    assert_second_is_preferred(|fixture| {
        let job = fixture.submit(Hub::submission(fixture.project, 1));
        let agent = fixture.agents[0];
        let shards = Runs::one(0);
        let cancel = fixture.hub.api_fact(JobCancelRequested { job, reason: None });
        let failed = ShardReportedFailed {
            job,
            agent,
            epoch: 1,
            attempt: 1,
            shards,
            code: FailureCode::Crashed,
            never_started: false,
        };
        fixture.hub.batch(vec![failed.into(), cancel]).unwrap();
    });
}

#[test]
fn fastest_class_for_the_kind_is_preferred() {
    let slow = Capabilities { cpu_class: "sse2".into(), ..Hub::capabilities() };
    let mut fixture = Fixture::new(&[slow, Hub::capabilities()]);
    let job = fixture.submit(Hub::submission(fixture.project, 2));
    assert_eq!(fixture.holders(job), [0, 1]);
    fixture.hub.now = fixture.hub.now.after(DurationMs(1_000));
    fixture.deliver(1, job);
    fixture.hub.now = fixture.hub.now.after(DurationMs(3_000));
    fixture.deliver(0, job);
    assert_eq!(fixture.holders_of_new_job(), [1]);
}

#[test]
fn agent_with_cached_input_is_preferred() {
    let mut fixture = Fixture::new(&[in_region("eu"), in_region("eu")]);
    let project = fixture.project;
    let digest = Digest::of(b"video");
    let recorded = fixture.hub.api_fact(BlobRecorded { project, digest, bytes: 5 << 30, ..BlobRecorded::default() });
    fixture.hub.batch(vec![recorded]).unwrap();
    let spec = format!("{{\"shards\":1,\"input\":\"{digest}\"}}").into_bytes();
    let with_input = || JobSubmitted { spec: spec.clone(), inputs: vec![digest], ..Hub::submission(project, 1) };
    // Keep the first agent busy so that the second one downloads the input.
    let other = fixture.submit(Hub::submission(project, 1));
    let job = fixture.submit(with_input());
    assert_eq!((fixture.holders(other), fixture.holders(job)), (vec![0], vec![1]));
    fixture.deliver(0, other);
    let next = fixture.submit(with_input());
    assert_eq!(fixture.holders(next), [1], "queueing should be faster than downloading the input");
}

#[test]
fn job_is_spread_across_regions() {
    let mut fixture = Fixture::new(&["eu", "eu", "us"].map(in_region));
    let job = fixture.submit(Hub::submission(fixture.project, 2));
    assert_eq!(fixture.holders(job), [0, 2]);
}

#[test]
fn gpu_count_limits_concurrent_shards() {
    let mut fixture = Fixture::new(&[Capabilities { gpu: Some("a100:3:80GiB".into()), ..Hub::capabilities() }]);
    let needing = |gpu: &str| Requirements { gpu: Some(gpu.into()), ..Requirements::default() };
    let submission = |gpu| JobSubmitted { requirements: needing(gpu), ..Hub::submission(fixture.project, 2) };
    let pairs = submission("any:2:40GiB");
    let plain = Hub::submission(fixture.project, 2);
    let too_many = JobSubmitted { allow_wait: true, ..submission("a100:4") };
    let count = |fixture: &Fixture, job| {
        fixture.hub.leases(fixture.agents[0]).iter().filter(|lease: &&LeaseId| lease.job == job).count()
    };
    let job = fixture.submit(pairs);
    assert_eq!(count(&fixture, job), 1, "three GPUs should fit only one two-GPU shard");
    let other = fixture.submit(plain);
    assert_eq!(count(&fixture, other), 2, "CPU-only shards should use the remaining CPUs");
    let never = fixture.submit(too_many);
    fixture.deliver(0, job);
    assert_eq!((count(&fixture, job), count(&fixture, never)), (1, 0), "the freed GPUs should go to the next shard");
    let why = Explainer(&fixture.hub.leader.world).job(never, Audience::Client).unwrap();
    assert_eq!(why.headline, "No connected agent matches gpu=a100:4 (available: a100:3:80GiB)");
}

fn with_gpus(offer: &str) -> Capabilities {
    Capabilities { gpu: Some(offer.into()), ..Hub::capabilities() }
}

fn needing_gpus(project: ProjectId, gpu: &str) -> JobSubmitted {
    let requirements = Requirements { gpu: Some(gpu.into()), ..Requirements::default() };
    JobSubmitted { requirements, ..Hub::submission(project, 1) }
}

#[test]
fn short_model_name_matches_and_a_rejection_lists_the_known_models() {
    let mut fixture = Fixture::new(&[with_gpus("tesla-t4"), with_gpus("a100-sxm4-80gb:4:80GiB")]);
    let job = fixture.submit(needing_gpus(fixture.project, "A100"));
    assert_eq!(fixture.holders(job), [1]);
    let unknown = fixture.hub.api_fact(needing_gpus(fixture.project, "a10"));
    let rejection = format!("{:?}", fixture.hub.batch(vec![unknown]));
    assert!(rejection.contains("gpu=a10 (available: a100-sxm4-80gb:4:80GiB, tesla-t4)"), "{rejection}");
}

impl Fixture {
    /// Connects the first agent again, with eight CPUs and these GPUs.
    fn offer_gpus(&mut self, offer: &str) {
        let joined = self.hub.joined(self.agents[0], NodeId(1), 8, with_gpus(offer));
        self.hub.batch(vec![joined]).unwrap();
    }

    /// Returns the numbers of the GPUs that a job has reserved.
    fn gpus_of(&self, job: JobId) -> Vec<usize> {
        self.hub.leader.world.scheduler.leases().of_job(job).flat_map(|(_, grant)| grant.gpus.numbers()).collect()
    }
}

#[test]
fn shares_fill_one_gpu_before_the_next() {
    let mut fixture = Fixture::new(&[Hub::capabilities()]);
    fixture.offer_gpus("a100:3");
    let jobs = ["0.25", "0.5", "2", "0.25", "0.125"].map(|gpu| fixture.submit(needing_gpus(fixture.project, gpu)));
    assert_eq!(jobs.map(|job| fixture.gpus_of(job)), [vec![0], vec![0], vec![1, 2], vec![0], vec![]]);
}

#[test]
fn two_half_free_gpus_are_not_a_free_one_and_later_shares_take_only_the_spare_one() {
    let mut fixture = Fixture::new(&[Hub::capabilities()]);
    fixture.offer_gpus("a100:2");
    let halves = ["0.5"; 3].map(|gpu| fixture.submit(needing_gpus(fixture.project, gpu)));
    fixture.deliver(0, halves[0]);
    let whole = fixture.submit(needing_gpus(fixture.project, "1"));
    let why = Explainer(&fixture.hub.leader.world).job(whole, Audience::Client).unwrap();
    assert!(why.headline.contains("The free shares are on different GPUs"), "{}", why.headline);
    // The running shards are expected to end together, and one GPU will be spare then. Later shards end later.
    fixture.hub.advance(1, |_| ());
    let later = ["0.5"; 2].map(|gpu| fixture.submit(needing_gpus(fixture.project, gpu)));
    assert_eq!(later.map(|job| fixture.gpus_of(job)), [vec![0], vec![]]);
    fixture.deliver(0, halves[2]);
    assert_eq!(fixture.gpus_of(whole), [1]);
}

#[test]
fn lost_gpu_ends_only_its_own_lease() {
    let mut fixture = Fixture::new(&[Hub::capabilities()]);
    fixture.offer_gpus("a100:2");
    let [kept, lost] = ["1"; 2].map(|gpu| fixture.submit(needing_gpus(fixture.project, gpu)));
    assert_eq!(fixture.gpus_of(lost), [1]);
    fixture.offer_gpus("a100:1");
    assert_eq!(fixture.hub.leases(fixture.agents[0]), [LeaseId { job: kept, shard: 0, attempt: 1 }]);
}

#[test]
fn cpu_work_goes_to_a_gpu_machine_only_once_the_others_are_busy() {
    let mut fixture = Fixture::new(&[with_gpus("a100"), Hub::capabilities()]);
    assert_eq!([(); 3].map(|()| fixture.holders_of_new_job()), [[1], [1], [0]]);
}

#[test]
fn unused_requirements_and_agent_classes_are_garbage_collected() {
    let mut fixture = Fixture::new(&[in_region("eu")]);
    for number in 0..20 {
        let requirements = Requirements { memory_bytes: 1024 + number, ..Requirements::default() };
        let job = fixture.submit(JobSubmitted { requirements, ..Hub::submission(fixture.project, 1) });
        let cancelled = fixture.hub.api_fact(JobCancelRequested { job, reason: None });
        let capabilities = Capabilities { software: vec![format!("tool-{number}")], ..Hub::capabilities() };
        let joined = fixture.hub.joined(fixture.agents[0], NodeId(1), 2, capabilities);
        fixture.hub.batch(vec![cancelled, joined]).unwrap();
    }
    let scheduler = &fixture.hub.leader.world.scheduler;
    assert!(scheduler.requirement_class_count() <= 2 && scheduler.fleet().classes().count() <= 2, "{scheduler:?}");
}

#[test]
fn thousands_of_jobs_with_one_deadline_fail_over_several_batches() {
    let mut hub = Hub::new();
    let project = hub.project(1, None);
    let limits = Limits(vec![(JobLimit::Deadline, 1_000)]);
    let submission = hub.api_fact(JobSubmitted { allow_wait: true, limits, ..Hub::submission(project, 1) });
    for _ in 0..125 {
        let first = hub.batch(vec![submission.clone(); 90]).unwrap();
        let effects = (0..90).map(|offset| hub.leader.effect(JobId(first.0 + offset)).unwrap());
        let (starts, plans): (Vec<Fact>, Vec<Fact>) = effects.map(|(start, plan)| (start.into(), plan.into())).unzip();
        hub.batch(starts).unwrap();
        hub.batch(plans).unwrap();
    }
    let before = hub.leader.world.head.batches;
    hub.advance(1_000, |_| ());
    assert!(hub.leader.world.head.batches > before + 1, "one batch should not fail all jobs");
    assert_eq!(hub.leader.world.jobs.load(project).unfinished_count, 0);
}

#[test]
fn agent_that_returns_with_fewer_cpus_loses_its_leases() {
    let mut fixture = Fixture::new(&[Hub::capabilities()]);
    fixture.submit(Hub::submission(fixture.project, 4));
    let agent = fixture.agents[0];
    assert_eq!(fixture.hub.leases(agent).len(), 4);
    let joined = fixture.hub.joined(agent, NodeId(1), 1, Hub::capabilities());
    fixture.hub.batch(vec![joined]).unwrap();
    assert_eq!(fixture.hub.leases(agent), []);
}

#[test]
fn agent_that_returns_unchanged_keeps_leases_that_exceed_its_memory() {
    let mut cluster = Cluster::new();
    let agent = cluster.agent(2, 2);
    let job = cluster.job(1000, 1);
    for _ in 0..8 {
        let task = Runs::one(cluster.hub.leases(agent)[0].shard);
        cluster.hub.advance(10, |_| ());
        cluster.commit(cluster.hub.received(agent, job, 1, task, fake::task_result(TaskVerdict::Succeeded, 10)));
    }
    // The prefetched tasks turn out to be long.
    cluster.hub.advance(20_000, |_| ());
    let grants = cluster.hub.leader.world.scheduler.leases().of(agent).iter().map(|grant| grant.assigned).collect();
    cluster.commit(LeasesRenewed { agent, epoch: cluster.hub.epoch(agent), grants });
    assert!(cluster.hub.leader.world.scheduler.fleet()[agent].reserved.memory_bytes > 2 * GIB);

    let leases = cluster.hub.leases(agent);
    cluster.connect(agent, 2, 2);
    assert_eq!(cluster.hub.leases(agent), leases);
}

#[test]
fn agent_classes_are_limited_for_each_provider() {
    let mut hub = Hub::new();
    let full = hub.provider();
    let other = hub.provider();
    let digest = |number: u64| Digest::of(format!("{number}").as_bytes());
    let expires_at = hub.now.after(DurationMs(60_000));
    let token = |number| hub.api_fact(EnrolmentCreated::single_use(full, false, expires_at, digest(number)));
    let tokens = (0..257).map(token).collect();
    let first = hub.batch(tokens).unwrap().0;
    let enrolled = |number: u64| AgentEnrolled {
        provider: full,
        anchor: false,
        public_key: digest(number).0,
        enrolment: EventIndex(first + number),
    };
    let first = hub.batch((0..257).map(|number| enrolled(number).into()).collect()).unwrap().0;
    let agents: Vec<AgentId> = (first..first + 257).map(AgentId).collect();
    let outsider = hub.untrusted_agent(other);
    let joined = |hub: &Hub, agent, region: usize| {
        hub.joined(agent, NodeId(1), 1, Capabilities { region: region.to_string(), ..Hub::capabilities() })
    };
    hub.batch((0..256).map(|number| joined(&hub, agents[number], number)).collect()).unwrap();
    let mut join = |agent, region| hub.batch(vec![joined(&hub, agent, region)]).map(drop).map_err(|e| e.to_string());
    let rejected = Err(format!(
        "provider {full} already has 256 agent classes (distinct sets of capabilities), which is the limit"
    ));
    assert_eq!(join(agents[256], 256), rejected);
    assert_eq!(join(outsider, 256), Ok(()));
    assert_eq!(join(agents[256], 0), Ok(()), "the class exists");
    assert_eq!(join(agents[0], 256), rejected, "its old class would remain");
    assert_eq!(join(agents[1], 256), Ok(()), "its old class disappears");
    assert_eq!(join(agents[0], 1), rejected);
}

#[test]
fn agent_with_more_bandwidth_is_preferred() {
    assert_second_is_preferred(|fixture| {
        let link = AgentLink { download_bytes_per_s: 1_000_000, ..AgentLink::default() };
        let seen = Observation { agent: fixture.agents[0], link, load_permille: 0 };
        fixture.hub.batch(vec![AgentsObserved { node: NodeId(1), agents: vec![seen] }.into()]).unwrap();
    });
}

#[test]
fn people_get_equal_shares_whatever_their_jobs_keys_and_priorities() {
    let mut fixture = Fixture::new(&[Hub::capabilities()]);
    let project = fixture.project;
    let agent = fixture.agents[0];
    let admin = fixture.hub.key;
    fixture.hub.issue(project, 10_000_000_000);
    let submit = |fixture: &mut Fixture, label: &str, priority: u8| {
        let hub = &mut fixture.hub;
        let scopes = Scope::ALL.to_vec();
        let key = KeyCreated {
            label: label.into(),
            scopes,
            project: Some(project),
            user: hub.leader.world.tenants.users().named(Some(project), label),
            digest: Digest::of(&[priority]),
            ..KeyCreated::default()
        };
        hub.key = admin;
        hub.key = KeyId::from_event(hub.batch(vec![hub.api_fact(key)]).unwrap());
        fixture.submit(JobSubmitted { priority, ..Hub::submission(project, 1000) })
    };
    let finish = |hub: &mut Hub, count: usize| {
        for _ in 0..count {
            let oldest = hub.leader.world.scheduler.leases().of(agent)[0].leases().next().unwrap();
            hub.advance(500, |_| ());
            hub.batch(vec![hub.received(agent, oldest.job, oldest.attempt, Runs::one(oldest.shard), vec![1])]).unwrap();
            hub.batch(vec![hub.signed(agent, hub.leader.position(agent))]).unwrap();
        }
    };
    for priority in 6..=9 {
        submit(&mut fixture, "anna", priority);
    }
    // Anna runs 100 shards before Ben submits. Ben earns no credit for that time, and Anna none for having more jobs,
    // so he should get about half of the next 200.
    finish(&mut fixture.hub, 100);
    let bens = submit(&mut fixture, "ben", 0);
    finish(&mut fixture.hub, 200);
    let count = fixture.hub.leader.world.jobs[bens].accepted_count;
    assert!((90..=110).contains(&count), "Ben got {count} of 200 shards");
}

#[test]
fn job_that_is_pinned_to_a_build_says_why_it_leaves_an_agent_idle() {
    let with_build = |build: &str| Capabilities { software: vec!["tool".into(), build.into()], ..Hub::capabilities() };
    let mut fixture = Fixture::new(&["tool/7", "tool/8"].map(with_build));
    let job = fixture.submit(JobSubmitted {
        adapter_version: fake::VIDEOS.version,
        requirements: Requirements { software: vec!["tool".into()], ..Requirements::default() },
        ..Hub::submission(fixture.project, 10)
    });
    assert_eq!(fixture.holders(job), [0]);
    let why = Explainer(&fixture.hub.leader.world).job(job, Audience::Client).unwrap();
    assert!(why.headline.contains("Waiting for an agent with the software build"), "{}", why.headline);
}
