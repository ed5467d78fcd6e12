//! A small job of each built-in kind other than Monte Carlo, on inputs that are made up here.

use super::checks::succeeded;
use super::narrator::Narrator;
use anyhow::{Context, Result};
use forge_adapters::npy::{Dtype, Header};
use forge_client::Client;
use forge_event::Digest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use std::f64::consts::TAU;
use std::path::Path;
use std::process::Stdio;
use tokio::process::Command;

/// Made-up property values in some towns of Florida.
const TOWNS: &str = "lat,lon,value
25.77,-80.19,6200000000
25.47,-80.48,900000000
26.12,-80.14,3900000000
26.14,-81.79,1300000000
24.56,-81.78,600000000
";

/// Runs the jobs, and says what each has found. Video is left out, with a note, unless ffmpeg can make its input.
///
/// # Errors
/// Fails if a job is rejected or does not succeed.
pub async fn run(client: &Client, directory: &Path, narrator: &Narrator) -> Result<()> {
    let mut requests =
        vec![matrix_product(client).await?, climate_modes(client).await?, hurricane_losses(client).await?];
    let video = make_video(&directory.join("test-pattern.mp4")).await;
    let has_video = video.is_some();
    if let Some(video) = video {
        requests.push(transcode(client, video).await?);
    }
    let mut ids = Vec::new();
    for request in requests {
        ids.push(client.submit(request).await?);
    }
    let mut rows = Vec::new();
    for id in ids {
        let job = succeeded(client, &id).await?;
        let summary = job.result.and_then(|result| result.summary);
        rows.push([id, job.kind, job.name.unwrap_or_default(), summary.unwrap_or_default()]);
    }
    narrator.table(["JOB", "KIND", "NAME", "RESULT"], rows);
    if !has_video {
        narrator.say("There is no video job, because that needs ffprobe, and ffmpeg with libx264.");
    }
    Ok(())
}

async fn upload(client: &Client, name: &str, contents: Vec<u8>) -> Result<Digest> {
    let digest = Digest::of(&contents);
    client.put_bytes(&digest, Some(name), contents.into()).await.with_context(|| format!("uploading {name}"))?;
    Ok(digest)
}

/// Encodes an array of this `shape`, in C order, as a `.npy` file.
fn npy(shape: &[u64], values: &[f64]) -> Vec<u8> {
    let mut file = Header::c_order(Dtype::F64, shape).encode();
    Dtype::F64.encode(values, &mut file);
    file
}

/// Squares a matrix whose entries form ripples, in 16 tiles.
async fn matrix_product(client: &Client) -> Result<Value> {
    const SIZE: u32 = 256;
    let mut entries = Vec::new();
    for row in 0..SIZE {
        entries.extend((0..SIZE).map(|column| (f64::from(row).hypot(f64::from(column)) / 12.0).sin()));
    }
    let matrix = upload(client, "ripples.npy", npy(&[SIZE.into(); 2], &entries)).await?;
    let spec = json!({"op": "gemm", "A": matrix, "B": matrix, "tile": [SIZE / 4, SIZE / 4]});
    Ok(json!({"kind": "blas", "name": "matrix product", "spec": spec}))
}

/// Finds the patterns in ten years of a monthly field that is the sum of three standing waves and some noise.
async fn climate_modes(client: &Client) -> Result<Value> {
    const MONTHS: u32 = 120;
    const ROWS: u32 = 18;
    const COLUMNS: u32 = 36;
    let anomaly = |month: f64, south: f64, east: f64| {
        let along_equator = (TAU * south / 2.0).sin();
        let seesaw = 3.0 * (TAU * month / 45.0).sin() * (TAU * east).cos();
        let hemispheres = 2.0 * (TAU * month / 12.0).cos() * (TAU * south / 2.0).cos();
        let ripple = (TAU * month / 7.0).sin() * (3.0 * TAU * east).sin();
        along_equator * (seesaw + hemispheres + ripple)
    };
    let mut field = Vec::new();
    for month in 0..MONTHS {
        for row in 0..ROWS {
            let south = (f64::from(row) + 0.5) / f64::from(ROWS);
            let easts = (0..COLUMNS).map(|column| f64::from(column) / f64::from(COLUMNS));
            field.extend(easts.map(|east| anomaly(month.into(), south, east)));
        }
    }
    let mut noise = StdRng::seed_from_u64(1);
    for value in &mut field {
        *value += 4.0 * (noise.random::<f64>() - 0.5);
    }
    let member = upload(client, "anomalies.npy", npy(&[MONTHS, ROWS, COLUMNS].map(u64::from), &field)).await?;
    let spec = json!({"members": [member], "weights": "none", "modes": 3});
    Ok(json!({"kind": "climate_pca", "name": "climate modes", "spec": spec}))
}

/// Estimates the losses from 100 variations of a hurricane that crosses southern Florida from east to west.
async fn hurricane_losses(client: &Client) -> Result<Value> {
    let mut track = String::from("track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm\n");
    for node in 0..8 {
        let longitude = -73.0 - 1.75 * f64::from(node);
        track += &format!("storm,{node},6,25.5,{longitude},125,940,1012,15\n");
    }
    let spec = json!({
        "tracks": upload(client, "storm.csv", track.into()).await?,
        "exposure": upload(client, "towns.csv", TOWNS.into()).await?,
        "members": 99, "years": 30, "years_simulated": 50_000, "return_periods": [50, 100, 200, 500, 1000],
    });
    Ok(json!({"kind": "cat_model", "name": "hurricane losses", "spec": spec}))
}

/// Returns four seconds of a test pattern, or `None` if this machine lacks what a video job needs.
async fn make_video(file: &Path) -> Option<Vec<u8>> {
    let mut probe = Command::new("ffprobe");
    probe.arg("-version");
    let mut encode = Command::new("ffmpeg");
    encode.args(["-y", "-f", "lavfi", "-i", "testsrc2=size=640x360:rate=24:duration=4"]);
    encode.args(["-c:v", "libx264", "-preset", "ultrafast", "-pix_fmt", "yuv420p"]).arg(file);
    for mut command in [probe, encode] {
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        if !command.status().await.is_ok_and(|status| status.success()) {
            return None;
        }
    }
    std::fs::read(file).ok()
}

/// Scales a video down, in segments of one second.
async fn transcode(client: &Client, video: Vec<u8>) -> Result<Value> {
    let input = upload(client, "test-pattern.mp4", video).await?;
    let spec = json!({"input": input, "video": {"height": 180, "cell_frames": 24}});
    Ok(json!({"kind": "ffmpeg", "name": "test pattern", "spec": spec}))
}
