//! The fields of a `monte_carlo` spec, and of the `params` of each model.

use super::covariance::ASSETS_MAX;
use super::expr::{CONSTANTS_MAX, VARIABLES_MAX};
use super::spec::{SAMPLES_MAX, STEPS_MAX};
use super::tail::TAIL_LENGTH_MAX;
use crate::fields::{
    Entries, Field, Kind, Type, Variant, above, between, list, number, optional, required, with_default,
};
use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;
use serde_json::{Value, json};

const MODELS: [&str; 9] =
    ["pi", "european", "asian", "barrier", "integral", "expr", "heston", "portfolio_var", "bootstrap"];
const OUTPUTS: [&str; 5] = ["mean", "variance", "stderr", "hist", "quantiles"];

pub fn describe() -> Kind {
    let option = json!({"spot": 100, "strike": 100, "rate": 0.05, "volatility": 0.2, "maturity": 1, "option": "call"});
    let with = |more: Value| {
        let mut params = option.clone();
        for (name, value) in more.as_object().into_iter().flatten() {
            params[name.as_str()] = value.clone();
        }
        params
    };
    let heston = json!({"spot": 100, "strike": 100, "rate": 0.05, "maturity": 1, "option": "call", "steps": 252,
        "v0": 0.04, "kappa": 2, "theta": 0.04, "xi": 0.3, "rho": -0.7});
    let bounds = || list(number(), 1..=VARIABLES_MAX as usize);
    let assets = || list(number(), 1..=ASSETS_MAX);
    let constants = Entries { key: Type::String, value: number(), count_max: CONSTANTS_MAX, nullable: false };
    let variants = vec![
        model(
            "pi",
            "Estimates π: 4 if a random point of the unit square lies in the unit circle, else 0.",
            vec![],
            json!({}),
        ),
        model(
            "european",
            "Discounted payoff of a European option, by geometric Brownian motion.",
            gbm(vec![]),
            option.clone(),
        ),
        model(
            "asian",
            "An option on the average price at equally spaced times.",
            gbm(vec![
                steps(),
                with_default(
                    "averaging",
                    Type::Enum(&["arithmetic", "geometric"]),
                    "arithmetic",
                    "Kind of the average.",
                ),
            ]),
            with(json!({"steps": 252})),
        ),
        model(
            "barrier",
            "An option that starts or ends to exist when the price reaches a barrier.",
            gbm(vec![
                steps(),
                required("barrier", above(0.0), "Price that is observed, at the end of each step."),
                required(
                    "direction",
                    Type::Enum(&["up", "down"]),
                    "Whether the price must reach the barrier from below or above.",
                ),
                required(
                    "knock",
                    Type::Enum(&["in", "out"]),
                    "`in`: worth something only if reached; `out`: only if not.",
                ),
            ]),
            with(json!({"steps": 252, "barrier": 120, "direction": "up", "knock": "out"})),
        ),
        model(
            "integral",
            "Integral of an expression over a box.",
            vec![
                required("expression", Type::String, "In `x0`, `x1`, …, one for each dimension."),
                required("lower", bounds(), "Lower bound of each dimension."),
                required("upper", bounds(), "Upper bound of each dimension, above the lower one."),
            ],
            json!({"expression": "x0^2 + x1", "lower": [0, 0], "upper": [1, 2]}),
        ),
        model(
            "expr",
            "Expected value of an expression of random numbers.",
            vec![
                required(
                    "expression",
                    Type::String,
                    "In `u0`, `u1`, … (uniform in 0 to 1), `z0`, `z1`, … (standard normal) and the constants.",
                ),
                with_default("constants", Type::Map(Box::new(constants)), json!({}), "Constants by name; at most 256."),
            ],
            json!({"expression": "exp(s * z0)", "constants": {"s": 0.2}}),
        ),
        model("heston", "A European option with the stochastic volatility of Heston.", heston_fields(), heston),
        model(
            "portfolio_var",
            "Return of a portfolio whose assets are normally distributed. The 99 % value at risk is minus the quantile 0.01.",
            vec![
                required("weights", assets(), "Weight of each asset."),
                optional("mean", assets(), "Mean return of each asset; without it 0."),
                required(
                    "covariance",
                    Type::AnyOf(vec![list(list(number(), 1..=ASSETS_MAX), 1..=ASSETS_MAX), Type::Blob]),
                    "Covariance matrix of the returns: rows, or those of the lower triangle, or a `.npy` blob.",
                ),
            ],
            json!({"weights": [0.6, 0.4], "covariance": [[0.04, 0.01], [0.01, 0.09]]}),
        ),
        model(
            "bootstrap",
            "Distribution of a statistic over random resamples of data.",
            vec![
                required("column", Type::Blob, "A `.npy` blob with one axis."),
                with_default("statistic", Type::Enum(&["mean", "median"]), "mean", "Statistic of each resample."),
            ],
            json!({"column": "blake3:6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"}),
        ),
    ];
    const { assert!(CONSTANTS_MAX == 256 && TAIL_LENGTH_MAX == 1_000_000, "the texts here say so") };
    Kind {
        name: "monte_carlo",
        summary: "Mean, spread and quantiles of a random value over many samples.",
        fields: vec![
            required("model", Type::Enum(&MODELS), "What is sampled."),
            optional("params", Type::Variants, "Parameters of the model, below. Only `pi` needs none."),
            required("samples", Type::Integer(1..=SAMPLES_MAX), "Number of samples; with `antithetic`, of pairs."),
            required("seed", Type::Seed, "Seed of the random numbers. The same seed gives the same result."),
            with_default(
                "stream",
                Type::Seed,
                0,
                "Selects an independent sequence of random numbers of the same seed.",
            ),
            with_default(
                "antithetic",
                Type::Boolean,
                false,
                "Averages each sample with its mirror image, for a more exact mean. \
                 Use it for the mean only: variance, histogram and quantiles then describe the averages. Not for `bootstrap`.",
            ),
            optional(
                "outputs",
                list(Type::Enum(&OUTPUTS), 0..=OUTPUTS.len()),
                "What the result contains. Without it `mean` and `stderr`, and `hist` or `quantiles` if these fields are given.",
            ),
            optional(
                "hist",
                Type::Object(vec![required(
                    "edges",
                    list(number(), 2..=usize::MAX),
                    "Ascending; n edges make n − 1 bins.",
                )]),
                "Bins of the histogram.",
            ),
            optional(
                "quantiles",
                list(between(0.0, 1.0), 0..=usize::MAX),
                "Quantiles to compute; 0.99 is the 99 % quantile.",
            ),
            with_default(
                "exact_tail",
                Type::Boolean,
                false,
                "Computes quantiles above 0.5 exactly if fewer than a million samples lie above them. \
                 Others have a relative error of at most 2⁻⁸.",
            ),
            with_default("strict", Type::Boolean, false, "Rejects the job if its result would have warnings."),
        ],
        variants,
        example: json!({"model": "european", "params": option, "samples": 1_000_000, "seed": 42}),
    }
}

fn model(value: &'static str, summary: &'static str, fields: Vec<Field>, params: Value) -> Variant {
    let example = json!({"model": value, "params": params, "samples": 1_000_000, "seed": 42});
    Variant { object: "/params", selector: "/model", value, summary, fields, example }
}

fn steps() -> Field {
    required("steps", Type::Integer(1..=STEPS_MAX), "Number of time steps.")
}

fn market() -> Vec<Field> {
    vec![
        required("spot", above(0.0), "Price of the underlying today."),
        required("strike", above(0.0), "Strike price."),
        required("rate", number(), "Risk-free interest rate, continuously compounded.").unit("1/year"),
        with_default("dividend_yield", number(), 0.0, "Continuous dividend yield.").unit("1/year"),
        required("maturity", above(0.0), "Time to maturity.").unit("years"),
        required("option", Type::Enum(&["call", "put"]), "Kind of the option."),
    ]
}

fn gbm(more: Vec<Field>) -> Vec<Field> {
    let mut fields = market();
    fields.insert(4, required("volatility", between(0.0, f64::INFINITY), "Annual volatility.").unit("1/√year"));
    fields.extend(more);
    fields
}

fn heston_fields() -> Vec<Field> {
    let positive = || between(0.0, f64::INFINITY);
    let mut fields = market();
    fields.extend([
        steps(),
        required("v0", positive(), "Variance today.").unit("1/year"),
        required("kappa", positive(), "Speed at which the variance returns to `theta`.").unit("1/year"),
        required("theta", positive(), "Long-run variance.").unit("1/year"),
        required("xi", positive(), "Volatility of the variance."),
        required("rho", between(-1.0, 1.0), "Correlation of price and variance."),
    ]);
    fields
}
