//! Invalid `null` submissions.

use super::Cases;
use serde_json::json;

pub fn add(cases: &mut Cases) {
    let mut of = cases.of("null", &json!({"shards": 3}));
    of.fields(
        "invalid shard count",
        [
            ("/shards", json!(null), "", "missing_field"),
            ("/shards", json!(0), "", "out_of_range"),
            ("/shards", json!(-1), "", "out_of_range"),
            ("/shards", json!(1u64 << 33), "", "out_of_range"),
            ("/shards", json!(2.5), "", "wrong_type"),
            ("/shards", json!("3"), "", "wrong_type"),
        ],
    );
    of.fields(
        "invalid sleep time or result size",
        [
            ("/sleep_us", json!(3_600_000_001u64), "", "out_of_range"),
            ("/payload_bytes", json!(1 << 20), "", "out_of_range"),
            ("/sleep", json!(1), "", "unknown_field"),
        ],
    );
    of.spec("no object", json!([3]), "", "wrong_type");
    of.shard_cells(2, "not_applicable");
}
