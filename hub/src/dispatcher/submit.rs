//! Sends a session's submissions to the leader, and translates the answers.

use crate::handle::Hub;
use forge_event::*;
use forge_projections::{Command, CommandError, Rejection};
use forge_protocol::{LeaderReply, Submission};

/// Sends a submission and waits for the leader's answer.
pub async fn submit(hub: Hub, agent: AgentId, epoch: Epoch, submission: Submission) -> LeaderReply {
    let fact = |event: Event| Command::Fact(event.into());
    match submission {
        Submission::Deliver(deliveries) => {
            let count = deliveries.len();
            let deliveries = deliveries.into_iter().map(delivery).collect();
            match hub.command(Command::Deliver { agent, epoch, deliveries }).await {
                Ok(committed) if committed.recorded.len() == count => LeaderReply::Recorded(committed.recorded),
                // The log has other results than this session knows of: the agent must reconnect and compare.
                Ok(_) => LeaderReply::Stale,
                Err(error) => refused(error),
            }
        }
        Submission::ReportFailed { lease, code, log } => {
            simple(&hub, Command::ReportFailed { agent, epoch, lease, code, log }).await
        }
        Submission::SignResults(forge_protocol::Signature { upto, head, signature }) => {
            let sealed = ResultsSigned { agent, upto, head, signature };
            let reply = simple(&hub, fact(sealed.into())).await;
            let is_sealed = || hub.read(|w| w.agents.agents.get(&agent).is_some_and(|a| a.sealed >= upto));
            // An earlier attempt to submit this seal was committed, though its answer was lost.
            if reply == LeaderReply::Rejected && is_sealed() { LeaderReply::Committed } else { reply }
        }
        Submission::Draining => simple(&hub, fact(AgentDraining { agent, epoch }.into())).await,
        Submission::AgentLost(reason) => simple(&hub, fact(AgentLost { agent, epoch, reason }.into())).await,
    }
}

async fn simple(hub: &Hub, command: Command) -> LeaderReply {
    match hub.command(command).await {
        Ok(_) => LeaderReply::Committed,
        Err(error) => refused(error),
    }
}

fn refused(error: CommandError) -> LeaderReply {
    match error {
        CommandError::Rejected(Rejection::StaleEpoch { .. }) => LeaderReply::Stale,
        CommandError::Rejected(Rejection::AgentUnknown) => LeaderReply::AgentUnknown,
        // There is room again after the agent's next seal.
        CommandError::Rejected(Rejection::TooManyUnsealed { .. }) => LeaderReply::Retry,
        CommandError::Rejected(_) => LeaderReply::Rejected,
        CommandError::NoLeader
        | CommandError::Overloaded
        | CommandError::Refusing(_)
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
    }
}
