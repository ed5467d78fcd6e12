//! Confidence intervals and standard errors cover the spread between seeds.
//!
//! `--nocapture` shows the figures.

use super::{Job, float};
use forge_contract::adapter::Metadata;
use forge_spec::results::Float;
use forge_spec::results::report::Content;
use serde_json::{Value, json};

const SEEDS: usize = 200;
const EXPOSURE: &str = "lat,lon,value\n25.8,-80.2,6e8\n25.5,-80.5,1e8\n26.1,-80.1,4e8\n26.7,-80.1,2e8\n";

/// Returns a job whose storms pass Miami at different latitudes and strengths.
fn job(storms: u32, fields: &Value) -> Job {
    let mut tracks = String::from("track,node,dt_h,lat,lon,pcen_mb,rmax_nm\n");
    for storm in 0..storms {
        let lat = 25.4 + 0.13 * f64::from(storm * 7 % 16) - 0.4 * f64::from(storm % 3);
        let pressure = 925 + storm * 11 % 40;
        tracks += &format!("{storm},0,0,{lat},-79,{pressure},25\n{storm},1,6,{lat},-80.2,{pressure},25\n");
    }
    let mut spec = fields.clone();
    spec["dt_h"] = json!(0);
    Job::new(&tracks, EXPOSURE, spec)
}

/// Returns an estimate and its 95% interval, which is 1.96 standard errors on either side unless the document has one.
fn interval(document: &Value, statistic: &str) -> [f64; 3] {
    let point = &document[statistic][0];
    let (value, error) = match statistic {
        "aal" => (&document["aal"], &document["aal_stderr"]),
        _ => (&point["loss"], &point["stderr"]),
    };
    let value = float(&value["value"]);
    if error.is_null() {
        return [value, float(&point["low"]["value"]), point["high"]["value"].as_f64().unwrap_or(f64::INFINITY)];
    }
    let margin = 1.96 * error["value"].as_f64().unwrap_or(f64::INFINITY);
    [value, value - margin, value + margin]
}

/// Asserts that 90% of the seeds' intervals cover the result of a much larger job, and that their median width is at
/// most `deviations_max` standard deviations of the estimate.
fn assert_coverage(storms: u32, mut fields: Value, reference_events: u32, deviations_max: f64) {
    let label = format!("{storms} storms, {fields}");
    let tail_years = float(&fields["years_simulated"]) / float(&fields["return_periods"][0]);
    let run = |seed: usize| {
        fields["seed"] = json!(seed);
        job(storms, &fields).run()
    };
    let documents: Vec<Value> = (1..=SEEDS).map(run).collect();
    fields["seed"] = json!(0);
    fields["members"] = json!(reference_events / storms);
    fields["years_simulated"] = json!(10 * reference_events);
    let reference = job(storms, &fields).run();
    let mut failures = Vec::new();
    for statistic in ["aal", "oep", "frequency", "aep", "tvar"] {
        let [expected, ..] = interval(&reference, statistic);
        let intervals: Vec<[f64; 3]> = documents.iter().map(|document| interval(document, statistic)).collect();
        let covered = intervals.iter().filter(|[_, low, high]| (*low..=*high).contains(&expected)).count();
        let mean = intervals.iter().map(|[value, ..]| value).sum::<f64>() / SEEDS as f64;
        let squares: f64 = intervals.iter().map(|[value, ..]| (value - mean).powi(2)).sum();
        let mut widths: Vec<f64> = intervals.iter().map(|[_, low, high]| high - low).collect();
        widths.sort_by(f64::total_cmp);
        let deviations = widths[SEEDS / 2] / (squares / (SEEDS - 1) as f64).sqrt();
        let line = format!("{statistic}: {covered} of {SEEDS} cover, median width {deviations:.1} sd; {label}");
        println!("{line}");
        // The mean of a few extreme years is skewed, so 1.96 standard errors are not yet a 95% interval.
        let is_skewed = statistic == "tvar" && tail_years < 50.0;
        let percent_min = if is_skewed { 80 } else { 90 };
        if 100 * covered < percent_min * SEEDS || deviations > deviations_max {
            failures.push(line);
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
#[ignore = "estimates coverage from many seeds"]
fn intervals_cover_both_the_tracks_and_the_years() {
    let fields = json!({"members": 200, "years": 2, "years_simulated": 1000, "return_periods": [10]});
    assert_coverage(1, fields, 20_000, 6.0);
}

#[test]
#[ignore = "estimates coverage from hundreds of large jobs"]
fn intervals_hold_whichever_error_dominates() {
    let mut failures = 0;
    for (storms, years, members, include_original, years_simulated, period, deviations_max) in [
        // There are too few events for an upper bound.
        (1, 10, 9, true, 20_000, 100, f64::INFINITY),
        (1, 10, 40, true, 50_000, 100, 6.0),
        (1, 10, 2000, true, 2000, 100, 6.0),
        (1, 10, 400, true, 20_000, 100, 6.0),
        (60, 20, 9, true, 20_000, 10, 6.0),
        (300, 100, 2, false, 20_000, 10, 6.0),
        // One event for each track can only bound the error from above.
        (300, 100, 1, false, 20_000, 10, f64::INFINITY),
    ] {
        let fields = json!({"members": members, "include_original": include_original, "years": years,
            "years_simulated": years_simulated, "return_periods": [period]});
        let outcome = std::panic::catch_unwind(|| assert_coverage(storms, fields, 200_000, deviations_max));
        failures += u32::from(outcome.is_err());
    }
    assert_eq!(failures, 0);
}

#[test]
fn record_without_synthetic_tracks_bounds_only_the_return_periods_that_it_resolves() {
    let documents = [10, 174, 200]
        .map(|period| job(120, &json!({"years": 173, "years_simulated": 20_000, "return_periods": [period]})).run());
    let [resolved, just_beyond, beyond] = &documents;
    for statistic in ["oep", "frequency", "aep"] {
        let [loss, low, high] = interval(resolved, statistic);
        assert!(low < loss && loss < high && high.is_finite(), "{statistic}: {resolved}");
        for document in [just_beyond, beyond] {
            let [loss, low, high] = interval(document, statistic);
            assert!(low < loss && high.is_infinite(), "{statistic}: {document}");
        }
    }
    assert_eq!(beyond["tvar"][0]["stderr"]["value"], Value::Null);
}

#[test]
fn report_prints_only_significant_digits() {
    let mut document = job(1, &json!({"years": 173, "years_simulated": 10, "return_periods": [200]})).run();
    let point = |numbers: [f64; 3]| {
        let [loss, low, high] = numbers.map(Float);
        json!([{"return_period": 200, "loss": loss, "low": low, "high": high}])
    };
    document["aal"] = json!(Float(3765.57));
    document["oep"] = point([136_224.0, 51_314.0, f64::INFINITY]);
    document["aep"] = point([136_224.0, 136_204.0, 136_244.0]);
    let format = forge_adapters::result_format("cat_model").expect("a built-in kind");
    let report = (format.report)(document.to_string().as_bytes(), &json!({}), &Metadata::new());
    let report = report.expect("a readable document");
    assert_eq!(report.summary.to_string(), "3,800 per year");
    let Content::Chart(_, table) = &report.sections[0].content else { panic!("{report:?}") };
    assert_eq!(table.rows[0][1..5], ["140,000", "at least 51,000", "136,000", "136,000 to 136,000"]);
}
