//! Turns the hub's errors about a spec into a corrected command line.

use super::spec_arguments::{self, argument};
use forge_adapters::faults::nearest;
use forge_adapters::fields::{Field, Kind, Presence, Type};
use forge_api::problem::FieldError;
use serde_json::Value;

/// Returns `pairs` with misspellings corrected and missing fields taken from the kind's example, or `None` if one of
/// the errors is of another sort.
pub fn corrected(kind: &Kind, pairs: &[String], errors: &[FieldError]) -> Option<Vec<String>> {
    let spec = Value::Object(spec_arguments::spec(kind.name, pairs).ok()?);
    let variant = spec_arguments::variant(kind, &spec);
    let mut keys = Vec::new();
    add_keys(&kind.fields, "", "", &mut keys);
    for candidate in kind.variants.iter().filter(|one| variant.is_none_or(|selected| selected.value == one.value)) {
        add_keys(&candidate.fields, candidate.object, "", &mut keys);
    }
    let example = variant.map_or(&kind.example, |variant| &variant.example);

    let mut given: Vec<(&str, &str)> = pairs.iter().map(|pair| pair.split_once('=')).collect::<Option<_>>()?;
    let mut missing = Vec::new();
    for error in errors {
        let pointer = error.pointer.strip_prefix("#/spec")?;
        let name = pointer.rsplit('/').next()?;
        let pair = given.iter_mut().find(|(key, _)| key.rsplit('.').next() == Some(name));
        match error.code.as_str() {
            "unknown_field" => {
                let (written, _) = pair?;
                let names = keys.iter().map(|key| key.name.as_str()).collect::<Vec<_>>();
                let is_namesake = |key: &&str| key.rsplit('.').next().is_some_and(|end| end.eq_ignore_ascii_case(name));

                // Prefer a key with the same last part, such as the same field in another object, to a similar
                // spelling.
                let meant = names.iter().copied().find(is_namesake).or_else(|| nearest(written, &names))?;
                if meant == *written {
                    return None;
                }
                *written = meant;
            }
            "unknown_value" => {
                let Type::Enum(values) = keys.iter().find(|key| key.pointer == pointer)?.field.value else {
                    return None;
                };
                let (_, value) = pair?;
                *value = nearest(value, values)?;
            }
            "missing_field" => {
                // If a whole object is missing, all of its required fields are.
                let is_below = |key: &Key| key.pointer.strip_prefix(pointer).is_some_and(|rest| rest.starts_with('/'));
                let is_required = |key: &Key| matches!(key.field.presence, Presence::Required);
                let count_before = missing.len();
                missing.extend(keys.iter().filter(|key| key.pointer == pointer || is_below(key) && is_required(key)));
                if missing.len() == count_before {
                    return None;
                }
            }
            _ => return None,
        }
    }
    // The hub reports a misspelled required field as missing. Its spelling is corrected by now, so it must not be added
    // a second time from the example.
    missing.retain(|key| given.iter().all(|(name, _)| *name != key.name));
    let mut words = Vec::new();
    for (key, value) in given {
        words.push(crate::terminal::output::shell_word(&format!("{key}={value}")).into_owned());
    }
    for key in missing {
        let value = spec_arguments::with_files(example.pointer(&key.pointer)?);
        words.push(argument(&key.name, &value));
    }
    Some(words)
}

/// A field that takes a value on the command line.
struct Key<'k> {
    name: String,
    pointer: String,
    field: &'k Field,
}

/// Appends a key for each field, with the fields of nested objects under dotted names that start with `prefix`.
fn add_keys<'k>(fields: &'k [Field], parent_pointer: &str, prefix: &str, keys: &mut Vec<Key<'k>>) {
    for field in fields {
        let pointer = format!("{parent_pointer}/{}", field.name);
        let name = format!("{prefix}{}", field.name);
        match &field.value {
            Type::Object(inner) => add_keys(inner, &pointer, &format!("{name}."), keys),
            Type::Variants => {}
            _ => keys.push(Key { name, pointer, field }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_projections::adapter::Adapters;

    /// Returns the errors with which the hub rejects these arguments.
    fn errors(pairs: &[String]) -> Vec<FieldError> {
        let spec = Value::Object(spec_arguments::spec("monte_carlo", pairs).expect("valid arguments"));
        let adapter = forge_adapters::Registry.newest("monte_carlo").expect("a built-in kind");
        let faults = adapter.check_spec(&spec, None).err().unwrap_or_default();
        let error = |fault: forge_projections::adapter::SpecFault| FieldError {
            pointer: format!("#{}", fault.pointer),
            code: fault.code.name().into(),
            detail: fault.detail,
        };
        faults.into_iter().map(error).collect()
    }

    fn correct(line: &str) -> Option<Vec<String>> {
        let pairs: Vec<String> = line.split(' ').map(String::from).collect();
        corrected(&spec_arguments::describe("monte_carlo").expect("a built-in kind"), &pairs, &errors(&pairs))
    }

    #[test]
    fn corrected_arguments_are_accepted() {
        for line in ["sampels=1e6", "model=european samples=9", "model=european samples=9 strik=7 option=cal"] {
            let corrected = correct(line).expect(line);
            assert_eq!(errors(&corrected), [], "{line}: {corrected:?}");
        }
        let corrected = correct("model=european samples=9 strik=7").expect("a correction");
        assert_eq!(corrected.iter().filter(|pair| pair.starts_with("strike=")).collect::<Vec<_>>(), ["strike=7"]);
    }

    #[test]
    fn wrong_case_and_missing_prefix_are_corrected() {
        assert_eq!(correct("SEED=7 edges=0,1").expect("a correction"), ["seed=7", "hist.edges=0,1"]);
    }

    #[test]
    fn encoder_option_in_the_wrong_object_is_corrected() {
        let kind = spec_arguments::describe("ffmpeg").expect("a built-in kind");
        let pointer = "#/spec/video/bitrate".into();
        let code = "unknown_field".into();
        let errors = [FieldError { pointer, code, detail: String::new() }];
        assert_eq!(corrected(&kind, &["video.bitrate=200k".into()], &errors).expect("a correction"), ["bitrate=200k"]);
    }

    #[test]
    fn other_errors_are_left_to_the_hub() {
        assert_eq!((correct("samples=0"), correct("samples=9 zzzzzz=1")), (None, None));
    }
}
