//! Result documents as people read them. `-o json` prints their exact bytes.

use crate::output::text;
use forge_api::readable::{bytes, counted, span};
use forge_api::summary::{estimate, grouped, large, quantile, rounded};
use forge_event::Digest;
use serde_json::Value;

/// Characters of the longest bar of a histogram.
const BAR_CHARS: f64 = 30.0;

/// A name and its value for each line.
type Lines = Vec<(String, String)>;

/// The numbers of a result that people look for, rounded to the digits that mean something.
pub fn describe(document: &Value) -> Lines {
    let mut lines = match document["kind"].as_str().unwrap_or_default() {
        "monte_carlo" => monte_carlo(document),
        "blas" => blas(document),
        "ffmpeg" => ffmpeg(document),
        "climate_pca" => climate_pca(document),
        "cat_model" => cat_model(document),
        _ => return all_fields(document),
    };
    let files = blobs(document).into_iter().map(|file| format!("{} ({})", file.name, bytes(file.bytes)));
    let files = files.collect::<Vec<_>>().join(", ");
    let warnings = document["warnings"].as_array().into_iter().flatten().map(plain).collect::<Vec<_>>().join("\n");
    lines.extend([("files".into(), files), ("warnings".into(), warnings)]);
    lines.retain(|(_, value)| !value.is_empty());
    lines
}

/// Every field, and the bits of single floats.
pub fn all_fields(document: &Value) -> Lines {
    let fields = document.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let shown = |value: &Value| match (value.get("value"), value.get("bits").and_then(Value::as_str)) {
        (Some(number), Some(bits)) => format!("{number}    bits {bits}"),
        _ => plain(value),
    };
    fields.map(|(name, value)| (name.clone(), shown(value))).collect()
}

/// A value without the bits of floats. Lists of objects have a line for each.
fn plain(value: &Value) -> String {
    if value.get("bits").is_some() {
        return text(&value["value"]);
    }
    if let (Some(digest), Some(bytes)) = (value["digest"].as_str(), value["bytes"].as_u64()) {
        return format!("{digest} ({bytes} bytes)");
    }
    let is_row = |item: &Value| item.is_object() && item.get("bits").is_none() && item.get("digest").is_none();
    match value {
        Value::Array(items) if items.iter().any(is_row) => items.iter().map(plain).collect::<Vec<_>>().join("\n"),
        Value::Array(items) => items.iter().map(plain).collect::<Vec<_>>().join(", "),
        Value::Object(fields) => {
            fields.iter().map(|(name, value)| format!("{name} {}", plain(value))).collect::<Vec<_>>().join("  ")
        }
        _ => text(value),
    }
}

/// A file that belongs to a result.
pub struct File {
    /// Its place in the document, such as `reconstruction.0`.
    pub name: String,
    pub digest: Digest,
    pub bytes: u64,
}

pub fn blobs(document: &Value) -> Vec<File> {
    let mut found = Vec::new();
    collect_blobs(document, &mut Vec::new(), &mut found);
    found
}

fn collect_blobs(value: &Value, path: &mut Vec<String>, found: &mut Vec<File>) {
    let inner: Vec<(String, &Value)> = match value {
        Value::Array(items) => items.iter().enumerate().map(|(at, item)| (at.to_string(), item)).collect(),
        Value::Object(fields) => fields.iter().map(|(name, item)| (name.clone(), item)).collect(),
        _ => return,
    };
    if let (Some(digest), Some(bytes)) = (value["digest"].as_str(), value["bytes"].as_u64()) {
        found.extend(digest.parse().map(|digest| File { name: path.join("."), digest, bytes }));
    }
    for (name, item) in inner {
        path.push(name);
        collect_blobs(item, path, found);
        path.pop();
    }
}

/// `None` for NaN, infinity, and what was not requested.
fn float(value: &Value) -> Option<f64> {
    value["value"].as_f64()
}

/// `10.4506 ± 0.0013`, or the value alone if its error is unknown.
fn with_error(value: &Value, error: &Value) -> String {
    match (float(value), float(error)) {
        (Some(value), Some(error)) => estimate(value, error).to_string(),
        (Some(value), None) => rounded(value),
        (None, _) => "not a finite number".into(),
    }
}

fn rows<'d>(document: &'d Value, field: &str) -> impl Iterator<Item = &'d Value> + use<'d> {
    document[field].as_array().into_iter().flatten()
}

fn monte_carlo(document: &Value) -> Lines {
    let count = |field: &str| document[field].as_u64().unwrap_or(0);
    let mut samples = grouped(count("samples"));
    for (field, what) in [("nan", "not a number"), ("inf", "infinite")] {
        if count(field) > 0 {
            samples += &format!(", {} {what}", grouped(count(field)));
        }
    }
    let number = |field: &str| float(&document[field]).map(rounded).unwrap_or_default();
    let mut lines: Lines = vec![
        ("mean".into(), with_error(&document["mean"], &document["stderr"])),
        ("variance".into(), number("variance")),
        ("samples".into(), samples),
        ("smallest".into(), number("min")),
        ("largest".into(), number("max")),
    ];
    lines.extend(rows(document, "quantiles").filter_map(quantile).map(|(name, value)| (name.to_lowercase(), value)));
    lines.push(("histogram".into(), histogram(&document["hist"], count("samples") as f64)));
    lines
}

/// A line with a bar for each bin.
fn histogram(hist: &Value, samples: f64) -> String {
    let edges: Vec<f64> = rows(hist, "edges").filter_map(float).collect();
    let counts: Vec<u64> = rows(hist, "counts").filter_map(Value::as_u64).collect();
    let most = counts.iter().copied().max().unwrap_or(0).max(1) as f64;
    let share = |count: u64| format!("{:.1} %", 100.0 * count as f64 / samples.max(1.0));
    let bins = edges.windows(2).zip(&counts).map(|(bin, count)| {
        let bar = "█".repeat((BAR_CHARS * *count as f64 / most).round() as usize);
        vec![format!("{} to {}", rounded(bin[0]), rounded(bin[1])), grouped(*count), share(*count), bar]
    });
    let outside = [("under", "below"), ("over", "above")].into_iter().filter_map(|(field, name)| {
        let count = hist[field].as_u64().filter(|count| *count > 0)?;
        Some(vec![name.into(), grouped(count), share(count), String::new()])
    });
    aligned(bins.chain(outside).collect())
}

fn blas(document: &Value) -> Lines {
    let shape: Vec<String> = rows(document, "shape").filter_map(Value::as_u64).map(grouped).collect();
    vec![(text(&document["op"]), format!("{} numbers, {}", shape.join(" × "), text(&document["dtype"])))]
}

fn ffmpeg(document: &Value) -> Lines {
    let frames = document["frames"].as_u64().unwrap_or(0);
    let number = |field: &str, at: usize| document[field][at].as_f64().unwrap_or(0.0);
    let ticks = document["last_pts"].as_f64().unwrap_or(0.0) - document["first_pts"].as_f64().unwrap_or(0.0);
    // The last frame is shown as long as the others.
    let seconds = ticks * number("time_base", 0) / number("time_base", 1) * frames as f64 / (frames as f64 - 1.0);
    let length =
        if seconds.is_finite() { format!("{} of video, ", span((seconds * 1e3) as u64)) } else { String::new() };
    let audio = rows(document, "audio").map(|track| {
        let samples = track["samples"].as_u64().unwrap_or(0);
        format!("track {} as {}, {}", text(&track["track"]), text(&track["codec"]), counted(samples, "sample"))
    });
    let subtitles = rows(document, "subtitles").map(|track| {
        let cues = track["cues"].as_u64().unwrap_or(0);
        format!("track {} as {}, {}", text(&track["track"]), text(&track["codec"]), counted(cues, "cue"))
    });
    vec![
        ("video".into(), format!("{length}{}, {}", counted(frames, "frame"), text(&document["container"]))),
        ("audio".into(), audio.collect::<Vec<_>>().join("\n")),
        ("subtitles".into(), subtitles.collect::<Vec<_>>().join("\n")),
    ]
}

fn climate_pca(document: &Value) -> Lines {
    let count = |field: &str| document[field].as_u64().unwrap_or(0);
    let mut modes = vec![vec!["mode".into(), "share".into(), "variance".into()]];
    for (at, share) in rows(document, "variance_fraction").filter_map(float).enumerate() {
        let variance = with_error(&document["eigenvalues"][at], &document["north_error"][at]);
        modes.push(vec![(at + 1).to_string(), format!("{:.1} %", share * 100.0), variance]);
    }
    let total: f64 = rows(document, "variance_fraction").filter_map(float).sum();
    let pairs = rows(document, "degenerate").map(|pair| format!("{} and {}", text(&pair[0]), text(&pair[1])));
    let pairs = pairs.collect::<Vec<_>>().join(", ");
    let points = format!("{} of {} grid points", grouped(count("p_valid")), grouped(count("p")));
    vec![
        ("explained".into(), format!("{:.1} % of the variance", total * 100.0)),
        ("modes".into(), aligned(modes)),
        (
            "too similar".into(),
            if pairs.is_empty() { pairs } else { format!("modes {pairs}: only their sum means something") },
        ),
        ("data".into(), format!("{}, {points}", counted(count("n"), "time step"))),
    ]
}

fn cat_model(document: &Value) -> Lines {
    let amount = |value: &Value| float(value).map_or_else(|| "—".into(), large);
    let has_years = rows(document, "aep").next().is_some();
    let heading = ["once in", "one storm loses", "a year loses", "95 % between"].map(String::from);
    let mut losses = vec![heading[..if has_years { 4 } else { 2 }].to_vec()];
    for (at, storm) in rows(document, "oep").enumerate() {
        let mut row = vec![format!("{} years", text(&storm["return_period"])), amount(&storm["loss"])];
        if has_years {
            let year = &document["aep"][at];
            row.extend([amount(&year["loss"]), format!("{} and {}", amount(&year["low"]), amount(&year["high"]))]);
        }
        losses.push(row);
    }
    vec![
        ("loss a year".into(), with_error(&document["aal"], &document["aal_stderr"])),
        ("losses".into(), if losses.len() > 1 { aligned(losses) } else { String::new() }),
        ("total value".into(), amount(&document["total_value"])),
        ("storms".into(), grouped(document["cells"].as_u64().unwrap_or(0))),
    ]
}

/// Rows with aligned columns: the first and bars to the left, numbers to the right.
fn aligned(rows: Vec<Vec<String>>) -> String {
    let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| {
            let width = width(column).unwrap_or(0);
            let is_left = column == 0 || cell.starts_with('█');
            if is_left { format!("{cell:<width$}") } else { format!("{cell:>width$}") }
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn shown(document: &Value) -> String {
        describe(document).iter().map(|(name, value)| format!("{name}: {value}\n")).collect()
    }

    fn float(value: f64) -> Value {
        json!({"value": value, "bits": "0x0"})
    }

    #[test]
    fn an_estimate_has_the_digits_that_mean_something() {
        let hist = json!({"edges": [float(0.0), float(2.0), float(4.0)], "counts": [30, 60], "under": 0, "over": 10});
        let quantiles = json!([{"q": float(0.95), "value": float(3.99), "exact": true}]);
        let document = json!({"kind": "monte_carlo", "samples": 100, "nan": 0, "inf": 2, "mean": float(3.141552),
            "stderr": float(0.000164), "variance": null, "min": float(0.0), "max": float(4.5), "hist": hist, "quantiles": quantiles});
        let expected = "mean: 3.14155 ± 0.00016\nsamples: 100, 2 infinite\nsmallest: 0\nlargest: 4.5\n95 % are below: 3.99\n\
            histogram: 0 to 2  30  30.0 %  ███████████████\n2 to 4  60  60.0 %  ██████████████████████████████\nabove   10  10.0 %\n";
        assert_eq!(shown(&document), expected);
    }

    #[test]
    fn files_are_named_with_their_size() {
        let file = json!({"digest": format!("blake3:{}", "ab".repeat(32)), "bytes": 1_600_128});
        let document = json!({"kind": "blas", "op": "gemm", "dtype": "f64", "shape": [500, 400], "C": file});
        assert_eq!(shown(&document), "gemm: 500 × 400 numbers, f64\nfiles: C (1.6 MB)\n");
        let video = json!({"kind": "ffmpeg", "output": file, "container": "mov", "frames": 180, "time_base": [1, 30],
            "first_pts": 0, "last_pts": 179, "audio": [{"track": 0, "codec": "pcm_s16le", "samples": 264600}]});
        let expected = "video: 6.0 s of video, 180 frames, mov\naudio: track 0 as pcm_s16le, 264,600 samples\nfiles: output (1.6 MB)\n";
        assert_eq!(shown(&video), expected);
    }

    #[test]
    fn modes_and_losses_are_tables() {
        let climate = json!({"kind": "climate_pca", "n": 50, "p": 540, "p_valid": 450, "eigenvalues": [float(12.34), float(5.1)],
            "variance_fraction": [float(0.5), float(0.213)], "north_error": [float(2.4), float(1.0)], "degenerate": [[1, 2]]});
        let expected = "explained: 71.3 % of the variance\nmodes: mode   share    variance\n1     50.0 %  12.3 ± 2.4\n\
            2     21.3 %   5.1 ± 1.0\ntoo similar: modes 1 and 2: only their sum means something\n\
            data: 50 time steps, 450 of 540 grid points\n";
        assert_eq!(shown(&climate), expected);
        let losses = json!({"kind": "cat_model", "cells": 100, "total_value": float(2e10), "aal": float(12.5), "aal_stderr": float(0.5),
            "oep": [{"return_period": 100, "loss": float(1.5e9)}], "aep": []});
        let expected = "loss a year: 12.50 ± 0.50\nlosses: once in    one storm loses\n100 years      1.5 billion\n\
            total value: 20 billion\nstorms: 100\n";
        assert_eq!(shown(&losses), expected);
    }
}
