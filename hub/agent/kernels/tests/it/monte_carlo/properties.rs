//! Property tests: results are independent of sharding and merge order, and no input makes the checks panic.

use super::{adapter, run};
use forge_adapters::monte_carlo::spec::DOUBTS;
use forge_adapters::monte_carlo::summary::ShardResult;
use forge_conformance::{MemoryBlobs, MemoryHost};
use forge_contract::adapter::{JobProgress, NoBlobs, Plan, PlanHints};
use forge_kernels::monte_carlo as kernel;
use forge_spec::encoding::{decode, encode};
use proptest::prelude::*;
use serde_json::{Value, json};

fn params() -> impl Strategy<Value = (&'static str, Value)> {
    let market = (1.0..200.0f64, 1.0..200.0f64, -0.1..0.2f64, -0.1..0.1f64, 0.0..1.5f64, 0.01..5.0f64, any::<bool>());
    let market = market.prop_map(|(spot, strike, rate, dividend_yield, volatility, maturity, call)| {
        json!({"spot": spot, "strike": strike, "rate": rate, "dividend_yield": dividend_yield, "volatility": volatility,
            "maturity": maturity, "option": if call { "call" } else { "put" }})
    });
    (market, 0..4usize, 1..10u32, 10.0..200.0f64, any::<[bool; 2]>()).prop_map(
        |(mut p, model, steps, barrier, flags)| {
            let word = |yes: bool, words: [&'static str; 2]| json!(words[usize::from(yes)]);
            match model {
                0 => ("pi", json!({})),
                1 => ("european", p),
                2 => {
                    p["steps"] = json!(steps);
                    p["averaging"] = word(flags[0], ["arithmetic", "geometric"]);
                    ("asian", p)
                }
                _ => {
                    p["steps"] = json!(steps);
                    p["barrier"] = json!(barrier);
                    p["direction"] = word(flags[0], ["up", "down"]);
                    p["knock"] = word(flags[1], ["in", "out"]);
                    ("barrier", p)
                }
            }
        },
    )
}

fn spec() -> impl Strategy<Value = Value> {
    (params(), 1..900u64, any::<[u64; 2]>(), any::<[bool; 2]>(), proptest::collection::vec(0.0..=1.0f64, 1..4)).prop_map(
        |((model, params), samples, [seed, stream], [antithetic, exact_tail], quantiles)| {
            json!({"model": model, "params": params, "samples": samples, "seed": seed, "stream": stream.to_string(),
                "antithetic": antithetic, "exact_tail": exact_tail, "quantiles": quantiles, "waive": DOUBTS,
                "outputs": ["mean", "variance", "stderr", "hist", "quantiles"], "hist": {"edges": [0.0, 0.1, 3.0, 50.0]}})
        },
    )
}

fn planned(spec: &Value, shard_cells: Option<u64>) -> (Vec<u8>, Plan) {
    let checked = adapter().check_spec(spec, shard_cells).expect("valid spec").spec;
    let plan = adapter()
        .plan(&JobProgress::new(&checked), PlanHints { shard_cells, cpus: 3, ..PlanHints::default() }, &NoBlobs)
        .expect("planning needs no blobs");
    (checked, plan)
}

fn result(spec: &[u8], plan: &Plan, shard: u32) -> Vec<u8> {
    kernel::run(&adapter().payload(spec, &plan.body, shard), &mut MemoryHost::new(&MemoryBlobs::default()))
        .expect("valid payload")
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn results_do_not_depend_on_shards_or_order(spec in spec(), cells in 1..300u64) {
        let blobs = MemoryBlobs::default();
        prop_assert_eq!(run(&spec, Some(cells), &blobs).0, run(&spec, Some(1000), &blobs).0);
    }

    #[test]
    fn random_bytes_never_panic(spec in spec(), bytes in proptest::collection::vec(any::<u8>(), 0..300),
                                      at in any::<usize>(), byte in any::<u8>()) {
        let (checked, plan) = planned(&spec, Some(100));
        adapter().check_result(&checked, &plan.body, 0, &bytes);
        adapter().decode_accumulator(&checked, &plan.body, &bytes);
        // A mutated valid result reaches deeper into the checks than random bytes do.
        let mut near = result(&checked, &plan, 0);
        let at = at % near.len();
        near[at] = byte;
        adapter().check_result(&checked, &plan.body, 0, &near);
        adapter().decode_accumulator(&checked, &plan.body, &near);
        adapter().check_result(&checked, &plan.body, u32::MAX, &near);
    }

    #[test]
    fn accumulator_with_more_nans_than_samples_is_rejected(spec in spec(), nan in 1..u64::MAX) {
        let (checked, plan) = planned(&spec, Some(100));
        let ShardResult { mut moments, .. } = decode(&result(&checked, &plan, 0)).expect("a result");
        // The zero is the length of the list of blobs.
        prop_assert!(adapter().decode_accumulator(&checked, &plan.body, &encode(&(&moments, 0u8))).is_some());
        moments.nan = moments.count.saturating_add(nan);
        prop_assert!(adapter().decode_accumulator(&checked, &plan.body, &encode(&(&moments, 0u8))).is_none());
    }

    #[test]
    fn short_last_shard_is_rejected_for_a_full_shard(spec in spec(), cells in 1..300u64) {
        let (checked, plan) = planned(&spec, Some(cells));
        let last = plan.shard_count as u32 - 1;
        let own = result(&checked, &plan, last);
        prop_assert_eq!(adapter().check_result(&checked, &plan.body, last, &own), 0);
        let samples = spec["samples"].as_u64().expect("a number");
        if last > 0 && samples % cells != 0 {
            prop_assert_ne!(adapter().check_result(&checked, &plan.body, 0, &own), 0);
        }
    }
}
