//! Appends turns to Raft and translates its answers.

use crate::apply::Applier;
use crate::log::{AppendRejection, Appended};
use crate::types::{ApplyOutcome, Payload, Types, WriteResponder};
use bytes::Bytes;
use forge_event::{NodeId, Term};
use futures::FutureExt;
use openraft::Raft;
use openraft::errors::{ClientWriteError, ForwardReason, ForwardToLeader};
use openraft::raft::ClientWriteResult;
use std::future::IntoFuture;
use tokio::sync::oneshot;
use tokio::task::unconstrained;

/// Passes a turn to Raft, in the order of the calls.
pub fn propose(raft: &Raft<Types, Applier>, term: Term, frame: Bytes) -> impl Future<Output = Appended> + Send + use<> {
    let (done, became) = oneshot::channel();
    let reply = WriteResponder::new(move |result| {
        // The caller may have given up.
        let _ = done.send(outcome(result));
    });
    // Refused if this node leads in another term by now.
    let write = raft.write(Payload(frame)).with_leader(term).responder(reply);
    // Raft's queue has room for far more turns than the hub has in flight. If it is full, or Raft has failed, the reply is
    // dropped, and the outcome is unknown.
    if !matches!(unconstrained(write.into_future()).now_or_never(), Some(Ok(()))) {
        tracing::debug!("a turn could not be proposed");
    }
    became.map(|outcome| outcome.unwrap_or(Appended::Unknown))
}

fn outcome(result: ClientWriteResult<Types>) -> Appended {
    match result {
        Ok(written) => match written.data {
            ApplyOutcome::Accepted(head) => Appended::Committed { head, raft_index: written.log_id.index() },
            ApplyOutcome::Ignored(head) => Appended::Rejected(AppendRejection::Ignored { head }),
            ApplyOutcome::Nothing => Appended::Unknown,
        },
        Err(ClientWriteError::ForwardToLeader(forward)) => Appended::Rejected(refusal(&forward)),
        // Another leader's entries replaced it here, but it may still be committed through other nodes.
        Err(ClientWriteError::LogEntryDiscarded(_)) => Appended::Unknown,
        Err(ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)) => Appended::Unknown,
    }
}

fn refusal(forward: &ForwardToLeader<Types>) -> AppendRejection {
    match forward.reason {
        ForwardReason::NotLeader => AppendRejection::NotLeader { leader: forward.leader_id.map(NodeId) },
        ForwardReason::LeaseExpired | ForwardReason::LeadershipTransfer => AppendRejection::RetryHere,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;
    use forge_event::Head;
    use openraft::errors::ForwardToLeader;
    use openraft::raft::ClientWriteResponse;

    fn forward(reason: ForwardReason) -> ForwardToLeader<Types> {
        ForwardToLeader { leader_id: Some(2), leader_node: None, reason }
    }

    fn written(data: ApplyOutcome) -> ClientWriteResult<Types> {
        Ok(ClientWriteResponse { log_id: log_id(1, 7), data, membership: None })
    }

    #[test]
    fn each_answer_of_raft_is_one_of_three_outcomes() {
        let head = Head { batches: 1, events: 2, ..Head::default() };
        assert_eq!(outcome(written(ApplyOutcome::Accepted(head))), Appended::Committed { head, raft_index: 7 });
        assert_eq!(
            outcome(written(ApplyOutcome::Ignored(head))),
            Appended::Rejected(AppendRejection::Ignored { head })
        );
        let refused = |reason| outcome(Err(ClientWriteError::ForwardToLeader(forward(reason))));
        let elsewhere = AppendRejection::NotLeader { leader: Some(NodeId(2)) };
        assert_eq!(refused(ForwardReason::NotLeader), Appended::Rejected(elsewhere));
        assert_eq!(refused(ForwardReason::LeaseExpired), Appended::Rejected(AppendRejection::RetryHere));
        assert_eq!(refused(ForwardReason::LeadershipTransfer), Appended::Rejected(AppendRejection::RetryHere));
        let discarded = ClientWriteError::LogEntryDiscarded(forward(ForwardReason::NotLeader));
        assert_eq!(outcome(Err(discarded)), Appended::Unknown);
    }
}
