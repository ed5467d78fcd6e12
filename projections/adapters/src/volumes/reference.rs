//! References to files on volumes, and where a spec has them.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;
use forge_event::Digest;
use forge_spec::canonical::{canonical, parse_checked};
use forge_tasks::command::is_volume_name;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The text with which every reference starts.
pub const PREFIX: &str = "volume:";
/// Maximum length of the path within a volume.
const PATH_BYTES_MAX: usize = 1024;

/// A file on a volume, written as `volume:NAME/PATH`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Reference {
    pub volume: String,
    pub path: String,
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}/{}", self.volume, self.path)
    }
}

impl Reference {
    /// Parses a reference. Returns `None` if the text is not meant as one, and otherwise maybe why it is invalid.
    pub fn parse(text: &str) -> Option<Result<Reference, String>> {
        let (volume, path) = text.strip_prefix(PREFIX).map(|rest| rest.split_once('/').unwrap_or((rest, "")))?;
        let parts = Vec::from_iter(path.split('/').filter(|part| !["", "."].contains(part)));
        Some(if !is_volume_name(volume) {
            Err("a volume's name must consist of up to 64 letters, digits, hyphens and underscores".into())
        } else if parts.is_empty() {
            Err("the path of the file is missing".into())
        } else if parts.contains(&"..") {
            Err("a path cannot contain `..`".into())
        } else if path.len() > PATH_BYTES_MAX || path.contains(char::is_control) {
            Err(format!("a path must have at most {PATH_BYTES_MAX} bytes, and no control characters"))
        } else {
            Ok(Reference { volume: volume.into(), path: parts.join("/") })
        })
    }

    /// Returns the digest that stands for this file until its real one is known.
    pub fn placeholder(&self) -> Digest {
        Digest::of(self.to_string().as_bytes())
    }
}

/// Returns the values of some fields of a spec, each with its JSON pointer. A list counts as its items.
pub fn values_of<'a>(spec: &'a mut Value, fields: &[&str]) -> Vec<(String, &'a mut Value)> {
    let mut values = Vec::new();
    for (name, value) in spec.as_object_mut().into_iter().flatten().filter(|(name, _)| fields.contains(&name.as_str()))
    {
        match value {
            Value::Array(items) => {
                values
                    .extend(items.iter_mut().enumerate().map(|(index, item)| (format!("/spec/{name}/{index}"), item)));
            }
            value => values.push((format!("/spec/{name}"), value)),
        }
    }
    values
}

fn reference_in(value: &Value) -> Option<Reference> {
    Reference::parse(value.as_str()?)?.ok()
}

/// Returns the different references in some fields of a validated spec, in ascending order.
pub fn references(spec: &[u8], fields: &[&str]) -> Vec<Reference> {
    if !str::from_utf8(spec).is_ok_and(|text| text.contains(PREFIX)) {
        return Vec::new();
    }
    let mut spec: Value = parse_checked(spec);
    let all = values_of(&mut spec, fields).into_iter().filter_map(|(_, value)| reference_in(value));
    Vec::from_iter(BTreeSet::from_iter(all))
}

/// Returns a validated spec with `digests` in place of its [`references`], in the same order. A reference for which
/// there is no digest gets its placeholder.
pub fn resolve(spec: &[u8], fields: &[&str], digests: &[Digest]) -> Vec<u8> {
    let all = references(spec, fields);
    if all.is_empty() {
        return spec.to_vec();
    }
    let mut spec: Value = parse_checked(spec);
    for (_, value) in values_of(&mut spec, fields) {
        let Some(index) = reference_in(value).and_then(|reference| all.binary_search(&reference).ok()) else {
            continue;
        };
        *value = digests.get(index).copied().unwrap_or_else(|| all[index].placeholder()).to_string().into();
    }
    canonical(&spec)
}
