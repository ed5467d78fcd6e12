//! Losses by group, and curves that a column chooses.

use super::{EXPOSURE, Job, TRACKS, aal, base_spec, float, warning};
use forge_adapters::Registry;
use forge_adapters::cat_model::elt::ROW_BYTES;
use forge_adapters::cat_model::formats::{Parsed, ShardResult, decode, encode};
use forge_adapters::cat_model::groups::{RECORD_BYTES, Record};
use forge_adapters::cat_model::verify;
use forge_adapters::exact_sum::total;
use forge_conformance::MemoryHost;
use forge_contract::adapter::{Adapters, JobProgress, PlanHints};
use forge_kernels::cat_model as kernel;
use serde_json::{Value, json};

/// Returns the locations of the oracles, with an ID, a region, one of three curves, and policy terms.
pub fn portfolio() -> String {
    let mut text = String::from("lat,lon,value,ID,Region,impf_TC,deductible,cover\n");
    for (index, line) in EXPOSURE.lines().skip(1).enumerate() {
        let value: f64 = line.rsplit(',').next().and_then(|value| value.parse().ok()).expect("a value");
        text += &format!("{line},{index:03},r{},{},{},{}\n", index % 4, 1 + index % 3, value / 128.0, value / 4.0);
    }
    text
}

fn grouped_by(columns: &[&str], exposure: &str) -> Job {
    let mut spec = base_spec();
    spec["group_by"] = json!(columns);
    Job::new(TRACKS, exposure, spec)
}

fn table(job: &Job, document: &Value) -> String {
    let digest = document["groups"]["digest"].as_str().and_then(|digest| digest.parse().ok()).expect("a digest");
    String::from_utf8(job.blobs.get(&digest).expect("the table is stored")).expect("CSV is UTF-8")
}

/// Returns a column of numbers from a table whose labels need no quotes.
pub fn column(table: &str, name: &str) -> Vec<f64> {
    let mut lines = table.lines().map(|line| line.split(','));
    let at = lines.next().and_then(|mut names| names.position(|given| given == name)).expect("the column exists");
    lines.map(|mut fields| fields.nth(at).and_then(|field| field.parse().ok()).expect("a number")).collect()
}

#[test]
fn losses_by_location_with_three_curves_match_climada_for_any_sharding() {
    let oracle: Value = serde_json::from_str(super::CLIMADA).expect("the oracle writes JSON");
    let expected = &oracle["locations"];
    let spec = json!({"dt_h": 0, "wind_threshold": 0, "rates": expected["rates"], "group_by": ["id"],
        "vulnerability_by": "impf_TC", "vulnerabilities": expected["curves"]});
    let job = Job::new(TRACKS, &portfolio(), spec);
    let document = job.bench(&[None, Some(1), Some(2), Some(1000)]).check();
    let table = table(&job, &serde_json::from_slice(&document).expect("a document is JSON"));
    for (ours, theirs) in [("aal", "gross"), ("ground_up_aal", "ground_up")] {
        let expected: Vec<f64> = expected[theirs].as_array().expect("losses").iter().map(float).collect();
        let found = column(&table, ours);
        assert_eq!(found.len(), expected.len());
        let error = |(found, expected): (&f64, f64)| (found - expected).abs() / expected.max(f64::MIN_POSITIVE);
        let error_max = found.iter().zip(expected).map(error).fold(0.0, f64::max);
        println!("{theirs}: largest relative difference {error_max:e}");
        assert!(error_max <= 1e-9, "{theirs}: {error_max:e}");
    }
}

#[test]
fn groups_add_up_to_the_total_and_change_nothing_else() {
    let mut ungrouped = Job::new(TRACKS, &portfolio(), base_spec()).run();
    ungrouped["warnings"].take();
    for (columns, count) in [(&["region"][..], 4), (&["region", "impf_TC"], 12), (&["lat", "lon"], 70)] {
        let job = grouped_by(columns, &portfolio());
        // Shards that start within a track, with any member.
        let document = job.bench(&[None, Some(1), Some(3), Some(1000)]).check();
        let mut document: Value = serde_json::from_slice(&document).expect("a document is JSON");
        let table = table(&job, &document);
        assert_eq!(total(column(&table, "aal").into_iter()), aal(&document));
        assert_eq!(total(column(&table, "ground_up_aal").into_iter()), aal(&document["ground_up"]));
        assert_eq!(document["group_count"], count);
        assert_eq!(aal(&document["largest_groups"][0]), column(&table, "aal").into_iter().fold(0.0, f64::max));
        for name in ["groups", "group_count", "largest_groups", "warnings"] {
            document[name].take();
        }
        assert_eq!(document, ungrouped);
    }
}

#[test]
fn group_has_the_loss_and_the_error_of_a_job_with_its_locations_alone() {
    let region: String =
        portfolio().split_inclusive('\n').filter(|line| line.starts_with("lat") || line.contains(",r1,")).collect();
    // With one or two events for each track, the two estimators of the variance coincide.
    for (members, include_original, tolerance) in [(1, false, 1e-9), (1, true, 1e-9), (400, true, 0.1)] {
        let [grouped, alone] = [&portfolio(), &region].map(|exposure| {
            let mut job = grouped_by(&["region"], exposure);
            job.spec["members"] = json!(members);
            job.spec["include_original"] = json!(include_original);
            job
        });
        let table = table(&grouped, &grouped.run());
        let alone = alone.run();
        for (prefix, losses) in [("", &alone), ("ground_up_", &alone["ground_up"])] {
            super::near(column(&table, &format!("{prefix}aal"))[1], aal(losses), "aal");
            let ratio = column(&table, &format!("{prefix}aal_stderr"))[1] / float(&losses["aal_stderr"]["value"]);
            assert!((ratio - 1.0).abs() <= tolerance, "{members} members: {ratio}");
        }
    }
}

#[test]
fn labels_are_those_of_the_file() {
    let rows = ["007", "7", "NA", "", "\"é, \"\"b\"\" c\"", "7"].map(|label| format!("45,0,0,{label}\n")).concat();
    let job = grouped_by(&["my zone"], &format!("lat,lon,value,My Zone\n{rows}"));
    let document = job.run();
    let expected = "My Zone,aal,aal_stderr,ground_up_aal,ground_up_aal_stderr\n007\n7\nNA\n\n\"é, \"\"b\"\" c\"\n";
    assert_eq!(table(&job, &document).replace(",0.0", ""), expected);
    assert_eq!(warning(&document, "ignored"), None);
}

#[test]
fn labels_and_storm_ids_are_guarded_only_if_a_spreadsheet_would_execute_them() {
    let tracks = "track,node,dt_h,lat,lon,pcen_mb\n=A1,0,0,25,-80,950\n-7,0,0,25,-80,950\n";
    let exposure = "lat,lon,value,zone\n25,-80,1,@SUM(A1)\n25,-80,1,-O2\n";
    let job = Job::new(tracks, exposure, json!({"years": 1, "group_by": ["zone"]}));
    let document = job.run();
    let elt = job.elt(&document);
    assert!(elt.contains(",\"'=A1\"\n") && elt.ends_with(",-7\n"), "{elt}");
    let table = table(&job, &document);
    assert!(table.contains("\n\"'@SUM(A1)\",") && table.contains("\n-O2,"), "{table}");
}

#[test]
fn location_without_a_class_gets_the_default_curve_and_a_warning() {
    let exposure = "lat,lon,value,class\n25.7,-80.2,1e6,\n";
    let spec = json!({"years": 1, "vulnerability_by": "class", "vulnerabilities": {"wood": {"v_half": 40}}});
    let document = Job::new(TRACKS, exposure, spec).run();
    assert_eq!(aal(&document), aal(&Job::new(TRACKS, exposure, json!({"years": 1})).run()));
    assert!(aal(&document) > 0.0 && warning(&document, "`vulnerability_by`").is_some(), "{document}");
}

#[test]
fn wrong_records_are_flagged() {
    let job = grouped_by(&["region"], &portfolio());
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
    let hints = PlanHints { shard_cells: Some(6), cpus: 1, ..PlanHints::default() };
    let plan = adapter.plan(&JobProgress::new(&spec), hints, &job.blobs).expect("a plan").body;
    let result = kernel::run(&adapter.payload(&spec, &plan, 0), &mut MemoryHost::new(&job.blobs));
    let part: ShardResult = decode(&result.expect("an honest agent")).expect("a result");
    let blob = job.blobs.get(&part.blob).expect("its blob");
    let (rows, records) = blob.split_at(6 * ROW_BYTES);
    let check = |bytes: &[u8]| {
        let result = encode(&ShardResult { blob: job.blobs.keep(bytes), ..part });
        adapter.check_blobs(&spec, &plan, 0, &result, &job.blobs).expect("the blob exists")
    };
    let with = |change: fn(&mut Vec<Record>)| {
        let mut records: Vec<Record> = records.as_chunks::<RECORD_BYTES>().0.iter().map(Record::decode).collect();
        change(&mut records);
        check(&rows.iter().copied().chain(records.iter().flat_map(Record::encode)).collect::<Vec<u8>>())
    };
    assert_eq!(with(|_| {}), 0);
    assert_eq!(with(|records| records[0].sums.aal[0] -= records[0].sums.aal[0] >> 30), verify::GROUPS);
    assert_eq!(with(|records| records[0].sums.aal[1] = u128::MAX), verify::GROUPS);
    assert_eq!(with(|records| records[0].sums.squares[0] = u128::MAX), verify::GROUPS);
    assert_eq!(with(|records| records[3].group = 4), verify::GROUPS);
    assert_eq!(with(|records| records[1].group = 0), verify::GROUPS);
    assert_eq!(with(|records| records.truncate(3)), verify::GROUPS);
    assert_eq!(with(|records| records.push(records[0])), verify::LENGTH);
    assert_eq!(check(&blob[..blob.len() - 1]), verify::LENGTH);
}

#[test]
fn parsing_logs_neither_labels_nor_warnings_and_wrong_ones_are_flagged() {
    let rows: String = (0..30_000).map(|id| format!("25,-80,1,location {id},x\n")).collect();
    let job = grouped_by(&["id"], &format!("lat,lon,value,id,{}\n{rows}", "é".repeat(40)));
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
    let plan = adapter.plan(&JobProgress::new(&spec), PlanHints::default(), &job.blobs).expect("a plan").body;
    let result = kernel::run(&adapter.payload(&spec, &plan, 0), &mut MemoryHost::new(&job.blobs));
    let result = result.expect("an honest agent");
    assert!(result.len() < 256, "{}", result.len());
    let with = |change: fn(&mut Parsed)| {
        let mut parsed: Parsed = decode(&result).expect("a result");
        change(&mut parsed);
        match adapter.check_result(&spec, &plan, 0, &encode(&parsed)) {
            0 => adapter.check_blobs(&spec, &plan, 0, &encode(&parsed), &job.blobs).expect("the blobs exist"),
            bits => bits,
        }
    };
    assert_eq!(with(|_| {}), 0);
    assert_eq!(with(|parsed| parsed.labels = None), verify::COUNT);
    assert_eq!(with(|parsed| parsed.labels.as_mut().expect("labels").count += 1), verify::LENGTH);
    assert_eq!(with(|parsed| parsed.warnings.as_mut().expect("warnings").blob = parsed.tracks.blob), verify::LENGTH);
}
