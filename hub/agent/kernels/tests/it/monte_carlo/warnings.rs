//! Degenerate and out-of-range jobs get a warning, and ordinary ones do not.

use super::run;
use forge_conformance::MemoryBlobs;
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

#[test]
fn doubtful_jobs_get_a_warning() {
    let call = |more: Value| merged(option("european", json!({})), more);
    for (spec, expected) in [
        (option("european", json!({"volatility": 20})), "means 2,000%; for 20%, use `params.volatility=0.2`"),
        (option("european", json!({"volatility": 20})), "all 10,000 samples equal 0"),
        (option("european", json!({"rate": 5})), "`params.rate=0.05`"),
        (option("asian", json!({"steps": 2, "dividend_yield": 1.5})), "`params.dividend_yield=0.015`"),
        (option("european", json!({"maturity": 73})), "`params.maturity=0.2`"),
        (option("european", json!({"strike": 1000})), "all 10,000 samples equal 0"),
        (option("european", json!({"strike": 200})), "a single sample accounts for"),
        (option("barrier", json!({"barrier": 130, "knock": "out", "steps": 12})), "monitored on only 12 dates"),
        (option("heston", json!({"steps": 2})), "with 2 time steps, the discretization bias"),
        (option("heston", json!({"v0": 4})), "means a volatility of 200.0%"),
        // With these parameters, the price's second moment is governed by the Riccati equation y' = y²/2 + y/2 + 1,
        // y(0) = 0. Its solution becomes infinite after 1.828 years, before the option matures.
        (option("heston", json!({"rho": 0.5, "maturity": 2})), "infinite variance beyond 1.83 years"),
        (call(json!({"antithetic": true, "quantiles": [0.99]})), "the averages of pairs"),
        (call(json!({"quantiles": [0.5, 0.9999]})), "use at least `samples=250000`"),
        (call(json!({"samples": 10})), "use at least `samples=100`"),
        (call(json!({"quantiles": [0.5], "exact_tail": true})), "`exact_tail` has no effect"),
        (portfolio(json!([[1, 0.3], [0.3, 1]])), "looks like a correlation matrix"),
        (merged(portfolio(json!([[0.04], [0, 0.09]])), json!({"quantiles": [0.99]})), "use `quantiles=0.01`"),
        (expression("z0 / z1"), "a single sample accounts for"),
        (expression("1 / u0"), "a single sample accounts for"),
        (expression("1e-200 * z0"), "underflows or overflows"),
        (expression("sqrt(z0)"), "NaN samples"),
    ] {
        let found = warnings(&spec);
        assert!(found.contains(expected), "{spec}: {found}");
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
