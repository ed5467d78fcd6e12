//! Tests the agent against a real hub: enrolment, shards, signatures, draining and agent loss.

use super::counted::Counted;
use super::support::TestHub;
use super::support::memory::Injected;
use forge_agent::{AgentConfig, Registry, Stopped};
use forge_event::{Event, LostReason};
use serde_json::json;

fn config(folder: &tempfile::TempDir) -> AgentConfig {
    AgentConfig { cpus: 2, ..AgentConfig::new(folder.path()) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_enrols_runs_a_job_and_drains() {
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let id = hub.enrol(folder.path()).await;
    let agent = hub.fleet.start(config(&folder)).await.expect("start");
    agent.ready().await.expect("establish a session");
    assert_eq!(agent.agent_id(), id);
    let job = hub.submit("null", json!({"shards": 3000})).await;
    hub.succeeded(job).await;
    assert_eq!(agent.drain().await, Stopped::Drained);
    hub.until("the agent to leave", |w| w.agents.get(id).is_some_and(|a| a.session.is_none())).await;
    let left = |e: &Event| matches!(e, Event::AgentLost(lost) if lost.reason == LostReason::Left);
    assert_eq!((hub.count(left), hub.sessions.count()), (1, 0));
    assert_eq!(hub.count(|e| matches!(e, Event::ResultRejected(_) | Event::LeaseExpired(_))), 0);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn starting_agent_sweeps_its_scratch_space_and_reports_its_sandbox() {
    forge_agent::runner::use_program(env!("CARGO_BIN_EXE_forge-runner"));
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let id = hub.enrol(folder.path()).await;
    let left_over = folder.path().join("scratch/task-1");
    std::fs::create_dir_all(left_over.join("work")).expect("create a directory");
    let agent = hub.fleet.start(config(&folder)).await.expect("start");
    assert!(!left_over.exists());
    let sandbox = forge_agent::runner::sandbox(folder.path(), &Default::default()).expect("a sandbox works");
    let level = sandbox.isolation().name().to_owned();
    hub.until("the level to be reported", |w| w.agents[id].capabilities.software.contains(&level)).await;
    agent.stop();
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_jobs_share_the_cpus() {
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    hub.enrol(folder.path()).await;
    let agent = hub.fleet.start(config(&folder)).await.expect("start");
    let sleeping = hub.submit("null", json!({"shards": 20, "sleep_us": 2000, "payload_bytes": 30000})).await;
    let pi = hub.submit("monte_carlo", json!({"model": "pi", "samples": 200_000, "seed": 1})).await;
    hub.succeeded(sleeping).await;
    hub.succeeded(pi).await;
    agent.stop();
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_sent_again_if_the_acknowledgement_is_lost() {
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    hub.enrol(folder.path()).await;
    let agent = hub.fleet.start(config(&folder)).await.expect("start");
    agent.ready().await.expect("establish a session");
    let job = hub.submit("null", json!({"shards": 5000})).await;
    for injected in [Injected::UnknownButCommitted, Injected::UnknownAndLost, Injected::UnknownButCommitted] {
        hub.until("the first result", |w| w.jobs.get(job).is_some_and(|j| j.accepted_count > 0)).await;
        hub.log.inject(injected);
    }
    hub.succeeded(job).await;
    assert_eq!(hub.count(|e| matches!(e, Event::ResultRejected(_))), 0);
    agent.stop();
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn used_token_works_only_for_the_same_key() {
    let mut hub = TestHub::start().await;
    let first = tempfile::tempdir().expect("create a temporary directory");
    let second = tempfile::tempdir().expect("create a temporary directory");
    let token = hub.token().await;
    let enrolled = hub.fleet.enrol(&token, first.path()).await.expect("enrol");
    std::fs::remove_file(first.path().join("agent.toml")).expect("simulate a lost response");
    assert_eq!(hub.fleet.enrol(&token, first.path()).await.expect("enrol"), enrolled);
    let rejected = hub.fleet.enrol(&token, second.path()).await.expect_err("the token is spent");
    assert_eq!(rejected.code(), Some("enrolment_spent"));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_agent_takes_over_from_a_lost_one() {
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let id = hub.enrol(folder.path()).await;
    let agent = hub.fleet.start(config(&folder)).await.expect("start");
    agent.ready().await.expect("establish a session");
    let job = hub.submit("null", json!({"shards": 400, "sleep_us": 1000})).await;
    hub.until("leases", |w| w.scheduler.fleet()[id].leases > 0).await;
    agent.abort();
    hub.until("the agent to be lost", |w| w.agents.get(id).is_some_and(|a| a.session.is_none())).await;
    let again = hub.fleet.start(config(&folder)).await.expect("start");
    hub.succeeded(job).await;
    assert_eq!(again.drain().await, Stopped::Drained);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_shard_continues_from_its_checkpoint() {
    const CELLS: u64 = 1_600_000;
    let mut hub = TestHub::start().await;
    let counted = Counted::of(CELLS, 1_150_000);
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("create a temporary directory"));
    let start = async |hub: &mut TestHub, folder: &tempfile::TempDir| {
        hub.enrol(folder.path()).await;
        let registry = Registry::default().with(counted.clone());
        let config = AgentConfig { cpus: 1, registry, checkpoint_interval: Counted::INTERVAL, ..config(folder) };
        let agent = hub.fleet.start(config).await.expect("start");
        agent.ready().await.expect("establish a session");
        agent
    };
    // A hub that loses all its agents assumes that the outage is its own, and keeps their leases. An idle agent that
    // stays connected prevents that.
    let bystander_folder = tempfile::tempdir().expect("create a temporary directory");
    hub.enrol(bystander_folder.path()).await;
    let bystander = AgentConfig { kinds: vec!["null".into()], ..config(&bystander_folder) };
    let bystander = hub.fleet.start(bystander).await.expect("start");
    bystander.ready().await.expect("establish a session");
    let first = start(&mut hub, &folders[0]).await;
    let job = hub
        .submit_with_shard_cells("monte_carlo", json!({"model": "pi", "samples": CELLS, "seed": 1}), Some(CELLS))
        .await;
    let kept = |w: &forge_projections::World| w.aggregation.partial_shards().get(job, 0)?.checkpoint.clone();
    hub.until("the last checkpoint", |w| kept(w).is_some_and(|kept| counted.last() == Some(kept.cells))).await;
    let checkpoint = hub.handle.read(kept).expect("it exists");
    let done = counted.run();
    first.abort();
    // Start the second agent only after the first has lost its lease. It could otherwise run the whole shard as a
    // speculative attempt, instead of resuming from the checkpoint.
    hub.until("the lost lease", |w| w.scheduler.leases().of(checkpoint.agent).iter().next().is_none()).await;
    let _second = start(&mut hub, &folders[1]).await;
    hub.succeeded(job).await;
    assert_eq!(hub.count(|e| matches!(e, Event::ShardResumed(_))), 1);
    let again = counted.run() - CELLS;
    assert_eq!(again, done - checkpoint.cells, "the shard should resume from the checkpoint");
    assert!(again <= CELLS / 5, "{again} of {CELLS} cells ran twice");
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_process_takes_over_the_session() {
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    hub.enrol(folder.path()).await;
    let first = hub.fleet.start(config(&folder)).await.expect("start");
    first.ready().await.expect("establish a session");
    let second = hub.fleet.start(config(&folder)).await.expect("start");
    second.ready().await.expect("establish a session");
    assert_eq!(first.ended().await, Stopped::Superseded);
    let job = hub.submit("null", json!({"shards": 100})).await;
    hub.succeeded(job).await;
    assert_eq!(second.drain().await, Stopped::Drained);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_copy_waits_for_the_connected_agent_and_is_then_resynchronised() {
    let mut hub = TestHub::start().await;
    let [folder, copy] = [(); 2].map(|()| tempfile::tempdir().expect("create a temporary directory"));
    hub.enrol(folder.path()).await;
    for name in ["agent.toml", "agent.key"] {
        std::fs::copy(folder.path().join(name), copy.path().join(name)).expect("copy");
    }
    let original = hub.fleet.start(config(&folder)).await.expect("start");
    original.ready().await.expect("establish a session");
    let clone = hub.fleet.start(config(&copy)).await.expect("start");
    let job = hub.submit("null", json!({"shards": 100})).await;
    hub.succeeded(job).await;
    assert_eq!(original.drain().await, Stopped::Drained, "the copy must not take over");
    clone.ready().await.expect("establish a session");
    let job = hub.submit("null", json!({"shards": 10})).await;
    hub.succeeded(job).await;
    assert_eq!(hub.count(|e| matches!(e, Event::AgentJoined(_))), 2);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_key_gets_no_session() {
    let mut hub = TestHub::start().await;
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let stranger = tempfile::tempdir().expect("create a temporary directory");
    hub.enrol(folder.path()).await;
    std::fs::copy(folder.path().join("agent.toml"), stranger.path().join("agent.toml")).expect("copy");
    forge_agent::Identity::generate().save(&stranger.path().join("agent.key")).expect("save");
    let agent = hub.fleet.start(config(&stranger)).await.expect("start");
    assert_eq!(agent.ended().await, Stopped::Unknown);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_result_does_not_delay_others() {
    const SHARDS: u64 = 40;
    let mut hub = TestHub::start().await;
    let folders = [
        tempfile::tempdir().expect("create a temporary directory"),
        tempfile::tempdir().expect("create a temporary directory"),
    ];
    let mut one = hub.manual_agent(folders[0].path()).await;
    let mut other = hub.manual_agent(folders[1].path()).await;
    let job = hub.submit("null", json!({"shards": SHARDS, "payload_bytes": 20_000})).await;
    (&mut one.stalled).await.expect("half a result");
    (&mut other.stalled).await.expect("half a result");
    // All shards except the two stalled ones must finish. The comparison is `>=` because, on a slow machine, a
    // speculative attempt may finish a stalled shard too.
    hub.until("all other results", |w| w.jobs.get(job).is_some_and(|j| j.accepted_count >= SHARDS - 2)).await;
    assert!(one.is_connected() && other.is_connected());
    for release in [one.release, other.release] {
        release.send(()).expect("the agent is waiting");
    }
    hub.succeeded(job).await;
    // These agents ignore cancellations, so the loser of a race with a speculative attempt still sends its result.
    let raced = hub.count(|e| matches!(e, Event::LeaseRevoked(e) if e.reason == forge_event::RevokeReason::Raced));
    assert_eq!(hub.count(|e| matches!(e, Event::LeaseRevoked(_))), raced);
    assert_eq!(hub.count(|e| matches!(e, Event::LeaseExpired(_) | Event::AgentLost(_))), 0);
    let rejected = hub.count(|e| matches!(e, Event::ResultRejected(_)));
    assert!(rejected <= raced, "{rejected} results were rejected, but only {raced} lost a race");
    hub.stop().await;
}
