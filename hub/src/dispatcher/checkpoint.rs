//! Checkpoints: partial results that agents send while a long shard runs.

use crate::dispatcher::assignments::BlobChecks;
use crate::handle::Hub;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::*;
use forge_projections::Command;
use forge_protocol::Checkpoint;

/// Verifies a checkpoint and turns it into a fact for the log; `None` if it cannot be used.
///
/// # Errors
/// How the message breaks the protocol.
pub fn verify(
    hub: &Hub,
    (agent, epoch): (AgentId, Epoch),
    key: &[u8; 32],
    checkpoint: Checkpoint,
) -> Result<Option<CheckpointReceived>, &'static str> {
    let Checkpoint { lease: named, cells, bytes: inline, signature } = checkpoint;
    if inline.len() > INLINE_BYTES_MAX {
        return Err("a checkpoint that is larger than a result may be");
    }
    let digest = Digest::of(&inline);
    if !forge_network::verify(key, &signing::checkpoint_message(agent, named, cells, &digest), &signature) {
        return Err("a checkpoint with an invalid signature");
    }
    let lease = hub.read(|world| world.swap_attempt_number(named));
    let checks = hub.read(|world| world.checkpoint_part(lease, cells, hub.adapters()).map(|part| part.check(&inline)));
    let Some(checks) = checks.filter(|checks| checks.bits == 0) else {
        tracing::warn!(%agent, %lease, cells, ?checks, "a checkpoint failed its checks");
        return Ok(None);
    };
    let LeaseId { job, shard, attempt } = lease;
    Ok(Some(CheckpointReceived { job, agent, epoch, attempt, shard, cells, digest, inline, checks, signature }))
}

/// Checks the blobs that a checkpoint names, then records it. A checkpoint that cannot be recorded is dropped: nothing
/// depends on it.
pub async fn record(hub: Hub, fact: CheckpointReceived) {
    let lease = LeaseId { job: fact.job, shard: fact.shard, attempt: fact.attempt };
    // There is no plan if the job ended, or if another attempt's partial result was used meanwhile.
    let Some(plan) = hub.read(|world| world.checkpoint_part(lease, fact.cells, hub.adapters()).map(|part| part.plan))
    else {
        return;
    };
    if let Some(blob_checks) = BlobChecks::for_checkpoint(&hub, lease.job, plan) {
        match blob_checks.run(hub.clone(), fact.inline.clone(), fact.checks).await {
            Ok((_, checks)) if checks.bits == 0 => {}
            found => {
                tracing::warn!(agent = %fact.agent, %lease, ?found, "the blobs of a checkpoint failed their checks");
                return;
            }
        }
    }
    // The leader refuses a checkpoint if its lease ended, or if it is too close to the one before.
    if let Err(error) = hub.command(Command::Fact(Event::from(fact).into())).await {
        tracing::debug!(?error, "a checkpoint was not kept");
    }
}
