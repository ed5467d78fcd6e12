//! Every bad input gives one error with a pointer, a code and a suggestion; and the errors of `monte_carlo` in detail.

mod bad_input;

use bad_input::Cases;
use forge_adapters::Registry;
use forge_projections::adapter::{Adapters, JobProgress, PlanHints, SpecFault};
use serde_json::{Value, json};

fn good(model: &str) -> Value {
    let mut params = json!({"spot": 100, "strike": 100, "rate": 0.05, "dividend_yield": 0.0, "volatility": 0.2,
        "maturity": 1.0, "option": "call"});
    let more = match model {
        "asian" => json!({"steps": 12, "averaging": "arithmetic"}),
        "barrier" => json!({"steps": 12, "barrier": 120, "direction": "up", "knock": "out"}),
        _ => json!({}),
    };
    for (key, value) in more.as_object().expect("fields") {
        params[key] = value.clone();
    }
    json!({"model": model, "params": params, "samples": 1000000, "seed": 42})
}

fn check(spec: &Value, shard_cells: Option<u64>) -> Result<String, Vec<SpecFault>> {
    let adapter = Registry.newest("monte_carlo").expect("the family is built in");
    adapter.check_spec(spec, shard_cells).map(|c| String::from_utf8(c.spec).expect("canonical JSON is text"))
}

/// Sets a field (null removes it), expects exactly this pointer and code, and gives the fix.
fn fault(model: &str, at: &str, value: Value, code: &str) -> String {
    let mut spec = good(model);
    let (parent, name) = at.rsplit_once('/').expect("a pointer");
    let parent = spec.pointer_mut(parent).and_then(Value::as_object_mut).expect("the parent is an object");
    if value == json!("REMOVE") {
        parent.remove(name);
    } else {
        parent.insert(name.into(), value);
    }
    let faults = check(&spec, None).expect_err("the spec is bad");
    let found: Vec<(&str, &str)> = faults.iter().map(|f| (&*f.pointer, f.code)).collect();
    assert!(found.iter().any(|(p, c)| p.starts_with(&format!("/spec{at}")) && *c == code), "{at}: {faults:?}");
    assert!(faults.iter().all(|f| !f.detail.is_empty()));
    faults[0].fix.clone().unwrap_or_default()
}

/// Errors of the spec, or else of its inputs.
fn faults(cases: &Cases, kind: &str, spec: &Value, shard_cells: Option<u64>) -> Vec<SpecFault> {
    let adapter = Registry.newest(kind).expect("the family is built in");
    let checked = adapter.check_spec(spec, shard_cells);
    checked.and_then(|checked| adapter.check_inputs(&checked.spec, &cases.blobs)).err().unwrap_or_default()
}

#[test]
fn every_bad_input_gives_one_error_with_a_suggestion() {
    let cases = Cases::all();
    let mut wrong = Vec::new();
    for case in &cases.refused {
        let found = faults(&cases, case.kind, &case.spec, case.shard_cells);
        let said = |f: &SpecFault| !f.detail.is_empty() && f.fix.as_ref().is_some_and(|fix| !fix.is_empty());
        let one = matches!(&found[..], [f] if f.pointer == case.pointer && f.code == case.code && said(f));
        if !one {
            wrong.push(format!("{}, {}: {} {} is due, found {found:?}", case.kind, case.what, case.pointer, case.code));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(cases.refused.len() > 300, "{}", cases.refused.len());
}

#[test]
fn unusual_inputs_are_accepted() {
    let cases = Cases::all();
    for case in &cases.taken {
        assert_eq!(faults(&cases, case.kind, &case.spec, None), [], "{}", case.what);
        let adapter = Registry.newest(case.kind).expect("the family is built in");
        let spec = adapter.check_spec(&case.spec, None).expect("no fault").spec;
        let hints = PlanHints { shard_cells: None, slots: 1 };
        let plan = adapter.plan(&JobProgress::new(&spec), hints, &cases.blobs);
        assert!(plan.is_ok_and(|plan| plan.shard_count > 0), "{}", case.what);
    }
}

#[test]
fn defaults_are_filled_in_and_the_order_is_fixed() {
    let canonical = check(&good("european"), None);
    let expected = r#"{"model":"european","params":{"spot":100.0,"strike":100.0,"rate":0.05,"dividend_yield":0.0,"volatility":0.2,"maturity":1.0,"option":"call"},"samples":1000000,"seed":42,"stream":0,"antithetic":false,"outputs":["mean","stderr"],"hist":null,"quantiles":[],"exact_tail":false}"#;
    assert_eq!(canonical, Ok(expected.into()));
    let pi = check(&json!({"model": "pi", "samples": 1, "seed": "18446744073709551615"}), None);
    assert!(pi.expect("no fault").contains(r#""params":{},"samples":1,"seed":18446744073709551615"#));
    for model in ["asian", "barrier"] {
        assert!(check(&good(model), Some(4096)).is_ok());
    }
}

/// Replays read the specs of old logs again, and must get the same bytes.
#[test]
fn minus_zero_is_kept_where_older_logs_have_it() {
    let mut option = good("european");
    option["params"]["volatility"] = json!(-0.0);
    assert!(check(&option, None).expect("no fault").contains(r#""volatility":-0.0"#));
    let cases = Cases::all();
    let storms = cases.taken.iter().find(|case| case.kind == "cat_model").expect("there are storms");
    let mut spec = storms.spec.clone();
    spec["wind_threshold"] = json!(-0.0);
    let adapter = Registry.newest("cat_model").expect("the family is built in");
    let canonical = String::from_utf8(adapter.check_spec(&spec, None).expect("no fault").spec).expect("JSON is text");
    assert!(canonical.contains(r#""wind_threshold":0.0"#), "{canonical}");
}

#[test]
fn a_seed_may_be_a_decimal_string() {
    let mut text = good("european");
    text["seed"] = json!("42");
    assert_eq!(check(&text, None), check(&good("european"), None));
}

#[test]
fn misspelled_words_get_a_suggestion() {
    assert_eq!(fault("european", "/params/option", json!("cal"), "unknown-value"), "did you mean `call`?");
    assert_eq!(fault("asian", "/params/averaging", json!("geometrical"), "unknown-value"), "did you mean `geometric`?");
    assert_eq!(fault("european", "/outputs", json!(["men"]), "unknown-value"), "did you mean `mean`?");
    assert_eq!(fault("european", "/sample", json!(5), "unknown-field"), "did you mean `samples`?");
    assert_eq!(fault("european", "/params/volatlity", json!(5), "unknown-field"), "did you mean `volatility`?");
    assert_eq!(fault("european", "/model", json!("europaen"), "unknown-model"), "did you mean `european`?");
}

#[test]
fn specs_up_to_the_size_limit_are_accepted() {
    let mut spec = good("european");
    spec["outputs"] = json!(["mean", "hist"]);
    spec["hist"] = json!({"edges": (0..600).collect::<Vec<_>>()});
    assert!(check(&spec, None).is_ok());
    // The tail does not fit into the result of one shard, but into those of many.
    let mut spec = good("european");
    spec["outputs"] = json!(["quantiles"]);
    spec["quantiles"] = json!([0.51]);
    spec["exact_tail"] = json!(true);
    assert!(check(&spec, None).is_ok());
    let mut spec = good("european");
    spec["samples"] = json!(1u64 << 40);
    assert!(check(&spec, Some(256)).is_ok() && check(&spec, None).is_ok());
}

#[test]
fn missing_fields_are_named_with_an_example() {
    for at in ["/model", "/params", "/samples", "/seed", "/params/strike", "/params/option"] {
        let fix = fault("european", at, json!("REMOVE"), "missing-field");
        assert!(fix.starts_with("add \""), "{fix}");
    }
}

#[test]
fn outputs_need_their_parameters() {
    let mut spec = good("european");
    spec["outputs"] = json!(["hist", "quantiles"]);
    let faults = check(&spec, None).expect_err("neither edges nor quantiles are given");
    let found: Vec<(&str, &str)> = faults.iter().map(|f| (&*f.pointer, f.code)).collect();
    assert_eq!(found, [("/spec/hist", "missing-field"), ("/spec/quantiles", "missing-field")]);
}

#[test]
fn all_faults_are_found_at_once() {
    let spec = json!({"model": "european", "params": {"spot": -1}, "samples": 0, "sede": 1, "outputs": ["x"]});
    let faults = check(&spec, None).expect_err("much is wrong");
    assert!(faults.len() >= 9, "{faults:?}");
}
