//! The `null` kind: no-op shards for benchmarking the hub.
//!
//! A job may have 2³² shards, so nothing is parsed per shard: the plan's body doubles as every shard's payload.

mod counter;
pub(crate) mod fields;
pub mod result;

use alloc::boxed::Box;
use alloc::vec::Vec;
use forge_contract::adapter::{
    Accumulator, Adapter, Blobs, CheckedSpec, ExecutionModel, Fault, JobProgress, Metadata, Plan, PlanHints, Reducer,
    SpecFault,
};
use forge_event::limits::INLINE_BYTES_MAX;
use forge_event::{FailureCode, ShardIndex};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::faults::Faults;
use forge_spec::json;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum time that a shard may sleep.
pub const SLEEP_US_MAX: u64 = 3_600_000_000;

/// Failed check: the result's size differs from the spec's `payload_bytes`.
pub const CHECK_LENGTH: u32 = 1 << 0;
/// Failed check: the result contains a nonzero byte.
pub const CHECK_ZERO: u32 = 1 << 1;

const PAYLOAD_BYTES: usize = 9;
const PAYLOAD_FORMAT: u8 = 1;

/// The adapter for `null` jobs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Null;

/// Tells a shard to sleep and then return zeros.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Payload {
    pub sleep_us: u32,
    /// Size of the result (`payload_bytes` in the spec).
    pub result_bytes: u32,
}

impl Payload {
    /// Encodes a format byte followed by `sleep_us` and `result_bytes` as little-endian `u32`s.
    pub fn encode(self) -> [u8; PAYLOAD_BYTES] {
        let mut bytes = [PAYLOAD_FORMAT; PAYLOAD_BYTES];
        bytes[1..5].copy_from_slice(&self.sleep_us.to_le_bytes());
        bytes[5..].copy_from_slice(&self.result_bytes.to_le_bytes());
        bytes
    }

    /// Decodes the output of [`Payload::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Payload> {
        let bytes: &[u8; PAYLOAD_BYTES] = bytes.try_into().ok()?;
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let payload = Payload { sleep_us: word(1), result_bytes: word(5) };
        if bytes[0] == PAYLOAD_FORMAT && payload.result_bytes as usize <= INLINE_BYTES_MAX {
            Some(payload)
        } else {
            None
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Spec {
    shards: u64,
    sleep_us: u32,
    payload_bytes: u32,
}

impl Spec {
    fn payload(&self) -> Payload {
        Payload { sleep_us: self.sleep_us, result_bytes: self.payload_bytes }
    }
}

fn payload_of(plan: &[u8]) -> Payload {
    Payload::decode(plan).expect("the body of a null plan is the payload of its shards")
}

impl Adapter for Null {
    fn kind(&self) -> &'static str {
        "null"
    }

    fn version(&self) -> u16 {
        1
    }

    fn model(&self) -> ExecutionModel<'_> {
        ExecutionModel::BuiltIn(self)
    }

    fn check_spec(&self, spec: &Value, shard_cells: Option<u64>) -> Result<CheckedSpec, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let parsed = fields::describe().read::<Spec>(spec, &mut faults);
        if shard_cells.is_some() {
            let detail = "`shard_cells` does not apply to null jobs";
            faults.add(
                "/shard_cells",
                FailureCode::NotApplicable,
                detail,
                "remove it, and set `shards` in the spec instead",
            );
        }
        let parsed = faults.finish(parsed)?;
        Ok(CheckedSpec { spec: canonical(&parsed), inputs: Vec::new() })
    }

    fn plan(&self, past: &JobProgress<'_>, _hints: PlanHints, _blobs: &dyn Blobs) -> Result<Plan, Fault> {
        let spec: Spec = parse_checked(past.spec);
        Ok(Plan { shard_count: spec.shards, body: spec.payload().encode().to_vec(), last: true })
    }

    fn shard_cost_ns(&self, _: &[u8], plan: &Plan) -> u64 {
        // Even an empty shard costs a round trip to the agent.
        const ROUND_TRIP_NS: u64 = 100_000;
        ROUND_TRIP_NS + u64::from(payload_of(&plan.body).sleep_us) * 1000
    }

    fn metadata(&self, spec: &[u8], _plans: &[&[u8]]) -> Metadata {
        let Spec { shards, sleep_us, payload_bytes } = parse_checked(spec);
        json::object([
            ("shards", shards.into()),
            ("sleep_us", sleep_us.into()),
            ("payload_bytes", payload_bytes.into()),
        ])
    }

    fn payload(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex) -> Vec<u8> {
        plan.to_vec()
    }

    fn check_result(&self, _spec: &[u8], plan: &[u8], _shard: ShardIndex, result: &[u8]) -> u32 {
        let mut failed_checks = 0;
        if result.len() != payload_of(plan).result_bytes as usize {
            failed_checks |= CHECK_LENGTH;
        }
        if result.iter().any(|byte| *byte != 0) {
            failed_checks |= CHECK_ZERO;
        }
        failed_checks
    }
}

impl Reducer for Null {
    fn accumulators_are_small(&self) -> bool {
        true
    }

    fn new_accumulator(&self, spec: &[u8], _plan: &[u8]) -> Box<dyn Accumulator> {
        Box::new(counter::Counter::new(parse_checked::<Spec>(spec).shards))
    }

    fn decode_accumulator(&self, spec: &[u8], _plan: &[u8], bytes: &[u8]) -> Option<Box<dyn Accumulator>> {
        let counter = counter::Counter::decode(parse_checked::<Spec>(spec).shards, bytes)?;
        Some(Box::new(counter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::String;

    fn check(text: &str) -> Result<String, Vec<(String, FailureCode)>> {
        let value = serde_json::from_str(text).expect("valid JSON");
        let text = |c: CheckedSpec| String::from_utf8(c.spec).expect("UTF-8");
        Null.check_spec(&value, None).map(text).map_err(|f| f.into_iter().map(|f| (f.pointer, f.code)).collect())
    }

    #[test]
    fn defaults_are_filled_in_fixed_order() {
        assert_eq!(check(r#"{"shards":7}"#), Ok(r#"{"shards":7,"sleep_us":0,"payload_bytes":0}"#.into()));
        assert!(check(r#"{"shards":4294967295,"sleep_us":60000000,"payload_bytes":65536}"#).is_ok());
        assert_eq!(check(r#"{"shards":1e3,"sleep_us":5.0}"#), check(r#"{"shards":1000,"sleep_us":5}"#));
    }

    #[test]
    fn each_fault_has_its_pointer_and_code() {
        let one = |text: &str| check(text).map_err(|f| f[0].clone()).expect_err("invalid spec");
        assert_eq!(one("[]"), ("/spec".into(), FailureCode::WrongType));
        assert_eq!(one("{}"), ("/spec/shards".into(), FailureCode::MissingField));
        assert_eq!(one(r#"{"shards":0}"#), ("/spec/shards".into(), FailureCode::OutOfRange));
        assert_eq!(one(r#"{"shards":-1}"#), ("/spec/shards".into(), FailureCode::OutOfRange));
        assert_eq!(one(r#"{"shards":4294967297}"#), ("/spec/shards".into(), FailureCode::OutOfRange));
        assert_eq!(one(r#"{"shards":1.5}"#), ("/spec/shards".into(), FailureCode::WrongType));
        assert_eq!(
            one(r#"{"shards":1,"payload_bytes":65537}"#),
            ("/spec/payload_bytes".into(), FailureCode::OutOfRange)
        );
        assert_eq!(one(r#"{"shards":1,"slep_us":1}"#), ("/spec/slep_us".into(), FailureCode::UnknownField));
    }

    #[test]
    fn shard_cells_is_rejected() {
        let value = serde_json::from_str(r#"{"shards":7}"#).expect("valid JSON");
        let faults = Null.check_spec(&value, Some(1)).expect_err("shard_cells does not apply");
        assert_eq!((&*faults[0].pointer, faults.len()), ("/shard_cells", 1));
    }

    #[test]
    fn wrong_result_is_flagged() {
        let plan = Payload { sleep_us: 0, result_bytes: 3 }.encode();
        assert_eq!(Null.check_result(b"", &plan, 0, &[0, 0, 0]), 0);
        assert_eq!(Null.check_result(b"", &plan, 0, &[0, 0]), CHECK_LENGTH);
        assert_eq!(Null.check_result(b"", &plan, 0, &[0, 0, 1]), CHECK_ZERO);
    }
}
