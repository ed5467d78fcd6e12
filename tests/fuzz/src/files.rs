//! Targets for the files that clients upload. Each is submitted to the kinds that read such a file on the hub.

use crate::input::{EXPOSURE, FUZZED, Input, TRACKS};
use forge_adapters::ffmpeg::source_size::SourceSize;
use forge_adapters::npy;
use forge_contract::adapter::Blobs;
use forge_tasks::command::Slice;
use forge_tasks::command::{InputFile, Table};
use serde_json::json;
use std::path::{Component, Path};

/// The files of an accepted manifest lie within their blobs, stay inside the task's folder, and do not collide.
pub fn manifest(input: &Input<'_>) -> bool {
    if !input.submit("command", &json!({"argv": ["true"], "inputs": FUZZED})) {
        // There is only one valid file to list, and it may be listed several times.
        let spec = json!({"manifest": FUZZED, "weights": "none", "modes": 1, "waive": ["repeated_samples"]});
        return input.submit("climate_pca", &spec);
    }
    let files: Vec<InputFile> =
        forge_tasks::command::manifest::load(&FUZZED, input).expect("the manifest was accepted");
    for file in &files {
        let is_within =
            |slice: &Slice| input.bytes(&slice.digest).is_ok_and(|bytes| slice.offset + slice.bytes <= bytes);
        assert!(file.entry.stored().is_none_or(is_within), "{file:?}");
        assert!(Path::new(file.path()).components().all(|part| matches!(part, Component::Normal(_))), "{file:?}");
        assert_eq!(
            files.iter().filter(|other| Path::new(other.path()).starts_with(file.path())).count(),
            1,
            "{file:?}"
        );
    }
    true
}

/// A table is rectangular, and keeps its values when it is written and read again.
pub fn parameter_table(input: &Input<'_>) -> bool {
    let Ok(table) = Table::parse(input.bytes) else { return false };
    let mut csv = table.columns().join(",");
    for row in rows(&table) {
        assert_eq!(row.len(), table.columns().len(), "{row:?}");
        let quoted = Vec::from_iter(row.iter().map(|value| format!("\"{}\"", value.replace('"', "\"\""))));
        csv.extend(["\n", &quoted.join(",")]);
    }
    let again = Table::parse(csv.as_bytes()).expect("a table that was written from a valid one");
    assert_eq!((again.columns(), rows(&again)), (table.columns(), rows(&table)));
    input.submit("command", &json!({"argv": ["true"], "each": [{"table": FUZZED}]}))
}

fn rows(table: &Table) -> Vec<Vec<&str>> {
    (0..table.row_count()).map(|row| table.row(row).collect()).collect()
}

/// Reads the input as storm tracks in any format, or else as an exposure.
pub fn cat_model_table(input: &Input<'_>) -> bool {
    let submit =
        |tracks, exposure| input.submit("cat_model", &json!({"tracks": tracks, "exposure": exposure, "years": 10}));
    submit(FUZZED, EXPOSURE) || submit(TRACKS, FUZZED)
}

/// An `.npy` header describes no more data than its file has, and survives a round trip.
pub fn array(input: &Input<'_>) -> bool {
    let Ok(header) = npy::Header::of_slice(input.bytes) else {
        return false;
    };
    assert!(header.file_bytes() <= input.bytes.len() as u64, "{header:?}");
    let encoded = header.encode();
    let expected = npy::Header { data_start: encoded.len() as u64, ..header };
    assert_eq!(npy::Header::of_prefix(&encoded, expected.file_bytes()).expect("a header that we wrote"), expected);

    let simulate =
        |model, params| input.submit("monte_carlo", &json!({"model": model, "samples": 10, "params": params}));
    input.submit("climate_pca", &json!({"members": [FUZZED], "weights": "none", "modes": 1}))
        | input.submit("blas", &json!({"op": "gemm", "A": FUZZED, "B": FUZZED, "transB": true}))
        | input.submit("blas", &json!({"op": "cholesky", "A": FUZZED}))
        | simulate("bootstrap", json!({"column": FUZZED}))
}

/// No header makes the hub read past the end of a video, or plan for an empty frame.
pub fn media(input: &Input<'_>) -> bool {
    let SourceSize { frame, .. } = SourceSize::read(&FUZZED, input).expect("all reads are within the file");
    assert!(frame.is_none_or(|(width, height)| width > 0 && height > 0), "{frame:?}");
    input.submit("ffmpeg", &json!({"input": FUZZED, "video": {"codec": "ffv1"}, "container": "mkv"})) && frame.is_some()
}
