//! Result documents match their descriptions and the reference, and their reports show the right figures.
//!
//! `UPDATE_REFERENCE=1 cargo test -p forge-adapters --test it results` regenerates `hub/docs/reference/results.md`.

use forge_adapters::{blas, cat_model, climate_pca, descriptions, ffmpeg, monte_carlo, null, result_format};
use forge_contract::adapter::Adapter;
use forge_spec::fields::{Field, Presence, Type};
use forge_spec::results::report::{Content, Report};
use forge_spec::results::{Document, File, Float};
use forge_tasks::{command, python};
use serde_json::{Value, json};

fn float(value: f64) -> Value {
    json!(Float(value))
}

fn file() -> Value {
    json!({"digest": format!("blake3:{}", "ab".repeat(32)), "bytes": 1024})
}

/// Asserts that `value` has the described type and that its objects have exactly the described fields.
fn assert_described(value: &Value, described: &Type) {
    match (described, value) {
        (Type::Object(fields), Value::Object(object)) => {
            assert_eq!(object.len(), fields.len(), "undescribed or missing fields in {value}");
            for field in fields.iter().filter(|f| matches!(f.presence, Presence::Required) || !value[f.name].is_null())
            {
                assert_described(&value[field.name], &field.value);
            }
        }
        (Type::List(item, _), Value::Array(items)) => items.iter().for_each(|value| assert_described(value, item)),
        (Type::Enum(names), Value::String(name)) => assert!(names.contains(&name.as_str()), "{name}"),
        (Type::Integer(_), _) => assert!(value.is_u64(), "{value}"),
        (Type::Number { .. }, Value::Number(_)) | (Type::Boolean, Value::Bool(_)) => {}
        (Type::String | Type::Blob, Value::String(_)) => {}
        _ => panic!("{value} is not a {described:?}"),
    }
}

/// Checks a document against its description and returns its report.
fn report<D: Document>(document: Value, spec: Value, metadata: Value) -> Report {
    let format = result_format(D::KIND).expect("a registered kind");
    let encoded = serde_json::from_value::<D>(document).expect("a valid document").encode();
    assert_described(&serde_json::from_slice(&encoded).expect("JSON"), &Type::Object((format.fields)()));
    (format.report)(&encoded, &spec, &metadata.as_object().cloned().unwrap_or_default()).expect("a valid document")
}

fn statistics(report: &Report) -> String {
    report.statistics.iter().map(|(label, value)| format!("{label}: {value}; ")).collect()
}

fn monte_carlo_report(hist: Value, spec: Value) -> Report {
    let quantile = json!({"q": float(0.01), "value": float(-2.3456), "expected_shortfall": float(-2.7), "rule": "lower", "exact": false, "relative_error": float(0.004)});
    let document = json!({"samples": 10_000, "nan": 0, "inf": 2, "mean": float(10.4), "variance": null,
        "variance_stderr": float(0.1), "stderr": float(0.15), "min": float(0.0), "max": float(300.0), "hist": hist, "quantiles": [quantile],
        "warnings": ["odd input"]});
    report::<monte_carlo::result::MonteCarloResult>(document, spec, Value::Null)
}

#[test]
fn monte_carlo_reports_its_interval_var_and_density() {
    let hist = json!({"edges": [float(0.0), float(1.0), float(5.0)], "counts": [5000, 4000], "under": 0, "over": 1000, "nan": 0});
    let spec =
        json!({"model": "portfolio_var", "params": {"weights": [1], "mean": [0], "covariance": [[1]]}, "seed": "1"});
    let report = monte_carlo_report(hist, spec);
    assert_eq!(
        statistics(&report),
        "99% VaR: 2.35; 99% ES: 2.7; Mean return: 10.40 ± 0.15; Min: 0; Max: 300; \
         Uncertainty: ± is one standard error of the simulation, which more samples reduce; Samples: 10,000; "
    );
    assert_eq!((report.summary.labelled().as_str(), report.summary.value), ("2.35 VaR at 99%", Some(2.3456)));
    assert_eq!(report.warnings, ["odd input"]);
    let Content::Chart(chart, table) = &report.sections[0].content else { panic!("{report:?}") };
    assert_eq!(chart.bars, [[0.0, 1.0, 0.5], [1.0, 5.0, 0.1]]);
    assert_eq!(table.rows[2], ["above 5", "1,000", "10.00 ± 0.30%"]);
}

#[test]
fn each_model_leads_with_the_quantity_that_it_is_for() {
    let price = ("Price", "10.40 ± 0.15 (SE)");
    for variant in descriptions().remove(0).variants {
        let expected = match variant.value {
            "pi" => ("Estimate of π", "10.40 ± 0.15 (SE)"),
            "european" | "asian" | "barrier" | "heston" => price,
            "integral" => ("Integral", "10.40 ± 0.15 (SE)"),
            "expr" => ("Expected value", "10.40 ± 0.15 (SE)"),
            "portfolio_var" => ("99% VaR", "2.35 VaR at 99%"),
            // The resamples' standard deviation is 0.15 · √10,000.
            "bootstrap" => ("Estimated mean", "10 ± 15 (SE)"),
            other => panic!("decide what `{other}` leads with"),
        };
        let spec = monte_carlo::MonteCarlo.check_spec(&variant.example, None).expect("a valid example").spec;
        let report = monte_carlo_report(Value::Null, serde_json::from_slice(&spec).expect("JSON"));
        assert_eq!((report.statistics[0].0.as_str(), report.summary.labelled().as_str()), expected);
    }
}

#[test]
fn field_in_the_wrong_place_is_told_where_it_belongs() {
    let input = file()["digest"].clone();
    let video_specs = [json!({"input": input, "crf": 30}), json!({"input": input, "video": {"crf": 30}})];
    for spec in video_specs {
        let faults = ffmpeg::Ffmpeg.check_spec(&spec, None).expect_err("`crf` is misplaced");
        assert_eq!(faults[0].fix.as_deref(), Some("move it into `video.args`"), "{spec}");
    }
    let spec = json!({"model": "pi", "spot": 100, "nonsense": 1});
    let faults = monte_carlo::MonteCarlo.check_spec(&spec, None).expect_err("unknown fields");
    assert!(faults.iter().all(|fault| fault.fix.as_deref() == Some("remove it")), "`pi` has neither: {faults:?}");
}

#[test]
fn monte_carlo_rounds_each_estimate_to_its_error() {
    let quantile = json!({"q": float(0.01), "value": float(-2.34567), "low": float(-2.4211), "high": float(-2.2744),
        "expected_shortfall": float(-2.81828), "expected_shortfall_stderr": float(0.0462), "rule": "lower",
        "exact": true, "relative_error": float(0.0)});
    let document = json!({"samples": 10_000, "nan": 0, "inf": 0, "mean": float(0.0123), "stderr": float(0.01),
        "variance": float(1.01234), "variance_stderr": float(0.0143), "min": float(-4.0), "max": float(4.0),
        "quantiles": [quantile], "warnings": ["odd input"]});
    let spec = json!({"model": "portfolio_var", "params": {"weights": [1], "mean": [0], "covariance": [[1]]}});
    let shown = statistics(&report::<monte_carlo::result::MonteCarloResult>(document, spec, Value::Null));
    assert!(shown.contains("Variance: 1.012 ± 0.014"), "{shown}");
    assert!(shown.contains("99% VaR: 2.346 (95% CI 2.274 to 2.421); 99% ES: 2.818 ± 0.046"), "{shown}");
}

#[test]
fn model_beyond_the_built_in_ones_leads_to_the_guide() {
    let loan_book = (0..200).map(|n| format!("if(u{n}<0.1,1,0)")).collect::<Vec<_>>().join("+");
    let expression = |text: &str| json!({"model": "expr", "params": {"expression": text}});
    let too_long = "1+".repeat(3000) + "1";
    for spec in [json!({"model": "sabr"}), expression(&loan_book), expression(&too_long), expression("poisson(3)")] {
        let faults = monte_carlo::MonteCarlo.check_spec(&spec, None).expect_err("no built-in model fits");
        assert!(faults[0].fix.as_ref().is_some_and(|fix| fix.contains("guides/own-model.md")), "{faults:?}");
    }
}

#[test]
fn monte_carlo_without_a_histogram_suggests_round_bins() {
    let spec = monte_carlo_report(Value::Null, json!({"outputs": ["mean"]})).follow_up.expect("a follow-up").spec;
    assert_eq!(spec["hist"]["edges"], json!((0..22).map(|bin| f64::from(bin) * 5.0).collect::<Vec<_>>()));
    assert_eq!(spec["outputs"], json!(["mean", "hist"]));
}

#[test]
fn cat_model_reports_its_ep_curves() {
    let loss = json!([
        {"return_period": 50, "loss": float(33_123_456.0), "low": float(9e6), "high": float(46e6), "stderr": float(2.34e6)},
        {"return_period": 100, "loss": float(1.543e9), "low": float(1e9), "high": float(f64::INFINITY), "stderr": float(f64::NAN)},
    ]);
    let document = json!({"cells": 100, "total_value": float(2e10), "aal": float(12.5), "aal_stderr": float(0.5),
        "elt": file(), "oep": loss, "frequency": loss, "aep": loss, "tvar": loss, "warnings": []});
    let report = report::<cat_model::result::CatModelResult>(document, Value::Null, Value::Null);
    assert_eq!(report.summary.to_string(), "12.50 ± 0.50 per year");
    let Content::Chart(chart, table) = &report.sections[0].content else { panic!("{report:?}") };
    assert_eq!(
        table.rows[0],
        ["50 years", "33 million", "9 to 46 million", "33 million", "9 to 46 million", "33.1 ± 2.3 million"]
    );
    assert_eq!(table.rows[1][3..], ["1.5 billion", "at least 1.0 billion", "1.5 billion ± ?"]);
    assert!(chart.notes.iter().any(|note| note.contains("at 100 years and beyond")), "{chart:?}");
}

#[test]
fn climate_pca_reports_a_map_per_mode_and_all_files() {
    let floats = json!([float(0.5), float(0.213)]);
    let document = json!({"n": 50, "p": 6, "p_valid": 5, "eigenvalues": floats, "variance_fraction": floats,
        "north_error": floats, "residual": floats, "total_variance": float(1.0), "degenerate": [[1, 2]], "eofs": file(), "pcs": null,
        "reconstruction": [file()], "warnings": ["odd input"]});
    let metadata = json!({"grid": {"shape": [2, 3]}});
    let report = report::<climate_pca::result::ClimatePcaResult>(document, Value::Null, metadata);
    // By hand: √(2 / 50) · √(0.287² · (0.5² + 0.213²) + 0.713² · 0.213 · 0.287) = 0.047.
    assert_eq!(report.summary.to_string(), "71.3 ± 4.7% of variance in 2 modes");
    assert_eq!(report.files.iter().map(|file| &file.name).collect::<Vec<_>>(), ["eofs", "reconstruction.0"]);
    let Content::Heatmaps(maps) = &report.sections[0].content else { panic!("{report:?}") };
    assert_eq!(maps.labels, ["EOF 1 (50.0 ± 6.0%)", "EOF 2 (21.3 ± 4.1%)"]);
}

#[test]
fn blas_says_what_its_heatmaps_omit() {
    let document =
        json!({"op": "gemm_batched", "dtype": "f64", "shape": [8, 2, 1000], "C": file(), "warnings": ["odd input"]});
    let report = report::<blas::result::BlasResult>(document, Value::Null, Value::Null);
    assert_eq!(report.summary.to_string(), "8 × 2 × 1,000");
    assert_eq!(report.warnings, ["odd input"]);
    let Content::Heatmaps(maps) = &report.sections[0].content else { panic!("{report:?}") };
    assert_eq!(maps.notes, ["Subsampled from 2 × 1000 to 2 × 334", "First 6 of 8 matrices"]);
}

#[test]
fn ffmpeg_previews_only_what_browsers_can_play() {
    let video = |container: &str, codec: &str| {
        let document = json!({"output": file(), "container": container, "frames": 180, "time_base": [1, 30],
            "first_pts": 0, "last_pts": 179, "audio": [{"track": 0, "codec": "aac", "channels": 2}],
            "resolution": [640, 360], "pix_fmt": "yuv420p",
            "subtitles": [{"track": 0, "codec": "srt"}], "agent_class": "ffmpeg-5.1", "warnings": ["odd input"]});
        let report = report::<ffmpeg::result::FfmpegResult>(document, Value::Null, json!({"codec": codec}));
        (report.sections.len(), report.follow_up.is_some())
    };
    assert_eq!(
        [video("mp4", "libx264"), video("mp4", "libx265"), video("mkv", "ffv1")],
        [(1, false), (1, true), (0, true)]
    );
}

#[test]
fn command_reports_its_tasks() {
    let report = report::<command::result::CommandResult>(
        json!({"tasks": 1200, "contents": forge_event::Digest::default()}),
        Value::Null,
        Value::Null,
    );
    assert_eq!(report.summary.to_string(), "1,200 tasks");
}

#[test]
fn python_reports_its_tasks() {
    let report = report::<python::result::PythonResult>(
        json!({"tasks": 1, "contents": forge_event::Digest::default()}),
        Value::Null,
        Value::Null,
    );
    assert_eq!(report.summary.to_string(), "1 task");
}

#[test]
fn null_reports_its_shards() {
    let report = report::<null::result::NullResult>(json!({"shards": 1}), Value::Null, Value::Null);
    assert_eq!(report.summary.to_string(), "1 shard");
}

/// Returns the name of a type in the reference, and the fields that need rows of their own.
fn type_name(value: &Type) -> (String, &[Field]) {
    let is = |other: Type| format!("{value:?}") == format!("{other:?}");
    let name = match value {
        Type::Object(_) if is(Float::describe()) => "float",
        Type::Object(_) if is(File::describe()) => "file",
        Type::Object(fields) => return ("object".into(), fields),
        Type::List(item, _) => {
            let (name, fields) = type_name(item);
            return (format!("{name}[]"), fields);
        }
        Type::Integer(_) => "integer",
        Type::Number { .. } => "number",
        Type::Boolean => "boolean",
        _ => "string",
    };
    (name.into(), &[])
}

fn reference_rows(prefix: &str, fields: &[Field]) -> String {
    let row = |field: &Field| {
        let (name, nested) = type_name(&field.value);
        let path = format!("{prefix}{}", field.name);
        format!("| `{path}` | {name} | {} |\n{}", field.description, reference_rows(&format!("{path}."), nested))
    };
    fields.iter().filter(|field| !["kind", "format", "warnings"].contains(&field.name)).map(row).collect()
}

#[test]
fn the_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../hub/docs/reference/results.md");
    let found = std::fs::read_to_string(path).expect("the reference exists");
    let (prose, _) = found.split_once("<!-- generated -->\n").expect("the reference has a generated part");
    let mut expected = format!("{prose}<!-- generated -->\n");
    for kind in descriptions() {
        let rows = reference_rows("", &(result_format(kind.name).expect("a registered kind").fields)());
        expected += &format!("## {}\n\n| Field | Type | Description |\n|---|---|---|\n{rows}\n", kind.name);
    }
    expected += "<!-- end -->\n";
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, expected).expect("the reference is writable");
    } else {
        assert!(found == expected, "results.md is out of date; rerun this test with UPDATE_REFERENCE=1");
    }
}
