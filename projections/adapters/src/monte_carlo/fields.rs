//! The fields of a `monte_carlo` spec, and of the `params` of each model.

use super::covariance::ASSETS_MAX;
use super::expr::{CONSTANTS_MAX, VARIABLES_MAX};
use super::hist::EDGES_MAX;
use super::spec::{DOUBTS, SAMPLES_MAX, STEPS_MAX};
use super::tail::TAIL_SAMPLES_MAX;
use crate::waivers;
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use forge_spec::fields::{
    Entries, Field, Kind, Type, Variant, above, between, list, number, optional, required, with_default,
};
use serde_json::{Value, json};

const MODELS: [&str; 9] =
    ["pi", "european", "asian", "barrier", "integral", "expr", "heston", "portfolio_var", "bootstrap"];
const QUANTILES_MAX: usize = 1_000;
const OUTPUTS: [&str; 5] = ["mean", "variance", "stderr", "hist", "quantiles"];

/// Describes the fields of this kind's spec, for validation and documentation.
pub fn describe() -> Kind {
    let option = json!({"spot": 100, "strike": 100, "rate": 0.05, "volatility": 0.2, "maturity": 1, "option": "call"});
    let with = |more: Value| {
        let mut params = option.clone();
        for (name, value) in more.as_object().into_iter().flatten() {
            params[name.as_str()] = value.clone();
        }
        params
    };
    let heston = json!({"spot": 100, "strike": 100, "rate": 0.05, "maturity": 1, "option": "call", "steps": 32,
        "v0": 0.04, "kappa": 2, "theta": 0.04, "xi": 0.3, "rho": -0.7});
    let bounds = || list(number(), 1..=VARIABLES_MAX as usize);
    let assets = || list(number(), 1..=ASSETS_MAX);
    let constants = Entries { key: Type::String, value: number(), count_max: CONSTANTS_MAX, nullable: false };
    let variants = vec![
        model(
            "pi",
            "Estimates π. A sample is 4 if a random point in the unit square lies inside the unit circle, and 0 otherwise.",
            vec![],
            json!({}),
        ),
        model(
            "european",
            "Discounted payoff of a European option under geometric Brownian motion.",
            gbm(vec![]),
            option.clone(),
        ),
        model(
            "asian",
            "Asian option on the average price over equally spaced fixings.",
            gbm(vec![
                required(
                    "steps",
                    steps(),
                    "Number of fixing dates. The last is at maturity, and the initial spot price is not part of the \
                     average.",
                ),
                with_default("averaging", Type::Enum(&["arithmetic", "geometric"]), "arithmetic", "Averaging method."),
            ]),
            with(json!({"steps": 252})),
        ),
        model(
            "barrier",
            "Knock-in or knock-out barrier option, monitored continuously or on equally spaced dates.",
            gbm(vec![
                optional(
                    "steps",
                    steps(),
                    "Number of monitoring dates. Ignored for continuous monitoring, which is exact.",
                ),
                required("barrier", above(0.0), "Barrier level."),
                optional(
                    "monitoring",
                    Type::Enum(&["continuous", "discrete"]),
                    "When the barrier is monitored. Defaults to `discrete` if `steps` is set, and to `continuous` otherwise.",
                ),
                optional(
                    "direction",
                    Type::Enum(&["up", "down"]),
                    "Whether the barrier is hit from below (`up`) or from above (`down`). \
                     Defaults to `up` if the barrier is above the spot, and to `down` otherwise.",
                ),
                required(
                    "knock",
                    Type::Enum(&["in", "out"]),
                    "Whether hitting the barrier activates (`in`) or cancels (`out`) the option.",
                ),
            ]),
            with(json!({"steps": 252, "monitoring": "discrete", "barrier": 120, "direction": "up", "knock": "out"})),
        ),
        model(
            "integral",
            "Integral of an expression over a box.",
            vec![
                required(
                    "expression",
                    Type::String,
                    "The integrand, in the variables `x0`, `x1`, … (one per dimension).",
                ),
                required("lower", bounds(), "Lower bound of each dimension."),
                required("upper", bounds(), "Upper bound of each dimension. Must exceed the lower bound."),
            ],
            json!({"expression": "x0^2 + x1", "lower": [0, 0], "upper": [1, 2]}),
        ),
        model(
            "expr",
            "Expected value of an expression in random variables.",
            vec![
                required(
                    "expression",
                    Type::String,
                    "An expression in `u0`, `u1`, … (standard uniform), `z0`, `z1`, … (standard normal) and the constants.",
                ),
                with_default("constants", Type::Map(Box::new(constants)), json!({}), "Up to 256 named constants."),
            ],
            json!({"expression": "exp(s * z0)", "constants": {"s": 0.2}}),
        ),
        model(
            "heston",
            "European option under the Heston stochastic volatility model, simulated with Andersen's QE scheme.",
            heston_fields(),
            heston,
        ),
        model(
            "portfolio_var",
            "Return of a portfolio with jointly normal asset returns. The 99% value at risk (VaR) and \
             expected shortfall are the negated `value` and `expected_shortfall` of the 0.01 quantile.",
            vec![
                required("weights", assets(), "Weight of each asset."),
                optional("mean", assets(), "Expected return of each asset. Defaults to 0."),
                required(
                    "covariance",
                    Type::AnyOf(vec![list(list(number(), 1..=ASSETS_MAX), 1..=ASSETS_MAX), Type::Blob]),
                    "Covariance matrix of the returns: full rows, lower-triangular rows, or a `.npy` blob.",
                ),
            ],
            json!({"weights": [0.6, 0.4], "covariance": [[0.04, 0.01], [0.01, 0.09]]}),
        ),
        model(
            "bootstrap",
            "Bootstrap distribution of a statistic. The statistic's standard error is the square root of `variance`, \
             whereas `stderr` is only the Monte Carlo error.",
            vec![
                required("column", Type::Blob, "The data, as a 1-D `.npy` blob."),
                with_default(
                    "statistic",
                    Type::Enum(&["mean", "median"]),
                    "mean",
                    "Statistic to compute on each resample.",
                ),
            ],
            json!({"column": "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"}),
        ),
    ];
    const { assert!(CONSTANTS_MAX == 256 && TAIL_SAMPLES_MAX == 1_000_000, "update the limits in the descriptions") };
    Kind {
        name: "monte_carlo",
        summary: "Monte Carlo estimates of a model's mean, variance, histogram, quantiles and expected shortfall.",
        fields: vec![
            required("model", Type::Enum(&MODELS), "The model to sample."),
            optional("params", Type::Variants, "Model parameters. Required for every model except `pi`."),
            optional(
                "samples",
                Type::Integer(1..=SAMPLES_MAX),
                "Number of samples, or of pairs if `antithetic` is set. Defaults to 1,000,000, or to 10,000 for `bootstrap`.",
            ),
            with_default("seed", Type::Seed, 0, "Random seed. The same seed reproduces the same result."),
            with_default("stream", Type::Seed, 0, "Selects an independent random stream for the same seed."),
            with_default(
                "antithetic",
                Type::Boolean,
                false,
                "Use antithetic variates to reduce the standard error of the mean. \
                 The variance, histogram and quantiles then describe the pair averages. Not valid for `portfolio_var` and `bootstrap`.",
            ),
            optional(
                "outputs",
                list(Type::Enum(&OUTPUTS), 0..=OUTPUTS.len()),
                "Statistics to compute. `mean` and `stderr` are always included. The default adds \
                 `hist` and `quantiles` if those fields are set, and `variance` for `bootstrap`.",
            ),
            optional(
                "hist",
                Type::Object(vec![required(
                    "edges",
                    list(number(), 2..=EDGES_MAX),
                    "Strictly increasing bin edges; n edges define n − 1 bins.",
                )]),
                "Histogram bins.",
            ),
            optional(
                "quantiles",
                list(between(0.0, 1.0), 0..=QUANTILES_MAX),
                "Quantiles to compute, such as 0.99 for p99, each with its expected shortfall. \
                 The samples of `portfolio_var` are returns, so its 99% VaR comes from the quantile 0.01. \
                 Defaults to 0.01, 0.025 and 0.05 for `portfolio_var`, and to 0.025 and 0.975 for `bootstrap`.",
            ),
            with_default(
                "exact_tail",
                Type::Boolean,
                false,
                "Compute quantiles in either tail, and their expected shortfalls, exactly if fewer than a million samples lie beyond them. \
                 The median and other quantiles have a relative error of at most 2⁻⁸, unless the samples span dozens of orders of magnitude.",
            ),
            with_default("strict", Type::Boolean, false, "Treat warnings as errors."),
            waivers::field(DOUBTS),
        ],
        variants,
        example: json!({"model": "european", "params": option, "samples": 1_000_000, "seed": 42}),
    }
}

fn model(value: &'static str, summary: &'static str, fields: Vec<Field>, params: Value) -> Variant {
    let example = json!({"model": value, "params": params, "samples": 1_000_000, "seed": 42});
    Variant { object: "/params", selector: "/model", value, summary, fields, example }
}

fn steps() -> Type {
    Type::Integer(1..=STEPS_MAX)
}

fn market() -> Vec<Field> {
    vec![
        required("spot", above(0.0), "Spot price of the underlying."),
        required("strike", above(0.0), "Strike price."),
        required("rate", number(), "Risk-free interest rate, continuously compounded, such as 0.05 for 5%.")
            .unit("1/year"),
        with_default("dividend_yield", number(), 0.0, "Continuous dividend yield.").unit("1/year"),
        required("maturity", above(0.0), "Time to maturity.").unit("years"),
        required("option", Type::Enum(&["call", "put"]), "Option type."),
    ]
}

/// Returns the fields of an option under geometric Brownian motion: the market's, the volatility, and `more`.
fn gbm(more: Vec<Field>) -> Vec<Field> {
    let mut fields = market();
    fields.insert(
        4,
        required("volatility", between(0.0, f64::INFINITY), "Annualized volatility, such as 0.2 for 20%.")
            .unit("1/√year"),
    );
    fields.extend(more);
    fields
}

fn heston_fields() -> Vec<Field> {
    let positive = || between(0.0, f64::INFINITY);
    let mut fields = market();
    fields.extend([
        optional(
            "steps",
            steps(),
            "Number of time steps. The default is at least 32, and grows with `maturity`, `kappa` and `xi`.",
        ),
        required("v0", positive(), "Initial variance, such as 0.04 for a volatility of 20%.").unit("1/year"),
        required("kappa", positive(), "Mean-reversion speed of the variance.").unit("1/year"),
        required("theta", positive(), "Long-run variance.").unit("1/year"),
        required("xi", positive(), "Volatility of the variance (vol of vol)."),
        required("rho", between(-1.0, 1.0), "Correlation between the price and variance processes."),
    ]);
    fields
}
