//! A job kind whose results are marked as right or wrong. The hub ignores the marks; the result document counts them.

use forge_event::{FailureCode, ShardIndex};
use forge_projections::Adapters;
use forge_projections::adapter::{
    Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, Plan, PlanHints, Reducer, SpecFault,
};
use serde_json::Value;

pub const KIND: &str = "marked";

#[derive(Debug)]
pub struct Marked;

/// Encodes a result. A mark of 0 means that it is correct.
pub fn result(mark: u64) -> Vec<u8> {
    mark.to_le_bytes().to_vec()
}

/// Returns the spec of a job with `shards` shards of one second.
pub fn spec(shards: u64) -> Vec<u8> {
    timed_spec(shards, 1)
}

/// Returns the spec of a job whose shards the cost model puts at `seconds` each.
pub fn timed_spec(shards: u64, seconds: u64) -> Vec<u8> {
    format!("{{\"shards\":{shards},\"seconds\":{seconds}}}").into_bytes()
}

fn shard_seconds(spec: &Value) -> u64 {
    spec["seconds"].as_u64().unwrap_or(1)
}

fn shard_count(spec: &Value) -> Option<u64> {
    spec["shards"].as_u64().filter(|shards| *shards > 0)
}

impl Adapters for Marked {
    fn newest(&self, kind: &str) -> Option<&dyn Adapter> {
        if kind == KIND { Some(self) } else { None }
    }

    fn kinds(&self) -> Vec<&'static str> {
        vec![KIND]
    }
}

impl Adapter for Marked {
    fn kind(&self) -> &'static str {
        KIND
    }

    fn version(&self) -> u16 {
        1
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, value: &Value, _: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let pointer = "/spec/shards".into();
        let code = FailureCode::OutOfRange;
        let fault = SpecFault { pointer, code, detail: "must be at least 1".into(), fix: None };
        let shards = shard_count(value).ok_or_else(|| vec![fault])?;
        Ok(CheckedSpec { spec: timed_spec(shards, shard_seconds(value)), inputs: Vec::new() })
    }

    fn plan(&self, past: &JobProgress<'_>, _: PlanHints, _: &dyn Blobs) -> Result<Plan, Fault> {
        let spec = serde_json::from_slice(past.spec).unwrap_or_default();
        let shard_count = shard_count(&spec).expect("the spec was checked");
        Ok(Plan { shard_count, body: Vec::new(), last: true })
    }

    fn shard_cost_ns(&self, spec: &[u8], _: &Plan) -> u64 {
        shard_seconds(&serde_json::from_slice(spec).unwrap_or_default()).saturating_mul(1_000_000_000)
    }

    fn runs_on_gpus(&self, _: &[u8]) -> bool {
        true
    }

    fn payload(&self, _: &[u8], _: &[u8], _: ShardIndex) -> Vec<u8> {
        Vec::new()
    }

    fn check_result(&self, _: &[u8], _: &[u8], _: ShardIndex, _: &[u8]) -> u32 {
        0
    }
}

impl Reducer for Marked {
    fn accumulators_are_small(&self) -> bool {
        true
    }

    fn new_accumulator(&self, _: &[u8], _: &[u8]) -> Box<dyn Accumulator> {
        Box::new(WrongCount(0))
    }

    fn decode_accumulator(&self, _: &[u8], _: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        Some(Box::new(WrongCount(u64::from_le_bytes(bytes.try_into().ok()?))))
    }
}

/// Wrong results so far.
#[derive(Clone, Debug)]
struct WrongCount(u64);

impl Accumulator for WrongCount {
    fn fold(&mut self, _: ShardIndex, result: &[u8]) {
        self.0 += u64::from(result.iter().any(|byte| *byte != 0));
    }

    fn merge(&mut self, other: &[u8]) {
        self.0 += read_count(other);
    }

    fn encode(&self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    fn bytes(&self) -> usize {
        8
    }

    /// Returns the count as a little-endian `u64`.
    fn finish(&self) -> Option<Vec<u8>> {
        Some(self.encode())
    }

    fn clone_box(&self) -> Box<dyn Accumulator> {
        Box::new(self.clone())
    }
}

/// Reads the number of wrong results from a job's result document.
///
/// # Panics
/// Panics if the document belongs to a different job kind.
pub fn read_count(document: &[u8]) -> u64 {
    u64::from_le_bytes(document.try_into().expect("a document has 8 bytes"))
}
