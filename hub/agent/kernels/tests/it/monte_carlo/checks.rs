//! The `monte_carlo` checks accept the kernel's results and detect tampering.

use forge_adapters::exact_sum::Sum;
use forge_adapters::faults::Faults;
use forge_adapters::monte_carlo::MonteCarlo;
use forge_adapters::monte_carlo::plan::{self, ShardLayout, cells_max, result_bytes_max};
use forge_adapters::monte_carlo::spec::Spec;
use forge_adapters::monte_carlo::summary::{FloatBits, Summary};
use forge_adapters::monte_carlo::tail::TailValue;
use forge_adapters::monte_carlo::verify::{
    CHECK_CAUCHY_SCHWARZ, CHECK_COUNT, CHECK_FORM, CHECK_HIST, CHECK_MODEL, CHECK_RANGE, CHECK_SKETCH,
    CHECK_SUM_BOUNDS, CHECK_SUM_FORM, CHECK_TAIL, check,
};
use forge_contract::adapter::{Adapter, JobProgress, NoBlobs, PlanHints};
use forge_event::ShardIndex;
use forge_event::limits::INLINE_BYTES_MAX;
use forge_kernels::host::Bare;
use forge_kernels::monte_carlo as kernel;
use serde_json::{Value, json};

const CELLS: ShardLayout = ShardLayout { cells: 300, values: 0, part: None };

fn spec() -> Spec {
    let spec = json!({"model": "european", "samples": 1000, "seed": 1, "params": {"spot": 100, "strike": 100,
        "rate": 0.05, "dividend_yield": 0, "volatility": 0.2, "maturity": 1, "option": "call"},
        "outputs": ["hist", "quantiles"], "quantiles": [0.01, 0.99], "exact_tail": true, "hist": {"edges": [0.0, 10.0, 20.0]}});
    Spec::read(&spec, &mut Faults::default()).expect("valid spec")
}

fn honest(shard: ShardIndex) -> Vec<u8> {
    kernel::run(&plan::payload(&spec(), CELLS, shard).encode(), &mut Bare).expect("a payload")
}

/// Returns the mask of checks that a result fails after tampering.
fn manipulated(tamper: impl FnOnce(&mut Summary)) -> u32 {
    let mut summary = Summary::decode(&honest(1)).expect("an honest result decodes");
    tamper(&mut summary);
    check(&spec(), CELLS, 1, &summary.encode())
}

#[test]
fn honest_result_passes_for_its_own_shard_only() {
    assert_eq!(check(&spec(), CELLS, 1, &honest(1)), 0);
    assert_eq!(check(&spec(), CELLS, 1, &honest(2)), CHECK_TAIL);
    assert_eq!(check(&spec(), CELLS, 3, &honest(1)), CHECK_COUNT);
    assert_eq!(check(&spec(), CELLS, 4, &honest(1)), CHECK_FORM);
}

#[test]
fn each_manipulation_sets_its_bit() {
    assert_eq!(manipulated(|_| ()), 0);
    assert_eq!(manipulated(|t| t.format = 2), CHECK_FORM);
    assert_eq!(manipulated(|t| t.count += 1), CHECK_COUNT);
    assert_eq!(manipulated(|t| t.nan = u64::MAX), CHECK_COUNT);
    assert_ne!(manipulated(|t| t.nan = 1) & (CHECK_HIST | CHECK_SKETCH), 0);
    assert_eq!(manipulated(|t| t.hist.iter_mut().for_each(|h| h.under += 1)), CHECK_HIST);
    assert_eq!(manipulated(|t| t.hist.iter_mut().for_each(|h| h.over = u64::MAX)), CHECK_HIST);
    assert_eq!(manipulated(|t| t.hist = None), CHECK_HIST);
    assert_eq!(manipulated(|t| t.sketch.iter_mut().for_each(|s| s.zero += 1)), CHECK_SKETCH);
    assert_ne!(manipulated(|t| t.sketch.iter_mut().for_each(|s| s.shift = 1)), 0);
    assert_eq!(manipulated(|t| t.sketch = None), CHECK_SKETCH);
    assert_eq!(manipulated(|t| t.min = FloatBits::new(0.5)), CHECK_RANGE | CHECK_TAIL);
    assert_ne!(manipulated(|t| t.max = FloatBits::new(1e6)) & CHECK_RANGE, 0);
    assert_ne!(manipulated(|t| t.max = FloatBits::new(f64::INFINITY)) & CHECK_RANGE, 0);
    let large = |t: &mut Summary| {
        let mut sum = Sum::default();
        sum.add_scaled(false, 1, 1100);
        t.sum = sum.canonical();
    };
    assert_ne!(manipulated(large) & CHECK_SUM_BOUNDS, 0);
    assert_eq!(manipulated(|t| t.sum = t.squares.clone()), CHECK_SUM_FORM);
    assert_eq!(manipulated(|t| t.squares = t.sum.clone()), CHECK_CAUCHY_SCHWARZ);
    for tail in [0, 1] {
        assert_eq!(manipulated(|t| t.tails[tail].clear()), CHECK_TAIL);
        assert_eq!(manipulated(|t| t.tails[tail].reverse()), CHECK_TAIL);
        assert_eq!(manipulated(|t| t.tails[tail].truncate(1)), CHECK_TAIL);
        assert_eq!(manipulated(|t| t.tails[tail][0] = TailValue::new(t.tails[tail][0].value(), 299)), CHECK_TAIL);
    }
    assert_eq!(manipulated(|t| t.tails.reverse()), CHECK_TAIL);
    assert_ne!(manipulated(|t| t.min = FloatBits::new(-1.0)) & CHECK_MODEL, 0);
}

fn european(volatility: f64, more: Value) -> Spec {
    let mut value = json!({"model": "european", "samples": 1000000, "seed": 1, "params": {"spot": 100, "strike": 100,
        "rate": 0.05, "dividend_yield": 0, "volatility": volatility, "maturity": 1, "option": "call"}});
    for (key, field) in more.as_object().expect("fields") {
        value[key] = field.clone();
    }
    Spec::read(&value, &mut Faults::default()).expect("valid spec")
}

#[test]
fn results_stay_below_their_size_limit() {
    let quantiles = json!({"outputs": ["hist", "quantiles"], "quantiles": [0.1, 0.999], "exact_tail": true,
        "hist": {"edges": [0.0, 1e-3, 1.0, 1e3]}});
    for volatility in [0.0, 0.2, 3.0, 60.0] {
        let spec = european(volatility, quantiles.clone());
        let most = cells_max(&spec).expect("one cell fits");
        assert!(result_bytes_max(&spec, most) <= INLINE_BYTES_MAX as u64);
        assert!(most == spec.samples || result_bytes_max(&spec, most + 1) > INLINE_BYTES_MAX as u64);
        let cells = most.min(30_000);
        let bytes =
            kernel::run(&plan::payload(&spec, ShardLayout { cells, values: 0, part: None }, 0).encode(), &mut Bare)
                .expect("a payload")
                .len();
        assert!(bytes as u64 <= result_bytes_max(&spec, cells), "{bytes} at volatility {volatility}");
    }
}

#[test]
fn extreme_parameters_can_be_planned() {
    let extreme = [1e-308, 1e-5, 1.0, 1e5, 1e308];
    for spot in extreme {
        for volatility in [0.0, 1e-300, 1.0, 1e10, 1e308] {
            for rate in [-1e308, -5.0, 0.0, 5.0, 1e308] {
                let spec = json!({"model": "european", "samples": 1000, "seed": 1, "outputs": ["quantiles"],
                    "quantiles": [0.5], "params": {"spot": spot, "strike": 1, "rate": rate, "dividend_yield": 0,
                    "volatility": volatility, "maturity": 2, "option": "put"}});
                let adapter = MonteCarlo;
                let spec = adapter.check_spec(&spec, None).expect("a thousand samples always fit").spec;
                let plan = adapter
                    .plan(&JobProgress::new(&spec), PlanHints { shard_cells: None, cpus: 3 }, &NoBlobs)
                    .expect("planning needs no blobs");
                let result = kernel::run(&adapter.payload(&spec, &plan.body, 0), &mut Bare).expect("a payload");
                assert_eq!(adapter.check_result(&spec, &plan.body, 0, &result), 0, "{spot} {volatility} {rate}");
            }
        }
    }
}
