//! Compares elementary functions and statistics with Python.

use super::{bits, double, rows};
use forge_adapters::monte_carlo::document::{mean, standard_error, variance};
use forge_adapters::monte_carlo::summary::Summary;
use forge_kernels::math::Simd;
use forge_kernels::monte_carlo::exact_sums::ExactSums;
use serde_json::Value;

fn text<'a>(row: &'a Value, field: &str) -> &'a str {
    row[field].as_str().expect("the field is a string")
}

/// Checks each CSV row `name,arguments…,result` against `function`, and returns the number of rows.
fn compare(rows: &str, function: impl Fn(&str, &[f64]) -> f64) -> usize {
    let mut count = 0;
    for row in rows.lines().skip(1) {
        let fields: Vec<&str> = row.split(',').collect();
        let [name, arguments @ .., result] = fields.as_slice() else { panic!("{row}") };
        // A function of one argument leaves the second column empty.
        let arguments: Vec<f64> = arguments.iter().filter(|text| !text.is_empty()).map(|text| double(text)).collect();
        assert_eq!(function(name, &arguments).to_bits(), bits(result), "{row}");
        count += 1;
    }
    count
}

#[test]
fn exp_and_ln_are_correctly_rounded() {
    let count = compare(include_str!("../../../../../../tests/oracles/data/elementary.csv"), |name, x| match name {
        "exp" => core_math::exp(x[0]),
        _ => core_math::log(x[0]),
    });
    assert!(count > 900);
}

#[test]
fn sin_cos_tanh_and_pow_are_correctly_rounded() {
    let count = compare(include_str!("../../../../../../tests/oracles/data/functions.csv"), |name, x| match name {
        "sin" => core_math::sin(x[0]),
        "cos" => core_math::cos(x[0]),
        "tanh" => core_math::tanh(x[0]),
        _ => core_math::pow(x[0], x[1]),
    });
    assert!(count > 800);
}

fn summary(values: &[f64]) -> Summary {
    let mut gather = ExactSums::default();
    // Add the values in several odd-sized batches.
    values.chunks(7).for_each(|piece| gather.add(Simd::detect(), piece));
    let (sum, squares) = gather.sums();
    let sum = sum.canonical();
    let squares = squares.canonical();
    Summary { count: values.len() as u64, sum, squares, ..Summary::default() }
}

#[test]
fn mean_variance_and_standard_error_equal_exact_fractions_rounded_once() {
    for row in rows(include_str!("../../../../../../tests/oracles/data/sums.json")) {
        let values: Vec<f64> = text(&row, "values").split(' ').map(double).collect();
        let name = text(&row, "name");
        let mut backwards = values.clone();
        backwards.reverse();
        for values in [&values, &backwards] {
            let summary = summary(values);
            assert_eq!(mean(&summary).to_bits(), bits(text(&row, "mean")), "mean of {name}");
            let variance = variance(&summary);
            assert_eq!(variance.map(f64::to_bits), row["variance"].as_str().map(bits), "variance of {name}");
            let stderr = variance.map(|v| standard_error(v, summary.count).to_bits());
            assert_eq!(stderr, row["stderr"].as_str().map(bits), "standard error of {name}");
        }
    }
}
