//! Problems of an input that can be worked around, as the established tools of the field do.
//!
//! A result lists them in `warnings`, with their number and the place of the first one. A spec with `"strict": true` turns them into
//! errors. Specs and results without either have no such field; only results of `cat_model` always have `warnings`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Display;
use forge_projections::adapter::Fault;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Kind {
    code: &'static str,
    text: String,
    /// Number of occurrences, and the place of the first one; `None` for a single remark.
    count: Option<(u64, String)>,
}

/// The warnings of an input by kind, in the order found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Warnings(Vec<Kind>);

impl Warnings {
    /// Adds a single remark. `code` is the error code under `strict`.
    pub fn add(&mut self, code: &'static str, text: impl Into<String>) {
        self.0.push(Kind { code, text: text.into(), count: None });
    }

    /// Counts another occurrence. The text becomes "3 nodes without a pressure: interpolated (the first in line 9)": `text` follows the
    /// number, and `place` is "in line 9".
    pub fn count(&mut self, code: &'static str, text: &str, place: impl Display) {
        match self.0.iter_mut().find(|kind| kind.code == code && kind.text == text) {
            Some(Kind { count: Some((count, _)), .. }) => *count += 1,
            _ => self.0.push(Kind { code, text: text.into(), count: Some((1, place.to_string())) }),
        }
    }

    /// Adds the warnings of another input.
    pub fn append(&mut self, other: Warnings) {
        self.0.extend(other.0);
    }

    /// The sentences for the result, one for each kind.
    pub fn texts(&self) -> Vec<String> {
        self.faults().map(|fault| fault.detail).collect()
    }

    /// The errors under `strict`, one for each kind.
    pub fn faults(&self) -> impl Iterator<Item = Fault> + '_ {
        self.0.iter().map(|kind| match &kind.count {
            None => Fault::new(kind.code, &*kind.text),
            Some((count, place)) => Fault::new(kind.code, format!("{count} {} (the first {place})", kind.text)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_of_a_kind_are_counted_and_the_first_is_placed() {
        let mut warnings = Warnings::default();
        (7..10).for_each(|line| {
            warnings.count("no-wind", "nodes without a wind: left out", format_args!("in line {line}"))
        });
        warnings.add("odd", "the file is \"odd\"");
        let texts = warnings.texts();
        assert_eq!(texts, ["3 nodes without a wind: left out (the first in line 7)", "the file is \"odd\""]);
        assert_eq!(warnings.faults().map(|fault| fault.code).collect::<Vec<_>>(), ["no-wind", "odd"]);
    }
}
