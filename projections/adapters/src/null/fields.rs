//! The fields of a `null` spec.

use super::SLEEP_US_MAX;
use alloc::vec;
use forge_event::limits::{INLINE_BYTES_MAX, JOB_SHARDS_MAX};
use forge_spec::fields::{Kind, Type, required, with_default};
use serde_json::json;

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    Kind {
        name: "null",
        summary: "No-op shards for benchmarking the hub.",
        fields: vec![
            required("shards", Type::Integer(1..=JOB_SHARDS_MAX), "Number of shards."),
            with_default("sleep_us", Type::Integer(0..=SLEEP_US_MAX), 0, "Time that each shard sleeps.").unit("µs"),
            with_default(
                "payload_bytes",
                Type::Integer(0..=INLINE_BYTES_MAX as u64),
                0,
                "Size of each shard's result, which is all zeros.",
            )
            .unit("bytes"),
        ],
        variants: vec![],
        example: json!({"shards": 1000}),
    }
}
