//! The `monte_carlo` checks accept the kernel's results and detect tampering.

use super::run;
use forge_adapters::exact_sum::Sum;
use forge_adapters::monte_carlo::MonteCarlo;
use forge_adapters::monte_carlo::model::Model;
use forge_adapters::monte_carlo::payload::Payload;
use forge_adapters::monte_carlo::plan::{self, ShardLayout};
use forge_adapters::monte_carlo::spec::{DOUBTS, Spec};
use forge_adapters::monte_carlo::summary::{FloatBits, ShardResult, Summary};
use forge_adapters::monte_carlo::verify::{
    CHECK_CAUCHY_SCHWARZ, CHECK_COUNT, CHECK_FORM, CHECK_HIST, CHECK_MODEL, CHECK_RANGE, CHECK_SKETCH,
    CHECK_SUM_BOUNDS, CHECK_SUM_FORM, CHECK_TAIL, check, check_distribution,
};
use forge_conformance::{MemoryBlobs, MemoryHost, TestJob};
use forge_event::FailureCode;
use forge_kernels::host::Host;
use forge_kernels::monte_carlo as kernel;
use forge_spec::encoding::{decode, encode};
use forge_spec::faults::Faults;
use serde_json::json;

const CELLS: ShardLayout = ShardLayout { cells: 300, values: 0, part: None };

fn spec() -> Spec {
    let spec = json!({"model": "european", "samples": 1000, "seed": 1, "params": {"spot": 100, "strike": 100,
        "rate": 0.05, "dividend_yield": 0, "volatility": 0.2, "maturity": 1, "option": "call"},
        "outputs": ["hist", "quantiles"], "quantiles": [0.01, 0.99], "exact_tail": true, "hist": {"edges": [0.0, 10.0, 20.0]}});
    Spec::read(&spec, &mut Faults::default()).expect("valid spec")
}

/// Returns the summary of the second shard.
fn honest() -> Summary {
    let blobs = MemoryBlobs::default();
    kernel::run(&plan::payload(&spec(), CELLS, 1).encode(), &mut MemoryHost::new(&blobs)).expect("a payload");
    decode(&blobs.get(&blobs.digests()[0]).expect("a blob")).expect("an honest summary decodes")
}

/// Returns the mask of checks that the second shard fails, with these moments and this blob.
fn failed_checks(moments: Summary, blob: &[u8]) -> u32 {
    let blobs = MemoryBlobs::default();
    let result = encode(&ShardResult { moments, distribution: Some(blobs.keep(blob)) });
    match check(&spec(), CELLS, 1, &result) {
        0 => check_distribution(&spec(), &result, &blobs).expect("the blob is readable"),
        bits => bits,
    }
}

/// Returns the mask of checks that a result fails after tampering.
fn manipulated(tamper: impl FnOnce(&mut Summary)) -> u32 {
    let mut summary = honest();
    tamper(&mut summary);
    failed_checks(summary.moments(), &encode(&summary))
}

#[test]
fn result_must_fit_its_shard_and_its_blob() {
    let summary = honest();
    let result = |distribution| encode(&ShardResult { moments: summary.moments(), distribution });
    let blob = Some(MemoryBlobs::default().keep(&[]));
    assert_eq!([1, 3, 4].map(|shard| check(&spec(), CELLS, shard, &result(blob))), [0, CHECK_COUNT, CHECK_FORM]);
    assert_eq!(check(&spec(), CELLS, 1, &result(None)), CHECK_FORM);
    assert_eq!(failed_checks(summary.clone(), &encode(&summary)), CHECK_FORM, "the distribution is inline");
    let other = Summary { max: FloatBits::new(1e6), ..summary.clone() };
    for blob in [encode(&other), vec![], vec![0; 1 << 20]] {
        assert_eq!(failed_checks(summary.moments(), &blob), CHECK_FORM);
    }
}

#[test]
fn each_manipulation_sets_its_bit() {
    assert_eq!(manipulated(|_| ()), 0);
    assert_eq!(manipulated(|t| t.count += 1), CHECK_COUNT);
    assert_eq!(manipulated(|t| t.nan = u64::MAX), CHECK_COUNT);
    assert_ne!(manipulated(|t| t.nan = 1) & (CHECK_HIST | CHECK_SKETCH), 0);
    assert_eq!(manipulated(|t| t.hist.iter_mut().for_each(|h| h.under += 1)), CHECK_HIST);
    assert_eq!(manipulated(|t| t.hist.iter_mut().for_each(|h| h.over = u64::MAX)), CHECK_HIST);
    assert_eq!(manipulated(|t| t.hist = None), CHECK_HIST);
    assert_eq!(manipulated(|t| t.sketch.iter_mut().for_each(|s| s.zero += 1)), CHECK_SKETCH);
    assert_ne!(manipulated(|t| t.sketch.iter_mut().for_each(|s| s.shift = 1)), 0);
    assert_eq!(manipulated(|t| t.sketch = None), CHECK_SKETCH | CHECK_TAIL);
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
        assert_eq!(manipulated(|t| t.tails[tail].truncate(1)), CHECK_TAIL);
        assert_eq!(manipulated(|t| t.tails[tail][0] = FloatBits::new(1e6)), CHECK_TAIL);
    }
    assert_eq!(manipulated(|t| t.tails[1].swap(3, 4)), CHECK_TAIL);
    assert_eq!(manipulated(|t| t.tails[1][1..].fill(FloatBits::new(1.0))), CHECK_TAIL, "contradicts the sketch");
    assert_eq!(manipulated(|t| t.tails.reverse()), CHECK_TAIL);
    assert_ne!(manipulated(|t| t.min = FloatBits::new(-1.0)) & CHECK_MODEL, 0);
}

#[test]
fn shard_with_more_than_its_share_of_the_tail_is_noticed() {
    let spec = json!({"model": "expr", "params": {"expression": "z0"}, "samples": 20_000, "quantiles": [0.9],
        "exact_tail": true});
    let inflate_first_shard = |payload: &[u8], host: &mut dyn Host| {
        let mut payload = Payload::decode(payload).expect("valid payload");
        if let (0, Model::Expr { expression, .. }) = (payload.first, &mut payload.model) {
            *expression = "z0 + 9".into();
        }
        kernel::run(&payload.encode(), host)
    };
    let blobs = &MemoryBlobs::default();
    let job = TestJob { adapter: &MonteCarlo, spec, groupings: Vec::new(), blobs, run: &inflate_first_shard };
    assert_eq!(job.job(Some(2_000), false).map_err(|(code, _)| code), Err(FailureCode::WrongOutput));
}

#[test]
fn extreme_parameters_can_be_planned() {
    let extreme = [1e-308, 1e-5, 1.0, 1e5, 1e308];
    for spot in extreme {
        for volatility in [0.0, 1e-300, 1.0, 1e10, 1e308] {
            for rate in [-1e308, -5.0, 0.0, 5.0, 1e308] {
                let spec = json!({"model": "european", "samples": 1000, "seed": 1, "outputs": ["quantiles"],
                    "quantiles": [0.5], "params": {"spot": spot, "strike": 1, "rate": rate, "dividend_yield": 0,
                    "volatility": volatility, "maturity": 2, "option": "put"}, "waive": DOUBTS});
                run(&spec, None, &MemoryBlobs::default());
            }
        }
    }
}
