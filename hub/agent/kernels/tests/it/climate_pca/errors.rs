//! The standard errors cover the true values of a known Gaussian field.

use super::files::npy;
use super::{outcome, spec_of};
use forge_conformance::MemoryBlobs;
use forge_kernels::random::{Generator, normals};
use serde_json::{Value, json};

const SEEDS: u64 = 200;
const SAMPLES: u64 = 240;
const MODES: usize = 3;
/// The true eigenvalues. The EOFs are the grid points themselves, which loses no generality.
const VARIANCES: [f64; 8] = [9.0, 4.0, 1.5, 0.5, 0.4, 0.3, 0.2, 0.1];

fn gaussian_field(seed: u64) -> Vec<f64> {
    let generator = Generator::new(seed, 0);
    let draws = (0..).flat_map(|position| normals(generator.uniforms(position)));
    VARIANCES.repeat(SAMPLES as usize).into_iter().zip(draws).map(|(variance, draw)| variance.sqrt() * draw).collect()
}

/// Returns the name, the true value, the estimate and the standard error of each number that a job estimates.
fn estimates(seed: u64) -> Vec<(String, f64, f64, f64)> {
    let blobs = MemoryBlobs::default();
    let file = npy(&[SAMPLES, VARIANCES.len() as u64], &gaussian_field(seed));
    let spec = spec_of(&blobs, &[file], json!({"modes": MODES, "outputs": []}));
    let document = outcome(&blobs, spec).expect("the job succeeds");
    let number = |float: &Value| float["value"].as_f64().expect("a number");
    let of_mode = |name: &str, mode: usize| number(&document[name][mode]);
    let total: f64 = VARIANCES.iter().sum();
    let leading: f64 = VARIANCES[..MODES].iter().sum();
    let explained = (0..MODES).map(|mode| of_mode("variance_fraction", mode)).sum();
    let mut all = vec![
        ("total".into(), total, number(&document["total_variance"]), number(&document["total_variance_error"])),
        ("explained".into(), leading / total, explained, number(&document["explained_variance_error"])),
    ];
    for (mode, variance) in VARIANCES.into_iter().enumerate().take(MODES) {
        for (name, error, truth) in [
            ("eigenvalues", "north_error", variance),
            ("variance_fraction", "variance_fraction_error", variance / total),
        ] {
            all.push((format!("{name}[{mode}]"), truth, of_mode(name, mode), of_mode(error, mode)));
        }
    }
    all
}

#[test]
fn standard_errors_cover_the_true_values_and_are_not_too_wide() {
    let runs: Vec<_> = (0..SEEDS).map(estimates).collect();
    let mut failures = Vec::new();
    for (index, (name, truth, ..)) in runs[0].iter().enumerate() {
        let (values, mut errors): (Vec<f64>, Vec<f64>) = runs.iter().map(|run| (run[index].2, run[index].3)).unzip();
        let covered =
            values.iter().zip(&errors).filter(|(value, error)| (*value - truth).abs() <= 1.96 * *error).count();
        let mean = values.iter().sum::<f64>() / SEEDS as f64;
        let deviation = (values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (SEEDS - 1) as f64).sqrt();
        errors.sort_by(f64::total_cmp);
        let width = 2.0 * 1.96 * errors[errors.len() / 2] / deviation;
        println!("{name}: {covered} of {SEEDS} covered, median width {width:.2} standard deviations");
        if covered < 180 || width > 6.0 {
            failures.push(name);
        }
    }
    assert!(failures.is_empty(), "{failures:?}");
}
