//! Nodes that restart from an earlier copy of their storage. Part of `mod.rs`.

use super::{Node, RealFiles, Switch, Tally, VirtualDisk, frame, one, start_with};
use forge_event::NodeId;
use forge_log::{Appended, Log};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::sleep;

/// Long enough, in virtual time, for many elections.
const SETTLE: Duration = Duration::from_secs(3);

/// The disk and files of a node.
struct Storage(VirtualDisk, TempDir);

impl Storage {
    fn new(disk: VirtualDisk) -> Storage {
        Storage(disk, tempfile::tempdir().expect("create a temporary directory"))
    }

    async fn start(&self, id: u64, switch: &Switch) -> Node {
        let files = Arc::new(RealFiles::new(self.1.path().to_owned()));
        start_with(id, files, 0, Arc::new(Tally::default()), self.0.clone(), switch).await
    }
}

async fn write(leader: &Node) {
    let term = leader.log.role().borrow().term;
    let appended = leader.log.append(term, frame(leader.machine.counted().head, 1, 64, 0)).await;
    assert!(matches!(appended, Appended::Committed { .. }), "{appended:?}");
    sleep(SETTLE).await;
}

/// Returns three voters led by the first, their storage, and a copy of the third's from before the last write.
async fn cluster(switch: &Switch) -> ([Node; 3], [Storage; 3], Storage) {
    let storage = [1, 2, 3].map(|id| Storage::new(VirtualDisk::new(id)));
    let nodes =
        [storage[0].start(1, switch).await, storage[1].start(2, switch).await, storage[2].start(3, switch).await];
    one(&nodes[0]).await;
    for id in [2, 3] {
        nodes[0].log.add_learner(NodeId(id), format!("n{id}")).await.expect("add a learner");
    }
    nodes[0].log.set_voters([1, 2, 3].map(NodeId).into()).await.expect("promote the voters");
    write(&nodes[0]).await;
    let copy = Storage::new(storage[2].0.image());
    write(&nodes[0]).await;
    (nodes, storage, copy)
}

#[tokio::test(start_paused = true)]
async fn leader_repairs_a_rolled_back_follower() {
    let switch = Switch::default();
    let ([first, second, third], _storage, copy) = cluster(&switch).await;
    third.log.shutdown().await;
    let third = copy.start(3, &switch).await;
    sleep(SETTLE).await;
    assert_eq!(third.machine.counted().head, first.machine.counted().head);
    let status = first.log.status();
    assert!(status.members.iter().all(|member| status.health(member) == forge_log::Health::Healthy), "{status:?}");
    first.log.shutdown().await;
    second.log.read_barrier(SETTLE).await.expect("the repaired node votes again");
}

#[tokio::test(start_paused = true)]
async fn rolled_back_node_does_not_help_to_lose_an_acknowledged_write() {
    let switch = Switch::default();
    let ([first, second, third], storage, copy) = cluster(&switch).await;
    second.log.shutdown().await;
    // Only the first and third node have this write, and the third is about to forget it.
    write(&first).await;
    let acknowledged = first.machine.counted().head;
    first.log.shutdown().await;
    third.log.shutdown().await;
    let second = storage[1].start(2, &switch).await;
    let third = copy.start(3, &switch).await;
    assert!(second.log.read_barrier(SETTLE).await.is_err(), "a leader was elected without the write");
    assert!(third.log.status().repairing);
    third.log.shutdown().await;
    let third = copy.start(3, &switch).await;
    assert!(third.log.status().repairing, "a restart ended the repair");
    let _first = storage[0].start(1, &switch).await;
    sleep(2 * SETTLE).await;
    assert_eq!([second.machine.counted().head, third.machine.counted().head], [acknowledged; 2]);
    assert!(!third.log.status().repairing);
}

#[tokio::test(start_paused = true)]
async fn rolled_back_leader_of_two_voters_catches_up_from_the_other() {
    let switch = Switch::default();
    let storage = [1, 2].map(|id| Storage::new(VirtualDisk::new(id)));
    let first = storage[0].start(1, &switch).await;
    let second = storage[1].start(2, &switch).await;
    one(&first).await;
    first.log.add_learner(NodeId(2), "n2".into()).await.expect("add a learner");
    first.log.set_voters([1, 2].map(NodeId).into()).await.expect("promote the learner");
    first.log.add_learner(NodeId(3), "n3".into()).await.expect("add a member that does not vote");
    write(&first).await;
    let copy = Storage::new(storage[0].0.image());
    write(&first).await;
    let acknowledged = first.machine.counted().head;
    first.log.shutdown().await;
    second.log.shutdown().await;

    for node in &[storage[1].start(2, &switch).await, copy.start(1, &switch).await] {
        node.log.read_barrier(3 * SETTLE).await.expect("a leader is elected");
        assert_eq!(node.machine.counted().head, acknowledged);
    }
}
