//! Time steps, the conventions of track files, and the length of the record.

use super::{Job, TRACKS, aal, float, near, warning};
use forge_conformance::TestJob;
use forge_kernels::cat_model as kernel;
use forge_kernels::host::Host;
use forge_kernels::math::Simd;
use serde_json::{Value, json};

const KIMBERLEY: &str = "lat,lon,value\n-15.7,126.3,1000000\n-15.3,126.3,3000000\n";

/// A cyclone off Western Australia that moves 160 km every six hours, with these further columns.
fn cyclone(columns: &str, fields: &str) -> String {
    let row = |i: u32| {
        let lat = -15.2 - 0.2 * f64::from(i);
        let lon = 128.5 - 1.5 * f64::from(i);
        format!("X,2020-01-01 {:02}:00:00,{lat:.1},{lon},{fields}\n", 6 * i)
    };
    format!("SID,ISO_TIME,LAT,LON,{columns}\n{}", (0..4).map(row).collect::<String>())
}

fn run(tracks: &str, spec: Value) -> Value {
    Job::new(tracks, KIMBERLEY, spec).run()
}

fn close(found: f64, expected: f64, tolerance: f64) -> bool {
    expected > 0.0 && (found - expected).abs() <= tolerance * expected
}

#[test]
fn automatic_steps_match_the_python_oracle_with_and_without_simd() {
    let oracle = include_str!("../../../../../../tests/oracles/data/cat_model_grid.json");
    let point = |i: u32| format!("{},{},{}\n", 25.0 + f64::from(i / 16) / 16.0, f64::from(i % 16) / 16.0 - 81.0, 1 + i);
    let grid = format!("lat,lon,value\n{}", (0..250).map(point).collect::<String>());
    let andrew = &TRACKS[..TRACKS.find("south").expect("the second track")];
    for case in serde_json::from_str::<Vec<Value>>(oracle).expect("the oracle writes JSON") {
        let job = Job::new(andrew, &grid, case["spec"].clone());
        let document = job.run();
        for (row, expected) in job.rows(&document).iter().zip(case["rows"].as_array().expect("rows")) {
            near(row.loss, float(&expected[2]), "loss");
            near(row.max_wind, float(&expected[3]), "maximum wind");
            assert_eq!(expected[4], row.points_hit);
        }
        let run = &|payload: &[u8], host: &mut dyn Host| kernel::run_with(Simd::BASELINE, payload, host);
        let baseline = TestJob { run, ..job.bench(&[None]) }.job(None, false).expect("the job succeeds");
        assert_eq!(serde_json::from_slice::<Value>(&baseline).ok(), Some(document));
    }
}

#[test]
fn eyewall_of_a_fast_storm_does_not_jump_over_a_location() {
    // 80 km/h along the equator, where there is no Coriolis term. Without it, ER11 has the maximum wind at the radius of
    // maximum wind, and the translation, capped at 30 knots, adds to it on the right of the track.
    let track =
        "track,node,dt_h,lat,lon,vmax_ms,pcen_mb,rmax_km\na,0,0,0,0,60,940,11.112\na,1,6,0,-4.32,60,940,11.112\n";
    let job = |dt_h: Value| {
        Job::new(track, "lat,lon,value\n0.1,-1.85,1\n", json!({"wind": "ER11", "years": 1, "dt_h": dt_h}))
    };
    let [automatic, hourly] = [Value::Null, json!(1)].map(job).map(|job| {
        let document = job.run();
        (job.rows(&document)[0].max_wind, warning(&document, "omit `dt_h`").is_some())
    });
    let peak = 60.0 + 30.0 * 1852.0 / 3600.0;
    assert!(close(automatic.0, peak, 0.005) && !automatic.1, "{automatic:?}");
    assert!(hourly.0 < 0.6 * peak && hourly.1, "{hourly:?}");
}

#[test]
fn six_hourly_track_is_interpolated_by_default() {
    let track = cyclone("USA_WIND,WMO_PRES", "125,930");
    let [automatic, minutely, given] =
        [Value::Null, json!(0.02), json!(0)].map(|dt_h| run(&track, json!({"dt_h": dt_h})));
    assert!(close(aal(&automatic), aal(&minutely), 0.01), "{} and {}", aal(&automatic), aal(&minutely));
    assert!(aal(&given) < 0.5 * aal(&minutely) && warning(&given, "omit `dt_h`").is_some(), "{given}");
}

#[test]
fn units_and_averaging_periods_are_obeyed() {
    let spec = || json!({"wind": "ER11"});
    let expected = aal(&run(&cyclone("USA_WIND,USA_PRES,USA_RMW", "125,930,20"), spec()));
    let with_units = cyclone("USA_WIND,USA_PRES,USA_RMW", "231.5,93000,37.04");
    for track in [
        cyclone("USA_WIND,USA_PRES,USA_RMW,WMO_WIND,WMO_AGENCY", "125,930,20,110,bom"),
        cyclone("WMO_WIND,WMO_PRES,USA_RMW,WMO_AGENCY", "110,930,20,bom"),
        cyclone("WMO_WIND,WMO_PRES,USA_RMW,WMO_AGENCY", "125,930,20,jtwc_sh"),
        cyclone("WMO_WIND,WMO_PRES,USA_RMW", "110,930,20"),
        cyclone("BOM_WIND,BOM_PRES,BOM_RMW", "110,930,20"),
        cyclone("TOKYO_WIND,TOKYO_PRES,rmax_nm", "98.3,930,20"),
        cyclone("Wind (km/h),Pressure [Pa],RMW (km)", "231.5,93000,37.04"),
        cyclone("vmax_10min_ms,pcen_kpa,rmax_m", "56.58888889,93,37040"),
        with_units.replacen('\n', "\n,,degrees_north,degrees_east,km/h,Pa,km\n", 1),
    ] {
        let document = run(&track, spec());
        assert!(close(aal(&document), expected, 1e-7), "{} and {expected} for {track}", aal(&document));
        assert_eq!(warning(&document, "name the"), None, "{track}");
    }
}

#[test]
fn doubtful_tracks_need_a_waiver() {
    let native = "track,node,dt_h,lat,lon,pcen_mb,rmax\na,0,0,-15,127,930,20\na,1,6,-15,126,930,20\n";
    let jump = cyclone("vmax_kn,pressure", "125,930").replace(",124,", ",-124,");
    for (track, doubt, text) in [
        (cyclone("wind,pressure", "125,930"), "unknown_unit", "assumed to have a 1-minute wind in knots"),
        (cyclone("vmax_kn,pressure,rmw", "125,930,37"), "unknown_unit", "assumed to have a radius in nautical miles"),
        (cyclone("vmax_kn,pressure", "60,930"), "unknown_unit", "0.56 times those typical"),
        (cyclone("vmax_kn,pressure,rate", "125,930,0.01"), "ignored_quantity", "ignored track columns: `rate`"),
        (cyclone("peak_wind,pressure", "125,930"), "ignored_quantity", "ignored track columns: `peak_wind`"),
        (native.into(), "ignored_quantity", "ignored track columns: `rmax`"),
        (jump, "too_fast", "1 track segment faster than 200 km/h"),
    ] {
        let document = Job::new(&track, KIMBERLEY, json!({"wind": "H80", "years": 1})).run_waiving(doubt);
        assert!(warning(&document, text).is_some(), "{text}: {document}");
    }
}

#[test]
fn what_cannot_change_a_loss_is_skipped_with_a_warning() {
    let spur = cyclone("vmax_kn,track_type", "125,main") + "Y,2020-01-01,-15,126,99,spur\n";
    assert!(warning(&run(&spur, json!({})), "1 row of spur tracks").is_some());
    let rated = run(&cyclone("vmax_kn,rate", "125,0.01"), json!({"rates": [0.01]}));
    assert!(warning(&rated, "ignored track columns: `rate`").is_some(), "{rated}");
}

#[test]
fn exposure_that_no_storm_approaches_is_reported() {
    let exposure = format!("{KIMBERLEY}15.3,126.3,4000000\n");
    let document = Job::new(&cyclone("usa_pres", "930"), &exposure, json!({})).run_waiving("misplaced_exposure");
    assert!(warning(&document, "of 1 location with 50").is_some_and(|text| text.contains("line 4")), "{document}");
}

#[test]
fn storm_catalogue_has_its_own_units_and_years() {
    let storm = |year: u32, basin: u32| -> String {
        let row =
            |step: u32| format!("{year}.0,1.0,0.0,{step}.0,{basin}.0,-15.5,{}.0,930.0,44.0,37.04,3,0,9\n", 128 - step);
        (0..4).map(row).collect()
    };
    let native = (0..4).map(|node| format!("a,{node},3,-15.5,{},50,930,1005,20\n", 128 - node)).collect::<String>();
    let native = format!("track,node,dt_h,lat,lon,vmax_ms,pcen_mb,penv_mb,rmax_nm\n{native}");
    let loss = aal(&run(&native, json!({"wind": "H80", "years": 1})));
    let file = storm(0, 3) + &storm(999, 3);
    let header = "Year,Month,TC_number,Time_step,Basin_ID,Latitude,Longitude,Min_pres,MaxWindSpd,RMW,Cat,Land,Dist\n";
    let of_years = |years: &[u32]| years.iter().map(|year| storm(*year, 3)).collect::<String>();
    let indexed: String = file.lines().enumerate().map(|(index, row)| format!("{index},{row}\n")).collect();
    let numbers = "0,1,2,3,4,5,6,7,8,9,10,11,12\n";
    for (text, storms, years) in [
        // The same file as pandas may write it: with an index column, a header of names or column numbers, or both.
        (format!(",{header}{indexed}"), 2.0, 1000.0),
        (format!(",{numbers}{indexed}"), 2.0, 1000.0),
        (format!("{numbers}{file}"), 2.0, 1000.0),
        (indexed, 2.0, 1000.0),
        // A STORM file covers 1,000 years, so the record's length depends on how many files were joined. The next four
        // cases are one file out of order, two sorted together, two shuffled, and a selection from three.
        (of_years(&[999, 500, 0, 700]), 4.0, 1000.0),
        (of_years(&[0, 0, 999, 999]), 4.0, 2000.0),
        (of_years(&[999, 500, 0, 999, 0, 500]), 6.0, 2000.0),
        (of_years(&[0, 999, 0, 500, 7, 500]), 6.0, 3000.0),
        (file.clone(), 2.0, 1000.0),
        (format!("{header}{file}{header}{file}"), 4.0, 2000.0),
        (format!("{file}{}{}", storm(0, 5), storm(999, 5)), 4.0, 1000.0),
    ] {
        let document = run(&text, json!({"wind": "H80"}));
        assert_eq!((float(&document["cells"]), float(&document["years"])), (storms, years));
        assert!(close(aal(&document), loss * storms / years, 1e-9), "{document}");
    }
}

#[test]
fn length_of_the_record_is_inferred_and_cross_checked() {
    let one = cyclone("usa_pres", "930");
    let two = one.clone() + &one.replace("X,2020", "Y,1991");
    let inferred = run(&two, json!({}));
    let given = run(&two, json!({"years": 30, "return_periods": [30, 31]}));
    assert_eq!((&inferred["years"], &inferred["aal"]), (&json!(30.0), &given["aal"]));
    assert!(warning(&inferred, "the tracks span 30 years").is_some() && warning(&given, "span").is_none());
    assert!(warning(&given, "too short for return periods of 31 years").is_some(), "{given}");
    assert!(warning(&run(&two, json!({"years": 3})), "`years` is 3, but").is_some());
}

#[test]
fn perturbed_storms_are_said_not_to_weaken_over_land() {
    let tracks = "track,node,dt_h,lat,lon,pcen_mb\na,0,0,25,-79,930\na,1,6,25.5,-80.5,930\n";
    for (members, lat, is_warned) in [(9, 25.5, true), (0, 25.5, false), (9, 29.5, false)] {
        // It is a caveat of the model, so `strict` accepts it.
        let spec = json!({"members": members, "years": 10, "strict": true});
        let document = Job::new(tracks, &format!("lat,lon,value\n{lat},-80.5,1\n"), spec).run();
        assert_eq!(super::warning(&document, "over land").is_some(), is_warned, "{document}");
    }
}

#[test]
fn errors_from_a_few_perturbed_storms_are_called_unreliable() {
    let tracks = "track,node,dt_h,lat,lon,pcen_mb\na,0,0,25,-79,930\na,1,6,25.5,-80.5,930\n";
    for (members, is_warned) in [(0, false), (4, true), (199, false)] {
        let document =
            Job::new(tracks, "lat,lon,value\n25.5,-80.5,1\n", json!({"members": members, "years": 10})).run();
        assert_eq!(super::warning(&document, "far too small").is_some(), is_warned, "{document}");
    }
}
