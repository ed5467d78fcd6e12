//! Compares attribute handling with netCDF4-python (`tests/oracles/netcdf.py`).

use forge_adapters::climate_pca::attributes::Decoding;
use forge_adapters::climate_pca::netcdf::{AttributeValue, Variable};
use forge_adapters::climate_pca::problem::Problem;
use forge_adapters::number::Number;
use serde_json::Value;

fn kind(dtype: &Value) -> Number {
    match dtype.as_str() {
        Some("i1") => Number::BigI8,
        Some("i2") => Number::BigI16,
        Some("i4") => Number::BigI32,
        Some("f4") => Number::BigF32,
        Some("f8") => Number::BigF64,
        other => panic!("unknown type {other:?}"),
    }
}

fn numbers(value: &Value) -> Vec<f64> {
    let one = || vec![value.as_f64().expect("a number")];
    value.as_array().map_or_else(one, |list| list.iter().map(|x| x.as_f64().expect("a number")).collect())
}

fn text([dtype, value]: [&Value; 2]) -> AttributeValue {
    match value.as_str() {
        Some(words) => AttributeValue::Text(words.into()),
        None if dtype == "f4" => {
            AttributeValue::Numbers(Number::BigF32, numbers(value).iter().map(|x| f64::from(*x as f32)).collect())
        }
        None => AttributeValue::Numbers(kind(dtype), numbers(value)),
    }
}

#[test]
fn values_agree_with_netcdf4_python() {
    let committed = include_str!("../../../../../../tests/oracles/data/netcdf_attributes.json");
    let rows: Vec<Value> = serde_json::from_str(committed).expect("the oracle writes JSON");
    for row in &rows {
        let kind = kind(&row["dtype"]);
        let wanted = numbers(&row["stored"]);
        let attributes = row["attributes"].as_object().expect("attributes").iter();
        let attributes = attributes.map(|(name, value)| (name.clone(), text([&value[0], &value[1]]))).collect();
        let variable = Variable { name: "t".into(), dimensions: vec![0], kind: Some(kind), attributes };
        let (decoding, warnings) = Decoding::of(&variable).expect("valid attributes");
        // If a variable's valid range is empty, we ignore it with a warning, whereas netCDF4-python masks every value.
        // The values cannot be compared in that case.
        if warnings.iter().any(|warning| warning.text.starts_with("ignored the valid range")) {
            assert!(row["values"].as_array().expect("values").iter().all(Value::is_null), "{row}");
            continue;
        }
        let mut found = vec![0.0; wanted.len()];
        decoding.decode(&wanted.iter().flat_map(|x| kind.encode(*x)).collect::<Vec<u8>>(), f64::NAN, &mut found);
        let is_single = |x: &f64| x.is_nan() || f64::from(*x as f32) == *x;
        assert!(!decoding.is_single() || found.iter().all(is_single), "{row}");
        let bits = |x: &f64| if x.is_nan() { Value::Null } else { format!("{:016x}", x.to_bits()).into() };
        for (index, stored) in wanted.iter().enumerate() {
            assert_eq!(bits(&found[index]), row["values"][index], "stored value {stored} of {row}");
        }
    }
}

/// Agents of different releases run the same version of `climate_pca`, so these rules can change only with a new one.
#[test]
fn the_default_fill_value_applies_to_unsigned_variables_but_not_to_bytes() {
    let missing = |kind, attributes| {
        let variable = Variable { name: "t".into(), dimensions: vec![0], kind: Some(kind), attributes };
        Decoding::of(&variable).expect("valid attributes").0.missing
    };
    let unsigned = || vec![("_Unsigned".into(), AttributeValue::Text("true".into()))];
    for kind in [Number::BigI8, Number::BigU8] {
        assert!(missing(kind, vec![]).is_empty() && missing(kind, unsigned()).is_empty(), "{kind:?}");
    }
    assert_eq!(missing(Number::BigI16, unsigned()), [32_769.0]);
    assert_eq!(missing(Number::BigI32, unsigned()), [2_147_483_649.0]);
    assert_eq!(missing(Number::BigI64, unsigned()), [9_223_372_036_854_775_810_u64 as f64]);
}

#[test]
fn an_empty_valid_range_is_ignored_with_a_warning() {
    let attributes = vec![("valid_range".into(), AttributeValue::Numbers(Number::BigF64, vec![1e20, -1e20]))];
    let variable = Variable { name: "t".into(), dimensions: vec![0], kind: Some(Number::BigF64), attributes };
    let (decoding, warnings) = Decoding::of(&variable).expect("valid attributes");
    assert_eq!(decoding.valid, None);
    assert_eq!(warnings, [Problem::warning("ignored the valid range of `t`, whose minimum exceeds its maximum")]);
}
