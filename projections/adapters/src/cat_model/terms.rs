//! Policy terms: deductibles, limits and the insurer's share, per location and event.
//!
//! A location's terms compile to a list of [`Step`]s that turn its damage ratio into a gross loss. The columns are
//! those of CLIMADA (`deductible`, `cover`) or of an Open Exposure Data (OED) location file, which has terms for each
//! of four coverages, then for property damage (the first three), then for all four.
//!
//! The terms follow the calculation rules of the Oasis Loss Modelling Framework. A term that no step can express is
//! reported as `ignored_terms`.

use super::elt::floats;
use super::header::Header;
use super::table::{Row, fault};
use crate::warnings::Warnings;
use alloc::format;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

/// Maximum total number of steps of policy terms across all locations. Each step applies a deductible, limit or share.
pub const STEPS_MAX: usize = 1 << 22;
/// Size of an encoded step.
pub const STEP_BYTES: usize = 40;
/// Maximum insured value, for one location and in total, chosen so that its square does not overflow.
pub const VALUE_MAX: f64 = 1e120;
/// The OED code of a franchise deductible.
const FRANCHISE: f64 = 2.0;

/// The levels at which an Open Exposure Data (OED) file can set policy terms, in the order in which they apply. Each
/// has the suffix of its column names, and the column with its insured value, or `None` if the level combines earlier
/// levels.
const LEVELS: [(&str, Option<&str>); 6] = [
    ("1building", Some("buildingtiv")),
    ("2other", Some("othertiv")),
    ("3contents", Some("contentstiv")),
    ("5pd", None),
    ("4bi", Some("bitiv")),
    ("6all", None),
];

/// One step in applying a location's policy terms: a loss `x` becomes `min(max(0, x·kept − deductible), limit)`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Step {
    /// The insured value that is first considered at this step. Its damage, `value` times the damage ratio, is added to
    /// the loss before the terms apply.
    pub value: f64,
    /// The fraction of the loss that remains after a deductible in percent of the loss, or the insurer's share.
    pub kept: f64,
    pub deductible: f64,
    pub limit: f64,
    /// Whether the terms also apply to the loss from the earlier steps. If not, they apply only to the damage to
    /// `value`.
    pub is_cumulative: bool,
    /// Whether the deductible is a franchise, which is not deducted from a loss that exceeds it.
    pub is_franchise: bool,
}

impl Step {
    const NONE: Step =
        Step { value: 0.0, kept: 1.0, deductible: 0.0, limit: f64::INFINITY, is_cumulative: true, is_franchise: false };

    fn has_terms(&self) -> bool {
        self.kept < 1.0 || self.deductible > 0.0 || self.limit < f64::INFINITY
    }

    /// Encodes the fields as little-endian floats. The last one holds both flags.
    pub fn encode(&self) -> impl Iterator<Item = u8> + use<> {
        let flags = u8::from(self.is_cumulative) | (u8::from(self.is_franchise) << 1);
        let floats = [self.value, self.kept, self.deductible, self.limit, f64::from(flags)];
        floats.into_iter().flat_map(f64::to_le_bytes)
    }

    /// Decodes the fixed-size binary form.
    pub fn decode(bytes: &[u8; STEP_BYTES]) -> Step {
        let [value, kept, deductible, limit, flags] = floats(bytes);
        let flags = flags as u8;
        Step { value, kept, deductible, limit, is_cumulative: flags & 1 != 0, is_franchise: flags & 2 != 0 }
    }
}

/// Returns the gross loss of a location, given its policy terms and its damage ratio. `steps` must not be empty.
#[inline]
pub fn gross(steps: &[Step], ratio: f64) -> f64 {
    steps.iter().fold(0.0, |loss_so_far, step| {
        let (subject_to_terms, exempt) = if step.is_cumulative { (loss_so_far, 0.0) } else { (0.0, loss_so_far) };
        let loss = (subject_to_terms + step.value * ratio) * step.kept;
        let deductible = if step.is_franchise && loss > step.deductible { 0.0 } else { step.deductible };
        exempt + (loss - deductible).max(0.0).min(step.limit)
    })
}

/// The columns with the policy terms of one level, such as the building, its contents or the whole location.
#[derive(Clone, Copy, Debug)]
struct Level {
    value: Option<usize>,
    is_cumulative: bool,
    /// The columns of the deductible and of its type. The type is 0 for an amount, 1 for a fraction of the loss, and 2
    /// for a fraction of the insured value.
    deductible: [Option<usize>; 2],
    limit: [Option<usize>; 2],
    /// The column that says what sort of deductible it is: 0 for a regular one, or [`FRANCHISE`]. The others, such as
    /// an annual aggregate, are not supported.
    deductible_code: Option<usize>,
    deductible_min: Option<usize>,
    deductible_max: Option<usize>,
    /// The column that says what sort of limit it is. Only 0, a limit for each event, is supported.
    limit_code: Option<usize>,
}

/// Reads the policy terms of one row.
struct Reader<'a, 'r> {
    header: &'a Header,
    row: &'a Row<'r>,
    warnings: &'a mut Warnings,
}

impl Reader<'_, '_> {
    fn number(&self, at: Option<usize>, max: f64) -> Result<Option<f64>, Fault> {
        at.map_or(Ok(None), |at| self.row.optional(self.header.given(at), at, 0.0, max))
    }

    /// Returns the number in a column in which 0 means that the term is absent.
    fn positive(&self, at: Option<usize>) -> Result<Option<f64>, Fault> {
        Ok(self.number(at, f64::MAX)?.filter(|number| *number > 0.0))
    }

    /// Returns a number and its OED type: 0 for an amount, 1 for a fraction of the loss, 2 for one of the value.
    fn term(&self, [amount, kind]: [Option<usize>; 2]) -> Result<(Option<f64>, u8), Fault> {
        match self.number(kind, 2.0)?.unwrap_or(0.0) {
            0.0 => Ok((self.number(amount, f64::MAX)?, 0)),
            kind @ (1.0 | 2.0) => Ok((self.number(amount, 1.0)?, kind as u8)),
            _ => {
                let detail = "the type of a deductible or limit must be 0, 1 or 2";
                Err(fault(self.row.line, FailureCode::OutOfRange, detail))
            }
        }
    }

    fn warn(&mut self, code: FailureCode, what: &str) {
        self.warnings.count(code, ("location", what), format_args!("on line {}", self.row.line));
    }

    /// Reports the term in a column as unsupported, unless it covers no value and so cannot change the loss.
    fn ignore(&mut self, at: Option<usize>, term: &str, covered: f64) {
        if let Some(at) = at
            && covered > 0.0
        {
            let what = format!("with {term} (`{}`), which is not supported", self.header.given(at));
            self.warn(FailureCode::IgnoredTerms, &what);
        }
    }

    /// Reports an amount that was probably meant as a fraction of the value `covered`.
    fn check_amount(&mut self, term: &str, amount: f64, covered: f64) {
        if amount > 0.0 && amount < 1.0 && covered >= 1000.0 {
            let what = format!("with a {term} below 1, taken as an amount and not as a fraction");
            self.warn(FailureCode::AmbiguousTerms, &what);
        }
    }

    /// Sets the deductible of a level's step. `earlier` holds the steps of the levels that this one combines.
    fn deductible(&mut self, level: &Level, covered: f64, earlier: &[Step], step: &mut Step) -> Result<(), Fault> {
        match self.term(level.deductible)? {
            (None, _) => {}
            (Some(fraction), 1) => step.kept = 1.0 - fraction,
            (Some(fraction), 2) => step.deductible = fraction * covered,
            (Some(amount), _) => {
                self.check_amount("deductible", amount, covered);
                step.deductible = amount;
            }
        }
        let code = self.positive(level.deductible_code)?;
        let min = self.positive(level.deductible_min)?;
        let max = self.positive(level.deductible_max)?;
        let is_bounded = min.is_some() || max.is_some();
        let is_amount = step.kept == 1.0;
        if code == Some(FRANCHISE) && is_amount && !is_bounded {
            step.is_franchise = true;
        } else if code.is_some() && (step.has_terms() || is_bounded) {
            self.ignore(level.deductible_code, "a special deductible", covered);
        } else if is_bounded {
            // The bounds apply to the sum of all deductibles so far. Only without earlier terms is that an amount.
            let low = min.unwrap_or(0.0);
            let high = max.unwrap_or(f64::INFINITY);
            let column = if min.is_some() { level.deductible_min } else { level.deductible_max };
            if low > high {
                self.ignore(column, "a minimum deductible above the maximum", covered);
            } else if is_amount && earlier.is_empty() {
                step.deductible = step.deductible.clamp(low, high);
            } else {
                let term =
                    "a minimum or maximum for the deductibles of several levels, or for one in percent of the loss";
                self.ignore(column, term, covered);
            }
        }
        Ok(())
    }

    /// Sets the limit of a level's step.
    fn limit(&mut self, level: &Level, covered: f64, step: &mut Step) -> Result<(), Fault> {
        // CLIMADA pays nothing if `cover` is 0, whereas in OED a limit of 0 means that there is none.
        let is_cover = level.limit[0].is_some_and(|at| self.header.names()[at] == "cover");
        match self.term(level.limit)? {
            (Some(0.0), _) if is_cover => {
                self.warn(FailureCode::NoCover, "with a `cover` of 0, and so without gross loss");
                step.limit = 0.0;
            }
            (None | Some(0.0), _) | (Some(1.0), 1) => {}
            (Some(_), 1) => self.ignore(level.limit[1], "a limit in percent of the loss", covered),
            (Some(fraction), 2) => step.limit = fraction * covered,
            (Some(amount), _) => {
                self.check_amount("limit", amount, covered);
                step.limit = amount;
            }
        }
        if self.positive(level.limit_code)?.is_some() && step.limit.is_finite() {
            self.ignore(level.limit_code, "an annual aggregate limit", covered);
        }
        Ok(())
    }
}

/// The columns of an exposure file that hold insured values and policy terms.
#[derive(Debug)]
pub struct Columns {
    levels: Vec<Level>,
    share: Option<usize>,
}

impl Columns {
    /// Finds the columns of values and policy terms in a header.
    ///
    /// # Errors
    /// Fails with `missing_column` or `duplicate_column`.
    pub fn new(header: &Header) -> Result<Columns, Fault> {
        let mut levels = Vec::new();
        for (suffix, value) in LEVELS {
            let find = |stem: &str| header.find(&[&format!("loc{stem}{suffix}")]);
            levels.push(Level {
                value: header.find(value.as_slice())?,
                is_cumulative: value.is_none(),
                deductible: [find("ded")?, find("dedtype")?],
                limit: [find("limit")?, find("limittype")?],
                deductible_code: find("dedcode")?,
                deductible_min: find("minded")?,
                deductible_max: find("maxded")?,
                limit_code: find("limitcode")?,
            });
        }
        // Without a value column per coverage, the file has a single value, to which only the last level applies.
        if levels.iter().all(|level| level.value.is_none()) {
            let value = Some(header.require(&["value", "tiv", "buildingtiv"])?);
            levels = alloc::vec![Level { value, ..levels[LEVELS.len() - 1] }];
        }
        // The last level's terms may also have plain column names.
        if let Some(Level { deductible: [deductible, _], limit: [limit, _], .. }) = levels.last_mut() {
            *deductible = deductible.or(header.find(&["deductible"])?);
            *limit = limit.or(header.find(&["limit", "cover"])?);
        }
        Ok(Columns { levels, share: header.find(&["locparticipation", "share"])? })
    }

    /// Returns the columns that are read.
    pub fn used(&self) -> impl Iterator<Item = usize> + '_ {
        let levels = self.levels.iter().flat_map(|level| {
            let single =
                [level.value, level.deductible_code, level.deductible_min, level.deductible_max, level.limit_code];
            single.into_iter().chain(level.deductible).chain(level.limit)
        });
        levels.chain([self.share]).flatten()
    }

    /// Returns whether the file has a value column for each coverage, as in OED, instead of a single value.
    pub fn has_coverages(&self) -> bool {
        self.levels.len() > 1
    }

    /// Returns a location's total value, or `None` if the row gives no value. Replaces `steps` with the location's
    /// policy terms, in the order in which they apply.
    ///
    /// # Errors
    /// Fails with `bad_number`, `not_finite` or `out_of_range`.
    pub fn read(
        &self,
        header: &Header,
        row: &Row<'_>,
        steps: &mut Vec<Step>,
        warnings: &mut Warnings,
    ) -> Result<Option<f64>, Fault> {
        let mut reader = Reader { header, row, warnings };
        // `pending` is the value of the coverages without terms of their own, which enters at the next cumulative step.
        let mut total = None;
        let mut pending = 0.0;
        steps.clear();
        for level in &self.levels {
            let value = reader.number(level.value, VALUE_MAX)?;
            if let Some(value) = value {
                total = Some(value + total.unwrap_or(0.0));
            }
            let value = value.unwrap_or(0.0);
            let covered = if level.is_cumulative { total.unwrap_or(0.0) } else { value };
            let mut step = Step { value, is_cumulative: level.is_cumulative, ..Step::NONE };
            let earlier: &[Step] = if level.is_cumulative { steps.as_slice() } else { &[] };
            reader.deductible(level, covered, earlier, &mut step)?;
            reader.limit(level, covered, &mut step)?;
            if !step.has_terms() {
                pending += value;
                continue;
            }
            if step.is_cumulative {
                step.value += core::mem::take(&mut pending);
            }
            steps.push(step);
        }
        // A last step applies the insurer's share, and adds any value that the earlier steps have left out.
        let share = Step { value: pending, kept: reader.number(self.share, 1.0)?.unwrap_or(1.0), ..Step::NONE };
        if share.has_terms() || (pending > 0.0 && !steps.is_empty()) {
            steps.push(share);
        }
        Ok(total)
    }
}
