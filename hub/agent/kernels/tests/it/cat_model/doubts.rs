//! Input that could make the losses wrong is refused, unless the job waives the problem by name.

use super::large::padded;
use super::{Job, aal, warning};
use forge_adapters::cat_model::CatModel;
use forge_contract::adapter::Adapter;
use forge_event::FailureCode;
use serde_json::json;

const STORM: &str = "track,node,dt_h,lat,lon,pcen_mb\na,0,0,25,-79,930\na,1,6,25.5,-80.5,930\n";
const MIAMI: &str = "lat,lon,value\n25.77,-80.19,1000\n";

/// Returns an IBTrACS table with a storm of four rows in each of 100 years.
fn ibtracs() -> String {
    let mut text = String::from("SID,ISO_TIME,LAT,LON,USA_PRES\n");
    for year in 1900..2000 {
        for step in 0..4 {
            text += &format!("S{year},{year}-09-13 0{}:00:00,25.5,-{}.5,940\n", 3 * step, 78 + step);
        }
    }
    text
}

#[test]
fn tracks_without_dates_need_the_length_of_their_record() {
    let yearly = aal(&Job::new(STORM, MIAMI, json!({"years": 1})).run());
    let waived = Job::new(STORM, MIAMI, json!({})).run_waiving("unknown_record_length");
    assert!(yearly > 0.0 && aal(&waived) == yearly && warning(&waived, "have no dates").is_some(), "{waived}");
    assert_eq!(aal(&Job::new(STORM, MIAMI, json!({"rates": [0.5]})).run()), yearly / 2.0);
}

#[test]
fn storms_without_any_intensity_do_not_lengthen_the_record() {
    let tracks = ibtracs() + "old,1842-10-25 03:00:00,25.5,-80.5,\n";
    assert_eq!(Job::new(&tracks, MIAMI, json!({})).run()["years"], 100.0);
}

#[test]
fn published_file_may_have_isolated_flaws() {
    let tracks = ibtracs()
        .replace("1910-09-13 03:00:00", "1910-09-31 03:00:00")
        .replace("1920-09-13 03:00:00,25.5,-79.5,940", "1920-09-13 03:00:00,25.5,-79.5,9")
        .replace("1930-09-13 03:00:00", "1930-09-13 00:00:00")
        .replace("1940-09-13 09:00:00,25.5", "1940-09-13 09:00:00,35.5");
    let document = Job::new(&tracks, MIAMI, json!({})).run();
    for text in ["2 malformed rows skipped", "1 track point skipped for conflicting", "1 track segment faster"] {
        assert!(warning(&document, text).is_some(), "{text}: {document}");
    }
    let strict = Job::new(&tracks, MIAMI, json!({"strict": true}));
    assert_eq!(strict.refusals()[0].code, FailureCode::IsolatedFlaw);
}

#[test]
fn damaged_tracks_are_refused() {
    let own_table = ibtracs().replace("SID,ISO_TIME", "track,time");
    for (tracks, code) in [
        // A spreadsheet has rewritten the dates of one storm, of a row of every storm, or has dropped the hours.
        (ibtracs().replace("1992-09-13", "9/13/1992"), "malformed_rows"),
        (ibtracs().replace("-09-13 03:00:00", " 3:00"), "malformed_rows"),
        (ibtracs().replace(" 03:00:00", "").replace(" 06:00:00", ""), "ambiguous_track"),
        (own_table.replace("1910-09-13 03:00:00", "1910-09-31 03:00:00"), "malformed_rows"),
        (own_table.replace("S1951,1951-09", "S1950,1950-10"), "ambiguous_track"),
        ("AL041992, ANDREW, 3,\n19920824, 0600,  , HU, 25.4N,  79.3W, 125,  937,\n".into(), "row_count_mismatch"),
    ] {
        Job::new(&tracks, MIAMI, json!({})).run_waiving(code);
    }
}

#[test]
fn remote_location_is_a_doubt_only_if_it_looks_misplaced() {
    let job = |exposure: &str| Job::new(STORM, exposure, json!({"years": 1}));
    let inland = job(&format!("{MIAMI}39.7,-105,1000\n")).run();
    assert!(warning(&inland, "no track in the file comes within").is_some(), "{inland}");
    for row in ["25.77,80.19,1", "-25.77,-80.19,1", "-80.19,25.77,1"] {
        job(&format!("{MIAMI}{row}\n")).run_waiving("misplaced_exposure");
    }
    job("lat,lon,value\n35.7,139.7,1000\n").run_waiving("misplaced_exposure");
}

#[test]
fn doubt_that_only_an_agent_can_find_fails_the_job_with_its_code() {
    let currencies = padded("lat,lon,value,currency\n25.77,-80.19,1,USD\n") + "25.77,-80.19,150,JPY\n";
    for (mut job, expected) in [
        (Job::new(STORM, &currencies, json!({"years": 1})), FailureCode::MixedCurrencies),
        (Job::new(&padded(STORM), MIAMI, json!({})), FailureCode::UnknownRecordLength),
    ] {
        assert_eq!(job.refusals(), []);
        let (code, detail) = job.bench(&[None]).job(None, false).expect_err("a doubt");
        assert!(code == expected && CatModel.is_permanent(code), "{code}: {detail}");
        assert!(detail.contains(&format!("`waive={expected}`")), "{detail}");
        job.spec["waive"] = json!([expected]);
        assert!(aal(&job.run()) > 0.0);
    }
}

#[test]
fn order_and_repetition_of_waivers_do_not_change_the_spec() {
    let [first, second] = [json!(["too_fast", "ignored_terms"]), json!(["ignored_terms", "too_fast", "too_fast"])]
        .map(|waive| Job::new(STORM, MIAMI, json!({"waive": waive})))
        .map(|job| CatModel.check_spec(&job.spec, None).expect("valid spec").spec);
    assert_eq!(first, second);
}
