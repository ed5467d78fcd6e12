//! `forge demo --kind all`: a small job of every other kind, each with a known answer.
//!
//! Each job runs twice, on the main cluster and on a single node with a different shard size. The two result
//! documents must be identical.

use super::checks::{Failed, expect, parse};
use super::run::{print_progress, result, succeeded};
use anyhow::{Context, Result, bail};
use forge_adapters::blas::result::BlasResult;
use forge_adapters::cat_model::result::CatModelResult;
use forge_adapters::climate_pca::result::ClimatePcaResult;
use forge_adapters::ffmpeg::result::FfmpegResult;
use forge_adapters::npy::{Dtype, Header};
use forge_client::Client;
use forge_event::Digest;
use serde_json::{Value, json};
use std::path::Path;
use std::process::{Command, Stdio};

/// Number of frames in the test video.
const FRAMES: u32 = 75;
/// Time steps and grid points of the climate field.
const FIELD: (usize, usize) = (24, 30);
/// The dimensions `(m, k, n)` of the matrix product.
const PRODUCT: (usize, usize, usize) = (150, 90, 120);

/// A storm that hits eight towns.
const STORM: &[u8] = include_bytes!("storm.csv");
const TOWNS: &[u8] = include_bytes!("towns.csv");

/// Validates a result document and returns the figures to print.
type Check = Box<dyn Fn(&[u8]) -> Result<String, Failed>>;

struct Case {
    kind: &'static str,
    /// The submission, once for each shard size.
    bodies: [Value; 2],
    check: Check,
}

pub struct FinishedJob {
    pub kind: &'static str,
    pub document: Vec<u8>,
    pub line: String,
}

/// Runs one job of each kind. `is_reference_run` selects the alternative shard size.
///
/// # Errors
/// Fails if a request fails, or with [`Failed`] if a result is wrong.
pub async fn run(client: &Client, directory: &Path, is_reference_run: bool) -> Result<Vec<FinishedJob>> {
    let mut finished = Vec::new();
    for case in cases(client, directory).await? {
        let [main_body, reference_body] = case.bodies;
        let id = client.submit(if is_reference_run { reference_body } else { main_body }).await?;
        succeeded(client, &id, case.kind).await?;
        let (document, digest) = result(client, &id).await?;
        let figures = (case.check)(&document)?;
        let line = format!("OK demo kind={} {figures} digest={digest}", case.kind);
        finished.push(FinishedJob { kind: case.kind, document, line });
    }
    Ok(finished)
}

/// Checks that both clusters produced identical results.
pub fn compare(jobs: &[FinishedJob], references: &[FinishedJob]) -> Result<(), Failed> {
    for (job, reference) in jobs.iter().zip(references) {
        expect(
            job.document == reference.document,
            job.kind,
            Digest::of(&job.document),
            Digest::of(&reference.document),
        )?;
    }
    Ok(())
}

/// Uploads the inputs, and returns a case for each kind that this machine can run.
async fn cases(client: &Client, directory: &Path) -> Result<Vec<Case>> {
    let upload = async |bytes: Vec<u8>| -> Result<String> {
        let digest = Digest::of(&bytes);
        client.put_bytes(&digest, None, bytes.into()).await?;
        Ok(digest.to_string())
    };
    let (m, k, n) = PRODUCT;
    let a = upload(array(&[m, k], &left())).await?;
    let b = upload(array(&[k, n], &right())).await?;
    let (samples, points) = FIELD;
    let field = upload(array(&[samples, points], &waves())).await?;
    let tracks = upload(STORM.to_vec()).await?;
    let exposure = upload(TOWNS.to_vec()).await?;
    let mut cases = vec![blas(&a, &b), climate(&field), cat(&tracks, &exposure)];
    match video(directory)? {
        Some(video) => cases.push(ffmpeg(&upload(video).await?)),
        None => print_progress("skipping the video job: ffmpeg is not installed"),
    }
    Ok(cases)
}

/// Returns two submissions: one with the default shard size, and one with `shard_cells`.
fn bodies(kind: &str, spec: Value, shard_cells: u64) -> [Value; 2] {
    [json!({"kind": kind, "spec": spec}), json!({"kind": kind, "spec": spec, "shard_cells": shard_cells})]
}

/// Encodes a C-ordered float64 array in `.npy` format.
fn array(shape: &[usize], values: &[f64]) -> Vec<u8> {
    let shape: Vec<u64> = shape.iter().map(|length| *length as u64).collect();
    let mut bytes = Header::c_order(Dtype::F64, &shape).encode();
    bytes.extend(values.iter().flat_map(|value| value.to_le_bytes()));
    bytes
}

/// Returns the left matrix of the product, filled with arbitrary small integers.
fn left() -> Vec<f64> {
    let (m, k, _) = PRODUCT;
    (0..m * k).map(|i| ((i * 7 + 3) % 19) as f64 - 9.0).collect()
}

/// Returns the right matrix of the product, filled with arbitrary small integers.
fn right() -> Vec<f64> {
    let (_, k, n) = PRODUCT;
    (0..k * n).map(|i| ((i * 5 + 1) % 17) as f64 - 8.0).collect()
}

/// Multiplies integer-valued matrices, so that the product is exact.
fn blas(a: &str, b: &str) -> Case {
    let (m, k, n) = PRODUCT;
    let left = left();
    let right = right();
    let entry = |i: usize, j: usize| (0..k).map(|l| left[i * k + l] * right[l * n + j]).sum::<f64>();
    let product: Vec<f64> = (0..m * n).map(|index| entry(index / n, index % n)).collect();
    let expected = Digest::of(&array(&[m, n], &product)).to_string();
    let body =
        |tile: Value| json!({"kind": "blas", "spec": {"op": "gemm", "dtype": "f64", "A": a, "B": b, "tile": tile}});
    Case {
        kind: "blas",
        bodies: [body(json!([64, 32])), body(json!([37, 50]))],
        check: Box::new(move |document| {
            let seen = parse::<BlasResult>(document)?.output.digest.to_string();
            expect(seen == expected, "blas", seen, expected.clone())?;
            Ok(format!("shape={m}x{n} exact=true"))
        }),
    }
}

/// Generates two standing waves of known amplitude.
fn waves() -> Vec<f64> {
    let (samples, points) = FIELD;
    let phase = |i: usize, period: usize| 2.0 * std::f64::consts::PI * i as f64 / period as f64;
    let value = |sample: usize, point: usize| {
        3.0 * phase(sample, samples).cos() * phase(point, points).cos()
            + (2.0 * phase(sample, samples)).sin() * (3.0 * phase(point, points)).sin()
    };
    (0..samples * points).map(|index| value(index / points, index % points)).collect()
}

/// Decomposes the field of [`waves`], whose two eigenvalues are the variances of those waves.
fn climate(field: &str) -> Case {
    let (samples, points) = FIELD;
    // The squares of a unit sinusoid over full periods sum to half its length, in both time and space.
    let variance = |amplitude: f64| {
        amplitude * amplitude * (samples as f64 / 2.0) * (points as f64 / 2.0) / (samples as f64 - 1.0)
    };
    let expected = [variance(3.0), variance(1.0)];
    let spec = json!({"members": [field], "layout": "npy", "var": null, "lat": null, "weights": "none", "modes": 2, "mask": "nan",
        "outputs": ["eigenvalues", "eofs", "pcs"]});
    Case {
        kind: "climate_pca",
        bodies: bodies("climate_pca", spec, 7),
        check: Box::new(move |document| {
            let ClimatePcaResult { eigenvalues, .. } = parse(document)?;
            let seen = [0, 1].map(|mode| eigenvalues.get(mode).map_or(f64::NAN, |eigenvalue| eigenvalue.0));
            let near = seen.iter().zip(&expected).all(|(seen, known)| (seen - known).abs() <= 1e-9 * known);
            expect(near, "climate_pca", format!("{seen:?}"), format!("{expected:?} to 1e-9"))?;
            Ok(format!("eigenvalues={:.6},{:.6}", seen[0], seen[1]))
        }),
    }
}

/// Models one storm over eight towns. Every town that it hits is a total loss, so the expected result does not depend
/// on the wind model.
fn cat(tracks: &str, exposure: &str) -> Case {
    let spec = json!({"tracks": tracks, "tracks_format": "csv", "exposure": exposure, "members": 0, "include_original": true,
        "perturb": {"max_shift_ini": 0.75, "max_dspeed_rel": 0.3, "max_ddirection": 0.00873, "autocorr_dspeed": 0.85,
            "autocorr_ddirection": 0.5},
        "dt_h": 1, "wind": "H08", "wind_threshold": 0.0, "vulnerability": {"kind": "table", "v": [0, 1], "mdr": [1, 1]},
        "years": 10, "rates": null, "years_simulated": 2000, "return_periods": [5, 20], "seed": 7});
    let value_of_all_towns: f64 = (1..=8).map(|i| 1000.0 * f64::from(i)).sum();
    Case {
        kind: "cat_model",
        bodies: bodies("cat_model", spec, 300),
        check: Box::new(move |document| {
            let aal = parse::<CatModelResult>(document)?.gross.aal.0;
            // The average annual loss of one such storm in the spec's ten years.
            let expected = value_of_all_towns / 10.0;
            expect((aal - expected).abs() <= 1e-9 * expected, "cat_model", aal.to_string(), expected.to_string())?;
            Ok(format!("aal={aal}"))
        }),
    }
}

/// Generates a test video, or returns `None` if ffmpeg is not installed.
fn video(directory: &Path) -> Result<Option<Vec<u8>>> {
    let file = directory.join("source.mkv");
    let source = format!("testsrc2=s=160x90:r=25:d={}", FRAMES / 25);
    let mut command = Command::new("ffmpeg");
    command.args(["-nostdin", "-v", "error", "-y", "-f", "lavfi", "-i", &source, "-c:v", "ffv1"]).arg(&file);
    let output = match command.stdin(Stdio::null()).output() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        output => output.context("starting ffmpeg")?,
    };
    if !output.status.success() {
        bail!("ffmpeg failed to generate a test video: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    std::fs::read(&file).map(Some).with_context(|| format!("reading {}", file.display()))
}

/// Transcodes the test video, and checks that it keeps all its frames.
fn ffmpeg(video: &str) -> Case {
    let spec = json!({"input": video, "video": {"codec": "ffv1", "args": {}, "filters": [], "cell_frames": 20}, "audio": [],
        "container": "mov", "subtitle": "drop"});
    Case {
        kind: "ffmpeg",
        bodies: bodies("ffmpeg", spec, 3),
        check: Box::new(|document| {
            let FfmpegResult { frames, .. } = parse(document)?;
            expect(frames == FRAMES, "ffmpeg", frames.to_string(), FRAMES.to_string())?;
            Ok(format!("frames={frames}"))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn array_header_is_padded_like_numpy() {
        let bytes = array(&[150, 120], &vec![0.0; 18_000]);
        assert_eq!((bytes.len() - 144_000) % 64, 0);
        assert!(
            bytes.starts_with(
                b"\x93NUMPY\x01\x00\x76\x00{'descr': '<f8', 'fortran_order': False, 'shape': (150, 120), }"
            )
        );
    }
}
