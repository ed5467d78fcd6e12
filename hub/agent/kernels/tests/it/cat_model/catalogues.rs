//! Layouts of storm catalogues, the mapping of their columns, and their IDs in the event loss table.

use super::{EXPOSURE, Job, aal, near, warning};
use forge_adapters::cat_model::CatModel;
use forge_contract::adapter::Adapter;
use serde_json::{Value, json};

const NATIVE: [&str; 2] = ["track,node,dt_h,lat,lon,vmax_ms,pcen_mb,rmax_km", "a,{step},3,25.5,{lon},50,940,30"];
const IRIS: [&str; 2] =
    ["#tcid basin year tc month timestep lon lat vmax pmin rmw r18", "71 NA 7 1 9  {step} {lon} 25.5 50 940 30 250"];
const STORM: &str = "7,9,{date},1,{step},1,25.5,{lon},940,44,30,3,0,50";

/// Writes a storm that crosses Florida in 3-hourly steps.
fn table([header, row]: [&str; 2]) -> String {
    (0..4).fold(format!("{header}\n"), |text, step| {
        let row = row.replace("{step}", &step.to_string()).replace("{lon}", &(281 - step).to_string());
        text + &row.replace("{date}", &format!("2001-09-01 0{}:00:00", 3 * step)) + "\n"
    })
}

fn job(tracks: &str, columns: Value) -> Job {
    Job::new(tracks, EXPOSURE, json!({"wind": "H80", "years": 1, "tracks_columns": columns}))
}

fn ids(job: &Job, document: &Value) -> Vec<String> {
    job.elt(document).lines().skip(1).filter_map(|line| line.splitn(10, ',').last()).map(String::from).collect()
}

#[test]
fn every_layout_gives_the_same_loss_and_its_own_storm_id() {
    let expected = aal(&job(&table(NATIVE), json!({})).run());
    assert!(expected > 0.0);
    let names = "year,month,date,tc_number,time_step,basin,lat,lon,pressure,wind,rmw,category,landfall,distance";
    for (layout, columns, id) in [
        (IRIS, json!({}), "71"),
        (IRIS, json!({"track": "tc"}), "1"),
        (["", STORM], json!({}), "NA_7_1"),
        ([names, STORM], json!({}), "NA_7_1"),
        (["", &format!("{{step}},{STORM}")], json!({}), "NA_7_1"),
        (["", &STORM.replace("{date}", "2001090100").replace(',', " ")], json!({}), "NA_7_1"),
        ([&NATIVE[0].replace("node", "n"), NATIVE[1]], json!({"node": "n"}), "a"),
        (["time,lat,lon,vmax_ms,pcen,rmax_km", "{date},25.5,{lon},50,940,30"], json!({}), ""),
        // The spec's column mapping overrides the standard column names. Here it takes the track from `Name` instead of
        // `sid`, and swaps `lat` and `lon`.
        (
            [
                "sid,Name,date,k,lon,lat,vmax,V (10),P,R",
                r#"{step},"é, ""b"" c",2001-09-01,{step},25.5,{lon},9,44,94,30"#,
            ],
            json!({"track": "name", "step_3h": "k", "lat": "lon", "lon": "lat", "vmax_10min_ms": "V (10)",
                "pcen_kpa": "P", "rmax_km": "R"}),
            r#""é, ""b"" c""#,
        ),
    ] {
        let job = job(&table(layout), columns);
        let document = job.run();
        near(aal(&document), expected, layout[1]);
        assert_eq!(ids(&job, &document), [id]);
    }
}

#[test]
fn ids_follow_their_tracks_across_shards_and_pieces() {
    let rows: String = (0..4200).map(|id| format!("s{id},0,0,25,-80,950\n")).collect();
    let job =
        Job::new(&format!("track,node,dt_h,lat,lon,pcen_mb\n{rows}"), EXPOSURE, json!({"members": 1, "years": 1}));
    let document = job.bench(&[None]).job(Some(8301), false).expect("the job succeeds");
    let found = ids(&job, &serde_json::from_slice(&document).expect("JSON"));
    assert_eq!(found, (0..8400).map(|cell| format!("s{}", cell / 2)).collect::<Vec<_>>());
}

#[test]
fn errors_name_the_cause() {
    let unnamed = table(["cyclone,time,lat,lon,pcen", "a,{date},25.5,{lon},940"]);
    for (tracks, columns, cause) in [
        (table(["", IRIS[1].replace(" 9 ", " Sep ").as_str()]), json!({}), "no header"),
        (table(["", "a,{date},25.5,{lon},940"]), json!({}), "no header"),
        (table(["", IRIS[1]]), json!({}), "assuming the STORM layout"),
        (table(["sid time lat lon pcen", "a {date} 25.5 {lon} 940"]), json!({}), "6 fields delimited by spaces"),
        (table(IRIS).repeat(2), json!({}), "its own ID"),
        (unnamed.clone() + &unnamed.replace("a,2001", "b,2005"), json!({}), "missing column `track`"),
        (table(NATIVE), json!({"lat": "Breite"}), "missing column `Breite`"),
        (table(NATIVE), json!({"Breite": "lat"}), "unknown key `Breite`"),
        (table(NATIVE), json!({"vmax_ms": "a", "vmax_kn": "b"}), "the same quantity"),
    ] {
        let job = job(&tracks, columns);
        let checked = CatModel.check_spec(&job.spec, None);
        let faults = checked.and_then(|checked| CatModel.check_inputs(&checked.spec, &job.blobs)).expect_err(cause);
        assert!(faults[0].detail.contains(cause), "{cause}: {faults:?}");
    }
}

#[test]
fn guesses_need_a_waiver() {
    let unnamed = table(["cyclone,time,lat,lon,pcen", "a,{date},25.5,{lon},940"]);
    let joined = unnamed.clone() + &unnamed.replace("a,2001-09", "b,2001-10");
    let steps = table(["sid,time_step,lat,lon,pcen", "a,{step},25.5,{lon},940"]);
    for (tracks, doubt, text) in [
        (joined, "ambiguous_track", "for lack of an ID column"),
        (steps, "unknown_unit", "`time_step` was read as hours"),
    ] {
        let document = job(&tracks, json!({})).run_waiving(doubt);
        assert!(warning(&document, text).is_some(), "{text}: {document}");
    }
}

#[test]
fn long_id_causes_a_warning() {
    let document = job(&table([NATIVE[0], &NATIVE[1].replace('a', &"台".repeat(22))]), json!({})).run();
    assert!(warning(&document, "1 storm ID left out").is_some(), "{document}");
}

#[test]
fn only_columns_that_the_published_formats_lack_are_reported() {
    let storm = "year,month,date,tc_number,time_step,basin,lat,lon,pressure,wind,rmw,category,landfall,distance";
    let ibtracs = ["SID,NAME,ISO_TIME,LAT,LON,USA_PRES,USA_R34_NE,DIST2LAND", "a,ANDREW,{date},25.5,{lon},940,90,7"];
    for (layout @ [header, row], added_name, added_value, expected) in [
        (NATIVE, ",poci", ",1002", "`poci`"),
        (ibtracs, ",poci", ",1002", "`poci`"),
        (IRIS, " poci", " 1002", "`poci`"),
        ([storm, STORM], ",poci", ",1002", "`poci`"),
        (["", STORM], "", ",0.1", "all after the first 14"),
    ] {
        let published = job(&table(layout), json!({})).run();
        assert!(warning(&published, "ignored track").is_none(), "{header}: {published}");
        let header = format!("{header}{added_name}");
        let row = format!("{row}{added_value}");
        let extended = job(&table([header.as_str(), row.as_str()]), json!({})).run();
        let expected = format!("ignored track columns: {expected}");
        assert!(warning(&extended, &expected).is_some(), "{header}: {extended}");
    }
}

#[test]
fn storm_id_is_whole_or_absent() {
    for (id, shown) in
        [("x".repeat(64), "x".repeat(64)), ("x".repeat(65), String::new()), ("a\nb".into(), String::new())]
    {
        let tracks = format!("track,node,dt_h,lat,lon,pcen_mb\n\"{id}\",0,0,25,-80,950\n");
        let job = Job::new(&tracks, "lat,lon,value\n25,-80,1\n", json!({"years": 1}));
        let elt = job.elt(&job.run());
        assert!(elt.ends_with(&format!(",{shown}\n")), "{elt}");
    }
}
