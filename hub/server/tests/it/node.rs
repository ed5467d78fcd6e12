//! Tests that need a real data directory.

use forge_event::{CLUSTER_FORMAT, Fact, ProjectCreated, ProviderCreated, ProviderId, RequestOrigin, UpgradeStarted};
use forge_hub::node::Node;
use forge_hub::node::config::{Listen, NodeFile};
use forge_hub::node::init::{self, NewCluster, Settings};
use forge_hub::node::recover::recover;
use forge_hub::node::restore::{self, RestoreError};
use forge_hub::storage::backup::{BackupFolder, BackupSource};
use forge_hub::storage::past::Moment;
use forge_log::files::{Files, RealFiles};
use forge_projections::Command;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use tempfile::TempDir;

async fn new_cluster() -> (TempDir, NewCluster) {
    let dir = tempfile::tempdir().expect("create temp dir");
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let listen = Listen { rest: any_port, agents: any_port, peers: any_port };
    let settings = Settings { listen, plain_rest: true, ..Settings::default() };
    let founded = init::found(dir.path(), "test", settings).await.expect("bootstrap cluster");
    (dir, founded)
}

/// Returns whether a build of the next format would open the directory.
fn is_importable(dir: &TempDir) -> bool {
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(dir.path().join(forge_hub::node::data_dir::LOG_DIR)));
    forge_log::check_version(&files, CLUSTER_FORMAT + 1).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_clean_exit_leaves_a_directory_that_the_next_format_opens() {
    let (dir, _) = new_cluster().await;
    assert!(is_importable(&dir), "after init");
    let node = Node::start(dir.path(), NodeFile::load(dir.path()).expect("load node.toml")).await.expect("start node");
    node.hub.command(Command::Flush).await.expect("the node leads");
    assert!(!is_importable(&dir), "while running");
    node.drain().await;
    assert!(is_importable(&dir), "after a shutdown");
    forge_hub::node::admin_key::create(dir.path()).await.expect("create key");
    assert!(is_importable(&dir), "after creating a key");
    recover(dir.path(), true).await.expect("recover");
    assert!(is_importable(&dir), "after a recovery");
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_is_told_to_retry_during_an_upgrade() {
    let (dir, founded) = new_cluster().await;
    let key = forge_api::key::parse(&founded.admin_key).expect("parse admin key").id;
    let origin = Some(RequestOrigin { key: Some(key), idempotency: None, request: None });
    let node = Node::start(dir.path(), NodeFile::load(dir.path()).expect("load node.toml")).await.expect("start node");
    let commit = async |event| node.hub.command(Command::Fact(Fact { origin, event })).await.expect("commit");
    let created = commit(ProviderCreated { name: "lab".into() }.into()).await;
    let barrier = UpgradeStarted { format: CLUSTER_FORMAT + 1, release: "9.0.0".into(), incompatible_kinds: vec![] };
    commit(barrier.into()).await;

    let report = serde_json::json!({
        "provider": ProviderId::from_event(created.index).to_string(),
        "name": "short", "runner": "ada@login1", "engine": "slurm", "fingerprint": "1", "max": 2,
        "offer": {"commands": {}, "idle_timeout_ms": 30_000}, "machines": [],
    });
    forge_network::install_crypto_provider();
    let client = reqwest::Client::builder().no_proxy().build().expect("build client");
    let poll = client.post(format!("http://{}/v1/pools/poll", node.listen.rest));
    let response = poll.bearer_auth(&founded.admin_key).json(&report).send().await.expect("poll");
    assert_eq!(response.status(), 503, "{:?}", response.text().await);
    node.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn past_states_match_the_live_states() {
    let (dir, founded) = new_cluster().await;
    let key = forge_api::key::parse(&founded.admin_key).expect("parse admin key").id;
    let origin = RequestOrigin { key: Some(key), idempotency: None, request: None };
    let file = NodeFile::load(dir.path()).expect("load node.toml");
    let node = Node::start(dir.path(), file).await.expect("start node");
    let hub = &node.hub;
    let past = &node.services.past;
    let mut states = Vec::new();
    for n in 1..=60 {
        let project = ProjectCreated { name: format!("p{n}"), quota: None, weight: 100 };
        let fact = Fact { origin: Some(origin), event: project.into() };
        hub.command(Command::Fact(fact)).await.expect("create project");
        states.push(hub.read(|world| (world.at, world.state_digest())));
        if n % 20 == 0 {
            hub.log().snapshot().await.expect("take snapshot");
        }
    }
    // The reverse pass loads snapshots from disk, and the forward pass uses checkpoints in memory.
    for (at, digest) in states.iter().rev().chain(&states) {
        let then = past.state_at(None, None, Moment::Event(digest.index)).await.expect("replay to event");
        assert_eq!(then.state_digest(), *digest);
        let then = past.state_at(None, None, Moment::Time(*at)).await.expect("replay to time");
        assert!(then.at == *at && then.head.events >= digest.index.0);
    }
    node.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_with_a_snapshot_restores_later_events_too() {
    let (dir, founded) = new_cluster().await;
    let key = forge_api::key::parse(&founded.admin_key).expect("parse admin key").id;
    let origin = Some(RequestOrigin { key: Some(key), idempotency: None, request: None });
    let node = Node::start(dir.path(), NodeFile::load(dir.path()).expect("load node.toml")).await.expect("start node");
    for name in ["before", "after"] {
        node.hub.log().snapshot().await.expect("take snapshot");
        let project = ProjectCreated { name: name.into(), quota: None, weight: 100 };
        node.hub.command(Command::Fact(Fact { origin, event: project.into() })).await.expect("create project");
    }
    let scratch = tempfile::tempdir().expect("create temp dir");
    let folder = BackupFolder::lock(&scratch.path().join("backups")).expect("lock");
    let mut receiver = folder.receive().expect("receive");
    let mut chunks = node.services.backups.as_ref().and_then(BackupSource::start).expect("start backup");
    while let Some(chunk) = chunks.recv().await {
        receiver.push(&chunk).expect("unpack");
    }
    let mut backup = folder.check(receiver).expect("the backup is complete");
    assert!(backup.manifest.files.contains_key("snapshot"), "{:?}", backup.manifest);
    assert_eq!(backup.manifest.state, node.hub.read(|world| world.state_digest().digest.to_string()));
    node.drain().await;

    restore::verify(&backup, &scratch.path().join("good")).await.expect("the backup leads to that state");
    backup.manifest.state = backup.manifest.head.clone();
    let verified = restore::verify(&backup, &scratch.path().join("bad")).await;
    assert!(matches!(verified, Err(RestoreError::StateDiffers(_))), "{verified:?}");
}
