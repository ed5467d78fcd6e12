//! Checkpoints: partial results that an agent sends while a long shard is running.

use super::Dispatcher;
use super::assignments::BlobChecks;
use crate::handle::Hub;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{AgentId, CheckpointReceived, Digest, Epoch, Event, LeaseId, signing};
use forge_projections::Command;
use forge_protocol::Checkpoint;
use std::sync::Arc;

/// Verifies a checkpoint from an agent, and converts it to a fact. Its signature must cover `question`, the digest of
/// the assignment. Returns `None` if the checkpoint fails its checks or is not needed any more.
///
/// # Errors
/// A description of the protocol violation.
pub fn verify(
    hub: &Hub,
    (agent, epoch): (AgentId, Epoch),
    key: &[u8; 32],
    question: Digest,
    checkpoint: Checkpoint,
) -> Result<Option<CheckpointReceived>, &'static str> {
    let Checkpoint { lease, cells, bytes: inline, signature } = checkpoint;
    if inline.len() > INLINE_BYTES_MAX {
        return Err("checkpoint exceeds the maximum result size");
    }
    let digest = Digest::of(&inline);
    let question = Some(question);
    if !forge_network::verify(key, &signing::checkpoint_message(agent, lease, cells, &digest, question), &signature) {
        return Err("checkpoint has an invalid signature");
    }
    let checks = hub.read(|world| world.checkpoint_part(lease, cells, hub.adapters()).map(|part| part.check(&inline)));
    // Each set bit is a failed check.
    let Some(checks) = checks.filter(|checks| checks.bits == 0) else {
        tracing::warn!(%agent, %lease, cells, ?checks, "checkpoint failed validation");
        return Ok(None);
    };
    let LeaseId { job, shard, attempt } = lease;
    Ok(Some(CheckpointReceived {
        job,
        agent,
        epoch,
        attempt,
        shard,
        cells,
        digest,
        inline,
        checks,
        question,
        signature,
    }))
}

/// Validates the blobs that a checkpoint references, then records it. Checkpoints are best effort, so failures are only
/// logged.
pub async fn record(dispatcher: Arc<Dispatcher>, fact: CheckpointReceived) {
    let hub = &dispatcher.hub;
    let lease = LeaseId { job: fact.job, shard: fact.shard, attempt: fact.attempt };
    // There is no plan if the job has finished or another attempt's checkpoint has been used in the meantime.
    let Some(plan) = hub.read(|world| world.checkpoint_part(lease, fact.cells, hub.adapters()).map(|part| part.plan))
    else {
        return;
    };
    if let Some(blob_checks) = BlobChecks::for_checkpoint(hub, lease, plan) {
        match blob_checks.run(dispatcher.clone(), fact.inline.clone(), fact.checks).await {
            Ok((_, checks)) if checks.bits == 0 => {}
            found => {
                tracing::warn!(agent = %fact.agent, %lease, ?found, "checkpoint blobs failed validation");
                return;
            }
        }
    }
    // The leader rejects a checkpoint if its lease is over or it follows the previous one too closely.
    if let Err(error) = hub.command(Command::Fact(Event::from(fact).into())).await {
        tracing::debug!(?error, "failed to record an agent's checkpoint in the log");
    }
}
