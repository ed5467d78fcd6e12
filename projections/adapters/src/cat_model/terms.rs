//! Policy terms: deductibles, limits and the insurer's share, per location and event.
//!
//! A location's terms compile to a list of [`Step`]s that turn its damage ratio into a gross loss. The columns are
//! those of CLIMADA (`deductible`, `cover`) or of an Open Exposure Data (OED) location file, which has terms for each
//! of four coverages, then for property damage (the first three), then for all four.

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
}

impl Step {
    const NONE: Step = Step { value: 0.0, kept: 1.0, deductible: 0.0, limit: f64::INFINITY, is_cumulative: true };

    fn has_terms(&self) -> bool {
        self.kept < 1.0 || self.deductible > 0.0 || self.limit < f64::INFINITY
    }

    /// Encodes the fields as little-endian floats.
    pub fn encode(&self) -> impl Iterator<Item = u8> + use<> {
        let floats = [self.value, self.kept, self.deductible, self.limit, f64::from(self.is_cumulative)];
        floats.into_iter().flat_map(f64::to_le_bytes)
    }

    /// Decodes the fixed-size binary form.
    pub fn decode(bytes: &[u8; STEP_BYTES]) -> Step {
        let [value, kept, deductible, limit, is_cumulative] = floats(bytes);
        Step { value, kept, deductible, limit, is_cumulative: is_cumulative != 0.0 }
    }
}

/// Returns the gross loss of a location, given its policy terms and its damage ratio. `steps` must not be empty.
#[inline]
pub fn gross(steps: &[Step], ratio: f64) -> f64 {
    steps.iter().fold(0.0, |loss_so_far, step| {
        let (subject_to_terms, exempt) = if step.is_cumulative { (loss_so_far, 0.0) } else { (0.0, loss_so_far) };
        exempt + ((subject_to_terms + step.value * ratio) * step.kept - step.deductible).max(0.0).min(step.limit)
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
        let levels =
            self.levels.iter().flat_map(|level| [level.value].into_iter().chain(level.deductible).chain(level.limit));
        levels.chain([self.share]).flatten()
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
        let number = |at: Option<usize>, max| at.map_or(Ok(None), |at| row.optional(header.given(at), at, 0.0, max));
        // Returns a number and its OED type: 0 for an amount, 1 for a fraction of the loss, 2 for one of the value.
        let term = |[amount, kind]: [Option<usize>; 2]| match number(kind, 2.0)?.unwrap_or(0.0) {
            0.0 => Ok((number(amount, f64::MAX)?, 0)),
            kind @ (1.0 | 2.0) => Ok((number(amount, 1.0)?, kind as u8)),
            _ => Err(fault(row.line, FailureCode::OutOfRange, "the type of a deductible or limit must be 0, 1 or 2")),
        };
        let mut warn = |code, what| warnings.count(code, ("location", what), format_args!("on line {}", row.line));
        // `pending` is the value of the coverages without terms of their own, which enters at the next cumulative step.
        let mut total = None;
        let mut pending = 0.0;
        steps.clear();
        for level in &self.levels {
            let value = number(level.value, VALUE_MAX)?;
            if let Some(value) = value {
                total = Some(value + total.unwrap_or(0.0));
            }
            let value = value.unwrap_or(0.0);
            let covered = if level.is_cumulative { total.unwrap_or(0.0) } else { value };
            let mut step = Step { value, is_cumulative: level.is_cumulative, ..Step::NONE };
            match term(level.deductible)? {
                (None, _) => {}
                (Some(fraction), 1) => step.kept = 1.0 - fraction,
                (Some(fraction), 2) => step.deductible = fraction * covered,
                (Some(amount), _) => {
                    if amount > 0.0 && amount < 1.0 && covered >= 1000.0 {
                        warn(
                            FailureCode::UnknownUnit,
                            "with a deductible below 1, taken as an amount and not as a fraction",
                        );
                    }
                    step.deductible = amount;
                }
            }
            // CLIMADA pays nothing if `cover` is 0, whereas in OED a limit of 0 means that there is none.
            let is_cover = level.limit[0].is_some_and(|at| header.names()[at] == "cover");
            match term(level.limit)? {
                (Some(0.0), _) if is_cover => {
                    warn(FailureCode::NoCover, "with a `cover` of 0, and so without gross loss");
                    step.limit = 0.0;
                }
                (None | Some(0.0), _) => {}
                (Some(_), 1) => {
                    warn(FailureCode::IgnoredTerms, "with a limit in percent of the loss, which is not applied")
                }
                (Some(fraction), 2) => step.limit = fraction * covered,
                (Some(amount), _) => step.limit = amount,
            }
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
        let share = Step { value: pending, kept: number(self.share, 1.0)?.unwrap_or(1.0), ..Step::NONE };
        if share.has_terms() || (pending > 0.0 && !steps.is_empty()) {
            steps.push(share);
        }
        Ok(total)
    }
}
