//! Policy terms and exposure columns, compared with losses worked out by hand.

use super::{Job, aal, float, near, warning};
use serde_json::{Value, json};

const ANDREW: &str = "AL041992, ANDREW, 2,\n\
    19920824, 0600,  , HU, 25.4N,  79.3W, 125,  937,\n19920824, 1200,  , HU, 25.6N,  81.2W, 115,  951,\n";

/// Runs a storm that occurs once a year and destroys a quarter of every location, all of which are in Miami.
fn run(columns: &str, rows: &[&str]) -> Value {
    job(columns, rows).run()
}

fn job(columns: &str, rows: &[&str]) -> Job {
    let rows: String = rows.iter().map(|row| format!("25.77,-80.19,{row}\n")).collect();
    let spec = json!({"years": 1, "return_periods": [], "wind_threshold": 0,
        "vulnerability": {"kind": "table", "v": [0], "mdr": [0.25]}});
    Job::new(ANDREW, &format!("Latitude,Longitude,{columns}\n{rows}"), spec)
}

#[test]
fn each_location_pays_its_loss_above_the_deductible_up_to_the_cover() {
    // The storm destroys a quarter of each value, so the four locations lose 100, 250, 5 and 100 before their
    // deductible and cover apply. The last location has neither.
    let document = run("value,deductible,cover", &["400,30,500", "1000,30,200", "20,30,500", "400,,"]);
    assert_eq!((aal(&document), aal(&document["ground_up"])), (70.0 + 200.0 + 0.0 + 100.0, 455.0));
    assert_eq!(document["warnings"], json!([]));
    assert_eq!(run("value", &["400"])["ground_up"], Value::Null);
    assert_eq!((aal(&run("value,limit", &["400,0"])), aal(&run("value,cover", &["400,0"]))), (100.0, 0.0));
    let absorbed = run("value,deductible", &["400,100"]);
    assert!(warning(&absorbed, "because of the policy terms").is_some(), "{absorbed}");
}

#[test]
fn oed_terms_apply_by_coverage_then_to_property_damage_then_to_the_site() {
    // Before policy terms, the losses are 1000 (building), 100 (other structures), 400 (contents) and 200 (business
    // interruption), or 1700 in all. Each case has the terms' columns, their values and the expected insured loss.
    for (columns, terms, gross) in [
        ("LocDed1Building,LocDed3Contents", "300,500", 700.0 + 100.0 + 0.0 + 200.0),
        ("LocDed1Building,LocDedType1Building", "0.05,2", 1700.0 - 200.0),
        ("LocDed3Contents,LocDedType3Contents", "0.25,1", 1700.0 - 100.0),
        ("LocLimit4BI,LocLimit1Building", "150,0", 1650.0),
        ("LocLimit5PD,LocDed4BI", "1200,50", 1200.0 + 150.0),
        ("LocDed5PD,LocDedType5PD", "0.125,2", 1700.0 - 750.0),
        ("LocLimit6All,LocLimitType6All", "0.125,2", 850.0),
        ("LocLimit2Other,LocDed5PD,LocDed6All,LocLimit6All", "60,460,300,5000", 1460.0 - 460.0 + 200.0 - 300.0),
        ("LocDed6All,LocLimit6All,LocParticipation", "100,1000,0.5", 500.0),
        ("LocDed6All,LocPeril", "100,QEQ", 1700.0),
        ("LocMinDed6All", "900", 800.0),
        ("LocDed6All,LocDedType6All,LocMinDed6All,LocMaxDed6All", "0.125,2,100,900", 1700.0 - 850.0),
        ("LocDed1Building,LocDedType1Building,LocMinDed1Building", "0.05,2,300", 1700.0 - 300.0),
        ("LocDed5PD,LocDedType5PD,LocMaxDed5PD,LocDed6All", "0.125,2,500,100", 1700.0 - 500.0 - 100.0),
        // A franchise takes the whole loss up to its amount, and nothing from a larger one.
        ("LocDed1Building,LocDedCode1Building", "1000,2", 700.0),
        ("LocDed1Building,LocDedCode1Building", "999,2", 1700.0),
        ("LocDed6All,LocDedCode6All,LocLimit6All", "1600,2,1650", 1650.0),
        // A code without an amount has no effect.
        ("LocDedCode6All,LocLimitCode6All", "1,1", 1700.0),
    ] {
        let columns = format!("BuildingTIV,OtherTIV,ContentsTIV,BITIV,{columns}");
        let document = run(&columns, &[&format!("4000,400,1600,800,{terms}")]);
        assert_eq!((aal(&document), float(&document["total_value"]["value"])), (gross, 6800.0), "{columns}");
        assert_eq!(document["warnings"], json!([]), "{columns}");
    }
}

#[test]
fn oed_location_counts_once_and_only_if_it_is_covered_for_wind() {
    let columns = "AccNumber,LocNumber,BuildingTIV,LocPerilsCovered,LocPeril,LocDed6All,LocMinDed6All";
    let rows = [
        ["A,1,400,AA1,QEQ,90,5", "A,1,400,AA1,WW1,10,0", "A,1,300,AA1,ORF,20,0"].as_slice(),
        &["B,1,400,QQ1,QQ1,50,0", "B,1,400,wtc; WSS,,,"],
        &["B,2,400,QQ1,,,", "B,2,400,OO1,,,"],
        &["B,3,400,AA1,QEQ,50,0", "B,3,400,AA1,WSS,50,0"],
    ];
    let mut strict = job(columns, &rows.concat());
    strict.spec["strict"] = json!(true);
    let document = strict.run();
    assert_eq!((aal(&document), aal(&document["ground_up"])), (90.0 + 100.0 + 100.0, 300.0));
    let text = "1 location skipped because `LocPerilsCovered`";
    assert!(warning(&document, text).is_some() && document["warnings"][1].is_null(), "{document}");
    let twice = job(columns, &["A,1,400,AA1,WW1,10,0", "A,1,400,AA1,WTC,20,0"]).run_waiving("duplicate_location");
    assert!(aal(&twice) == 90.0 && warning(&twice, "1 exposure row skipped for repeating").is_some(), "{twice}");
}

#[test]
fn columns_that_could_change_the_losses_need_a_waiver() {
    for (columns, row, doubt, text) in [
        ("LocDed1Building,LocMinDed6All", "9,50", "ignored_terms", "(`LocMinDed6All`)"),
        ("LocDed6All,LocDedType6All,LocMaxDed6All", "0.1,1,50", "ignored_terms", "(`LocMaxDed6All`)"),
        ("LocMinDed6All,LocMaxDed6All", "60,50", "ignored_terms", "a minimum deductible above the maximum"),
        ("LocDed6All,LocDedCode6All", "50,1", "ignored_terms", "(`LocDedCode6All`)"),
        ("LocLimit6All,LocLimitCode6All", "50,1", "ignored_terms", "(`LocLimitCode6All`)"),
        ("LocLimit6All,LocLimitType6All", "0.5,1", "ignored_terms", "1 location with a limit in percent of the loss"),
        ("LocDed6All,NumberOfBuildings,IsAggregate", "50,3,1", "ignored_terms", "do not reflect: `IsAggregate`"),
        ("BITIV,BIWaitingPeriod", "100,3", "ignored_terms", "do not reflect: `BIWaitingPeriod`"),
        ("attachment", "5", "ignored_terms", "do not reflect: `attachment`"),
        ("WindDed", "5", "ignored_terms", "do not reflect: `WindDed`"),
        ("Contents Value", "5", "ignored_quantity", "do not reflect: `Contents Value`"),
        ("deductible", "0.02", "ambiguous_terms", "1 location with a deductible below 1"),
        ("limit", "0.8", "ambiguous_terms", "1 location with a limit below 1"),
    ] {
        let document = job(&format!("BuildingTIV,{columns}"), &[&format!("4000,{row}")]).run_waiving(doubt);
        assert!(warning(&document, text).is_some(), "{text}: {document}");
    }
}

#[test]
fn currencies_are_never_added() {
    let mixed = job("TIV,LocCurrency", &["400,USD", "400,JPY"]).run_waiving("mixed_currencies");
    assert!(warning(&mixed, "1 location in another currency than `USD`").is_some(), "{mixed}");
    let columns = "TIV,LocCurrency,LocPerilsCovered";
    assert_eq!(aal(&run(columns, &["0,EUR,WTC", "400,JPY,QEQ", "400,USD,WTC", "400,usd,WTC"])), 200.0);
}

#[test]
fn descriptive_columns_and_terms_without_effect_are_not_refused() {
    let descriptive = "OccupancyCode YearUpgraded RoofCover RoofCoverAttachment RoofDeckAttachment \
        RoofAttachedStructures WallAttachedStructure climate_zone land_cover impf_TC TIV";
    for column in descriptive.split(' ').chain(["IsAggregate", "BIWaitingPeriod"]) {
        let document = run(&format!("BuildingTIV,{column}"), &["400,1"]);
        assert_eq!(aal(&document), 100.0, "{column}");
    }
    let document = run("BuildingTIV,OccupancyCode,LocName", &["400,1050,a"]);
    assert_eq!(document["warnings"], json!(["ignored exposure columns: `OccupancyCode`"]));
    // The second location has no insured value, and the first has no contents.
    assert_eq!(aal(&run("BuildingTIV,LocDed3Contents,LocDedCode3Contents", &["400,50,1", ",,"])), 100.0);
}

#[test]
fn both_perspectives_share_their_events_and_years() {
    let spec = json!({"years": 4, "members": 1, "years_simulated": 200, "return_periods": [5, 20]});
    let job = Job::new(ANDREW, "lat,lon,value,share\n25.77,-80.19,1000,0.5\n", spec);
    let document: Value = serde_json::from_slice(&job.bench(&[None, Some(70)]).check()).expect("a document is JSON");
    for curve in ["oep", "aep", "tvar"] {
        let [gross, ground_up] = [&document, &document["ground_up"]].map(|of| float(&of[curve][1]["loss"]["value"]));
        assert!(gross > 0.0 && ground_up == 2.0 * gross, "{curve}: {gross} and {ground_up}");
    }
    let digest = document["elt"]["digest"].as_str().and_then(|text| text.parse().ok()).expect("a digest");
    let csv = String::from_utf8(job.blobs.get(&digest).expect("the table is stored")).expect("CSV is UTF-8");
    let rows = csv.lines().skip(1).map(|line| line.split(',').map(|field| field.parse().unwrap_or(0.0)).collect());
    let rows: Vec<Vec<f64>> = rows.collect();
    near(rows.iter().map(|row| row[7] * row[2]).sum(), aal(&document), "the sum of rate × loss");
    near(rows.iter().map(|row| row[7] * row[8]).sum(), aal(&document["ground_up"]), "that of rate × ground_up_loss");
}
