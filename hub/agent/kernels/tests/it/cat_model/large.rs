//! Files that are too large for the hub are parsed by a shard.

use super::{EXPOSURE, Job, TRACKS, base_spec};
use forge_adapters::Registry;
use forge_adapters::cat_model::formats::{Parsed, Payload, decode, encode};
use forge_adapters::cat_model::inputs::HUB_BYTES_MAX;
use forge_adapters::cat_model::verify;
use forge_conformance::{MemoryHost, TestJob};
use forge_contract::adapter::{Adapters, JobProgress, PlanHints};
use forge_event::FailureCode;
use forge_kernels::cat_model as kernel;
use forge_kernels::host::{Host, Stop};
use serde_json::{Value, json};
use std::ops::Range;

/// Appends comments to a table until it is longer than the hub parses.
pub fn padded(table: &str) -> String {
    let comment = format!("#{}\n", "x".repeat(8190));
    table.to_string() + &comment.repeat(HUB_BYTES_MAX as usize / comment.len())
}

#[test]
fn result_does_not_depend_on_who_parses() {
    let mut spec = base_spec();
    spec["years_simulated"] = json!(20);
    spec["dt_h"] = Value::Null;
    let exposure = "lat,lon,value,deductible\n25.7,-80.2,1000000,5000\n";
    let tracks = &TRACKS[..TRACKS.find("south").expect("the second track")];
    let large = Job::new(&padded(tracks), exposure, spec.clone());
    let document = large.bench(&[Some(3)]).job(Some(3), true).expect("the job succeeds");
    assert_eq!(serde_json::from_slice::<Value>(&document).ok(), Some(Job::new(tracks, exposure, spec).run()));
}

#[test]
fn hub_validates_the_start_of_a_large_file_and_a_shard_the_rest() {
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let early = Job::new(TRACKS, &padded("lat,lon,value\n1,2,x\n"), base_spec());
    let spec = adapter.check_spec(&early.spec, None).expect("valid spec").spec;
    let faults = adapter.check_inputs(&spec, &early.blobs).expect_err("a bad line");
    assert!(faults[0].detail.starts_with("line 2"), "{faults:?}");
    let late = Job::new(TRACKS, &(padded("lat,lon,value\n1,2,3\n") + "1,2,x\n"), base_spec());
    let (code, detail) = late.bench(&[None]).job(None, false).expect_err("a bad line");
    assert!(adapter.is_permanent(code) && detail.starts_with("/spec/exposure: line 67: `value`"), "{code}: {detail}");
}

#[test]
fn limits_are_checked_at_submission_if_they_can_be_and_otherwise_before_any_event() {
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let storms = |ids: Range<u32>| -> String {
        ids.map(|id| format!("{id},0,0,25,-80,950,{id}\n{id},1,60,26,-81,950,{id}\n")).collect()
    };
    // At submission, the hub parses only the start of a large file. This file has one storm in each of six years, and
    // the padding puts the sixth storm beyond that part.
    let tracks = padded(&format!("track,node,dt_h,lat,lon,pcen_mb,year\n{}", storms(2000..2005))) + &storms(2005..2006);
    let job = |spec: Value| Job::new(&tracks, "lat,lon,value\n25,-80,1\n25,,0\n", spec);
    for (spec, pointer) in [
        (json!({"members": 1_000_000}), Some("/spec/members")),
        (json!({"members": 700_000, "rates": vec![1; 6]}), Some("/spec/members")),
        (json!({"rates": vec![1; 4]}), Some("/spec/rates")),
        (json!({"rates": vec![110; 6], "years_simulated": 1}), Some("/spec/rates")),
        (json!({"years": 0.001, "years_simulated": 1}), Some("/spec/years")),
        (json!({"dt_h": 0.001}), Some("/spec/dt_h")),
        (json!({"strict": true}), Some("/spec/exposure")),
        (json!({"rates": vec![1; 6], "years_simulated": 1}), None),
    ] {
        let job = job(spec);
        let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
        let faults = adapter.check_inputs(&spec, &job.blobs).err().unwrap_or_default();
        assert_eq!(faults.first().map(|fault| fault.pointer.as_str()), pointer, "{}: {faults:?}", job.spec);
    }
    let late = job(json!({"members": 700_000}));
    let run = &|payload: &[u8], host: &mut dyn Host| {
        assert!(matches!(decode(payload), Some(Payload::Parse(_))), "only the parsing stage runs");
        kernel::run(payload, host)
    };
    let (_, detail) = TestJob { run, ..late.bench(&[None]) }.job(None, false).expect_err("too many events");
    assert!(detail.starts_with("/spec/members: 6 tracks"), "{detail}");
}

#[test]
fn wrong_outcome_of_parsing_is_flagged_or_refused() {
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let first_stage = |job: &Job| {
        let spec = adapter.check_spec(&job.spec, None).expect("valid spec").spec;
        let plan = adapter.plan(&JobProgress::new(&spec), PlanHints::default(), &job.blobs).expect("a plan").body;
        (adapter.payload(&spec, &plan, 0), spec, plan)
    };
    let large = Job::new(TRACKS, &padded(EXPOSURE), base_spec());
    let (payload, spec, plan) = first_stage(&large);
    let result = kernel::run(&payload, &mut MemoryHost::new(&large.blobs)).expect("an honest agent");
    let mut parsed: Parsed = decode(&result).expect("a result");
    parsed.tracks.nodes += 1;
    assert_eq!(adapter.check_blobs(&spec, &plan, 0, &encode(&parsed), &large.blobs), Ok(verify::LENGTH));
    parsed.tracks.count = 0;
    assert_eq!(adapter.check_result(&spec, &plan, 0, &encode(&parsed)), verify::COUNT);
    // Understate the payload's maximum wind, then its total value, as a faulty parsing stage might. The kernel has to
    // fail instead of returning rows that exceed them, for which the hub would blame this agent.
    let small = Job::new(TRACKS, EXPOSURE, base_spec());
    for factors in [(0.1, 1.0), (1.0, 0.1)] {
        let mut payload = decode(&first_stage(&small).0).expect("a payload");
        let Payload::Events { tracks, exposure, .. } = &mut payload else {
            panic!("small files need no parsing stage")
        };
        tracks.wind_max *= factors.0;
        exposure.total_value *= factors.1;
        let outcome = kernel::run(&encode(&payload), &mut MemoryHost::new(&small.blobs));
        assert!(matches!(outcome, Err(Stop::Failed { code: FailureCode::BlobUnreadable, .. })), "{outcome:?}");
    }
}
