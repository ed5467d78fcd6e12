//! A job with a huge shard count.

use forge_rule_simulations::scale;

#[test]
fn job_with_ten_million_shards_accepts_results() {
    // Scaled down; `benches/scale.rs` measures the full size.
    let figures = scale::measure(10_000_000, 20_000);
    assert_eq!(figures["finished"], 20_000, "not all shards were accepted: {figures}");
    println!("{figures}");
}
