//! Computes shards for simulated agents, and the expected result of a job.

use crate::matrices::Matrix;
use forge_adapters::Registry;
use forge_adapters::null::Payload;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_kernels::host::{Bare, Host, Stop};
use forge_kernels::monte_carlo::{self, ShardRun};
use forge_projections::adapter::{Adapters, CheckedSpec};

/// Computes a shard's result. Returns `None` if the payload is invalid.
pub fn compute(kind: &str, payload: &[u8]) -> Option<Vec<u8>> {
    match kind {
        "null" => Some(vec![0; Payload::decode(payload)?.result_bytes as usize]),
        "monte_carlo" => monte_carlo::run(payload, &mut Bare).ok(),
        _ => None,
    }
}

/// Returns the cell count and partial result halfway through a shard, if its kind supports checkpoints.
pub fn half_result(kind: &str, payload: &[u8]) -> Option<(u64, Vec<u8>)> {
    if kind != "monte_carlo" {
        return None;
    }
    let mut run = ShardRun::new(payload, &mut Bare).ok()?;
    let half = run.payload.count / 2;
    // A shard that would have to store a blob sends no checkpoint.
    if half > 0 && run.advance(half) { Some((half, run.result(&Bare).ok()?)) } else { None }
}

/// Returns how long a well-behaved agent takes for a shard.
pub fn duration_ms(kind: &str, payload: &[u8]) -> u64 {
    match kind {
        "null" => Payload::decode(payload).map_or(0, |p| u64::from(p.sleep_us) / 1000),
        _ => 5,
    }
}

/// Returns the result document of a job computed as a single shard, or known in advance.
///
/// # Panics
/// Panics if the spec is invalid, which the hub prevents.
pub fn expected_document(kind: &str, spec: &[u8]) -> Vec<u8> {
    let adapter = Registry.newest(kind).and_then(|adapter| adapter.reducer()).expect("an admitted job's kind is known");
    let value = serde_json::from_slice(spec).expect("an admitted spec is JSON");
    let CheckedSpec { inputs, .. } = adapter.check_spec(&value, None).expect("an admitted spec is valid");
    if let Some(matrix) = Matrix::on_volume(&value) {
        return matrix.document();
    }
    if let [input] = inputs[..] {
        return Matrix::with_digest(input).expect("clients factor only known matrices").document();
    }
    let run = |payload: &[u8], host: &mut dyn Host| match kind {
        "monte_carlo" => monte_carlo::run(payload, host),
        _ => compute(kind, payload).ok_or(Stop::BadPayload),
    };
    let job = TestJob { adapter, spec: value, groupings: Vec::new(), blobs: &MemoryBlobs::default(), run: &run };
    let shard_cells = if kind == "monte_carlo" { Some(u64::MAX >> 1) } else { None };
    job.job(shard_cells, false).expect("an admitted job succeeds")
}
