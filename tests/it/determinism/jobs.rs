//! A job of each kind, sharded in four different ways.

use forge_event::Digest;
use forge_tests::{Client, call_option_job, is_full, npy_matrix, put_blob};
use serde_json::{Value, json};
use std::process::{Command, Stdio};

/// A storm track and the coastal towns that it crosses.
const STORM: &[u8] = include_bytes!("storm.csv");
const TOWNS: &[u8] = include_bytes!("towns.csv");

/// One field, saved as NetCDF-4 (packed, deflated) and as classic NetCDF.
const FIELDS: [&[u8]; 2] =
    [include_bytes!("../../oracles/data/netcdf/packed.nc"), include_bytes!("../../oracles/data/netcdf/classic.nc")];

/// Submissions of the same job that differ only in their sharding.
pub struct Case {
    pub name: &'static str,
    pub jobs: Vec<Value>,
}

/// Sets the number of cells per shard; with `null` the planner chooses.
pub fn sharded(mut body: Value, shard_cells: Value) -> Value {
    if !shard_cells.is_null() {
        body["shard_cells"] = shard_cells;
    }
    body
}

/// Returns a `cat_model` job for a storm and `members` perturbed copies of it.
pub async fn storms(client: &Client, members: u64) -> Value {
    let tracks = upload(client, STORM.to_vec()).await;
    let exposure = upload(client, TOWNS.to_vec()).await;
    json!({"kind": "cat_model", "spec": {"tracks": tracks, "tracks_format": "csv", "exposure": exposure,
        "members": members, "include_original": true, "perturb": {"max_shift_ini": 0.75, "max_dspeed_rel": 0.3,
        "max_ddirection": 0.00873, "autocorr_dspeed": 0.85, "autocorr_ddirection": 0.5}, "dt_h": 1, "wind": "H08",
        "wind_threshold": 17.0, "vulnerability": {"kind": "table", "v": [0, 30, 60], "mdr": [0, 0.2, 1]},
        "years": 10, "rates": null, "years_simulated": null, "return_periods": [5, 20], "seed": 7}})
}

/// Uploads a blob and returns its digest.
async fn upload(client: &Client, bytes: Vec<u8>) -> String {
    let digest = Digest::of(&bytes).to_string();
    put_blob(client, &digest, bytes).await;
    digest
}

/// Returns jobs of every kind and uploads their inputs. Omits `ffmpeg` jobs if FFmpeg is not installed.
pub async fn cases(client: &Client) -> Vec<Case> {
    cases_of_size(client, if is_full() { 512 } else { 192 }).await
}

/// Like [`cases`], with matrices of `size` rows and columns.
pub async fn cases_of_size(client: &Client, size: usize) -> Vec<Case> {
    let upload = async |bytes: Vec<u8>| upload(client, bytes).await;
    let cells = |name, body: Value, cells: [Value; 4]| {
        let jobs = cells.into_iter().map(|cells| sharded(body.clone(), cells)).collect();
        Case { name, jobs }
    };
    let tiles = |name, spec: Value, tiles: [[usize; 2]; 4]| {
        let tiled = |tile: [usize; 2]| {
            let mut spec = spec.clone();
            spec["tile"] = json!(tile);
            json!({"kind": "blas", "spec": spec})
        };
        Case { name, jobs: tiles.into_iter().map(tiled).collect() }
    };
    let wave = |i: usize, j: usize| ((i * 31 + j * 17) % 101) as f64 / 7.0 - 6.5;
    let matrix = upload(npy_matrix(size, size, wave)).await;
    // A dominant diagonal makes the matrix positive definite.
    let definite =
        upload(npy_matrix(size, size, |i, j| if i == j { 900.0 } else { wave(i.min(j), i.max(j)) / 50.0 })).await;
    let field =
        upload(npy_matrix(48, 400, |i, j| (i as f64 * 0.3).sin() * (j as f64 * 0.05).cos() + wave(i, j) / 90.0)).await;
    let climate = json!({"kind": "climate_pca", "spec": {"members": [field], "layout": "npy", "var": null, "lat": null,
        "weights": "none", "modes": 3, "mask": "nan", "outputs": ["eigenvalues", "eofs", "pcs"]}});
    let [netcdf4, classic] = [upload(FIELDS[0].to_vec()).await, upload(FIELDS[1].to_vec()).await].map(|member| {
        json!({"kind": "climate_pca", "spec": {"members": [member], "layout": "netcdf", "var": "t", "lat": "from_file",
            "weights": "sqrt_cos_lat", "modes": 3, "mask": "fill", "outputs": ["eigenvalues", "eofs", "pcs"]}})
    });
    let netcdf = vec![netcdf4.clone(), sharded(netcdf4, json!(11)), classic.clone(), sharded(classic, json!(4))];
    let mut cat = storms(client, 40).await;
    cat["spec"]["years_simulated"] = json!(200);
    let mut cases = vec![
        cells("monte_carlo", call_option_job(20_000, Value::Null), [json!(null), json!(100), json!(700), json!(4999)]),
        tiles(
            "gemm",
            json!({"op": "gemm", "dtype": "f64", "A": matrix, "B": definite, "alpha": 0.3}),
            [[17, 23], [64, 64], [size, 5], [40, 40]],
        ),
        tiles("cholesky", json!({"op": "cholesky", "dtype": "f64", "A": definite}), [16, 48, 64, 31].map(|n| [n, n])),
        cells("climate_pca", climate, [json!(null), json!(64), json!(97), json!(400)]),
        cells("cat_model", cat, [json!(null), json!(5), json!(13), json!(41)]),
    ];
    match video() {
        Some(video) => {
            let input = upload(video).await;
            let video = json!({"codec": "libx264", "args": {"crf": 30, "preset": "ultrafast"}, "filters": [], "cell_frames": 15});
            let spec = json!({"input": input, "video": video, "audio": [], "container": "mp4", "subtitle": "drop"});
            let body = json!({"kind": "ffmpeg", "spec": spec});
            cases.push(cells("ffmpeg", body, [json!(null), json!(5), json!(2), json!(3)]));
            // A broadcast recording with audio, metadata, timestamp discontinuities and lost packets.
            let recording = upload(recording()).await;
            let video = json!({"codec": "libx264", "args": {"preset": "ultrafast"}, "cell_frames": 20});
            let waive = ["audio_unreadable", "input_damaged"];
            let spec = json!({"input": recording, "video": video, "container": "mp4", "waive": waive});
            let body = json!({"kind": "ffmpeg", "spec": spec});
            cases.push(cells("ffmpeg, a damaged recording", body, [json!(null), json!(3), json!(4), json!(2)]));
        }
        None => forge_tests::skip("the video jobs need ffmpeg"),
    }
    cases.push(Case { name: "climate_pca, NetCDF input", jobs: netcdf });
    cases
}

/// Generates a three-second video, or returns `None` if FFmpeg is not installed.
fn video() -> Option<Vec<u8>> {
    ffmpeg("-f lavfi -i testsrc2=s=160x90:r=25:d=3 -c:v ffv1 -f matroska -")
}

/// Generates two concatenated MPEG-TS recordings, the second of which is missing three packets.
fn recording() -> Vec<u8> {
    let streams = "-f lavfi -i testsrc2=s=64x48:r=25:d=1 -f lavfi -i sine=d=1 -c:v libx264 -preset veryfast -c:a aac";
    let whole = ffmpeg(&format!("{streams} -f mpegts -")).expect("ffmpeg is installed");
    let lost = whole.len() / 188 / 2 * 188;
    [&whole[..], &whole[..lost], &whole[lost + 3 * 188..]].concat()
}

/// Runs `ffmpeg` and returns its stdout, or `None` if it is not installed.
fn ffmpeg(line: &str) -> Option<Vec<u8>> {
    let mut command = Command::new("ffmpeg");
    let output = command.args(["-nostdin", "-v", "error"]).args(line.split(' ')).stdin(Stdio::null()).output().ok()?;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Some(output.stdout)
}
