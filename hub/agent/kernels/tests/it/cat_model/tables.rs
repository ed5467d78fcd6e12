//! CSV dialects written by other tools produce the same result, and gaps are filled with a warning.

use super::{EXPOSURE, Job, TRACKS, base_spec, float, near};
use forge_adapters::npy::{Dtype, Header};
use forge_event::FailureCode;
use serde_json::{Value, json};

fn job(format: &str, tracks: &[u8], exposure: &[u8]) -> Job {
    let mut job = Job::new("", "", base_spec());
    job.spec["dt_h"] = Value::Null;
    job.spec["tracks_format"] = json!(format);
    job.spec["tracks"] = json!(job.blobs.keep(tracks).to_string());
    job.spec["exposure"] = json!(job.blobs.keep(exposure).to_string());
    job
}

/// Runs a job and splits the warnings from the rest of the result.
fn document_and_warnings(job: &Job) -> (Value, Vec<String>) {
    let mut document = job.run();
    let warnings = document["warnings"].take();
    (document, serde_json::from_value(warnings).expect("a list of strings"))
}

/// Like [`document_and_warnings`], but ignores the storm IDs.
fn without_ids(job: &Job) -> (Value, Vec<String>) {
    let (mut document, warnings) = document_and_warnings(job);
    document["elt"] = json!(format!("{:?}", job.rows(&document)));
    (document, warnings)
}

/// Rewrites each row of a CSV table.
fn rewritten(table: &str, row: impl Fn(Vec<&str>) -> String) -> String {
    table.lines().map(|line| row(line.split(',').collect())).collect()
}

#[test]
fn separators_and_line_endings_do_not_change_a_result() {
    let expected = without_ids(&job("csv", TRACKS.as_bytes(), EXPOSURE.as_bytes())).0;
    let quoted = |fields: Vec<&str>| format!("\"{}\",\"a \"\"b\"\", c\nd\"\r\n", fields.join("\",\""));
    let german = |fields: Vec<&str>| format!(" {} ;;\n", fields.join(" ; ").replace('.', ","));
    let reversed = |mut fields: Vec<&str>| {
        fields.reverse();
        format!("München\t{}\t\r", fields.join("\t").to_uppercase())
    };
    type Rewrite<'a> = &'a dyn Fn(&str) -> Vec<u8>;
    let forms: [(&str, Rewrite<'_>); 6] = [
        ("quotes and an extra column", &|table| rewritten(table, quoted).into_bytes()),
        ("semicolons and decimal commas", &|table| rewritten(table, german).into_bytes()),
        ("tabs, reordered columns, CR line endings", &|table| rewritten(table, reversed).into_bytes()),
        ("Latin-1", &|table| rewritten(table, reversed).chars().map(|c| c as u8).collect()),
        ("a byte order mark, comments and blank lines", &|table| {
            format!("\u{feff}# exported\r\n\r\n{}\r\n,,\r\n# end", table.replace('\n', "\r\n")).into_bytes()
        }),
        ("UTF-16", &|table| format!("\u{feff}{table}").encode_utf16().flat_map(u16::to_le_bytes).collect()),
    ];
    for (what, form) in forms {
        assert_eq!(without_ids(&job("auto", &form(TRACKS), &form(EXPOSURE))).0, expected, "{what}");
    }
}

#[test]
fn tables_written_by_python_are_parsed_exactly() {
    let oracle = include_str!("../../../../../../tests/oracles/data/tables.json");
    let cases: Vec<Value> = serde_json::from_str(oracle).expect("the oracle writes JSON");
    for case in cases {
        let text = case["text"].as_str().expect("a string");
        let document = job("csv", TRACKS.as_bytes(), text.as_bytes()).run();
        assert_eq!(document["total_value"]["value"], case["total"], "{text}");
    }
}

/// Katrina's landfall: hour, position, wind, pressure.
const KATRINA: [(u32, f64, f64, u32, u32); 4] =
    [(6, 28.8, -89.5, 110, 913), (9, 29.3, -89.5, 110, 918), (12, 29.6, -89.5, 110, 923), (15, 30.2, -89.5, 95, 935)];
const GULF: &[u8] = b"lat,lon,value\n30.0,-90.0,1000000\n30.4,-89.1,500000\n";

/// Builds a NOAA-style file, formatting each node with `row`.
fn noaa(header: &str, row: impl Fn(&str, f64, f64, u32, u32) -> String) -> String {
    let rows = KATRINA.iter().map(|(hour, lat, lon, wind, pressure)| {
        row(&format!("2005-08-29 {hour:02}:00:00"), *lat, *lon, *wind, *pressure)
    });
    format!("{header}\n{}", rows.collect::<String>())
}

#[test]
fn ibtracs_exports_from_common_tools_are_accepted() {
    const HEADER: &str = "SID,SEASON,BASIN,NAME,ISO_TIME,LAT,LON,WMO_WIND,WMO_PRES,TRACK_TYPE";
    const UNITS: &str = " ,Year, , , ,degrees_north,degrees_east,kts,mb, ";
    let main = |basin: &'static str| {
        move |time: &str, lat: f64, lon: f64, wind: u32, pres: u32| {
            format!("2005236N23285,2005,{basin},KATRINA,{time},{lat},{lon},{wind},{pres},main\n")
        }
    };
    let original = noaa(&format!("{HEADER}\n{UNITS}"), main("NA"));
    let expected = without_ids(&job("ibtracs", original.as_bytes(), GULF));
    assert!(expected.0["aal"]["value"].as_f64() > Some(0.0));
    let mut backwards: Vec<String> = noaa(HEADER, main("NA")).lines().map(String::from).collect();
    backwards[1..].reverse();
    for (what, text) in [
        ("without units", noaa(HEADER, main("NA"))),
        ("basin dropped by pandas", noaa(HEADER, main(""))),
        (
            "no basin column",
            noaa("sid,time,lat,lon,usa_wind,usa_pres", |time, lat, lon, wind, pres| {
                format!("2005236N23285,{time},{lat},{lon},{wind}.0,{pres}.0\n")
            }),
        ),
        (
            "longitudes from 0 to 360, and an index",
            noaa(&format!(",{HEADER}"), |time, lat, lon, wind, pres| {
                format!("7,{}", main("NA")(time, lat, lon + 360.0, wind, pres))
            }),
        ),
        (
            "xarray",
            noaa("storm,date_time,sid,basin,time,lat,lon,wmo_wind,wmo_pres", |time, lat, lon, wind, pres| {
                format!(
                    "0,1,b'2005236N23285',b'NA',{time}.000040448,{lat},{lon},{wind}.0,{pres}.0\n0,9,b'2005236N23285',b'',,,,,\n"
                )
            }),
        ),
        (
            "CLIMADA",
            noaa(
                "time,lat,lon,time_step,radius_max_wind,max_sustained_wind,central_pressure,environmental_pressure",
                |time, lat, lon, wind, pres| format!("{time},{lat},{lon},3.0,0.0,{wind}.0,{pres}.0,1010.0\n"),
            ),
        ),
        ("reverse chronological order", backwards.join("\n")),
    ] {
        assert_eq!(without_ids(&job("ibtracs", text.as_bytes(), GULF)), expected, "{what}");
    }
}

#[test]
fn interleaved_storms_are_separated() {
    let rows = |lon: f64, id: &'static str| {
        noaa("", move |time, lat, _, wind, pres| format!("{id},{time},{lat},{lon},{wind},{pres}\n"))
    };
    let a = rows(-89.6, "a");
    let b = rows(-60.0, "b");
    let mixed: String = a.lines().zip(b.lines()).skip(1).map(|(a, b)| format!("{a}\n{b}\n")).collect();
    let of = |rows: &str| job("auto", format!("sid,iso_time,lat,lon,usa_wind,usa_pres{rows}").as_bytes(), GULF).run();
    assert_eq!(of(&format!("\n{mixed}")), of(&format!("{a}{}", b.trim_start())));
}

#[test]
fn six_hourly_pressures_are_interpolated() {
    const HEADER: &str = "SID,ISO_TIME,LAT,LON,WMO_WIND,WMO_PRES";
    let of = |gaps: bool| {
        let text = noaa(HEADER, |time, lat, lon, wind, pres| {
            let pres = if gaps && time.contains(" 09:") { String::from(" ") } else { pres.to_string() };
            format!("2005236N23285,{time},{lat},{lon},{wind},{pres}\n")
        });
        job("ibtracs", text.as_bytes(), GULF)
    };
    let whole = document_and_warnings(&of(false));
    let gaps = document_and_warnings(&of(true));
    // The missing pressure is interpolated as 918, halfway between 913 and 923.
    assert_eq!(gaps.0, whole.0);
    assert!(
        gaps.1[0].starts_with("1 missing central pressure interpolated") && gaps.1[0].contains("line 3"),
        "{:?}",
        gaps.1
    );
    let mut strict = of(true);
    strict.spec["strict"] = json!(true);
    let found = strict.refusals();
    assert_eq!(
        (found[0].pointer.as_str(), found[0].code, found.len()),
        ("/spec/tracks", FailureCode::MissingPressure, 1)
    );
}

const ANDREW: &str = "AL041992,             ANDREW,      3,\n\
    19920824, 0600,  , HU, 25.4N,  79.3W, 125,  937, -999, -999,\n\
    19920824, 0905, L, HU, 25.5N,  80.3W, 145,  922, -999, -999,\n\
    19920824, 1200,  , HU, 25.6N,  81.2W, 115,  951, -999, -999,\n";

#[test]
fn missing_pressures_are_estimated_from_winds() {
    let old = "AL011851,            UNNAMED,      2,\n\
        18510825, 0000,  , HU, 25.4N,  79.3W,  80, -999,\n18510825, 0600, L, HU, 25.6N,  80.3W,  80, -999,\n";
    let (document, warnings) = document_and_warnings(&job("hurdat2", old.as_bytes(), EXPOSURE.as_bytes()));
    // 1010 - (80/6.7)^(1/0.644), computed with Python.
    let given = old.replace("-999", "962.9690418576399");
    let given = document_and_warnings(&job("hurdat2", given.as_bytes(), EXPOSURE.as_bytes())).0;
    assert!(float(&given["aal"]["value"]) > 0.0);
    near(float(&document["aal"]["value"]), float(&given["aal"]["value"]), "aal");
    assert!(warnings[0].starts_with("2 missing central pressures estimated from wind speed"), "{warnings:?}");
}

#[test]
fn invalid_rows_are_skipped_only_with_a_waiver() {
    let whole = document_and_warnings(&job("hurdat2", ANDREW.as_bytes(), EXPOSURE.as_bytes()));
    let odd = ANDREW.replace("     3,", "     5,")
        + "19920824, 1500,  , HU, 25.6 ,  82.2W, 115,  950, -999, -999,\n19920824, 1200,  , HU, 25.6N,  81.2W, 115,  951,\n";
    let mut odd = job("hurdat2", odd.as_bytes(), EXPOSURE.as_bytes());
    odd.run_waiving("malformed_rows");
    let (document, warnings) = document_and_warnings(&odd);
    assert_eq!(document, whole.0);
    assert!(warnings[0].starts_with("1 malformed row skipped"), "{warnings:?}");
    assert!(warnings[0].contains("line 5: `lat` must end with N or S"), "{warnings:?}");
    assert!(warnings[1].starts_with("1 track point skipped because of a duplicate time"), "{warnings:?}");
}

#[test]
fn unusable_storm_keeps_its_track_index() {
    let nothing = "AL011851,            UNNAMED,      2,\n\
        18510825, 0000,  , HU, 25.4N,  79.3W, -99, -999,\n18510825, 0600, L, HU, 25.6N,  80.3W, -99, -999,\n";
    let both = job("hurdat2", format!("{nothing}{ANDREW}").as_bytes(), EXPOSURE.as_bytes());
    let (document, warnings) = document_and_warnings(&both);
    let rows = both.rows(&document);
    assert!(rows.len() == 8 && rows[..4].iter().all(|row| row.loss == 0.0) && rows[4].loss > 0.0);
    assert!(warnings[0].starts_with("1 storm assigned zero loss"), "{warnings:?}");
    let alone = job("hurdat2", nothing.as_bytes(), EXPOSURE.as_bytes()).refusals();
    assert_eq!((alone[0].code, alone.len()), (FailureCode::MissingPressure, 1));
}

#[test]
fn points_without_a_value_are_skipped_only_with_a_waiver() {
    let gaps = format!("{EXPOSURE}26,-80,\n27,,5\n28,-80,NaN\n");
    let mut gaps = job("csv", TRACKS.as_bytes(), gaps.as_bytes());
    gaps.run_waiving("missing_value");
    let (document, warnings) = document_and_warnings(&gaps);
    assert_eq!(document, document_and_warnings(&job("csv", TRACKS.as_bytes(), EXPOSURE.as_bytes())).0);
    let line = EXPOSURE.lines().count() + 1;
    assert!(warnings[0].starts_with("3 exposure points skipped"), "{warnings:?}");
    assert!(warnings[0].contains(&format!("line {line}")), "{warnings:?}");
}

#[test]
fn rates_can_be_a_npy_blob() {
    let tracks = TRACKS.lines().skip(1).filter(|line| line.split(',').nth(1) == Some("0")).count();
    let rates: Vec<f64> = (0..tracks).map(|i| 0.01 + i as f64 / 64.0).collect();
    let mut job = job("csv", TRACKS.as_bytes(), EXPOSURE.as_bytes());
    job.spec["years"] = Value::Null;
    job.spec["rates"] = json!(rates);
    job.spec["years_simulated"] = json!(20);
    let expected = job.run();
    let mut file = Header::c_order(Dtype::F64, &[tracks as u64]).encode();
    file.extend(rates.iter().flat_map(|rate| rate.to_le_bytes()));
    job.spec["rates"] = json!(job.blobs.keep(&file).to_string());
    assert_eq!(job.run(), expected);
    job.spec["rates"] = json!(job.blobs.keep(b"0.1\n0.2\n").to_string());
    assert_eq!((job.refusals()[0].pointer.as_str(), job.refusals()[0].code), ("/spec/rates", FailureCode::NotNpy));
}
