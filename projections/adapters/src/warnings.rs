//! Recoverable problems in an input, each with a count and the location of its first occurrence.
//!
//! [`waivers`](crate::waivers) decides which of them are errors. A result lists the others under `warnings`.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Display;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::results::format::counted;

#[derive(Clone, PartialEq, Eq, Debug)]
struct Kind {
    code: FailureCode,
    text: String,
    /// The number of occurrences, the noun for what is counted (such as "row"), and the location of the first
    /// occurrence. `None` for a one-off warning.
    count: Option<(u64, &'static str, String)>,
}

/// An input's warnings, grouped by kind, in order of discovery.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Warnings(Vec<Kind>);

impl Warnings {
    /// Adds a one-off warning. `code` is its error code, if the job does not tolerate it.
    pub fn add(&mut self, code: FailureCode, text: impl Into<String>) {
        self.0.push(Kind { code, text: text.into(), count: None });
    }

    /// Counts an occurrence. The message is "{count} {noun} {text} (the first {place})", where `noun` has a regular
    /// plural and `place` is a phrase such as "on line 9".
    pub fn count(&mut self, code: FailureCode, (noun, text): (&'static str, &str), place: impl Display) {
        match self.0.iter_mut().find(|kind| kind.code == code && kind.text == text) {
            Some(Kind { count: Some((count, ..)), .. }) => *count += 1,
            _ => self.0.push(Kind { code, text: text.into(), count: Some((1, noun, place.to_string())) }),
        }
    }

    /// Changes the code of the counted warnings that have `code` and occur at most `count_max` times.
    pub fn recode_rare(&mut self, code: FailureCode, count_max: u64, new_code: FailureCode) {
        for kind in &mut self.0 {
            if kind.code == code && kind.count.as_ref().is_some_and(|(count, ..)| *count <= count_max) {
                kind.code = new_code;
            }
        }
    }

    /// Adds the warnings of another input.
    pub fn append(&mut self, other: Warnings) {
        self.0.extend(other.0);
    }

    /// Returns one message per kind of warning, for the result.
    pub fn texts(&self) -> Vec<String> {
        self.faults().map(|fault| fault.detail).collect()
    }

    /// Returns each kind of warning with its error code.
    pub fn faults(&self) -> impl Iterator<Item = Fault> + '_ {
        self.0.iter().map(|kind| match &kind.count {
            None => Fault::new(kind.code, &*kind.text),
            Some((count, noun, place)) => {
                Fault::new(kind.code, format!("{} {} (the first {place})", counted(*count, noun), kind.text))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_counted_with_their_first_location() {
        let mut warnings = Warnings::default();
        (7..10).for_each(|line| {
            warnings.count(
                FailureCode::MissingWind,
                ("point", "without wind speed were skipped"),
                format_args!("in line {line}"),
            )
        });
        warnings.add(FailureCode::BadLine, "the file is \"odd\"");
        let texts = warnings.texts();
        assert_eq!(texts, ["3 points without wind speed were skipped (the first in line 7)", "the file is \"odd\""]);
        assert_eq!(
            warnings.faults().map(|fault| fault.code).collect::<Vec<_>>(),
            [FailureCode::MissingWind, FailureCode::BadLine]
        );
    }
}
