//! Tests of the agent's session state machine.

use forge_event::{ResultOutcome, ShardIndex};

use super::*;
use crate::message::EndReason;
use alloc::vec;

const QUESTION: Digest = Digest([7; 32]);

fn lease(shard: ShardIndex) -> LeaseId {
    LeaseId { job: JobId(9), shard, attempt: 1 }
}

fn welcome(position: u64, chain: [u8; 32], leases: Vec<(LeaseId, LeaseState)>) -> Welcome {
    Welcome { epoch: 1, position, chain, signed: position, leases, hubs: vec![], incarnation: EventIndex(0) }
}

fn up() -> AgentSession {
    let mut agent = AgentSession::new(AgentId(3), 0, signing::START);
    agent.handle_welcome(&welcome(0, signing::START, vec![]), Now(0)).expect("a new agent");
    agent
}

fn deliver(agent: &mut AgentSession, shard: ShardIndex) {
    assert_eq!(agent.handle_assign(lease(shard), QUESTION), AssignAction::Run);
    assert!(agent.handle_finished(lease(shard), AttemptOutcome::of(vec![shard as u8])));
}

fn chain_over(shards: &[ShardIndex]) -> [u8; 32] {
    shards.iter().fold(signing::START, |h, s| {
        let digest = Digest::of(&[*s as u8]);
        signing::extend(&h, lease(*s), &digest, Some(QUESTION))
    })
}

#[test]
fn lease_is_not_computed_again_after_a_reconnect() {
    let mut agent = up();
    assert_eq!(agent.handle_assign(lease(1), QUESTION), AssignAction::Run);
    deliver(&mut agent, 2);
    agent.handle_disconnected();
    let hello = agent.hello(1, Capabilities::default());
    assert_eq!((hello.held, hello.unacknowledged.len()), (vec![lease(1)], 1));
    let live = vec![(lease(1), LeaseState::Live), (lease(2), LeaseState::Live)];
    assert_eq!(agent.handle_welcome(&welcome(0, signing::START, live), Now(5)), Ok(vec![]));
    assert_eq!(agent.handle_assign(lease(1), QUESTION), AssignAction::AlreadyRunning);
    assert_eq!(agent.handle_assign(lease(2), QUESTION), AssignAction::SendOutcome);
}

#[test]
fn chain_follows_positions_in_any_order_of_acknowledgements() {
    let mut agent = up();
    (1..=3).for_each(|s| deliver(&mut agent, s));
    agent.handle_ack(lease(3), 2, Now(1)).expect("ack");
    assert_eq!(agent.chain(), (0, signing::START));
    agent.handle_ack(lease(1), 1, Now(1)).expect("ack");
    assert_eq!(agent.chain(), (2, chain_over(&[1, 3])));
    agent.handle_ack(lease(2), 3, Now(1)).expect("ack");
    assert_eq!(agent.chain(), (3, chain_over(&[1, 3, 2])));
}

#[test]
fn welcome_replaces_an_acknowledgement_lost_with_the_connection() {
    let mut agent = up();
    (1..=3).for_each(|s| deliver(&mut agent, s));
    agent.handle_ack(lease(2), 2, Now(1)).expect("ack");
    agent.handle_disconnected();
    let recorded = LeaseState::Recorded { position: 1, outcome: ResultOutcome::Accepted };
    let leases = vec![(lease(1), recorded), (lease(3), LeaseState::Ended(EndReason::LeaseEnded))];
    let stopped = agent.handle_welcome(&welcome(2, chain_over(&[1, 2]), leases), Now(9));
    assert_eq!(stopped, Ok(vec![lease(3)]));
    assert_eq!(agent.chain(), (2, chain_over(&[1, 2])));
    assert!(agent.held.is_empty());
}

#[test]
fn hub_that_forgot_results_is_a_fault() {
    let mut agent = up();
    deliver(&mut agent, 1);
    agent.handle_ack(lease(1), 1, Now(1)).expect("ack");
    agent.handle_disconnected();
    let response = agent.handle_welcome(&welcome(0, signing::START, vec![]), Now(2));
    assert_eq!(response, Err(ChainFault::Differs { own_position: 1, hub_position: 0 }));
    assert_eq!(agent.poll_signature(Now(1000)), None);
}

#[test]
fn new_incarnation_replaces_the_chain_and_ends_all_leases() {
    let mut agent = up();
    (1..=3).for_each(|s| deliver(&mut agent, s));
    agent.handle_ack(lease(1), 1, Now(1)).expect("ack");
    agent.handle_ack(lease(2), 2, Now(1)).expect("ack");
    agent.handle_assign(lease(4), QUESTION);
    agent.handle_disconnected();
    let restored = Welcome { incarnation: EventIndex(900), signed: 0, ..welcome(1, chain_over(&[1]), vec![]) };
    assert_eq!(agent.handle_welcome(&restored, Now(2)), Ok(vec![lease(3), lease(4)]));
    assert_eq!(agent.poll_signature(Now(2)), Some(SignatureDue { upto: 1, head: chain_over(&[1]) }));
    assert_eq!(agent.handle_assign(lease(3), QUESTION), AssignAction::Run, "the old result must not be sent");
    let shorter = Welcome { position: 0, chain: signing::START, ..restored };
    assert!(agent.handle_welcome(&shorter, Now(3)).is_err(), "an incarnation excuses a shorter chain only once");
}

#[test]
fn restarted_agent_adopts_the_hubs_chain_and_signs_it() {
    let mut agent = AgentSession::new(AgentId(3), 1, chain_over(&[1]));
    let mut response = welcome(2, chain_over(&[1, 2]), vec![]);
    response.signed = 1;
    agent.handle_welcome(&response, Now(0)).expect("the hub is ahead");
    assert_eq!(agent.poll_signature(Now(20)), Some(SignatureDue { upto: 2, head: chain_over(&[1, 2]) }));
}

#[test]
fn position_is_assigned_only_once() {
    let mut agent = up();
    (1..=2).for_each(|s| deliver(&mut agent, s));
    agent.handle_ack(lease(1), 1, Now(1)).expect("ack");
    let again = agent.handle_ack(lease(2), 1, Now(1));
    assert_eq!(again, Err(ChainFault::PositionTaken { lease: lease(2), position: 1 }));
    let never = agent.handle_ack(lease(7), 2, Now(1));
    assert_eq!(never, Err(ChainFault::NeverDelivered { lease: lease(7) }));
}

#[test]
fn agent_signs_after_256_results_or_one_second() {
    let mut agent = up();
    agent.handle_assign(lease(0), QUESTION);
    for shard in 1..=255 {
        deliver(&mut agent, shard);
        agent.handle_ack(lease(shard), u64::from(shard), Now(10)).expect("ack");
    }
    assert_eq!(agent.signature_time(), Some(Now(1010)), "one lease is still live");
    assert_eq!(agent.poll_signature(Now(1009)), None);
    deliver(&mut agent, 256);
    agent.handle_ack(lease(256), 256, Now(11)).expect("ack");
    assert_eq!(agent.poll_signature(Now(11)).map(|s| s.upto), Some(256));
}

#[test]
fn idle_agent_signs_at_once_the_first_time_and_then_after_20_ms() {
    let mut agent = up();
    deliver(&mut agent, 1);
    agent.handle_ack(lease(1), 1, Now(10)).expect("ack");
    assert_eq!(agent.poll_signature(Now(10)).map(|s| s.upto), Some(1), "the first signature");
    deliver(&mut agent, 2);
    agent.handle_ack(lease(2), 2, Now(15)).expect("ack");
    assert_eq!(agent.signature_time(), Some(Now(35)), "more work may arrive");
    assert_eq!(agent.poll_signature(Now(35)).map(|s| s.upto), Some(2));
    assert!(agent.is_idle());
}

#[test]
fn busy_agent_signs_a_new_job_at_once_the_first_time_and_then_after_250_ms() {
    let mut agent = up();
    agent.handle_assign(LeaseId { job: JobId(8), shard: 0, attempt: 1 }, QUESTION);
    deliver(&mut agent, 1);
    agent.handle_ack(lease(1), 1, Now(5)).expect("ack");
    assert_eq!(agent.poll_signature(Now(5)).map(|s| s.upto), Some(1));
    deliver(&mut agent, 2);
    agent.handle_ack(lease(2), 2, Now(10)).expect("ack");
    assert_eq!(agent.signature_time(), Some(Now(260)));
}

#[test]
fn each_of_a_series_of_small_jobs_is_signed_at_once() {
    let mut agent = up();
    for n in 1..=3 {
        let lease = LeaseId { job: JobId(n), shard: 0, attempt: 1 };
        agent.handle_assign(lease, QUESTION);
        agent.handle_finished(lease, AttemptOutcome::of(vec![]));
        agent.handle_ack(lease, n, Now(n)).expect("ack");
        assert_eq!(agent.poll_signature(Now(n)).map(|s| s.upto), Some(n));
    }
}

#[test]
fn cancelled_attempt_leaves_no_result() {
    let mut agent = up();
    agent.handle_assign(lease(1), QUESTION);
    assert!(agent.handle_cancel(lease(1)));
    assert!(!agent.handle_finished(lease(1), AttemptOutcome::of(vec![])));
    assert_eq!(agent.outcome(lease(1)), None);
}

#[test]
fn failure_is_reported_until_it_is_recorded() {
    let mut agent = up();
    agent.handle_assign(lease(1), QUESTION);
    agent.handle_finished(lease(1), AttemptOutcome::unstarted(FailureCode::BadPayload, ""));
    agent.handle_disconnected();
    assert_eq!(agent.hello(1, Capabilities::default()).held, [lease(1)]);
    agent.handle_welcome(&welcome(0, signing::START, vec![(lease(1), LeaseState::Live)]), Now(1)).expect("welcome");
    assert_eq!(agent.handle_assign(lease(1), QUESTION), AssignAction::SendOutcome);
    agent.handle_failure_recorded(lease(1));
    assert!(agent.is_idle());
}

#[test]
fn salvaged_result_is_repeated_in_each_session_until_it_is_acknowledged() {
    let mut agent = up();
    agent.handle_saving(lease(1));
    agent.handle_salvaged(lease(1), vec![7]);
    for _ in 0..2 {
        assert_eq!([agent.poll_salvage(), agent.poll_salvage()], [Some((lease(1), vec![7])), None]);
        agent.handle_disconnected();
        assert_eq!(agent.hello(1, Capabilities::default()).held, [lease(1)]);
        agent.handle_welcome(&welcome(0, signing::START, vec![]), Now(1)).expect("the chains agree");
    }
    assert!(!agent.is_idle());
    agent.handle_salvage_ack(lease(1));
    assert_eq!(agent.poll_salvage(), None);
    assert!(agent.is_idle());
}
