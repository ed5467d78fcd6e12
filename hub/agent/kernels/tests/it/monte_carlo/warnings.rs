//! Degenerate and out-of-range jobs are refused or get a warning, and ordinary ones do not.

use super::{adapter, run};
use forge_conformance::{MemoryBlobs, TestJob};
use forge_event::FailureCode;
use forge_kernels::monte_carlo as kernel;
use serde_json::{Value, json};

fn merged(mut base: Value, more: Value) -> Value {
    for (name, value) in more.as_object().expect("fields") {
        base[name] = value.clone();
    }
    base
}

fn option(model: &str, more: Value) -> Value {
    let market = json!({"spot": 100, "strike": 100, "rate": 0.05, "maturity": 1, "option": "call"});
    let dynamics = match model {
        "heston" => json!({"v0": 0.04, "kappa": 0.5, "theta": 0.04, "xi": 1, "rho": -0.9}),
        _ => json!({"volatility": 0.2}),
    };
    json!({"model": model, "params": merged(merged(market, dynamics), more)})
}

fn expression(text: &str) -> Value {
    json!({"model": "expr", "params": {"expression": text}})
}

fn portfolio(covariance: Value) -> Value {
    json!({"model": "portfolio_var", "params": {"weights": [0.5, 0.5], "covariance": covariance}})
}

fn warnings(spec: &Value) -> String {
    let (document, ..) = run(&merged(json!({"samples": 10_000}), spec.clone()), None, &MemoryBlobs::default());
    document.get("warnings").map(Value::to_string).unwrap_or_default()
}

/// Returns the code and the message with which a job is rejected or fails.
fn refusal(spec: &Value) -> (FailureCode, String) {
    let spec = merged(json!({"samples": 10_000}), spec.clone());
    if let Err(faults) = adapter().check_spec(&spec, None) {
        return (faults[0].code, faults[0].fix.clone().unwrap_or_default());
    }
    let blobs = &MemoryBlobs::default();
    let job = TestJob { adapter: adapter(), spec, groupings: Vec::new(), blobs, run: &kernel::run };
    job.job(None, false).expect_err("the job is refused")
}

fn call(more: Value) -> Value {
    merged(option("european", json!({})), more)
}

#[test]
fn doubtful_jobs_are_refused_unless_the_doubt_is_waived() {
    use FailureCode::*;
    for (spec, code, expected) in [
        (
            option("european", json!({"volatility": 20})),
            ImplausibleUnit,
            "means 2,000%; for 20%, use `params.volatility=0.2`",
        ),
        (option("european", json!({"volatility": 20})), ImplausibleUnit, "all 10,000 samples equal 0"),
        (option("european", json!({"rate": 5})), ImplausibleUnit, "`params.rate=0.05`"),
        (option("asian", json!({"steps": 2, "dividend_yield": 1.5})), ImplausibleUnit, "`params.dividend_yield=0.015`"),
        (option("european", json!({"maturity": 73})), ImplausibleUnit, "`params.maturity=0.2`"),
        (option("european", json!({"strike": 200})), HeavyTail, "a single sample accounts for"),
        (option("barrier", json!({"barrier": 90, "direction": "up", "knock": "out"})), BarrierBreached, "worthless"),
        (option("heston", json!({"v0": 4})), ImplausibleUnit, "means a volatility of 200.0%"),
        // With these parameters, the price's second moment is governed by the Riccati equation y' = y²/2 + y/2 + 1,
        // y(0) = 0. Its solution becomes infinite after 1.828 years, before the option matures.
        (option("heston", json!({"rho": 0.5, "maturity": 2})), InfiniteVariance, "infinite variance beyond 1.83 years"),
        (call(json!({"antithetic": true, "quantiles": [0.99]})), AntitheticDistribution, "the averages of pairs"),
        (portfolio(json!([[1, 0.3], [0.3, 1]])), CorrelationMatrix, "looks like a correlation matrix"),
        (expression("z0 / z1"), HeavyTail, "a single sample accounts for"),
        (expression("1 / u0"), HeavyTail, "a single sample accounts for"),
        (expression("1e-200 * z0"), VarianceOutOfRange, "underflows or overflows"),
    ] {
        let (found, message) = refusal(&spec);
        assert!(found == code && message.ends_with(&format!("add `waive={code}`")), "{spec}: {found}: {message}");
        // Implausible parameters often give the payoff a heavy tail as well.
        let found = warnings(&merged(spec.clone(), json!({"waive": [code, HeavyTail]})));
        assert!(found.contains(expected), "{spec}: {found}");
    }
}

#[test]
fn other_problems_are_warnings_unless_the_job_is_strict() {
    for (spec, expected) in [
        (option("european", json!({"strike": 1000})), "all 10,000 samples equal 0"),
        (option("barrier", json!({"barrier": 130, "knock": "out", "steps": 12})), "monitored on only 12 dates"),
        (option("heston", json!({"steps": 2})), "with 2 time steps, the discretization bias"),
        (call(json!({"quantiles": [0.5, 0.9999]})), "use at least `samples=250000`"),
        (call(json!({"samples": 10})), "use at least `samples=100`"),
        (call(json!({"quantiles": [0.5], "exact_tail": true})), "`exact_tail` has no effect"),
        (merged(portfolio(json!([[0.04], [0, 0.09]])), json!({"quantiles": [0.99]})), "use `quantiles=0.01`"),
        (expression("sqrt(z0)"), "NaN samples"),
    ] {
        let found = warnings(&spec);
        assert!(found.contains(expected), "{spec}: {found}");
        let (_, message) = refusal(&merged(spec, json!({"strict": true})));
        assert!(message.ends_with("use `strict=false`"), "{message}");
    }
}

#[test]
fn ordinary_jobs_get_none() {
    for spec in [
        json!({"model": "pi"}),
        merged(option("european", json!({})), json!({"antithetic": true})),
        merged(option("european", json!({"strike": 130})), json!({"quantiles": [0, 0.99, 1], "exact_tail": true})),
        option("european", json!({"volatility": 0})),
        option("barrier", json!({"barrier": 130, "knock": "out"})),
        option("heston", json!({})),
        portfolio(json!([[0.04], [0.01, 0.09]])),
        expression("-ln(u0)"),
    ] {
        assert_eq!(warnings(&spec), "", "{spec}");
    }
}
