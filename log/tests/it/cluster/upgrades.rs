//! Handovers from one cluster format to the next.

use super::rig::{Cluster, DEADLINE, Node, SEGMENT_EVENTS, leader, within};
use crate::machine::{BARRIER_SALT, frame};
use forge_event::archive::Cursor;
use forge_event::{CLUSTER_FORMAT, Digest, EventIndex, Head, NodeId, Version};
use forge_log::files::{Files, RealFiles};
use forge_log::{Appended, Handover, Log, SnapshotReader, VersionError, check_version};
use forge_network::{LinkKind, Transport};
use futures::TryStreamExt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const OLD: u8 = CLUSTER_FORMAT;
const NEW: u8 = CLUSTER_FORMAT + 1;

fn check(folder: &Path, format: u8) -> Result<Option<Version>, VersionError> {
    let files: Arc<dyn Files> = Arc::new(RealFiles::new(folder.to_owned()));
    check_version(&files, format)
}

fn handover_file(node: &Node) -> PathBuf {
    node.folder.path().join(format!("handovers/{OLD:03}.snapshot"))
}

async fn until(condition: impl Fn() -> bool) {
    within(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}

/// Stops a node without a snapshot, and starts it with `format`.
async fn restart(cluster: &Cluster, node: Node, format: u8) -> Node {
    let (folder, id) = node.stop().await;
    cluster.start_as(format, id, folder).await
}

async fn append_many(node: &Node, mut head: Head, count: usize) -> Head {
    for _ in 0..count {
        head = node.append(head).await;
    }
    head
}

/// Starts a single node with one sealed segment, and shuts it down cleanly.
async fn stopped_node(cluster: &Cluster) -> (Node, Head) {
    let node = cluster.start_new(1).await;
    within(node.log.bootstrap("n1".into())).await.expect("bootstrap");
    let head = append_many(&node, Head::default(), 15).await;
    within(node.log.shutdown_with_snapshot()).await;
    (node, head)
}

/// Waits until the node has reached `head`, and asserts that it has the whole history, with a handover at `boundary`.
async fn assert_upgraded(node: &Node, boundary: Head, head: Head) {
    within(node.log.read_barrier(DEADLINE)).await.expect("the cluster has a leader");
    node.history_complete().await;
    until(|| handover_file(node).exists()).await;
    assert_eq!(node.machine.counted().events, head.events);
    assert_eq!(node.log.handovers(), [Handover { head: boundary, version: Version::CURRENT }]);

    let end = EventIndex(boundary.events);
    let snapshot = node.log.snapshot_between(EventIndex(0), end).expect("list").expect("the handover snapshot");
    let snapshot = SnapshotReader::open(snapshot).expect("open");
    assert_eq!((snapshot.head(), snapshot.version().format), (boundary, OLD));
    let batches: Vec<_> = node.log.read(EventIndex(1)).try_collect().await.expect("read both formats");
    assert_eq!(batches.len() as u64, head.batches);

    let parts = node.log.export(Digest::default(), EventIndex(1), EventIndex(head.events));
    let export = parts.try_collect::<Vec<_>>().await.expect("export").concat();
    let (mut cursor, _) = Cursor::open(&export).expect("valid header");
    let mut reached = Head::default();
    while let Some(batch) = cursor.skip(&export[cursor.offset()..]).expect("the hash chain is intact") {
        assert_eq!(batch.header.version.format, if batch.head.events <= end.0 { OLD } else { NEW });
        reached = batch.head;
    }
    assert_eq!(reached, head);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_is_handed_over_only_after_a_clean_shutdown() {
    let cluster = Cluster::new();
    let (node, head) = stopped_node(&cluster).await;
    assert!(matches!(check(node.folder.path(), NEW + 1), Ok(Some(Version::CURRENT))), "a format can be skipped");

    // The old build can resume as long as the new one has appended nothing, even after a snapshot.
    let node = restart(&cluster, node, NEW).await;
    within(node.log.shutdown_with_snapshot()).await;
    let node = restart(&cluster, node, OLD).await;
    let boundary = node.append(head).await;
    within(node.log.shutdown()).await;
    let error = check(node.folder.path(), NEW).expect_err("the snapshot lacks a batch").to_string();
    assert!(error.contains(&format!("Run {} once more", Version::CURRENT.release)), "{error}");

    let node = restart(&cluster, node, OLD).await;
    within(node.log.shutdown_with_snapshot()).await;
    let node = restart(&cluster, node, NEW).await;
    let head = append_many(&node, boundary, 10).await;

    // Undo the snapshot that follows the first batch, as if the node had crashed before it. The old build then stops
    // at the boundary, and the new one repeats the import.
    until(|| matches!(check(node.folder.path(), OLD), Err(VersionError::Newer { .. }))).await;
    within(node.log.shutdown()).await;
    let snapshots = std::fs::read_dir(node.folder.path().join("snapshots")).expect("list");
    let newest = snapshots.map(|entry| entry.expect("list").path()).max().expect("a snapshot");
    std::fs::remove_file(newest).expect("remove");
    let node = restart(&cluster, node, OLD).await;
    within(node.log.handover()).await.expect("the old build hands over");
    assert_eq!((node.machine.counted().head, node.log.superseded_by()), (boundary, Some(Version::with_format(NEW))));
    let node = restart(&cluster, node, NEW).await;
    assert_upgraded(&node, boundary, head).await;

    within(node.log.shutdown_with_snapshot()).await;
    assert!(matches!(check(node.folder.path(), OLD), Err(VersionError::Newer { .. })));
    let node = restart(&cluster, node, NEW).await;
    assert_upgraded(&node, boundary, head).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handover_snapshot_reaches_new_nodes_and_goes_with_pruning() {
    let cluster = Cluster::new();
    let (first, boundary) = stopped_node(&cluster).await;
    let first = restart(&cluster, first, NEW).await;
    let head = append_many(&first, boundary, 10).await;

    // The leader has purged nothing, so Raft alone would send the new node the batches of the old format.
    let second = cluster.start_as(NEW, NodeId(2), tempfile::tempdir().expect("create a temporary directory")).await;
    within(first.log.add_learner(second.id, "n2".into())).await.expect("add a learner");
    assert_upgraded(&second, boundary, head).await;

    within(second.log.snapshot()).await.expect("a snapshot is taken");
    std::fs::remove_file(handover_file(&second)).expect("remove");
    let second = restart(&cluster, second, NEW).await;
    assert_upgraded(&second, boundary, head).await;

    let mut count = first.log.segment_count();
    within(count.wait_for(|count| *count == 2)).await.expect("the log is running");
    let base = first.log.segments(EventIndex(0))[1].head;
    within(first.log.prune(base, Box::new(|out| out.write_all(b"state")))).await.expect("prune");
    assert!(first.log.handovers().is_empty() && !handover_file(&first).exists());
    first.stop().await;
    second.stop().await;
}

/// Upgrades two of three nodes, and then the third, which was down at the barrier.
async fn upgrade_with_a_late_node(is_purged: bool) {
    let cluster = Cluster::new();
    let mut old = cluster.three().await;
    let head = append_many(&old[0], Head::default(), 3).await;
    let (folder, id) = old.remove(2).stop().await;
    assert!(matches!(check(folder.path(), NEW), Err(VersionError::NotHandedOver { .. })));
    let term = old[0].log.role().borrow().term;
    let appended = within(old[0].log.append(term, frame(head, 1, 10, BARRIER_SALT))).await;
    let Appended::Committed { head: boundary, .. } = appended else { panic!("no barrier: {appended:?}") };
    let mut new = Vec::new();
    for node in old {
        within(node.log.handover()).await.expect("the node reaches the barrier");
        new.push(restart(&cluster, node, NEW).await);
    }
    let leader = &new[leader(&new).await];
    let head = append_many(leader, boundary, 20).await;
    if is_purged {
        let mut count = leader.log.segment_count();
        within(count.wait_for(|count| *count == head.events / SEGMENT_EVENTS)).await.expect("the log is running");
        within(leader.log.snapshot()).await.expect("a snapshot is taken");
        within(leader.log.purge(EventIndex(head.events))).await.expect("purge");
    }

    let late = cluster.start(id, folder).await;
    within(late.log.handover()).await.expect("the old build learns of the upgrade");
    assert_eq!(late.machine.counted().head == boundary, !is_purged);
    assert_eq!(leader.log.peer_version(id), Some(Version::CURRENT));
    assert_eq!(late.log.peer_version(leader.id), Some(Version::with_format(NEW)));
    let error = within(late.transport.open(leader.id, LinkKind::Forward)).await.map(drop).expect_err("formats differ");
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    assert!(error.to_string().contains("upgrade this node to "), "{error}");

    let late = restart(&cluster, late, NEW).await;
    new.push(late);
    for node in &new {
        assert_upgraded(node, boundary, head).await;
    }
    for node in new {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_node_catches_up_to_the_barrier_with_the_old_build() {
    upgrade_with_a_late_node(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_node_keeps_a_newer_snapshot_for_the_new_build() {
    upgrade_with_a_late_node(true).await;
}
