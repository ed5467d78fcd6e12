//! Proposes batches to Raft and maps its responses to [`Appended`].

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

/// Proposes a batch. Proposals are queued in call order.
pub fn propose(raft: &Raft<Types, Applier>, term: Term, frame: Bytes) -> impl Future<Output = Appended> + Send + use<> {
    let (done, outcome_rx) = oneshot::channel();
    let reply = WriteResponder::new(move |result| {
        // The caller may have stopped waiting.
        let _ = done.send(outcome(result));
    });
    // Raft rejects the write if the term has changed.
    let write = raft.write(Payload(frame)).with_leader(term).responder(reply);
    // Raft's queue holds far more batches than the hub keeps in flight. If it is full or Raft has failed, the
    // responder is dropped and the outcome is unknown.
    // Polling once, here, keeps the call order. `unconstrained` stops Tokio from making that poll yield.
    let is_queued = matches!(unconstrained(write.into_future()).now_or_never(), Some(Ok(())));
    if !is_queued {
        tracing::debug!("failed to propose a batch");
    }
    outcome_rx.map(|outcome| outcome.unwrap_or(Appended::Unknown))
}

/// Translates Raft's response to a proposal.
fn outcome(result: ClientWriteResult<Types>) -> Appended {
    match result {
        Ok(written) => match written.data {
            ApplyOutcome::Accepted(head) => Appended::Committed { head, raft_index: written.log_id.index() },
            ApplyOutcome::Ignored(head) => Appended::Rejected(AppendRejection::Ignored { head }),
            ApplyOutcome::Nothing => Appended::Unknown,
        },
        Err(ClientWriteError::ForwardToLeader(forward)) => Appended::Rejected(rejection(&forward)),
        // A new leader overwrote the entry locally, but it may still be committed through other nodes.
        Err(ClientWriteError::LogEntryDiscarded(_)) => Appended::Unknown,
        Err(ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_)) => Appended::Unknown,
    }
}

fn rejection(forward: &ForwardToLeader<Types>) -> AppendRejection {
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
    fn every_raft_response_maps_to_an_outcome() {
        let head = Head { batches: 1, events: 2, ..Head::default() };
        assert_eq!(outcome(written(ApplyOutcome::Accepted(head))), Appended::Committed { head, raft_index: 7 });
        assert_eq!(
            outcome(written(ApplyOutcome::Ignored(head))),
            Appended::Rejected(AppendRejection::Ignored { head })
        );
        let rejected = |reason| outcome(Err(ClientWriteError::ForwardToLeader(forward(reason))));
        let elsewhere = AppendRejection::NotLeader { leader: Some(NodeId(2)) };
        assert_eq!(rejected(ForwardReason::NotLeader), Appended::Rejected(elsewhere));
        assert_eq!(rejected(ForwardReason::LeaseExpired), Appended::Rejected(AppendRejection::RetryHere));
        assert_eq!(rejected(ForwardReason::LeadershipTransfer), Appended::Rejected(AppendRejection::RetryHere));
        let discarded = ClientWriteError::LogEntryDiscarded(forward(ForwardReason::NotLeader));
        assert_eq!(outcome(Err(discarded)), Appended::Unknown);
    }
}
