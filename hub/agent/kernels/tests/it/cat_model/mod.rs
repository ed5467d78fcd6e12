//! Catastrophe models: conformance, and comparison with Python and CLIMADA.

mod catalogues;
mod checks;
mod coverage;
mod doubts;
mod exports;
mod faults;
mod golden;
mod groups;
mod inputs;
mod large;
mod storms;
mod tables;
mod terms;

use forge_adapters::Registry;
use forge_adapters::cat_model::elt;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_contract::adapter::{Adapters, SpecFault};
use forge_event::Digest;
use forge_kernels::cat_model as kernel;
use serde_json::{Value, json};

const TRACKS: &str = include_str!("../../../../../../tests/oracles/data/cat_model_tracks.csv");
const EXPOSURE: &str = include_str!("../../../../../../tests/oracles/data/cat_model_exposure.csv");
const CLIMADA: &str = include_str!("../../../../../../tests/oracles/data/cat_model_climada.json");
const ORACLE: &str = include_str!("../../../../../../tests/oracles/data/cat_model.json");

/// The base spec: analytic vulnerability, and each original track plus three perturbed members.
fn base_spec() -> Value {
    json!({"members": 3, "dt_h": 0, "wind": "H08", "wind_threshold": 17.5, "years": 10, "return_periods": [10, 50],
        "vulnerability": {"kind": "analytic", "v_threshold": 25.7, "v_half": 74.7}, "seed": 42,
        "perturb": {"max_shift_ini": 0.75, "max_dspeed_rel": 0.3, "max_ddirection": 0.00873, "autocorr_dspeed": 0.85,
            "autocorr_ddirection": 0.5}})
}

/// A job and its blob store.
struct Job {
    blobs: MemoryBlobs,
    spec: Value,
}

impl Job {
    fn new(tracks: &str, exposure: &str, mut spec: Value) -> Job {
        let blobs = MemoryBlobs::default();
        spec["tracks"] = json!(blobs.keep(tracks.as_bytes()).to_string());
        spec["exposure"] = json!(blobs.keep(exposure.as_bytes()).to_string());
        Job { blobs, spec }
    }

    fn bench(&self, groupings: &[Option<u64>]) -> TestJob<'_> {
        let adapter = Registry.newest("cat_model").and_then(|adapter| adapter.reducer()).expect("a built-in kind");
        let spec = self.spec.clone();
        let groupings = groupings.to_vec();
        TestJob { adapter, spec, groupings, blobs: &self.blobs, run: &kernel::run }
    }

    fn run(&self) -> Value {
        let document = self.bench(&[None]).job(None, false).expect("the job succeeds");
        serde_json::from_slice(&document).expect("a document is JSON")
    }

    /// Returns the errors with which the hub rejects the job's files at submission.
    fn refusals(&self) -> Vec<SpecFault> {
        let adapter = Registry.newest("cat_model").expect("a built-in kind");
        let checked = adapter.check_spec(&self.spec, None).expect("valid spec");
        adapter.check_inputs(&checked.spec, &self.blobs).err().unwrap_or_default()
    }

    /// Asserts that the job is refused for this doubt alone, and then runs it with the waiver.
    #[track_caller]
    fn run_waiving(&mut self, doubt: &str) -> Value {
        let refusals = self.refusals();
        let waiver = format!("`waive={doubt}`");
        let is_expected = |fault: &SpecFault| {
            fault.code.name() == doubt && fault.fix.as_ref().is_some_and(|fix| fix.contains(&waiver))
        };
        assert!(!refusals.is_empty() && refusals.iter().all(is_expected), "{doubt}: {refusals:?}");
        self.spec["waive"] = json!([doubt]);
        self.run()
    }

    /// Returns the ELT that a result document refers to.
    fn elt(&self, document: &Value) -> String {
        let digest: Digest = document["elt"]["digest"].as_str().expect("a digest").parse().expect("a digest");
        let csv = String::from_utf8(self.blobs.get(&digest).expect("the table is stored")).expect("CSV is UTF-8");
        assert_eq!(document["elt"]["bytes"], csv.len());
        csv
    }

    fn rows(&self, document: &Value) -> Vec<elt::Row> {
        let csv = self.elt(document);
        let mut lines = csv.lines();
        assert_eq!(lines.next(), Some(elt::HEADER.trim_end()));
        lines.map(row).collect()
    }
}

fn row(line: &str) -> elt::Row {
    let fields: Vec<&str> = line.split(',').collect();
    let float = |at: usize| {
        let float: f64 = fields[at].parse().expect("a float");
        assert_eq!(format!("0x{:016x}", float.to_bits()), fields[at + 1], "the bits column matches the decimal column");
        float
    };
    let ground_up = fields[8].parse().expect("a float");
    let count = |at: usize| fields[at].parse().expect("a count");
    elt::Row { track: count(0), member: count(1), loss: float(2), ground_up, max_wind: float(4), points_hit: count(6) }
}

/// Returns the warning that contains `text`, if there is one.
fn warning<'a>(document: &'a Value, text: &str) -> Option<&'a str> {
    let warnings = document["warnings"].as_array().expect("a list of warnings");
    warnings.iter().filter_map(Value::as_str).find(|warning| warning.contains(text))
}

fn aal(document: &Value) -> f64 {
    float(&document["aal"]["value"])
}

fn oracle() -> Vec<Value> {
    serde_json::from_str(ORACLE).expect("the oracle writes JSON")
}

fn float(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

/// Asserts equality up to the precision of Python's math functions.
fn near(found: f64, expected: f64, what: &str) {
    let scale = expected.abs().max(1e-6);
    assert!((found - expected).abs() <= 1e-9 * scale, "{what}: got {found:?}, expected {expected:?}");
}

#[test]
fn cat_models_conform() {
    for (case, years) in oracle().into_iter().zip([Some(150), None, Some(40), Some(1), None]) {
        let mut spec = case["spec"].clone();
        spec["years_simulated"] = json!(years);
        spec["wind_threshold"] = json!(17.5);
        Job::new(TRACKS, EXPOSURE, spec).bench(&[None, Some(1), Some(4), Some(7), Some(1000)]).check();
    }
}

#[test]
fn event_losses_match_the_python_oracle() {
    for case in oracle() {
        let job = Job::new(TRACKS, EXPOSURE, case["spec"].clone());
        let document = job.run();
        near(float(&document["total_value"]["value"]), float(&case["total_value"]), "total value");
        let rows = job.rows(&document);
        let expected = case["rows"].as_array().expect("rows");
        assert_eq!((rows.len(), document["cells"].as_u64()), (expected.len(), Some(expected.len() as u64)));
        for (row, expected) in rows.iter().zip(expected) {
            let ids = [row.track, row.member, row.points_hit].map(f64::from);
            assert_eq!(ids, [0, 1, 4].map(|at| float(&expected[at])), "{expected}");
            near(row.loss, float(&expected[2]), "loss");
            near(row.max_wind, float(&expected[3]), "maximum wind");
        }
    }
}

#[test]
fn curves_match_the_python_oracle() {
    for case in oracle() {
        let document = Job::new(TRACKS, EXPOSURE, case["spec"].clone()).run();
        let value = |list: &str, i: usize, field: &str| float(&document[list][i][field]["value"]);
        near(float(&document["aal"]["value"]), float(&case["aal"]), "aal");
        near(float(&document["aal_stderr"]["value"]), float(&case["aal_stderr"]), "aal_stderr");
        for (i, expected) in case["periods"].as_array().expect("periods").iter().enumerate() {
            for list in ["oep", "frequency", "aep", "tvar"] {
                assert_eq!(document[list][i]["return_period"], expected["return_period"]);
                near(value(list, i, "loss"), float(&expected[list]), list);
            }
            let low = value("aep", i, "low");
            let high = document["aep"][i]["high"]["value"].as_f64().unwrap_or(f64::INFINITY);
            let panjer = float(&expected["panjer"]);
            let width = float(&expected["width"]);
            assert!(low <= value("aep", i, "loss") && value("aep", i, "loss") <= high);
            // The oracle's annual loss, from Panjer's recursion, must lie in the simulated confidence interval. The
            // oracle rounds each event's loss to a multiple of `width` and a year can have several events, hence the
            // margin.
            assert!(
                low - 2.0 * width <= panjer && panjer <= high + 2.0 * width,
                "{low:?} {panjer:?} {high:?} of {expected}"
            );
            assert!(high.is_infinite() || value("tvar", i, "stderr") > 0.0);
        }
    }
}

#[test]
fn winds_and_losses_match_climada() {
    let oracle: Value = serde_json::from_str(CLIMADA).expect("the oracle writes JSON");
    for (wind, expected) in oracle["models"].as_object().expect("models") {
        for kind in ["analytic", "table"] {
            let mut spec = base_spec();
            spec["members"] = json!(0);
            spec["wind"] = json!(wind);
            spec["wind_threshold"] = json!(0);
            if kind == "table" {
                spec["vulnerability"] = json!({"kind": "table", "v": oracle["v"], "mdr": oracle["mdr"]});
            }
            let job = Job::new(TRACKS, EXPOSURE, spec);
            for (i, row) in job.rows(&job.run()).iter().enumerate() {
                near(row.loss, float(&expected[kind][i]), wind);
                near(row.max_wind, float(&expected["max_wind"][i]), wind);
                assert_eq!(expected["points_hit"][i], row.points_hit);
            }
        }
    }
}
