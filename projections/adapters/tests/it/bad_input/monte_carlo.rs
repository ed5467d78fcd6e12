//! Invalid `monte_carlo` submissions.

use super::{Cases, files, with};
use forge_event::Digest;
use serde_json::{Value, json};

const KIND: &str = "monte_carlo";

fn spec(model: &str, params: Value) -> Value {
    json!({"model": model, "params": params, "samples": 100_000, "seed": 42})
}

fn option(more: Value) -> Value {
    let mut params = json!({"spot": 100, "strike": 105, "rate": 0.05, "dividend_yield": 0.01, "volatility": 0.2,
        "maturity": 0.75, "option": "call"});
    for (name, value) in more.as_object().expect("fields") {
        params[name] = value.clone();
    }
    params
}

pub fn add(cases: &mut Cases) {
    options(cases);
    outputs(cases);
    expressions(cases);
    portfolios(cases);
    columns(cases);
}

fn options(cases: &mut Cases) {
    let european = spec("european", option(json!({})));
    let mut of = cases.of(KIND, &european);
    of.fields(
        "samples 0 or > 2^40",
        [
            ("/samples", json!(0), "", "out_of_range"),
            ("/samples", json!((1u64 << 40) + 1), "", "out_of_range"),
            ("/samples", json!(-5), "", "out_of_range"),
            ("/samples", json!(1.5), "", "wrong_type"),
            ("/samples", json!("100"), "", "wrong_type"),
        ],
    );
    of.fields(
        "sigma < 0, T <= 0, K <= 0, S <= 0",
        [
            ("/params/volatility", json!(-0.1), "", "out_of_range"),
            ("/params/maturity", json!(0), "", "out_of_range"),
            ("/params/maturity", json!(-1), "", "out_of_range"),
            ("/params/strike", json!(0), "", "out_of_range"),
            ("/params/strike", json!(-100), "", "out_of_range"),
            ("/params/spot", json!(-3), "", "out_of_range"),
        ],
    );
    of.fields(
        "invalid seeds",
        [
            ("/seed", json!(-1), "", "out_of_range"),
            ("/seed", json!("18446744073709551616"), "", "out_of_range"),
            ("/seed", json!(1.5), "", "out_of_range"),
            ("/stream", json!("0x10"), "", "out_of_range"),
        ],
    );
    of.fields(
        "missing, mistyped or unknown fields",
        [
            ("/model", json!(null), "", "missing_field"),
            ("/model", json!("wasm"), "", "unknown_model"),
            ("/model", json!("europaen"), "", "unknown_model"),
            ("/model", json!(7), "", "wrong_type"),
            ("/params", json!(null), "", "missing_field"),
            ("/params", json!([]), "", "wrong_type"),
            ("/params/strike", json!(null), "", "missing_field"),
            ("/params/option", json!(null), "", "missing_field"),
            ("/params/option", json!("cal"), "", "unknown_value"),
            ("/params/spot", json!("100"), "", "wrong_type"),
            ("/params/volatlity", json!(5), "", "unknown_field"),
            ("/params/steps", json!(5), "", "unknown_field"),
            ("/sample", json!(5), "", "unknown_field"),
            ("/antithetic", json!(1), "", "wrong_type"),
        ],
    );
    of.shard_cells(0, "out_of_range");
    of.accepted("a whole number with an exponent", "/samples", json!(1e5));
    of.accepted("no dividends", "/params/dividend_yield", json!(null));
    let in_percent = with(&european, "/params/volatility", json!(20));
    of.spec("a volatility in percent", in_percent, "/params/volatility", "implausible_unit");
    let many = with(&european, "/samples", json!(1u64 << 40));
    cases.of(KIND, &many).shard_cells(255, "out_of_range");
    let asian = spec("asian", option(json!({"steps": 12, "averaging": "arithmetic"})));
    cases.of(KIND, &asian).fields(
        "invalid steps or averaging",
        [
            ("/params/steps", json!(0), "", "out_of_range"),
            ("/params/steps", json!(65_537), "", "out_of_range"),
            ("/params/averaging", json!("geometrical"), "", "unknown_value"),
        ],
    );
    let barrier = spec("barrier", option(json!({"steps": 12, "barrier": 120, "direction": "up", "knock": "out"})));
    cases.of(KIND, &barrier).fields(
        "invalid barriers",
        [
            ("/params/barrier", json!(0.0), "", "out_of_range"),
            ("/params/direction", json!("sideways"), "", "unknown_value"),
            ("/params/knock", json!("over"), "", "unknown_value"),
        ],
    );
    let waived = with(&barrier, "/waive", json!(["barrier_breached"]));
    cases.of(KIND, &waived).accepted("a barrier breached at the start", "/params/spot", json!(130));
    let mut of = cases.of(KIND, &barrier);
    of.spec(
        "a barrier breached at the start",
        with(&barrier, "/params/spot", json!(130)),
        "/params/barrier",
        "barrier_breached",
    );
    let undated = with(&with(&barrier, "/params/steps", json!(null)), "/params/monitoring", json!("discrete"));
    of.spec("discrete monitoring without dates", undated, "/params/steps", "missing_field");
    let mut market = option(json!({"steps": 5, "v0": 0.04, "kappa": 2, "theta": 0.05, "xi": 0.6, "rho": -0.7}));
    market.as_object_mut().expect("an object").remove("volatility");
    let heston = spec("heston", market);
    let coarse = with(&with(&heston, "/params/rho", json!(0.9)), "/params/maturity", json!(10));
    cases.of(KIND, &heston).spec("steps too long for the QE scheme", coarse, "/params/steps", "too_few_steps");
    cases.of(KIND, &heston).fields(
        "|rho| > 1, variances below 0",
        [
            ("/params/rho", json!(-1.0001), "", "out_of_range"),
            ("/params/rho", json!(1.5), "", "out_of_range"),
            ("/params/v0", json!(-0.01), "", "out_of_range"),
            ("/params/kappa", json!(-0.01), "", "out_of_range"),
            ("/params/theta", json!(-0.01), "", "out_of_range"),
            ("/params/xi", json!(-0.01), "", "out_of_range"),
            ("/params/steps", json!(0), "", "out_of_range"),
            ("/params/maturity", json!(0), "", "out_of_range"),
        ],
    );
    cases
        .of(KIND, &json!({"model": "pi", "samples": 1, "seed": 1}))
        .fields("parameters for a model that has none", [("/params", json!({"spot": 5}), "/spot", "unknown_field")]);
}

fn outputs(cases: &mut Cases) {
    let mut good = spec("european", option(json!({})));
    good["outputs"] = json!(["mean", "hist", "quantiles"]);
    good["hist"] = json!({"edges": [0.0, 10.0]});
    good["quantiles"] = json!([0.5]);
    let mut of = cases.of(KIND, &good);
    of.fields(
        "unsorted, duplicate or non-finite edges",
        [
            ("/hist/edges", json!([0.0, 2.0, 1.0]), "/2", "not_ascending"),
            ("/hist/edges", json!([0.0, 1.0, 1.0]), "/2", "not_ascending"),
            ("/hist/edges", json!([0.0, null]), "/1", "wrong_type"),
            ("/hist/edges", json!([0.0, "inf"]), "/1", "wrong_type"),
            ("/hist/edges", json!([0.0]), "", "out_of_range"),
            ("/hist", json!({}), "/edges", "missing_field"),
            ("/hist/bins", json!(3), "", "unknown_field"),
            ("/hist", json!(null), "", "missing_field"),
        ],
    );
    of.fields(
        "quantiles outside [0, 1]",
        [
            ("/quantiles", json!([0.5, 1.01]), "/1", "out_of_range"),
            ("/quantiles", json!([-0.01]), "/0", "out_of_range"),
            ("/quantiles", json!(["a"]), "/0", "wrong_type"),
            ("/quantiles", json!(null), "", "missing_field"),
        ],
    );
    of.fields(
        "invalid outputs",
        [
            ("/outputs", json!(["men", "hist", "quantiles"]), "/0", "unknown_value"),
            ("/outputs", json!(["mean", "mean"]), "/1", "duplicate"),
            ("/outputs", json!("mean"), "", "wrong_type"),
        ],
    );
    of.accepted("a single sample", "/samples", json!(1));
    let with_blobs = json!({"model": "pi", "samples": 1_000_000, "quantiles": [0.9]});
    cases.of(KIND, &with_blobs).shard_cells(10, "out_of_range");
}

fn expressions(cases: &mut Cases) {
    let expr = spec("expr", json!({"expression": "exp(0.2*z0)", "constants": {}}));
    let integral = spec("integral", json!({"expression": "x0 + x1", "lower": [0, -1], "upper": [1, 2]}));
    let deep = json!(vec!["1"; 600].join("+"));
    for good in [&expr, &integral] {
        cases.of(KIND, good).fields(
            "invalid expression",
            [
                ("/params/expression", json!("1 + sine(2)"), "", "unknown_name"),
                ("/params/expression", json!("y0"), "", "unknown_name"),
                ("/params/expression", json!("1 +"), "", "bad_expression"),
                ("/params/expression", json!("1 < 2"), "", "bad_expression"),
                ("/params/expression", deep.clone(), "", "expression_too_large"),
                ("/params/expression", json!(5), "", "wrong_type"),
                ("/params/expression", json!(null), "", "missing_field"),
            ],
        );
    }
    let mut of = cases.of(KIND, &expr);
    of.fields("invalid expression", [("/params/expression", json!("x0"), "", "unknown_name")]);
    for name in ["u0", "z17", "exp", "if", "2x", "", "a b", "ä"] {
        of.fields("invalid constants", [("/params/constants", json!({name: 1}), "", "bad_name")]);
    }
    of.fields(
        "invalid constants",
        [
            ("/params/constants", json!({"vol": "0.2"}), "/vol", "wrong_type"),
            ("/params/constants", json!([1]), "", "wrong_type"),
        ],
    );
    of.accepted("NaN samples", "/params/expression", json!("ln(0 - u0)"));
    cases.of(KIND, &integral).fields(
        "invalid boxes",
        [
            ("/params/expression", json!("x2"), "", "unknown_name"),
            ("/params/upper", json!([1]), "", "length_mismatch"),
            ("/params/lower", json!([]), "", "out_of_range"),
            ("/params/upper", json!([0, 2]), "/0", "out_of_range"),
            ("/params/upper", json!([1, -2]), "/1", "out_of_range"),
            ("/params/upper", json!([1e308, 1e308]), "", "out_of_range"),
            ("/params/upper", json!([1, "2"]), "/1", "wrong_type"),
            ("/params/constants", json!({}), "", "unknown_field"),
        ],
    );
}

fn portfolios(cases: &mut Cases) {
    let diagonal = json!([[1, 0, 0], [0, 4, 0], [0, 0, 9]]);
    let good = json!({"weights": [100, -50, 25], "mean": [0.01, 0.02, 0], "covariance": diagonal});
    let mut of = cases.of(KIND, &spec("portfolio_var", good));
    of.fields("antithetic pairs that cancel", [("/antithetic", json!(true), "", "out_of_range")]);
    let apart = json!([[1, -0.9, -0.9], [-0.9, 1, -0.9], [-0.9, -0.9, 1]]);
    of.fields(
        "correlation not PSD",
        [
            // Three assets cannot all be strongly anticorrelated.
            ("/params/covariance", apart, "", "not_positive_semidefinite"),
            ("/params/covariance", json!([[1, 0, 0], [0, -1, 0], [0, 0, 1]]), "", "not_positive_semidefinite"),
            ("/params/covariance", json!([[0, 1, 0], [1, 1, 0], [0, 0, 1]]), "", "not_positive_semidefinite"),
            ("/params/covariance", json!([[1, 1.1, 0], [1.1, 1, 0], [0, 0, 1]]), "", "not_positive_semidefinite"),
            (
                "/params/covariance",
                json!([[1e300, 1e300, 0], [1e300, 1e-300, 0], [0, 0, 1]]),
                "",
                "not_positive_semidefinite",
            ),
            ("/params/covariance", json!([[1, 0, 0], [0, 1, 0.5], [0, 0.4, 1]]), "/2/1", "not_symmetric"),
        ],
    );
    for (shape, values, code) in [
        (&[3, 2][..], &[1.0; 6][..], "npy_shape"),
        (&[3, 3], &[1.0, 0.0, 0.0, 0.0, f64::NAN, 0.0, 0.0, 0.0, 1.0], "not_finite"),
        (&[3, 3], &[1.0, 0.0, 0.0, 0.5, 1.0, 0.0, 0.0, 0.0, 1.0], "not_symmetric"),
        (&[3, 3], &[1.0, 2.0, 0.0, 2.0, 1.0, 0.0, 0.0, 0.0, 1.0], "not_positive_semidefinite"),
        (&[3, 3], &[1.0, 0.5, 0.0, 0.5, 1.0, 0.0, 0.0, 0.0, 1.0], "correlation_matrix"),
    ] {
        let covariance = of.keep(&files::npy(shape, values));
        of.fields("invalid covariances", [("/params/covariance", covariance, "", code)]);
    }
    let whole = of.keep(&files::npy(&[3, 3], &[1.0, 0.0, 0.0, 0.0, 4.0, 0.0, 0.0, 0.0, 9.0]));
    of.accepted("a covariance in a blob", "/params/covariance", whole);
    of.accepted("a lower-triangular covariance", "/params/covariance", json!([[1], [0, 4], [0, 0, 9]]));
    of.accepted(
        "a covariance with rounding errors",
        "/params/covariance",
        json!([[1, 0.1, 0], [0.1 + 1e-12, 1, 0], [0, 0, 9]]),
    );
    of.fields(
        "mismatched list lengths",
        [
            ("/params/covariance", json!([[1, 0], [0, 1]]), "", "length_mismatch"),
            ("/params/covariance", json!([[1, 0, 0], [0, 1], [0, 0, 1]]), "/1", "length_mismatch"),
            ("/params/covariance", json!([[1, 0, 0], [0, 1, null], [0, 0, 1]]), "/1/2", "wrong_type"),
            ("/params/covariance", json!({}), "", "wrong_type"),
            ("/params/mean", json!([0]), "", "length_mismatch"),
            ("/params/weights", json!([]), "", "out_of_range"),
            ("/params/weights", json!(vec![1; 513]), "", "out_of_range"),
        ],
    );
}

fn columns(cases: &mut Cases) {
    let any = cases.keep(&files::npy(&[2], &[1.0, 2.0]));
    let mut of = cases.of(KIND, &spec("bootstrap", json!({"column": any, "statistic": "mean"})));
    let mut late = vec![1.0; 70_000];
    late[69_999] = -f64::NAN;
    let columns = [
        (b"1.0\n2.0\n".to_vec(), "not_npy"),
        (files::npy(&[0], &[]), "empty_column"),
        (files::npy(&[2, 1], &[1.0, 2.0]), "npy_shape"),
        (files::npy(&[], &[1.0]), "npy_shape"),
        (files::npy(&[3], &[1.0, 2.0]), "npy_length"),
        (files::npy(&[70_000], &late), "nan_in_column"),
    ];
    for (bytes, code) in columns {
        let column = of.keep(&bytes);
        of.fields("invalid columns", [("/params/column", column, "", code)]);
    }
    let missing = Digest::of(b"not uploaded");
    of.fields(
        "missing or invalid bootstrap fields",
        [
            ("/params/column", json!(format!("{missing}")), "", "blob_missing"),
            ("/params/column", json!("sha256:00"), "", "bad_digest"),
            ("/params/column", json!(7), "", "wrong_type"),
            ("/params/column", json!(null), "", "missing_field"),
            ("/params/statistic", json!("mode"), "", "unknown_value"),
            ("/antithetic", json!(true), "", "out_of_range"),
        ],
    );
}
