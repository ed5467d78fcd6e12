//! Reading and fetching history that has not been sealed yet.

use super::rig::{self, Cluster, DEADLINE, SEGMENT_EVENTS, within};
use forge_event::{EventIndex, Head};
use forge_log::Log;
use futures::TryStreamExt;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn read_starts_at_its_event_wherever_earlier_readers_have_been() {
    let cluster = Cluster::new();
    let leader = cluster.start_new(1).await;
    within(leader.log.bootstrap("n1".into())).await.expect("bootstrap");
    let mut head = Head::default();
    let mut heads = Vec::new();
    while head.events < SEGMENT_EVENTS * 3 / 2 {
        head = leader.append(head).await;
        heads.push(head);
        for from in 1..=head.events {
            let read = leader.log.read(EventIndex(from)).map_ok(|read| read.head);
            let read: Vec<Head> = read.try_collect().await.expect("read history");
            assert_eq!(read, heads[heads.partition_point(|head| head.events < from)..], "from event {from}");
        }
    }
    leader.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_waits_for_a_segment_that_its_peer_has_not_sealed() {
    // Give the leader segments four times as long as the learner's. To the learner, the leader then looks like a peer
    // that is late in sealing its segments.
    let long = 4 * SEGMENT_EVENTS;
    let mut cluster = Cluster::new();
    cluster.segment_events = long;
    let leader = cluster.start_new(1).await;
    within(leader.log.bootstrap("n1".into())).await.expect("bootstrap");
    let mut head = Head::default();
    while head.events <= long + SEGMENT_EVENTS {
        head = leader.append(head).await;
    }
    within(leader.log.segment_count().wait_for(|count| *count == 1)).await.expect("the log is running");
    within(leader.log.snapshot()).await.expect("a snapshot is taken");
    within(leader.log.purge(EventIndex(head.events))).await.expect("purge");

    cluster.segment_events = SEGMENT_EVENTS;
    let learner = cluster.start_new(2).await;
    within(leader.log.add_learner(learner.id, "n2".into())).await.expect("add a learner");
    within(learner.log.segment_count().wait_for(|count| *count == 1)).await.expect("the log is running");
    while head.events < 2 * long {
        head = leader.append(head).await;
        within(learner.log.read_barrier(DEADLINE)).await.expect("the learner keeps running");
    }

    learner.history_complete().await;
    let last = EventIndex(head.events);
    assert_eq!(rig::export(&learner, EventIndex(1), last).await, rig::export(&leader, EventIndex(1), last).await);
    learner.stop().await;
    leader.stop().await;
}
