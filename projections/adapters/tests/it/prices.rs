//! A job's price is independent of sharding, apart from rounding up each shard.

use forge_adapters::Registry;
use forge_contract::adapter::{Adapters, JobProgress, NoBlobs, PlanHints};
use forge_contract::ledger::Price;
use forge_event::Rate;
use forge_event::limits::JOB_SHARDS_MAX;
use proptest::prelude::*;
use serde_json::{Value, json};

/// Returns the charge for a job's first stage in micro-credits, and its shard count.
fn charge(kind: &str, spec: &Value, hints: PlanHints, price: Price) -> (u128, u64) {
    let adapter = Registry.newest(kind).expect("the kind is known");
    let spec = adapter.check_spec(spec, hints.shard_cells).expect("valid spec").spec;
    let plan = adapter.plan(&JobProgress::new(&spec), hints, &NoBlobs).expect("planning needs no blobs");
    (price.of_stage(&adapter.shard_costs(&spec, &plan)), plan.shard_count)
}

proptest! {
    #[test]
    fn charge_is_independent_of_sharding(
        samples in 1u64..1 << 36,
        cells in prop::option::of(1u64..1 << 36),
        cpus in 0u32..5000,
        num in 1u64..1 << 27,
        den in 1u64..1 << 27,
        steps in 1u32..400,
    ) {
        let params = json!({"spot": 100, "strike": 105, "rate": 0.05, "dividend_yield": 0, "volatility": 0.2, "maturity": 1,
            "option": "call", "steps": steps, "averaging": "arithmetic"});
        let spec = json!({"model": "asian", "params": params, "samples": samples, "seed": 1});
        let price = Price(Rate { num, den });
        let whole = charge("monte_carlo", &spec, PlanHints { shard_cells: Some(samples), cpus, ..PlanHints::default() }, price);
        let cells = cells.map(|cells| cells.max(samples.div_ceil(JOB_SHARDS_MAX)));
        let cut = charge("monte_carlo", &spec, PlanHints { shard_cells: cells, cpus, ..PlanHints::default() }, price);
        prop_assert_eq!(whole.1, 1);
        prop_assert!(whole.0 <= cut.0 + 1 && cut.0 <= whole.0 + u128::from(cut.1), "{:?} {:?}", whole, cut);
    }
}

#[test]
fn sleeping_shard_is_charged_for_its_time() {
    let price = Price(Rate { num: 10_000, den: 1 });
    let of = |shards: u64, sleep_us: u64| {
        charge("null", &json!({"shards": shards, "sleep_us": sleep_us}), PlanHints::default(), price).0
    };
    assert_eq!([of(100_000_000, 0), of(3, 1_000_000)], [100_000_000, 3 * 10_001]);
}
