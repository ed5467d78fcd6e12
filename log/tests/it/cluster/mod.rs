//! Cluster tests with real threads and files, over QUIC on loopback.

mod pruning;
mod rig;
mod sealing;
mod upgrades;

use crate::machine::frame;
use forge_event::{EventIndex, Head, NodeId};
use forge_log::{AppendRejection, Appended, Log, ReadError};
use forge_network::{Identity, JoinTransport, LinkKind, Peer, QuicTransport, Transport};
use futures::StreamExt;
use rig::{Cluster, DEADLINE, Node, within};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_survives_failover_and_leadership_transfer() {
    let cluster = Cluster::new();
    let mut nodes = cluster.three().await;
    let leader = rig::leader(&nodes).await;
    let mut head = Head::default();
    for _ in 0..50 {
        head = nodes[leader].append(head).await;
    }
    for node in &nodes {
        within(node.log.read_barrier(DEADLINE)).await.expect("every node can pass a read barrier");
        assert_eq!(node.machine.counted().head, head);
    }

    let dead = nodes.remove(leader);
    let (folder, id) = dead.stop().await;
    let leader = rig::leader(&nodes).await;
    for _ in 0..20 {
        head = nodes[leader].append(head).await;
    }

    let again = cluster.start(id, folder).await;
    within(again.log.read_barrier(DEADLINE)).await.expect("the previous leader rejoins as a follower");
    assert_eq!(again.machine.counted().head, head);
    nodes.push(again);

    let leader = rig::leader(&nodes).await;
    let to = (leader + 1) % nodes.len();
    within(nodes[leader].log.transfer(nodes[to].id)).await.expect("transfer leadership");
    let mut role = nodes[to].log.role();
    within(role.wait_for(|role| role.leads().is_some())).await.expect("the log is running");
    head = nodes[to].append(head).await;
    assert_eq!(nodes[to].machine.counted().head, head);
    let removed = nodes[leader].id;
    within(nodes[to].log.remove(removed)).await.expect("a voter can be removed");
    within(nodes[to].log.remove(removed)).await.expect("removing is idempotent");
    assert_eq!(nodes[to].log.status().members.len(), 2);
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_applied_batch_is_readable() {
    let cluster = Cluster::new();
    let node = cluster.start_new(1).await;
    within(node.log.bootstrap("n1".into())).await.expect("bootstrap");
    // The callback reads the log at the most awkward moment: after a batch has changed the state, but before the log
    // has published its new position. The batch must already be readable.
    let (seen, mut looked) = mpsc::channel(1);
    let log = Arc::downgrade(&node.log);
    node.machine.on_fold(Box::new(move |head| {
        let history = log.upgrade().map(|log| log.read(EventIndex(head.events)));
        seen.try_send((head, history)).expect("the test consumes each batch before appending the next");
    }));
    let mut head = Head::default();
    for _ in 0..5 {
        head = node.append(head).await;
        let (folded, history) = looked.recv().await.expect("the state machine is running");
        let last = history.expect("the log is running").next().await.expect("a batch").expect("read history");
        assert_eq!((folded, last.head), (head, head), "the last applied batch cannot be read");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_joins_by_snapshot_and_completes_its_archive() {
    let cluster = Cluster::new();
    let first = cluster.start_new(1).await;
    within(first.log.bootstrap("n1".into())).await.expect("bootstrap");
    let mut head = Head::default();
    for _ in 0..150 {
        head = first.append(head).await;
    }
    let mut count = first.log.segment_count();
    within(count.wait_for(|count| *count == head.events / rig::SEGMENT_EVENTS)).await.expect("the log is running");
    let segments = first.log.segments(EventIndex(0));
    let archived = segments.last().expect("segments are sealed").last();

    let snapshot = within(first.log.snapshot()).await.expect("a snapshot is taken");
    within(first.log.purge(EventIndex(0))).await.expect("there is nothing to purge");
    assert_eq!(first.log.status().purged, None, "unarchived entries were purged");
    within(first.log.purge(archived)).await.expect("purge");
    let purged = first.log.status().purged.expect("archived entries are purged");
    assert!(purged < snapshot && purged <= segments[segments.len() - 1].raft_index);

    let second = cluster.start_new(2).await;
    within(first.log.add_learner(second.id, "n2".into())).await.expect("add a learner");
    within(second.log.wait_applied(snapshot)).await;
    head = first.append(head).await;
    within(second.log.read_barrier(DEADLINE)).await.expect("a learner can pass a read barrier");
    assert_eq!(second.machine.counted().head, head);

    assert_eq!(second.log.status().snapshot, Some(snapshot), "the learner should have installed the snapshot");

    second.history_complete().await;
    let mut count = second.log.segment_count();
    within(count.wait_for(|count| *count as usize >= segments.len())).await.expect("the log is running");
    assert_eq!(second.log.segments(EventIndex(0))[..segments.len()], segments);
    for (from, to) in [(1, head.events), (1, 7), (33, 34), (head.events - 1, head.events), (40, 200)] {
        let from = EventIndex(from);
        let to = EventIndex(to);
        let bytes = rig::export(&first, from, to).await;
        assert_eq!(bytes, rig::export(&second, from, to).await, "{from} to {to}");
        rig::verify_export(&bytes);
    }
    let batches = second.log.read(EventIndex(1)).map(|batch| batch.expect("read history")).collect::<Vec<_>>().await;
    assert_eq!(batches.last().map(|batch| batch.head), Some(head));
    let beyond = second.log.read(EventIndex(head.events + 2)).next().await;
    assert!(matches!(beyond, Some(Err(ReadError::BeyondEnd { .. }))), "{beyond:?}");

    let both = BTreeSet::from([first.id, second.id]);
    within(first.log.set_voters(both.clone())).await.expect("promote the voters");
    within(first.log.set_voters(both)).await.expect("idempotent");
    within(first.log.set_voters([first.id].into())).await.expect("demote a voter");
    assert_eq!(first.log.status().members.iter().map(|m| m.voter).collect::<Vec<_>>(), [true, false]);
    head = first.append(head).await;
    let (folder, id) = second.stop().await;
    let second = cluster.start(id, folder).await;
    within(second.log.read_barrier(DEADLINE)).await.expect("the node recovers from its snapshot and log");
    assert_eq!(second.machine.counted().head, head);
    assert!(!second.log.status().incomplete, "history is missing after the restart");
    first.stop().await;
    second.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_that_does_not_follow_the_head_is_ignored() {
    let cluster = Cluster::new();
    let node = cluster.start_new(1).await;
    within(node.log.bootstrap("n1".into())).await.expect("bootstrap");
    let head = node.append(Head::default()).await;
    let term = node.log.role().borrow().term;
    let mut guessed = head;
    guessed.digest.0[0] ^= 1;
    let response = within(node.log.append(term, frame(guessed, 1, 64, 0))).await;
    assert_eq!(response, Appended::Rejected(AppendRejection::Ignored { head }));
    let response = within(node.log.append(term + 1, frame(head, 1, 64, 0))).await;
    assert!(
        matches!(response, Appended::Rejected(AppendRejection::NotLeader { .. } | AppendRejection::RetryHere)),
        "{response:?}"
    );
    let [one, two] = [frame(head, 1, 64, 1), frame(head, 1, 64, 2)];
    let one = node.log.append(term, one);
    let two = node.log.append(term, two);
    let after = match (within(one).await, within(two).await) {
        (Appended::Committed { head, .. }, Appended::Rejected(AppendRejection::Ignored { head: seen })) => {
            assert_eq!(head, seen);
            head
        }
        other => panic!("expected the first to commit and the second to be ignored: {other:?}"),
    };
    assert_eq!(node.machine.counted().head, after);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_without_a_majority_is_unknown_when_the_log_stops() {
    let cluster = Cluster::new();
    let mut nodes = cluster.three().await;
    let leader = rig::leader(&nodes).await;
    let leader = nodes.remove(leader);
    let head = leader.append(Head::default()).await;
    for node in nodes {
        node.stop().await;
    }
    let term = leader.log.role().borrow().term;
    let pending = leader.log.append(term, frame(head, 1, 64, 0));
    let log = leader.log.clone();
    log.shutdown().await;
    let outcome = within(pending).await;
    assert!(matches!(outcome, Appended::Unknown | Appended::Rejected(_)), "{outcome:?}");
    let late = within(log.append(term, frame(head, 1, 64, 0))).await;
    assert!(matches!(late, Appended::Rejected(AppendRejection::Stopped) | Appended::Unknown), "{late:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_member_may_only_open_join_links() {
    let cluster = Cluster::new();
    let mut node = cluster.start_new(1).await;
    let stranger = Arc::new(Identity::generate());
    let directory = cluster.directory();
    let (transport, _inbox) =
        QuicTransport::bind(stranger.clone(), "127.0.0.1:0".parse().expect("valid address"), directory).expect("bind");
    let (address, pin) = cluster.entry(NodeId(1)).expect("the node is in the directory");

    let mut link = within(transport.join(&address, pin)).await.expect("anyone may ask to join");
    link.send(b"token"[..].into()).await.expect("send");
    let mut incoming = within(node.links.recv()).await.expect("the hub receives the link");
    assert_eq!((incoming.kind, incoming.from), (LinkKind::Join, Peer::Unknown(stranger.public_key())));
    assert_eq!(within(incoming.link.recv()).await.expect("receive").expect("a frame"), &b"token"[..]);

    assert!(within(transport.join(&address, [9; 32])).await.is_err(), "connected despite a key mismatch");
    let mut join = within(transport.open(NodeId(1), LinkKind::Join)).await.expect("open a join link");
    let mut link =
        within(transport.open(NodeId(1), LinkKind::Forward)).await.expect("the link is rejected only after it opens");
    let rejected = within(link.recv()).await;
    assert!(!matches!(rejected, Ok(Some(_))), "the link stays open: {rejected:?}");
    // The join link must keep working after the other link was rejected, because a removed node uses it to ask whether
    // it has been removed.
    join.send(b"removed?"[..].into()).await.expect("the join link outlives the rejection");
    assert_eq!(within(node.links.recv()).await.expect("the hub receives the link").kind, LinkKind::Join);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_block_joins() {
    let cluster = Cluster::new();
    let mut node = cluster.start_new(1).await;
    let stranger = Arc::new(Identity::generate());
    let any = "127.0.0.1:0".parse().expect("valid address");
    let (transport, _inbox) = QuicTransport::bind(stranger, any, cluster.directory()).expect("bind");
    let (address, pin) = cluster.entry(NodeId(1)).expect("the node is in the directory");
    let mut silent = Vec::new();
    for _ in 0..40 {
        silent.push(within(transport.join(&address, pin)).await.expect("a slot is available"));
    }
    let mut link = within(transport.join(&address, pin)).await.expect("a slot is available");
    link.send(b"token"[..].into()).await.expect("send");
    let mut incoming = within(node.links.recv()).await.expect("the hub receives the link");
    assert_eq!(within(incoming.link.recv()).await.expect("receive").expect("a frame"), &b"token"[..]);
    incoming.link.send(b"welcome"[..].into()).await.expect("send");
    drop(incoming);
    assert_eq!(within(link.recv()).await.expect("receive").expect("a frame"), &b"welcome"[..]);
    // None of the idle connections reached the hub, and each is told why it was closed.
    for mut link in silent {
        let reason = within(link.recv()).await.expect_err("it was closed").to_string();
        assert!(reason.contains("idle connection evicted") || reason.contains("no request received"), "{reason}");
    }
    assert!(node.links.try_recv().is_err(), "an idle connection reached the hub");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshakes_do_not_block_joins() {
    let cluster = Cluster::new();
    let mut node = cluster.start_new(1).await;
    let any = "127.0.0.1:0".parse().expect("valid address");
    let (transport, _inbox) =
        QuicTransport::bind(Arc::new(Identity::generate()), any, cluster.directory()).expect("bind");
    let (address, pin) = cluster.entry(NodeId(1)).expect("the node is in the directory");
    let server = address.parse().expect("valid address");
    let (answered, mut responses) = mpsc::channel(256);
    for _ in 0..80 {
        let relay = relay_without_end(server, answered.clone()).await.to_string();
        let transport = transport.clone();
        tokio::spawn(async move { transport.join(&relay, pin).await.map(drop) });
    }
    for _ in 0..80 {
        within(responses.recv()).await.expect("a relay is running");
    }
    let mut link = within(transport.join(&address, pin)).await.expect("a complete handshake is accepted");
    link.send(b"token"[..].into()).await.expect("send");
    let incoming = within(node.links.recv()).await.expect("the hub receives the link");
    assert_eq!(incoming.kind, LinkKind::Join);
    node.stop().await;
}

/// Forwards a client's packets to `server`, but relays only Retry packets back, so that the handshake starts and never
/// completes. Reports the server's first other response.
async fn relay_without_end(server: SocketAddr, answered: mpsc::Sender<()>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("bind");
    let address = socket.local_addr().expect("bind");
    tokio::spawn(async move {
        let mut client = None;
        let mut packet = vec![0; 65_536];
        let mut answered = Some(answered);
        while let Ok((length, from)) = socket.recv_from(&mut packet).await {
            // The type of a long header (RFC 9000, section 17.2): 3 is Retry.
            let is_retry = packet[0] & 0xf0 == 0xf0;
            let to = if from != server {
                client = Some(from);
                Some(server)
            } else if is_retry {
                client
            } else {
                answered.take().map(|answered| answered.try_send(()));
                None
            };
            if let Some(to) = to {
                let _ = socket.send_to(&packet[..length], to).await;
            }
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hub_link_carries_frames_both_ways() {
    let cluster = Cluster::new();
    let one = cluster.start_new(1).await;
    let mut two = cluster.start_new(2).await;
    let mut link = within(one.transport.open(two.id, LinkKind::Forward)).await.expect("open a link");
    let large = vec![7u8; 1 << 20];
    link.send(large.clone().into()).await.expect("send");
    let mut incoming = within(two.links.recv()).await.expect("the hub receives the link");
    assert_eq!(incoming.from, Peer::Member(one.id));
    assert_eq!(within(incoming.link.recv()).await.expect("receive").expect("a frame"), large);
    incoming.link.send(b"response"[..].into()).await.expect("send");
    assert_eq!(within(link.recv()).await.expect("receive").expect("a frame"), &b"response"[..]);
    assert!(link.send(vec![0; (1 << 20) + 1].into()).await.is_err(), "an oversized frame was accepted");
    let nodes: [Node; 2] = [one, two];
    for node in nodes {
        node.stop().await;
    }
}

/// Flips a bit in the middle of a node's first segment and returns the file's path.
fn damage(node: &Node) -> std::path::PathBuf {
    let file = node.folder.path().join("archive/00000000000000000001.segment");
    let mut bytes = std::fs::read(&file).expect("it exists");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).expect("overwrite");
    file
}

/// Waits until no segment is damaged.
async fn repaired(node: &Node) {
    while !node.log.status().damaged.is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

/// Reads the whole log and returns the first error.
async fn read_error(node: &Node) -> Option<ReadError> {
    node.log.read(EventIndex(1)).filter_map(|batch| async { batch.err() }).boxed().next().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_segment_is_replaced_by_another_nodes_copy() {
    let cluster = Cluster::new();
    let nodes = cluster.three().await;
    let leader = &nodes[rig::leader(&nodes).await];
    let mut head = Head::default();
    for _ in 0..50 {
        head = leader.append(head).await;
    }
    for node in &nodes {
        let mut count = node.log.segment_count();
        within(count.wait_for(|count| *count == head.events / rig::SEGMENT_EVENTS)).await.expect("the log is running");
    }
    let victim = nodes.iter().find(|node| node.id != leader.id).expect("a follower exists");
    let intact = rig::export(leader, EventIndex(1), EventIndex(head.events)).await;
    damage(victim);
    let fault = read_error(victim).await;
    assert!(matches!(fault, Some(ReadError::Damaged { first: EventIndex(1), .. })), "{fault:?}");
    within(repaired(victim)).await;
    assert!(
        rig::export(victim, EventIndex(1), EventIndex(head.events)).await == intact,
        "the repaired segment differs"
    );
    let aside = std::fs::read_dir(victim.folder.path().join("quarantine")).expect("the quarantine directory exists");
    assert_eq!(aside.count(), 0, "the quarantined file was not removed after the repair");
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_rebuilds_or_quarantines_a_damaged_segment() {
    let cluster = Cluster::new();
    let node = cluster.start_new(1).await;
    within(node.log.bootstrap("n1".into())).await.expect("bootstrap");
    let mut head = Head::default();
    for _ in 0..50 {
        head = node.append(head).await;
    }
    let mut count = node.log.segment_count();
    within(count.wait_for(|count| *count == head.events / rig::SEGMENT_EVENTS)).await.expect("the log is running");
    let intact = rig::export(&node, EventIndex(1), EventIndex(head.events)).await;
    damage(&node);
    let error = read_error(&node).await;
    assert!(matches!(error, Some(ReadError::Damaged { first: EventIndex(1), .. })), "{error:?}");
    within(repaired(&node)).await;
    assert!(rig::export(&node, EventIndex(1), EventIndex(head.events)).await == intact, "the rebuilt segment differs");

    let archived = node.log.segments(EventIndex(0)).last().expect("segments are sealed").last();
    within(node.log.snapshot()).await.expect("a snapshot is taken");
    within(node.log.purge(archived)).await.expect("purge");
    assert!(node.log.status().purged.is_some(), "archived entries were not purged");
    let damaged = damage(&node);
    let segments = node.log.segments(EventIndex(0));
    let scrubbed = std::iter::successors(node.log.scrub(EventIndex(0)), |(last, _)| node.log.scrub(*last));
    assert_eq!(
        Vec::from_iter(scrubbed),
        Vec::from_iter(segments.iter().map(|segment| (segment.last(), segment.bytes)))
    );
    let damaged_events = node.log.status().damaged;
    assert_eq!((damaged_events.len(), damaged_events[0].0), (1, EventIndex(1)));
    let (folder, id) = node.stop().await;
    let aside = std::fs::read_dir(folder.path().join("quarantine")).expect("the quarantine directory exists");
    assert!(!damaged.exists() && aside.count() == 1, "the damaged file is not in quarantine");

    let node = cluster.start(id, folder).await;
    assert_eq!(node.log.status().damaged, damaged_events, "the damage should still be reported after a restart");
    within(node.log.read_barrier(DEADLINE)).await.expect("the node is re-elected");
    node.append(head).await;
    let later = node.log.read(EventIndex(damaged_events[0].1.0 + 1)).next().await;
    assert!(matches!(later, Some(Ok(_))), "{later:?}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_without_its_archive_reports_the_loss_and_continues() {
    let cluster = Cluster::new();
    let node = cluster.start_new(1).await;
    within(node.log.bootstrap("n1".into())).await.expect("bootstrap");
    let mut head = Head::default();
    for _ in 0..50 {
        head = node.append(head).await;
    }
    let mut count = node.log.segment_count();
    within(count.wait_for(|count| *count == head.events / rig::SEGMENT_EVENTS)).await.expect("the log is running");
    let archived = node.log.segments(EventIndex(0)).last().expect("segments are sealed").last();
    within(node.log.snapshot()).await.expect("a snapshot is taken");
    within(node.log.purge(archived)).await.expect("purge");
    assert!(node.log.status().purged.is_some(), "archived entries were not purged");
    let (folder, id) = node.stop().await;
    std::fs::remove_dir_all(folder.path().join("archive")).expect("remove");

    let node = cluster.start(id, folder).await;
    within(node.log.read_barrier(DEADLINE)).await.expect("the node is re-elected");
    node.history_complete().await;
    let error = read_error(&node).await;
    assert!(matches!(error, Some(ReadError::Damaged { first: EventIndex(1), .. })), "{error:?}");
    for _ in 0..20 {
        head = node.append(head).await;
    }
    let mut count = node.log.segment_count();
    within(count.wait_for(|count| *count > 1)).await.expect("new batches are archived");
    node.stop().await;
}
