//! Pruned archives: restarts, joining nodes and repairs.

use super::rig::{Cluster, DEADLINE, Node, SEGMENT_EVENTS, within};
use super::{read_error, repaired};
use forge_event::{EventIndex, Head};
use forge_log::{Log, ReadError, SnapshotReader};
use futures::TryStreamExt;
use std::io;

const STATE: &str = "the state at the pruned point";

/// Asserts that the node has a snapshot at `base`, every batch from there to `head`, and nothing earlier.
async fn assert_pruned(node: &Node, base: Head, head: Head) {
    let last = EventIndex(base.events);
    let error = read_error(node).await;
    assert!(matches!(error, Some(ReadError::Pruned { last: found }) if found == last), "{error:?}");
    let rest: Vec<_> = node.log.read(EventIndex(last.0 + 1)).try_collect().await.expect("read history");
    assert_eq!((rest[0].batch.expected, rest[rest.len() - 1].head), (base, head));
    let file = node.log.snapshot_between(EventIndex(0), last).expect("list").expect("the base");
    let mut reader = SnapshotReader::open(file).expect("open");
    let state = reader.section(|state| io::read_to_string(state)).expect("verify").expect("read");
    assert_eq!((reader.head(), state.as_str()), (base, STATE));
    assert!(!node.folder.path().join(format!("archive/{:020}.segment", 1)).exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pruned_log_survives_restarts_joins_and_damage() {
    let cluster = Cluster::new();
    let first = cluster.start_new(1).await;
    within(first.log.bootstrap("n1".into())).await.expect("bootstrap");
    let mut head = first.append(Head::default()).await;
    within(first.log.snapshot()).await.expect("a snapshot is taken");
    for _ in 0..50 {
        head = first.append(head).await;
    }
    let mut count = first.log.segment_count();
    within(count.wait_for(|count| *count == head.events / SEGMENT_EVENTS)).await.expect("the log is running");
    let segments = first.log.segments(EventIndex(0));
    let base = segments[1].head;
    let prune = |head| within(first.log.prune(head, Box::new(|out| out.write_all(STATE.as_bytes()))));
    prune(head).await.expect_err("no segment ends there");
    prune(base).await.expect("prune");
    assert_eq!(first.log.segments(EventIndex(0)), segments[2..]);
    let snapshots = std::fs::read_dir(first.folder.path().join("snapshots")).expect("list").count();
    assert_eq!(snapshots, 1, "a new snapshot should replace the one from before the pruned point");
    within(first.log.purge(EventIndex(head.events))).await.expect("purge");

    let (folder, id) = first.stop().await;
    let first = cluster.start(id, folder).await;
    within(first.log.read_barrier(DEADLINE)).await.expect("the node is re-elected");
    head = first.append(head).await;
    assert_pruned(&first, base, head).await;

    // The projection is larger than the receiver's buffer.
    let projection = [1, 2, 3, 4, 5].repeat(1 << 20);
    first.machine.projection().clone_from(&projection);
    let second = cluster.start_new(2).await;
    within(first.log.add_learner(second.id, "n2".into())).await.expect("add a learner");
    let applied = *first.log.applied().borrow();
    within(second.log.wait_applied(applied)).await;
    second.history_complete().await;
    assert!(*second.machine.projection() == projection, "the projection should arrive with the snapshot");
    assert_pruned(&second, base, head).await;

    let (folder, id) = second.stop().await;
    std::fs::write(folder.path().join(format!("archive/{:020}.base", base.events)), b"damaged").expect("overwrite");
    let second = cluster.start(id, folder).await;
    within(second.log.wait_applied(applied)).await;
    within(repaired(&second)).await;
    assert_pruned(&second, base, head).await;

    first.stop().await;
    second.stop().await;
}
