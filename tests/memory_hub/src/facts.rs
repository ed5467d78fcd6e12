//! Builds the facts that operators, clients and agents send.

use crate::NODE;
use forge_event::{
    Addresses, AgentId, AgentJoined, AttemptNumber, Capabilities, Checks, Digest, Epoch, Event, Fact, JobId,
    JobSubmitted, KeyId, RequestOrigin, ResultReceived, ResultRun, Runs, ShardIndex, Timestamp, Verify,
};
use forge_projections::Adapters;
use forge_projections::genesis::{ADMIN_KEY, Genesis, PROJECT, first_batch};

/// Returns the facts that found a cluster with the default prices, the default project and an admin key.
pub fn genesis(adapters: &dyn Adapters) -> Vec<Fact> {
    let genesis = Genesis {
        addresses: Addresses::default(),
        public_key: [1; 32],
        admin_key: Digest::of(b"admin"),
        declared: None,
    };
    first_batch(&genesis, Timestamp(0), [0; 32], adapters).expect("genesis is valid").facts
}

/// Returns a request by the administrator.
pub fn request(event: impl Into<Event>) -> Fact {
    request_with(ADMIN_KEY, event)
}

/// Returns a request that is authenticated by `key`, and has no idempotency key.
pub fn request_with(key: KeyId, event: impl Into<Event>) -> Fact {
    Fact { origin: Some(RequestOrigin { key: Some(key), ..RequestOrigin::default() }), event: event.into() }
}

/// Returns a job for the default project, with default settings.
pub fn submission(kind: &str, adapter_version: u16, spec: Vec<u8>, verify: Option<Verify>) -> JobSubmitted {
    JobSubmitted {
        project: PROJECT,
        kind: kind.into(),
        adapter_version,
        spec,
        priority: 5,
        verify,
        ..JobSubmitted::default()
    }
}

/// Returns the capabilities of an agent that declares nothing but its CPU class.
pub fn capabilities() -> Capabilities {
    Capabilities { cpu_class: "avx2".into(), ..Capabilities::default() }
}

/// Returns the start of a session in which the agent brings no earlier work along.
pub fn joined(agent: AgentId, epoch: Epoch, cpus: u32, capabilities: Capabilities) -> AgentJoined {
    AgentJoined { agent, node: NODE, epoch, cpus, capabilities, crashed: Vec::new(), held: Vec::new(), process: None }
}

/// Returns an agent's valid results for one job and attempt number. `results` must be sorted by shard.
///
/// Set the `position`, or leave that to [`crate::MemoryHub::commit_admitted`].
pub fn received(
    (agent, epoch): (AgentId, Epoch),
    (job, attempt): (JobId, AttemptNumber),
    results: &[(ShardIndex, Vec<u8>)],
) -> ResultReceived {
    let shards = Runs::ascending(results.iter().map(|(shard, _)| *shard));
    let runs = results.chunk_by(|(_, a), (_, b)| a == b);
    let results = runs.map(|equal| result_run(equal.len() as u32, equal[0].1.clone())).collect();
    ResultReceived { job, agent, epoch, attempt, shards, position: 0, results, checks: Checks { bits: 0 } }
}

/// Like [`received`], but all `shards` have the same result.
pub fn received_alike(
    (agent, epoch): (AgentId, Epoch),
    (job, attempt): (JobId, AttemptNumber),
    shards: Runs,
    result: Vec<u8>,
) -> ResultReceived {
    let results = vec![result_run(shards.count() as u32, result)];
    ResultReceived { job, agent, epoch, attempt, shards, position: 0, results, checks: Checks { bits: 0 } }
}

fn result_run(count: u32, result: Vec<u8>) -> ResultRun {
    ResultRun {
        count,
        digest: Digest::of(&result),
        bytes: result.len() as u64,
        inline: Some(result),
        place: None,
        question: None,
    }
}
