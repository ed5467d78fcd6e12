//! Tests of the sequencer's state machine.

use super::*;
use forge_adapters::Registry;
use forge_event::NodeInvited;

/// Returns a machine with an invite in flight, and a retry that conflicts with it.
fn with_retry() -> BatchBuilder<&'static str> {
    let now = Clocks::steady(Timestamp(1));
    let invite = NodeInvited { token_digest: Digest::of(b"token"), expires_at: Timestamp(1000) };
    let mut machine = BatchBuilder::new(World::default());
    for token in ["first", "retry"] {
        machine.submit(Command::Fact(invite.clone().into()), token, now, || [0; 32], &Registry);
        machine.close_batch(now, || [0; 32], &Registry);
    }
    machine
}

#[test]
fn rejection_stands_only_if_its_cause_is_committed() {
    let mut machine = with_retry();
    machine.committed();
    let responses = machine.take_responses();
    assert!(matches!(responses[..], [("first", Ok(_)), ("retry", Err(CommandError::Rejected(_)))]), "{responses:?}");

    let mut machine = with_retry();
    machine.not_committed(CommandError::Unknown);
    let responses = machine.take_responses();
    assert!(matches!(responses[..], [_, ("retry", Err(CommandError::Unknown))]), "{responses:?}");
}
