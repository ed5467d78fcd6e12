//! Translates a session's submissions into commands, and their outcomes into replies.

use super::Dispatcher;
use super::assignments::is_valid_salvage;
use crate::handle::Hub;
use forge_event::{AgentId, AgentLost, AgentStopping, AttemptSalvaged, Epoch, Event, LeaseId, ResultsSigned};
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::{LeaderReply, Submission};
use std::sync::Arc;

/// Sends a submission to the leader and waits for the outcome. `confirmed_position` is how far the agent has confirmed
/// its chain of results; see [`Command::Deliver`].
pub async fn submit(
    dispatcher: Arc<Dispatcher>,
    agent: AgentId,
    epoch: Epoch,
    confirmed_position: u64,
    submission: Submission,
) -> LeaderReply {
    let hub = &dispatcher.hub;
    let fact = |event: Event| Command::Fact(event.into());
    match submission {
        Submission::Deliver(deliveries) => {
            let count = deliveries.len();
            let deliveries = deliveries.into_iter().map(delivery).collect();
            match hub.command(Command::Deliver { agent, epoch, after: confirmed_position, deliveries }).await {
                Ok(committed) if committed.recorded.len() == count => LeaderReply::Recorded(committed.recorded),
                // The log and this session disagree about the results, so the agent must reconnect and reconcile.
                Ok(_) => LeaderReply::Stale,
                Err(error) => reply_to_error(error),
            }
        }
        Submission::ReportFailed { lease, code, never_started, log } => {
            commit(hub, Command::ReportFailed { agent, epoch, lease, code, never_started, log }).await
        }
        Submission::Salvaged { lease, result } => Box::pin(salvage(hub, agent, lease, result)).await,
        Submission::SignResults(forge_protocol::Signature { upto, head, signature }) => {
            let signed = ResultsSigned { agent, upto, head, signature };
            dispatcher.next_group_commit().await;
            let reply = commit(hub, fact(signed.into())).await;
            let is_signed = || hub.read(|world| world.aggregation.chains()[agent].signed >= upto);
            // The leader rejects a repeated signature. If the state already has this one, an earlier submission was
            // committed and only its response was lost, so report success.
            if reply == LeaderReply::Rejected && is_signed() { LeaderReply::Committed } else { reply }
        }
        Submission::Draining => commit(hub, fact(AgentStopping { agent, epoch }.into())).await,
        Submission::AgentLost(reason) => commit(hub, fact(AgentLost { agent, epoch, reason }.into())).await,
    }
}

/// Checks and records the result of a stopped task.
async fn salvage(hub: &Hub, agent: AgentId, lease: LeaseId, result: Vec<u8>) -> LeaderReply {
    // Catch up first, because the task's blobs may have been uploaded through another node.
    if hub.barrier().await.is_err() {
        return LeaderReply::Retry;
    }
    if !is_valid_salvage(hub, lease, &result) {
        tracing::debug!(%agent, %lease, "the result of a stopped task is invalid, or its job is gone");
        return LeaderReply::Rejected;
    }
    let LeaseId { job, shard, attempt } = lease;
    commit(hub, Command::Fact(AttemptSalvaged { job, agent, shard, attempt, result }.into())).await
}

async fn commit(hub: &Hub, command: Command) -> LeaderReply {
    match hub.command(command).await {
        Ok(_) => LeaderReply::Committed,
        Err(error) => reply_to_error(error),
    }
}

fn reply_to_error(error: CommandError) -> LeaderReply {
    match error {
        CommandError::Rejected(Rejection::StaleEpoch { .. }) => LeaderReply::Stale,
        CommandError::Rejected(Rejection::AgentUnknown) => LeaderReply::AgentUnknown,
        // The agent has too many unsigned results. Its next signature will clear them, so a retry can succeed.
        CommandError::Rejected(Rejection::TooManyUnsigned { .. }) => LeaderReply::Retry,
        CommandError::Rejected(_) => LeaderReply::Rejected,
        CommandError::NoLeader
        | CommandError::Overloaded
        | CommandError::NotAccepting(_)
        | CommandError::Unknown
        | CommandError::Internal => LeaderReply::Retry,
    }
}

fn delivery(d: forge_protocol::Delivery) -> forge_projections::Delivery {
    forge_projections::Delivery {
        lease: d.lease,
        digest: d.digest,
        bytes: d.bytes.len() as u64,
        inline: Some(d.bytes),
        checks: d.checks,
        place: d.place,
        question: d.question,
    }
}
