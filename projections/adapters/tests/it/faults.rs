//! Every invalid input yields exactly one fault with a pointer, a code and a fix. Also covers `monte_carlo` faults in
//! detail.

use crate::bad_input::Cases;
use forge_adapters::Registry;
use forge_contract::adapter::{Adapters, JobProgress, PlanHints, SpecFault};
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
    let adapter = Registry.newest("monte_carlo").expect("built-in kind");
    adapter.check_spec(spec, shard_cells).map(|c| String::from_utf8(c.spec).expect("UTF-8"))
}

/// Sets a field (or removes it, for `"REMOVE"`), asserts a fault with this pointer and code, and returns the first fix.
fn fault(model: &str, at: &str, value: Value, code: &str) -> String {
    let mut spec = good(model);
    let (parent, name) = at.rsplit_once('/').expect("a pointer");
    let parent = spec.pointer_mut(parent).and_then(Value::as_object_mut).expect("the parent is an object");
    if value == json!("REMOVE") {
        parent.remove(name);
    } else {
        parent.insert(name.into(), value);
    }
    let faults = check(&spec, None).expect_err("invalid spec");
    let found: Vec<(&str, &str)> = faults.iter().map(|f| (&*f.pointer, f.code.name())).collect();
    assert!(found.iter().any(|(p, c)| p.starts_with(&format!("/spec{at}")) && *c == code), "{at}: {faults:?}");
    assert!(faults.iter().all(|f| !f.detail.is_empty()));
    faults[0].fix.clone().unwrap_or_default()
}

/// Returns the faults of the spec or, if it is valid, of its inputs.
fn faults(cases: &Cases, kind: &str, spec: &Value, shard_cells: Option<u64>) -> Vec<SpecFault> {
    let adapter = Registry.newest(kind).expect("built-in kind");
    let checked = adapter.check_spec(spec, shard_cells);
    checked.and_then(|checked| adapter.check_inputs(&checked.spec, &cases.blobs)).err().unwrap_or_default()
}

#[test]
fn every_invalid_input_yields_one_error_with_a_suggestion() {
    let cases = Cases::all();
    let mut wrong = Vec::new();
    for case in &cases.rejected {
        let found = faults(&cases, case.kind, &case.spec, case.shard_cells);
        let message = |f: &SpecFault| !f.detail.is_empty() && f.fix.as_ref().is_some_and(|fix| !fix.is_empty());
        let one = matches!(&found[..], [f] if f.pointer == case.pointer && f.code.name() == case.code && message(f));
        if !one {
            wrong.push(format!(
                "{}, {}: expected {} {}, found {found:?}",
                case.kind, case.what, case.pointer, case.code
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(cases.rejected.len() > 300, "{}", cases.rejected.len());
}

#[test]
fn unusual_inputs_are_accepted() {
    let cases = Cases::all();
    for case in &cases.accepted {
        assert_eq!(faults(&cases, case.kind, &case.spec, None), [], "{}", case.what);
        let adapter = Registry.newest(case.kind).expect("built-in kind");
        let spec = adapter.check_spec(&case.spec, None).expect("valid spec").spec;
        let hints = PlanHints { shard_cells: None, cpus: 1, ..PlanHints::default() };
        let plan = adapter.plan(&JobProgress::new(&spec), hints, &cases.blobs);
        assert!(plan.is_ok_and(|plan| plan.shard_count > 0), "{}", case.what);
    }
}

#[test]
fn defaults_are_filled_in_and_the_order_is_fixed() {
    let canonical = check(&good("european"), None);
    let expected = r#"{"model":"european","params":{"spot":100.0,"strike":100.0,"rate":0.05,"dividend_yield":0.0,"volatility":0.2,"maturity":1.0,"option":"call"},"samples":1000000,"seed":42,"stream":0,"antithetic":false,"outputs":["mean","stderr"],"hist":null,"quantiles":[],"exact_tail":false,"strict":false}"#;
    assert_eq!(canonical, Ok(expected.into()));
    let pi = check(&json!({"model": "pi", "samples": 1, "seed": "18446744073709551615"}), None);
    assert!(pi.expect("valid spec").contains(r#""params":{},"samples":1,"seed":18446744073709551615"#));
    for model in ["asian", "barrier"] {
        assert!(check(&good(model), Some(4096)).is_ok());
    }
}

#[test]
fn defaults_depend_on_the_model() {
    let filled = |spec: Value| serde_json::from_str::<Value>(&check(&spec, None).expect("valid spec")).expect("JSON");
    let pi = filled(json!({"model": "pi"}));
    assert_eq!([&pi["samples"], &pi["seed"]], [1_000_000, 0]);
    let bootstrap = filled(json!({"model": "bootstrap", "params": {"column": format!("blake3:{}", "7".repeat(64))}}));
    assert_eq!((&bootstrap["samples"], &bootstrap["quantiles"]), (&json!(10_000), &json!([0.025, 0.975])));
    let mut barrier = good("european");
    barrier["model"] = json!("barrier");
    barrier["params"]["barrier"] = json!(90);
    barrier["params"]["knock"] = json!("out");
    let barrier = filled(barrier);
    assert_eq!([&barrier["params"]["direction"], &barrier["params"]["monitoring"]], ["down", "continuous"]);
    let heston = filled(json!({"model": "heston", "params": {"spot": 100, "strike": 100, "rate": 0, "maturity": 10,
        "option": "call", "v0": 0.25, "kappa": 0.5, "theta": 0.25, "xi": 1, "rho": -0.9}}));
    assert_eq!(heston["params"]["steps"], 160);
    for spec in [pi, bootstrap, barrier, heston] {
        assert_eq!(filled(spec.clone()), spec, "a filled spec is valid and complete");
    }
}

#[test]
fn seed_may_be_a_decimal_string() {
    let mut text = good("european");
    text["seed"] = json!("42");
    assert_eq!(check(&text, None), check(&good("european"), None));
}

#[test]
fn misspelled_words_get_a_suggestion() {
    assert_eq!(fault("european", "/params/option", json!("cal"), "unknown_value"), "did you mean `call`?");
    assert_eq!(fault("asian", "/params/averaging", json!("geometrical"), "unknown_value"), "did you mean `geometric`?");
    assert_eq!(fault("european", "/outputs", json!(["men"]), "unknown_value"), "did you mean `mean`?");
    assert_eq!(fault("european", "/sample", json!(5), "unknown_field"), "did you mean `samples`?");
    assert_eq!(fault("european", "/params/volatlity", json!(5), "unknown_field"), "did you mean `volatility`?");
    assert_eq!(fault("european", "/model", json!("europaen"), "unknown_model"), "did you mean `european`?");
}

#[test]
fn specs_up_to_the_size_limit_are_accepted() {
    let mut spec = good("european");
    spec["outputs"] = json!(["mean", "hist"]);
    spec["hist"] = json!({"edges": (0..600).collect::<Vec<_>>()});
    assert!(check(&spec, None).is_ok());
    // The tail is too large for a single shard's result, but fits when split across shards.
    let mut spec = good("european");
    spec["outputs"] = json!(["quantiles"]);
    spec["quantiles"] = json!([0.51]);
    spec["exact_tail"] = json!(true);
    assert!(check(&spec, None).is_ok());
    let mut spec = good("european");
    spec["samples"] = json!(1u64 << 40);
    assert!(check(&spec, Some(257)).is_ok() && check(&spec, None).is_ok());
}

#[test]
fn missing_fields_are_named_with_an_example() {
    for at in ["/model", "/params", "/params/strike", "/params/option"] {
        let fix = fault("european", at, json!("REMOVE"), "missing_field");
        assert!(fix.starts_with("add \""), "{fix}");
    }
}

#[test]
fn outputs_need_their_parameters() {
    let mut spec = good("european");
    spec["outputs"] = json!(["hist", "quantiles"]);
    let faults = check(&spec, None).expect_err("edges and quantiles are missing");
    let found: Vec<(&str, &str)> = faults.iter().map(|f| (&*f.pointer, f.code.name())).collect();
    assert_eq!(found, [("/spec/hist", "missing_field"), ("/spec/quantiles", "missing_field")]);
}

#[test]
fn all_faults_are_found_at_once() {
    let spec = json!({"model": "european", "params": {"spot": -1}, "samples": 0, "sede": 1, "outputs": ["x"]});
    let faults = check(&spec, None).expect_err("invalid spec");
    assert!(faults.len() >= 8, "{faults:?}");
}
