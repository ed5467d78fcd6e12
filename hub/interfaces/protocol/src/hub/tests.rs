//! Tests `HubSession` against scripted leader replies.

use forge_event::{JobId, ShardIndex};

use super::*;
use alloc::vec;

fn lease(shard: ShardIndex) -> LeaseId {
    LeaseId { job: JobId(9), shard, attempt: 1 }
}

fn delivery(shard: ShardIndex) -> Delivery {
    Delivery {
        lease: lease(shard),
        digest: Digest::of(&[]),
        bytes: vec![],
        checks: Checks::default(),
        place: None,
        question: None,
    }
}

fn accepted(batch: &Submission, first: u64) -> LeaderReply {
    let Submission::Deliver(batch) = batch else { panic!("a batch") };
    let recorded = (first..).zip(batch).map(|(position, d)| RecordedResult {
        lease: d.lease,
        position,
        outcome: ResultOutcome::Accepted,
    });
    LeaderReply::Recorded(recorded.collect())
}

fn actions(session: &mut HubSession) -> Vec<Action> {
    core::iter::from_fn(|| session.poll_action()).collect()
}

fn with_live(shards: &[ShardIndex]) -> HubSession {
    let mut session = HubSession::new();
    session.handle_live(EventIndex(10), shards.iter().map(|s| lease(*s)));
    actions(&mut session);
    session
}

#[test]
fn streams_follow_the_committed_set_of_live_leases() {
    let mut session = HubSession::new();
    session.handle_live(EventIndex(10), [lease(1), lease(2)]);
    assert_eq!(actions(&mut session), [Action::Open(lease(1)), Action::Open(lease(2))]);
    session.handle_live(EventIndex(20), [lease(2), lease(3)]);
    let cancel = Action::Cancel { lease: lease(1), reason: CancelReason::Ended };
    assert_eq!(actions(&mut session), [cancel, Action::Open(lease(3))]);
}

#[test]
fn already_reconciled_events_are_ignored() {
    let mut session = with_live(&[]);
    session.handle_assigned(EventIndex(10), lease(1));
    assert_eq!(actions(&mut session), []);
    session.handle_assigned(EventIndex(11), lease(1));
    session.handle_assigned(EventIndex(11), lease(1));
    assert_eq!(actions(&mut session), [Action::Open(lease(1))]);
}

#[test]
fn result_is_acknowledged_only_after_its_commit() {
    let mut session = with_live(&[1]);
    assert!(session.handle_result(delivery(1)));
    let (id, batch) = session.poll_submission(Now(0)).expect("a batch");
    assert_eq!(actions(&mut session), []);
    session.handle_reply(id, accepted(&batch, 7), Now(1));
    assert_eq!(actions(&mut session), [Action::Ack { lease: lease(1), position: 7, outcome: ResultOutcome::Accepted }]);
}

#[test]
fn batch_without_a_reply_is_sent_again_with_newer_results() {
    let mut session = with_live(&[1, 2]);
    session.handle_result(delivery(1));
    let (id, _) = session.poll_submission(Now(0)).expect("a batch");
    session.handle_reply(id, LeaderReply::Retry, Now(100));
    session.handle_result(delivery(2));
    assert_eq!(session.poll_submission(Now(100)), None);
    assert_eq!(session.retry_time(), Some(Now(125)));
    let (_, batch) = session.poll_submission(Now(125)).expect("a batch");
    assert_eq!(batch, Submission::Deliver(vec![delivery(1), delivery(2)]));
}

#[test]
fn retry_timer_fires_once() {
    let mut session = with_live(&[1, 2, 3]);
    let mut batch = |shard| {
        session.handle_result(delivery(shard));
        session.poll_submission(Now(0)).expect("a batch").0
    };
    let first = batch(1);
    let _ = batch(2);
    session.handle_result(delivery(3));
    session.handle_reply(first, LeaderReply::Retry, Now(100));
    assert_eq!(session.retry_time(), Some(Now(125)));
    assert!(session.poll_submission(Now(125)).is_some());
    session.handle_draining();
    assert_eq!(session.retry_time(), None, "a timer that fired must not fire again immediately");
}

#[test]
fn lease_with_a_result_is_not_cancelled() {
    let mut session = with_live(&[1]);
    session.handle_result(delivery(1));
    session.handle_ended(EventIndex(12), lease(1), CancelReason::Expired);
    session.handle_live(EventIndex(13), []);
    assert_eq!(actions(&mut session), []);
}

#[test]
fn result_after_the_lease_ended_is_dropped() {
    let mut session = with_live(&[1]);
    session.handle_ended(EventIndex(12), lease(1), CancelReason::Expired);
    assert!(!session.handle_result(delivery(1)));
    assert_eq!(session.poll_submission(Now(0)), None);
}

#[test]
fn at_most_two_batches_are_in_flight() {
    let mut session = with_live(&[1, 2, 3]);
    for shard in 1..=2 {
        session.handle_result(delivery(shard));
        assert!(session.poll_submission(Now(0)).is_some());
    }
    session.handle_result(delivery(3));
    assert_eq!(session.poll_submission(Now(0)), None);
}

#[test]
fn batch_stays_below_its_size_limit() {
    let mut session = with_live(&[1, 2, 3]);
    for shard in 1..=3 {
        session.handle_result(Delivery { bytes: vec![0; BATCH_BYTES_MAX], ..delivery(shard) });
    }
    let (_, batch) = session.poll_submission(Now(0)).expect("a batch");
    assert!(matches!(batch, Submission::Deliver(batch) if batch.len() == 1));
}

#[test]
fn outdated_session_tells_the_agent_to_reconnect() {
    let mut session = with_live(&[1]);
    session.handle_result(delivery(1));
    let (id, _) = session.poll_submission(Now(0)).expect("a batch");
    session.handle_reply(id, LeaderReply::Stale, Now(1));
    assert_eq!(actions(&mut session), [Action::Close(CloseCode::Rejoin)]);
    assert_eq!(session.poll_submission(Now(9)), None);
}

#[test]
fn repeated_drain_requests_are_submitted_once() {
    let mut session = with_live(&[]);
    (0..3).for_each(|_| session.handle_draining());
    assert!(matches!(session.poll_submission(Now(0)), Some((_, Submission::Draining))));
    assert_eq!(session.poll_submission(Now(0)), None);
}

#[test]
fn agent_leaves_after_its_last_signature() {
    let mut session = with_live(&[]);
    session.handle_signature(Signature { upto: 1, head: [1; 32], signature: [[2; 32]; 2] });
    session.handle_leaving();
    let (signature, submission) = session.poll_submission(Now(0)).expect("the signature");
    assert!(matches!(submission, Submission::SignResults(_)));
    assert_eq!(session.poll_submission(Now(0)), None);
    session.handle_reply(signature, LeaderReply::Committed, Now(1));
    let (lost, submission) = session.poll_submission(Now(1)).expect("the departure");
    assert_eq!(submission, Submission::AgentLost(LostReason::Left));
    session.handle_reply(lost, LeaderReply::Committed, Now(2));
    assert_eq!(actions(&mut session), [Action::Close(CloseCode::Done)]);
}

#[test]
fn session_remains_usable_after_releasing_memory() {
    let mut session = with_live(&[0]);
    assert!(!session.is_idle(), "idle despite a live attempt");
    session.handle_result(delivery(0));
    let (id, batch) = session.poll_submission(Now(0)).expect("a batch");
    assert!(!session.is_idle(), "idle despite a batch in flight");
    session.handle_reply(id, accepted(&batch, 1), Now(1));
    actions(&mut session);
    assert!(session.is_idle());
    session.release_memory();
    assert!(session.is_idle());
    session.handle_assigned(EventIndex(20), lease(1));
    assert!(matches!(actions(&mut session)[..], [Action::Open(opened)] if opened == lease(1)));
    session.handle_result(delivery(1));
    let (id, batch) = session.poll_submission(Now(2)).expect("a batch");
    session.handle_reply(id, accepted(&batch, 2), Now(3));
    assert!(matches!(actions(&mut session)[..], [Action::Ack { position: 2, .. }]));
}

#[test]
fn salvaged_result_is_acknowledged_only_once_a_leader_has_it() {
    let mut session = with_live(&[]);
    session.handle_salvaged(lease(1), vec![7]);
    let (id, first) = session.poll_submission(Now(0)).expect("a submission");
    session.handle_reply(id, LeaderReply::Retry, Now(0));
    assert_eq!(actions(&mut session), []);
    let (id, second) = session.poll_submission(Now(RETRY_MS_MAX)).expect("a retry");
    assert_eq!(second, first);
    session.handle_reply(id, LeaderReply::Committed, Now(RETRY_MS_MAX));
    assert_eq!(actions(&mut session), [Action::SalvageAck { lease: lease(1) }]);
}
