//! Invalid and unusual `cat_model` specs and input files.

use super::{Cases, Variations, with};
use forge_event::Digest;
use serde_json::{Value, json};

const KIND: &str = "cat_model";
const HEADER: &str = "track,node,dt_h,lat,lon,vmax_kn,pcen_mb,penv_mb,rmax_nm\n";
const STORM: &str = "a,0,0,25,-79,125,930,1010,\na,1,6,25.4,-80.3,145,922,1010,9\na,2,6,25.8,-82,115,947,1010,\n";
const EXPOSURE: &str = "lat,lon,value\n25.7,-80.2,1000000\n26.1,-80.1,250000.5\n";

pub fn add(cases: &mut Cases) {
    let tracks = storms(cases, STORM);
    let exposure = cases.keep(EXPOSURE.as_bytes());
    let good = json!({"tracks": tracks, "tracks_format": "csv", "exposure": exposure, "members": 3, "dt_h": null,
        "wind": "H08", "wind_threshold": 17.5, "years": 10, "return_periods": [10, 50], "seed": 42,
        "vulnerability": {"kind": "analytic", "v_threshold": 25.7, "v_half": 74.7},
        "perturb": {"max_shift_ini": 0.75, "max_dspeed_rel": 0.3, "max_ddirection": 0.00873, "autocorr_dspeed": 0.85,
            "autocorr_ddirection": 0.5}});
    specs(&mut cases.of(KIND, &good));
    frequencies(cases, &good);
    tracks_alone(cases, &good);
    best_tracks(cases, &good);
    exposures(cases, &good);
    named_columns(cases, &good);
}

fn named_columns(cases: &mut Cases, good: &Value) {
    let exposure = format!("lat,lon,value,Class,Notes\n25.7,-80.2,1,wood,{}\n", "x".repeat(600));
    let mut good = with(good, "/exposure", cases.keep(exposure.as_bytes()));
    good["vulnerability_by"] = json!("class");
    good["vulnerabilities"] = json!({"wood": {"v_half": 60}});
    let mut of = cases.of(KIND, &good);
    of.accepted("groups and curves by column", "/group_by", json!(["class", "lat"]));
    let table = json!({"v": Vec::from_iter(0..512), "mdr": vec![0; 512]});
    let tables: Value = (0..7).map(|name| (name.to_string(), table.clone())).collect();
    of.fields(
        "invalid curves by column",
        [
            ("/vulnerability_by", json!(null), "", "missing_field"),
            ("/vulnerabilities", json!({}), "", "missing_field"),
            ("/vulnerabilities", tables, "", "out_of_range"),
            ("/vulnerabilities/wood/v_half", json!(20), "", "out_of_range"),
        ],
    );
    for (at, value, code) in [
        ("/vulnerability_by", json!("roof"), "missing_column"),
        ("/vulnerabilities", json!({"steel": {}}), "unknown_value"),
        ("/group_by", json!(["state"]), "missing_column"),
        ("/group_by", json!(["notes"]), "out_of_range"),
    ] {
        of.spec("columns that do not fit the spec", with(&good, at, value), "/exposure", code);
    }
}

/// Stores a track file in the native CSV format.
fn storms(cases: &Cases, rows: &str) -> Value {
    cases.keep(format!("{HEADER}{rows}").as_bytes())
}

fn specs(of: &mut Variations<'_>) {
    let table = |v: Value, mdr: Value| json!({"kind": "table", "v": v, "mdr": mdr});
    of.fields(
        "missing, mistyped or unknown fields",
        [
            ("/tracks", json!("blake3:00"), "", "bad_digest"),
            ("/tracks", json!(7), "", "wrong_type"),
            ("/exposure", json!(null), "", "missing_field"),
            ("/exposure", json!(format!("{}", Digest::of(b"not uploaded"))), "", "blob_missing"),
            ("/tracks_format", json!("netcdf"), "", "unknown_value"),
            ("/members", json!(-1), "", "out_of_range"),
            ("/members", json!(2_000_000), "", "out_of_range"),
            ("/perturb/max_shift", json!(1), "", "unknown_field"),
            ("/perturb/autocorr_dspeed", json!(1.5), "", "out_of_range"),
            ("/perturb/max_ddirection", json!(-0.1), "", "out_of_range"),
            ("/dt_h", json!(-1), "", "out_of_range"),
            ("/wind", json!("H09"), "", "unknown_value"),
            ("/wind_threshold", json!(-1), "", "out_of_range"),
            ("/sed", json!(1), "", "unknown_field"),
        ],
    );
    of.shard_cells(0, "out_of_range");
    of.fields(
        "invalid vulnerability curves",
        [
            ("/vulnerability/v_half", json!(20), "", "out_of_range"),
            ("/vulnerability/kind", json!("step"), "", "unknown_value"),
            ("/vulnerability", table(json!([0, 10]), json!([0])), "/mdr", "length_mismatch"),
            ("/vulnerability", table(json!([]), json!([])), "/mdr", "length_mismatch"),
            ("/vulnerability", table(json!([0, 10, 10]), json!([0, 0, 1])), "/v/2", "not_ascending"),
            ("/vulnerability", table(json!([0, 10]), json!([0, 1.1])), "/mdr/1", "out_of_range"),
        ],
    );
    of.fields(
        "invalid years and return periods",
        [
            ("/years", json!(0), "", "out_of_range"),
            ("/rates", json!([1]), "", "conflict"),
            ("/years_simulated", json!(0), "", "out_of_range"),
            ("/return_periods", json!([50, 10]), "/1", "not_ascending"),
            ("/return_periods", json!([10, 10]), "/1", "not_ascending"),
            ("/return_periods", json!([0.5]), "/0", "out_of_range"),
            ("/return_periods", json!(["10"]), "/0", "wrong_type"),
        ],
    );
}

fn frequencies(cases: &mut Cases, good: &Value) {
    let rated = with(good, "/years", json!(null));
    let mut of = cases.of(KIND, &rated);
    of.fields(
        "rates that do not match the tracks",
        [("/rates", json!([1, 1]), "", "length_mismatch"), ("/rates", json!([-1]), "/0", "out_of_range")],
    );
    of.spec("no dates, years or rates", rated.clone(), "/years", "unknown_record_length");
    let often = with(&with(&rated, "/rates", json!([900])), "/years_simulated", json!(10));
    of.spec("total rate above the simulation limit", often, "/rates", "out_of_range");
    let five = (0..5).fold(String::new(), |rows, i| format!("{rows}{i},0,0,25,-80,60,980,1010,\n"));
    let many = with(&with(good, "/tracks", storms(cases, &five)), "/members", json!(1_000_000));
    let nothing = with(&with(good, "/members", json!(0)), "/include_original", json!(false));
    let long = storms(cases, "a,0,0,25,-80,60,980,1010,\na,1,60,26,-81,60,980,1010,\n");
    let long = with(&with(good, "/tracks", long), "/dt_h", json!(0.001));
    let mut of = cases.of(KIND, good);
    of.spec("too many events", many, "/members", "out_of_range");
    of.spec("no events", nothing, "/members", "out_of_range");
    of.spec("too many nodes after resampling", long, "/dt_h", "out_of_range");
}

fn tracks_alone(cases: &mut Cases, good: &Value) {
    let rows = [
        ("no track", "", "no_tracks"),
        ("neither pressure nor wind", "a,0,0,20,-70,,-999,1010,\n", "missing_pressure"),
        ("neither pressure nor wind", "a,0,0,20,-70,-99,nan,1010,\n", "missing_pressure"),
        ("no position", "a,0,0,NaN,-70,60,980,1010,\n", "missing_position"),
        ("no position", "a,0,0,20,,60,980,1010,\n", "missing_position"),
        ("NaN", "a,0,0,20,inf,60,980,1010,\n", "not_finite"),
        ("numbers out of range", "a,0,0,20,-70,60,98,1010,\n", "out_of_range"),
        ("numbers out of range", "a,0,0,91,-70,60,980,1010,\n", "out_of_range"),
        ("lon beyond 0..360 and +-180", "a,0,0,20,361,60,980,1010,\n", "out_of_range"),
        ("lon beyond 0..360 and +-180", "a,0,0,20,-181,60,980,1010,\n", "out_of_range"),
        ("negative values", "a,0,0,20,-70,-60,980,1010,\n", "out_of_range"),
        ("negative values", "a,0,0,20,-70,60,980,1010,-5\n", "out_of_range"),
        ("negative values", "a,0,0,20,-70,60,980,1010,\na,1,-6,21,-71,60,980,1010,\n", "out_of_range"),
        ("malformed rows", "a,0,0,20,7W,60,980,1010,\n", "bad_number"),
        ("malformed rows", "a,x,0,20,-70,60,980,1010,\n", "bad_number"),
        ("malformed rows", "a,0,0,20,-70,60,980,1010,9,1\n", "bad_line"),
        ("malformed rows", ",0,0,20,-70,60,980,1010,\n", "bad_line"),
        ("nodes out of order", "a,0,0,20,-70,60,980,1010,\na,2,6,21,-71,60,980,1010,\n", "not_ascending"),
        ("nodes out of order", "a,0,0,20,-70,60,980,1010,\na,0,6,21,-71,60,980,1010,\n", "not_ascending"),
        ("duplicate times", "a,0,0,20,-70,60,980,1010,\na,1,0,21,-71,60,980,1010,\n", "not_ascending"),
        ("duplicate times", "a,0,0,20,-70,60,980,1010,\na,1,1e-9,21,-71,60,980,1010,\n", "not_ascending"),
        (
            "duplicated ids",
            "a,0,0,20,-70,60,980,1010,\nb,0,0,20,-70,60,980,1010,\na,0,0,20,-70,60,980,1010,\n",
            "duplicate_track",
        ),
    ];
    for (what, rows, code) in rows {
        let tracks = storms(cases, rows);
        cases.of(KIND, good).fields(what, [("/tracks", tracks, "", code)]);
    }
    let columns = cases.keep(b"track,node\n");
    let still = storms(cases, "a,0,0,25,-80,,980,1010,\na,1,6,25,-81,,980,1010,\n");
    let mut of = cases.of(KIND, good);
    of.fields("wrong columns", [("/tracks", columns, "", "missing_column")]);
    of.accepted("vmax missing but pressure present", "/tracks", still.clone());
    for wind in ["H80", "ER11"] {
        let spec = with(&with(good, "/tracks", still.clone()), "/wind", json!(wind));
        of.spec("vmax missing", with(&spec, "/strict", json!(true)), "/tracks", "missing_wind");
    }
    let worldwide = with(good, "/exposure", cases.keep(b"lat,lon,value\n25.7,-80.2,1\n15,179,1\n-15,170,1\n"));
    for (what, rows) in [
        ("one-node track (no wind)", "a,0,0,15.2,179,90,950,1010,\n"),
        (
            "time gaps/unequal steps",
            "a,0,0,25,-79,90,950,1010,\na,1,2.5,25,-80,90,950,1010,\na,2,30,26,-81,90,950,1010,\n",
        ),
        ("antimeridian", "a,0,0,15,179,90,950,1010,\na,1,6,15.5,-179,90,950,1010,\n"),
        ("southern hemisphere sign", "a,0,0,-15,170,90,950,1010,\na,1,6,-16,169,90,950,1010,\n"),
        ("pcen > penv", "a,0,0,25,-79,90,1012,1010,\na,1,6,25,-80,90,1012,1010,\n"),
        ("lon 0..360 against +-180", "a,0,0,25,281,90,950,1010,\na,1,6,25,280,90,950,1010,\n"),
        ("pcen missing (-999)", "a,0,0,25,-79,90,-999,1010,\na,1,6,25,-80,90,950,1010,\n"),
        ("penv missing (-999)", "a,0,0,25,-79,90,950,-999,\na,1,6,25,-80,90,950,,\n"),
        ("trailing fields omitted", "a,0,0,25,-79,90,950\na,1,6,25,-80,90,950\n"),
    ] {
        let tracks = storms(cases, rows);
        cases.of(KIND, &worldwide).accepted(what, "/tracks", tracks);
    }
}

fn best_tracks(cases: &mut Cases, good: &Value) {
    const STORM: &str = "AL041992,             ANDREW,      1,\n";
    const NODE: &str = "19920824, 0900, L, HU, 25.5N,  80.3W, 145,  922,";
    for (format, text, code) in [
        ("hurdat2", String::from("nothing\n"), "bad_header"),
        ("hurdat2", format!("{NODE}\n"), "bad_header"),
        ("hurdat2", String::from(STORM), "row_count_mismatch"),
        ("hurdat2", format!("{STORM}{}\n", NODE.replace("0824", "0832")), "bad_time"),
        ("hurdat2", format!("{STORM}{}\n", NODE.replace("25.5N", "25.5")), "bad_number"),
        ("hurdat2", format!("{STORM}{}\n", NODE.replace("922", "-999").replace("145", "-99")), "missing_pressure"),
        ("hurdat2", format!("{STORM}19920824, 0900\n"), "bad_line"),
        ("hurdat2", format!("{STORM}{NODE}\n{STORM}{NODE}\n"), "duplicate_track"),
        ("ibtracs", String::from("sid,lat,lon\n"), "missing_column"),
        ("ibtracs", String::from("sid,iso_time,lat,lon\n"), "missing_column"),
        ("ibtracs", String::from("sid,iso_time,lat,lon,pcen,penv\na,1992,1,2,980,1010\n"), "bad_time"),
        ("ibtracs", String::from("sid,iso_time,lat,lon,pcen,penv\na,1992-08-24,1,2,,1010\n"), "missing_pressure"),
        ("ibtracs", String::from("sid,iso_time,lat,lon,pcen,penv\na,1992-08-24,1,2,980,1010,7\n"), "bad_line"),
        ("auto", String::from("sid,iso_time,lat,lon,usa_wind\n,,degrees_north,,beaufort\n"), "unknown_unit"),
        ("auto", String::from("0,8,0,0,9,25,280,950,50,30,3,0,100\n"), "out_of_range"),
        ("auto", String::from("year,month,tc_number,time_step,basin,lon,lat,pressure,wind,rmw\n"), "missing_column"),
        ("storm", [2, 1, 0].map(|step| format!("0,8,0,{step},1,25,280,950,50,30\n")).concat(), "not_ascending"),
        ("storm", String::from("0,8,0,0,1,25,280\n"), "bad_line"),
    ] {
        let tracks = cases.keep(text.as_bytes());
        let spec = with(&with(good, "/tracks", tracks), "/tracks_format", json!(format));
        cases.of(KIND, good).spec("malformed best tracks", spec, "/tracks", code);
    }
}

fn exposures(cases: &mut Cases, good: &Value) {
    for (what, text, code) in [
        ("no exposure", "", "no_points"),
        ("no exposure", "lat,lon,value\n", "no_points"),
        ("wrong columns", "lat,lon\n1,2\n", "missing_column"),
        ("malformed rows", "lat,lon,value\n1,2,3,4\n", "bad_line"),
        ("wrong columns", "lat,lon,value,Value\n1,2,3,4\n", "duplicate_column"),
        ("a value missing", "lat,lon,value\n1,2\n", "missing_value"),
        ("malformed rows", "lat,lon,value\n1,2,x\n", "bad_number"),
        ("negative values", "lat,lon,value\n1,2,-5\n", "out_of_range"),
        ("NaN", "lat,lon,value\n1,2,nan\n", "missing_value"),
        ("NaN", "lat,lon,value\n1,2,1e999\n", "not_finite"),
        ("NaN", "lat,lon,value\nNaN,2,5\n", "missing_value"),
        ("numbers out of range", "lat,lon,value\n90.5,2,5\n", "out_of_range"),
        ("numbers out of range", "lat,lon,value\n1,400,5\n", "out_of_range"),
        ("numbers out of range", "lat,lon,value\n1,2,1e300\n", "out_of_range"),
        ("unknown perils", "lat,lon,value,LocDed6All,LocPeril\n1,2,5,1,WCT\n", "unknown_peril"),
        ("unknown perils", "lat,lon,value,LocPerilsCovered\n1,2,5,QEQ;wind\n", "unknown_peril"),
        ("no exposure", "lat,lon,value,LocPerilsCovered\n1,2,5,QEQ\n", "other_peril"),
        ("invalid terms", "lat,lon,value,deductible\n1,2,5,-1\n", "out_of_range"),
        ("invalid terms", "lat,lon,value,deductible\n1,2,5,2%\n", "bad_number"),
        ("invalid terms", "Latitude,Longitude,BuildingTIV,LocDed6All,LocDedType6All\n1,2,5,2,2\n", "out_of_range"),
        ("invalid terms", "Latitude,Longitude,BuildingTIV,LocDed6All,LocDedType6All\n1,2,5,0.1,3\n", "out_of_range"),
        ("two currencies", "lat,lon,value,currency\n25,-80,5,USD\n25,-80,5,JPY\n", "mixed_currencies"),
        ("unsupported terms", "lat,lon,value,LocDed6All,LocDedCode6All\n25,-80,5,1,1\n", "ignored_terms"),
        ("no exposure within reach", "lat,lon,value\n0,0,12\n", "misplaced_exposure"),
    ] {
        let exposure = cases.keep(text.as_bytes());
        cases.of(KIND, good).fields(what, [("/exposure", exposure, "", code)]);
    }
    for (what, text) in [
        ("exposure at the pole", "lat,lon,value\n90,0,5\n-90,180,7\n25,-80,1\n"),
        ("some exposure out of reach", "lat,lon,value\n0,0,12\n25,-80,1\n"),
    ] {
        let exposure = cases.keep(text.as_bytes());
        cases.of(KIND, good).accepted(what, "/exposure", exposure);
    }
}
