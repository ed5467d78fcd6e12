//! The descriptions in `src/*/fields.rs` match what the adapters accept: names, defaults and limits.

use forge_adapters::{Registry, descriptions};
use forge_contract::adapter::{Adapters, CheckedSpec, SpecFault};
use forge_spec::fields::{Field, Kind, Presence, Type};
use serde_json::{Map, Value, json};

/// Codes of faults in a value itself, as opposed to its relation to other fields.
const VALUE_FAULTS: [&str; 7] =
    ["out_of_range", "wrong_type", "unknown_value", "unknown_model", "unknown_field", "too_large_inline", "bad_digest"];

/// Checks specs of one kind.
struct Checker {
    kind: &'static str,
}

impl Checker {
    fn check(&self, spec: &Value) -> Result<CheckedSpec, Vec<SpecFault>> {
        Registry.newest(self.kind).expect("every description names a kind").check_spec(spec, None)
    }

    fn faults(&self, spec: &Value) -> Vec<SpecFault> {
        self.check(spec).err().unwrap_or_default()
    }

    /// Returns `example` with one field replaced, or removed if `value` is `None`.
    fn with(&self, example: &Value, object: &str, name: &str, value: Option<Value>) -> Value {
        let mut spec = example.clone();
        let map = spec.pointer_mut(object).and_then(Value::as_object_mut);
        let map = map.unwrap_or_else(|| panic!("{}: the example has no object at {object:?}", self.kind));
        match value {
            Some(value) => drop(map.insert(name.into(), value)),
            None => drop(map.remove(name)),
        }
        spec
    }

    /// Returns the faults caused by setting one field to `value`.
    fn blamed(&self, example: &Value, object: &str, name: &str, value: Value) -> Vec<SpecFault> {
        let at = format!("/spec{object}/{name}");
        let is_blamed = |fault: &SpecFault| {
            let pointer = &fault.pointer;
            let here = *pointer == at || pointer.strip_prefix(&at).is_some_and(|rest| rest.starts_with('/'));
            here && VALUE_FAULTS.contains(&fault.code.name())
        };
        let faults = self.faults(&self.with(example, object, name, Some(value)));
        faults.into_iter().filter(is_blamed).collect()
    }

    fn object(&self, example: &Value, object: &str, fields: &[Field]) {
        self.names(example, object, fields);
        for field in fields {
            self.presence(example, object, field);
            self.limits(example, object, field);
            self.nested(example, object, field.name, &field.value);
        }
    }

    /// Checks the objects nested in a field.
    fn nested(&self, example: &Value, object: &str, name: &str, value: &Type) {
        let at = format!("{object}/{name}");
        match value {
            Type::Object(fields) if example.pointer(&at).is_some() => self.object(example, &at, fields),
            Type::Object(fields) => {
                self.object(&self.with(example, object, name, Some(sample(value))), &at, fields);
            }
            Type::List(items, _) => {
                let item = format!("{at}/0");
                let example = self.with(example, object, name, Some(json!([sample(items)])));
                match &**items {
                    Type::Object(fields) => self.object(&example, &item, fields),
                    Type::Choice(fields) => self.names(&example, &item, fields),
                    _ => {}
                }
            }
            Type::AnyOf(types) => {
                for object_type in types.iter().filter(|value| matches!(value, Type::Object(_))) {
                    let example = self.with(example, object, name, Some(sample(object_type)));
                    self.nested(&example, object, name, object_type);
                }
            }
            _ => {}
        }
    }

    /// Checks that the fault for an unknown field lists exactly the described ones.
    fn names(&self, example: &Value, object: &str, fields: &[Field]) {
        let faults = self.faults(&self.with(example, object, "qqqqqqqqqqqq", Some(json!(1))));
        let unknown = faults.iter().find(|fault| fault.code.name() == "unknown_field");
        let unknown = unknown.unwrap_or_else(|| panic!("{}{object} accepts unknown fields: {faults:?}", self.kind));
        let listed = unknown.detail.split_once("expected one of ");
        let mut known: Vec<&str> = listed.map_or(vec![], |(_, list)| list.split(", ").collect());
        let mut described: Vec<&str> = fields.iter().map(|field| field.name).collect();
        known.sort_unstable();
        described.sort_unstable();
        assert_eq!(described, known, "{}{object}: described and accepted fields differ", self.kind);
    }

    fn presence(&self, example: &Value, object: &str, field: &Field) {
        let without = self.with(example, object, field.name, None);
        let at = format!("/spec{object}/{}", field.name);
        let faults = self.faults(&without);
        let is_missing = faults.iter().any(|fault| fault.code.name() == "missing_field" && fault.pointer == at);
        let context =
            format!("{}{object}/{}: {:?}, faults without it: {faults:?}", self.kind, field.name, field.presence);
        match &field.presence {
            Presence::Required => assert!(is_missing, "required field can be omitted: {context}"),
            // Whether an optional field is needed depends on other fields.
            Presence::Optional => {}
            Presence::Default(default) => {
                assert!(!is_missing, "field with a default is required: {context}");
                let explicit = self.with(example, object, field.name, Some(default.clone()));
                let specs = (self.check(&without), self.check(&explicit));
                let text = |spec: &Result<CheckedSpec, _>| {
                    spec.as_ref().ok().map(|s| String::from_utf8_lossy(&s.spec).into_owned())
                };
                assert!(specs.0.is_ok() || !faults.is_empty(), "{context}");
                assert_eq!(text(&specs.0), text(&specs.1), "actual default differs: {context}");
            }
        }
    }

    fn limits(&self, example: &Value, object: &str, field: &Field) {
        let name = format!("{}{object}/{}", self.kind, field.name);
        let accepts = |value: Value| {
            let faults = self.blamed(example, object, field.name, value.clone());
            assert!(faults.is_empty(), "{name} does not accept {value}: {faults:?}");
        };
        let rejects = |value: Value| {
            let faults = self.blamed(example, object, field.name, value.clone());
            assert!(!faults.is_empty(), "{name} accepts {value}");
        };
        match &field.value {
            Type::Integer(range) => {
                accepts(json!(range.start()));
                accepts(json!(range.end()));
                rejects(json!(range.end() + 1));
                rejects(range.start().checked_sub(1).map_or(json!(-1), |below| json!(below)));
                rejects(json!("x"));
            }
            Type::Seed => {
                accepts(json!(u64::MAX));
                accepts(json!(u64::MAX.to_string()));
                rejects(json!(-1));
            }
            Type::Number { min, max, above } => {
                if min.is_finite() {
                    let at_limit = if *above { &rejects as &dyn Fn(Value) } else { &accepts };
                    at_limit(json!(min));
                    rejects(json!(min - 0.001));
                }
                if max.is_finite() {
                    accepts(json!(max));
                    rejects(json!(max * 1.001));
                }
                rejects(json!("x"));
            }
            Type::Enum(words) => {
                words.iter().for_each(|word| accepts(json!(word)));
                rejects(json!("qqqqqqqqqqqq"));
            }
            Type::List(items, count) => {
                let item = sample(items);
                accepts(vec![item.clone(); *count.start()].into());
                // A wrong length may be reported on another list that must have the same length.
                let too_many = count.end().checked_add(1);
                for length in count.start().checked_sub(1).into_iter().chain(too_many) {
                    let spec = self.with(example, object, field.name, Some(vec![item.clone(); length].into()));
                    assert!(self.check(&spec).is_err(), "{name} accepts {length} items");
                }
                rejects(json!(17));
            }
            Type::AnyOf(_) | Type::Variants => {}
            _ => rejects(json!(17)),
        }
    }
}

/// Returns a valid value of a type.
fn sample(value: &Type) -> Value {
    match value {
        Type::Integer(range) => json!(range.start()),
        Type::Seed => json!(0),
        Type::Number { min, above, .. } if min.is_finite() => json!(if *above { min + 1.0 } else { *min }),
        Type::Number { .. } => json!(0.5),
        Type::Boolean => json!(false),
        Type::String => json!("x"),
        Type::Enum(words) => json!(words[0]),
        Type::Blob | Type::File => json!(format!("blake3:{}", "7".repeat(64))),
        Type::List(items, count) => vec![sample(items); (*count.start()).max(1)].into(),
        Type::Object(fields) => {
            let required = fields.iter().filter(|field| matches!(field.presence, Presence::Required));
            required.map(|field| (field.name.to_string(), sample(&field.value))).collect::<Map<_, _>>().into()
        }
        Type::Formatted(format) => json!(format.example),
        Type::Choice(_) | Type::Variants | Type::Map(_) => json!({}),
        Type::AnyOf(types) => types.first().map_or(Value::Null, sample),
    }
}

fn check_kind(kind: &Kind) {
    let checker = Checker { kind: kind.name };
    assert_eq!(checker.faults(&kind.example), [], "{}: the example has faults", kind.name);
    checker.object(&kind.example, "", &kind.fields);
    for variant in &kind.variants {
        assert_eq!(checker.faults(&variant.example), [], "{} {}: the example has faults", kind.name, variant.value);
        assert_eq!(variant.example.pointer(variant.selector), Some(&json!(variant.value)));
        let mut example = variant.example.clone();
        if example.pointer(variant.object).is_none() {
            let (parent, name) = variant.object.rsplit_once('/').expect("a pointer has a slash");
            example = checker.with(&example, parent, name, Some(json!({})));
        }
        checker.object(&example, variant.object, &variant.fields);
    }
}

#[test]
fn every_kind_is_described() {
    let mut described: Vec<&str> = descriptions().iter().map(|kind| kind.name).collect();
    let mut kinds = Registry.kinds();
    described.sort_unstable();
    kinds.sort_unstable();
    assert_eq!(described, kinds);
}

#[test]
fn descriptions_match_what_adapters_accept() {
    descriptions().iter().for_each(check_kind);
}
