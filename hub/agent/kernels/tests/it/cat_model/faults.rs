//! Error messages for invalid inputs, and robustness against random corruption.

use super::{EXPOSURE, Job, TRACKS, base_spec};
use forge_adapters::Registry;
use forge_conformance::MemoryBlobs;
use forge_contract::adapter::{Adapters, SpecFault};
use forge_event::FailureCode;
use serde_json::{Value, json};

const HEADER: &str = "track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm\n";

fn check(job: &Job) -> Result<String, Vec<SpecFault>> {
    let adapter = Registry.newest("cat_model").expect("a built-in kind");
    let checked = adapter.check_spec(&job.spec, None)?;
    adapter.check_inputs(&checked.spec, &job.blobs)?;
    Ok(String::from_utf8(checked.spec).expect("canonical JSON is UTF-8"))
}

/// Returns the base job with one spec field changed or removed.
fn with(at: &str, value: Value) -> Job {
    let mut job = Job::new(TRACKS, EXPOSURE, base_spec());
    let (parent, name) = at.rsplit_once('/').expect("a pointer");
    let parent = job.spec.pointer_mut(parent).and_then(Value::as_object_mut).expect("the parent is an object");
    match value.as_str() {
        Some("REMOVE") => drop(parent.remove(name)),
        _ => drop(parent.insert(name.into(), value)),
    }
    job
}

#[test]
fn defaults_are_filled_in_and_the_order_is_fixed() {
    let mut job = with("/wind_threshold", json!("REMOVE"));
    let [tracks, exposure] = ["tracks", "exposure"].map(|name| job.spec[name].clone());
    job.spec["stream"] = json!("7");
    let expected = r#","members":3,"include_original":true,"perturb":{"max_shift_ini":0.75,"max_dspeed_rel":0.3,"max_ddirection":0.00873,"autocorr_dspeed":0.85,"autocorr_ddirection":0.5},"dt_h":0.0,"wind":"H08","wind_threshold":17.5,"vulnerability":{"kind":"analytic","v_threshold":25.7,"v_half":74.7},"years":10.0,"rates":null,"years_simulated":null,"return_periods":[10.0,50.0],"seed":42,"stream":7,"strict":false,"vulnerability_by":null,"vulnerabilities":{},"group_by":[]}"#;
    let start = format!(r#"{{"tracks":{tracks},"tracks_format":"auto","tracks_columns":{{}},"exposure":{exposure}"#);
    assert_eq!(check(&job), Ok(start + expected));
}

#[test]
fn kind_of_vulnerability_curve_is_implied_by_its_fields() {
    for (given, expected) in [
        (json!({}), r#"{"kind":"analytic","v_threshold":25.7,"v_half":74.7}"#),
        (json!({"v_half": 60}), r#"{"kind":"analytic","v_threshold":25.7,"v_half":60.0}"#),
        (json!({"v": [30], "mdr": [1]}), r#"{"kind":"table","v":[30.0],"mdr":[1.0]}"#),
    ] {
        let spec = check(&with("/vulnerability", given)).expect("a valid spec");
        assert!(spec.contains(expected), "{spec}");
    }
    let faults = check(&with("/vulnerability", json!({"v": [30]}))).expect_err("half a table");
    assert_eq!((faults[0].pointer.as_str(), faults[0].code), ("/spec/vulnerability/mdr", FailureCode::MissingField));
}

#[test]
fn file_errors_include_the_line_number() {
    for (rows, line) in [("a,0,0,20,-70,60,98,1010,\n", "line 2"), ("a,0,0,20,-70,60,980,1010,\na,1,,20\n", "line 3")] {
        let faults = check(&Job::new(&format!("{HEADER}{rows}"), EXPOSURE, base_spec())).expect_err("a bad line");
        assert!(faults[0].detail.starts_with(line), "{faults:?}");
    }
    let faults = check(&Job::new(TRACKS, "lat,lon,value\n1,2,3\n1,2,x\n", base_spec())).expect_err("a bad line");
    assert!(faults[0].detail.starts_with("line 3"), "{faults:?}");
    let mut missing = Job::new(TRACKS, EXPOSURE, base_spec());
    missing.blobs = MemoryBlobs::default();
    let faults = check(&missing).expect_err("there are no blobs");
    assert!(faults.iter().all(|f| f.code == FailureCode::BlobMissing) && faults.len() == 2);
}

#[test]
fn arbitrary_bytes_never_panic() {
    let mut state = 0x9E37_79B9_7F4A_7C15u64;
    let mut noise = move || {
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        state >> 33
    };
    for round in 0..100 {
        for format in ["csv", "hurdat2", "ibtracs", "storm"] {
            let mut bytes = match format {
                "csv" => TRACKS.as_bytes()[..300].to_vec(),
                "hurdat2" => b"AL041992, ANDREW, 2,\n19920824, 0900, L, HU, 25.5N, 80.3W, 145, 922,\n".to_vec(),
                "storm" => b"0,8,0,0,1,25,280,950,50,30,3\n0,8,0,1,1,26,281,950,50,30,3".to_vec(),
                _ => b"sid,iso_time,lat,lon,pcen,penv\na,1992-08-24 00:00,1,2,980,1010\n".to_vec(),
            };
            for _ in 0..=round % 8 {
                let at = noise() as usize % bytes.len();
                bytes[at] = noise() as u8;
            }
            let mut spec = base_spec();
            spec["tracks_format"] = json!(format);
            let mut job = Job::new("", EXPOSURE, spec);
            job.spec["tracks"] = json!(job.blobs.keep(&bytes).to_string());
            job.spec["exposure"] = json!(job.blobs.keep(&bytes[..bytes.len() / 2]).to_string());
            let _ = check(&job);
        }
    }
}

#[test]
fn refusal_of_another_model_leads_to_the_guide() {
    for (job, is_other_model) in [
        (with("/wind", json!("W06")), true),
        (with("/vulnerability/kind", json!("lognormal")), true),
        (with("/peril", json!("flood")), true),
        (Job::new(TRACKS, "lat,lon,value,LocPerilsCovered\n25,-80,1,QEQ\n", base_spec()), true),
        (with("/sed", json!(1)), false),
    ] {
        let faults = check(&job).expect_err("a refusal");
        let fix = faults[0].fix.as_deref().unwrap_or_default();
        assert_eq!(fix.contains("guides/own-model.md"), is_other_model, "{faults:?}");
    }
}
