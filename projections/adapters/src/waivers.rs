//! Which problems with a job's input are errors. Every built-in kind decides that here.
//!
//! A *doubt* is a problem which means that the result may be wrong because of the input, such as a portfolio in two
//! currencies. Each kind lists its doubts by error code. A doubt is an error, unless the spec's `waive` names its code.
//! Any other problem, such as a gap that the field's standard tools also fill, is an error only if the spec is `strict`.
//! A problem that is no error is listed under the result's `warnings`.

use alloc::format;
use alloc::string::String;
use forge_contract::adapter::{Fault, SpecFault};
use forge_event::FailureCode;
use forge_spec::fields::{Field, Type, list, optional};

/// The error codes of a kind's doubts.
pub type Doubts = &'static [&'static str];

/// Describes the `waive` field of a kind's spec.
pub fn field(doubts: Doubts) -> Field {
    optional(
        "waive",
        list(Type::Enum(doubts), 0..=doubts.len()),
        "Error codes to accept as warnings. Each of them means that the result may be wrong because of the input.",
    )
}

/// The problems that one job tolerates.
///
/// # Examples
/// ```
/// use forge_adapters::waivers::Tolerance;
/// use forge_event::FailureCode;
///
/// let default = Tolerance { doubts: &["mixed_currencies"], is_strict: false, waived: &[] };
/// assert!(default.refuses(FailureCode::MixedCurrencies));
/// assert!(!default.refuses(FailureCode::MissingWind));
/// assert!(!Tolerance { waived: &[FailureCode::MixedCurrencies], ..default }.refuses(FailureCode::MixedCurrencies));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Tolerance<'s> {
    pub doubts: Doubts,
    /// The spec's `strict`.
    pub is_strict: bool,
    /// The spec's `waive`.
    pub waived: &'s [FailureCode],
}

impl Tolerance<'_> {
    /// Returns whether a problem with this code is an error.
    pub fn refuses(&self, code: FailureCode) -> bool {
        !self.waived.contains(&code) && (self.is_strict || self.is_doubt(code))
    }

    /// Returns the warning for a problem that was found while the job ran.
    ///
    /// # Errors
    /// The problem and the way to accept it, if it is an error.
    pub fn judge(&self, problem: Fault) -> Result<String, Fault> {
        if self.refuses(problem.code) {
            Err(Fault::new(problem.code, format!("{}; {}", problem.detail, self.way_to_accept(problem.code))))
        } else {
            Ok(problem.detail)
        }
    }

    /// Returns the error for a problem that was found at submission, or `None` if it is only a warning.
    pub fn refusal(&self, problem: SpecFault) -> Option<SpecFault> {
        if !self.refuses(problem.code) {
            return None;
        }
        let way_to_accept = self.way_to_accept(problem.code);
        let fix = match &problem.fix {
            Some(fix) => format!("{fix}; {way_to_accept}"),
            None => way_to_accept,
        };
        Some(SpecFault { fix: Some(fix), ..problem })
    }

    fn is_doubt(&self, code: FailureCode) -> bool {
        self.doubts.contains(&code.name())
    }

    fn way_to_accept(&self, code: FailureCode) -> String {
        if self.is_doubt(code) {
            format!("to run the job as it is, add `waive={code}`")
        } else {
            "to run the job as it is, use `strict=false`".into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use FailureCode::{IgnoredTerms, MissingWind, MixedCurrencies};

    const DEFAULT: Tolerance<'_> =
        Tolerance { doubts: &["mixed_currencies", "ignored_terms"], is_strict: false, waived: &[] };

    #[test]
    fn waiver_covers_only_the_doubt_that_it_names() {
        let tolerance = Tolerance { waived: &[MixedCurrencies], ..DEFAULT };
        assert_eq!(tolerance.judge(Fault::new(MixedCurrencies, "yen")), Ok("yen".into()));
        let error = tolerance.judge(Fault::new(IgnoredTerms, "a term")).expect_err("the doubt is not waived");
        assert_eq!(error.detail, "a term; to run the job as it is, add `waive=ignored_terms`");
    }

    #[test]
    fn strict_job_refuses_every_problem_that_is_not_waived() {
        let strict = Tolerance { is_strict: true, waived: &[MixedCurrencies], ..DEFAULT };
        assert!(!strict.refuses(MixedCurrencies));
        let error = strict.judge(Fault::new(MissingWind, "a gap")).expect_err("the doubt is not waived");
        assert_eq!(error.detail, "a gap; to run the job as it is, use `strict=false`");
    }

    #[test]
    fn every_kind_names_its_doubts_by_error_code() {
        for kind in crate::descriptions() {
            let Some(field) = kind.fields.iter().find(|field| field.name == "waive") else { continue };
            let Type::List(items, _) = &field.value else { panic!("`waive` is a list") };
            let Type::Enum(doubts) = **items else { panic!("`waive` lists names") };
            for name in doubts {
                assert!(FailureCode::from_name(name).is_some(), "{}: {name}", kind.name);
            }
        }
    }
}
