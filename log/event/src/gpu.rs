//! GPU descriptions, for both agent capabilities and job requirements.

mod load;
mod usage;

pub use load::{GpuLoad, GpuSet};
pub use usage::GpuUse;

use crate::limits::NAME_BYTES_MAX;
use core::fmt;

const GIB: &str = "GiB";
/// The units that people write for a GPU's memory. All of them mean GiB, as "24 GB" does on a data sheet.
const TYPED_UNITS: [&str; 6] = [GIB, "GB", "G", "gib", "gb", "g"];
/// One GPU, in thousandths.
pub const WHOLE_PERMILLE: u32 = 1000;
/// Maximum number of GPUs of one agent.
pub const COUNT_MAX: u32 = u64::BITS;
/// The fractions of a GPU that a shard can reserve, largest first. Only a few are allowed, because the scheduler groups
/// agents by how much is free, and each further fraction would add groups.
const SHARES_PERMILLE: [u32; 3] = [500, 250, 125];

/// Thousandths of a GPU, written as a decimal number of GPUs: `2`, or `0.25`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Amount(pub u32);

impl Amount {
    /// Parses a whole number of GPUs, or one of the fractions in `SHARES_PERMILLE`.
    fn parse(text: &str) -> Option<Amount> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let permille = match (whole, fraction.trim_end_matches('0')) {
            (_, "") => whole.parse::<u32>().ok()?.checked_mul(WHOLE_PERMILLE)?,
            ("" | "0", digits) if digits.len() <= 3 => {
                // Pad the fraction to three digits, so that `.25` is 250 thousandths.
                let permille = digits.parse::<u32>().ok()? * 10u32.pow(3 - digits.len() as u32);
                if !SHARES_PERMILLE.contains(&permille) {
                    return None;
                }
                permille
            }
            _ => return None,
        };
        Some(Amount(permille))
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = alloc::format!("{}.{:03}", self.0 / WHOLE_PERMILLE, self.0 % WHOLE_PERMILLE);
        f.write_str(text.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// A number of GPUs of one model, or a share of one.
///
/// Written `MODEL[:COUNT[:MEMORY]]`, as in Slurm: `a100`, `a100:0.25`, or `a100:4:80GiB` for four GPUs with 80 GiB
/// each. Without the model, as in `2` or `0.5:40GiB`, it is [`Gpus::ANY`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gpus<'a> {
    /// In a requirement, [`Gpus::ANY`] matches every model.
    pub model: &'a str,
    /// The count, in thousandths.
    pub permille: u32,
    /// Memory per GPU, or 0 if unknown or unconstrained.
    pub memory_gib: u32,
}

impl<'a> Gpus<'a> {
    pub const ANY: &'static str = "any";

    /// Parses `MODEL[:COUNT[:MEMORY]]` as a user types it, in which the model is optional. Returns `None` if `text` is
    /// malformed.
    pub fn parse(text: &'a str) -> Option<Gpus<'a>> {
        Gpus::parse_with(text, &TYPED_UNITS)
    }

    fn parse_with(text: &'a str, units: &[&str]) -> Option<Gpus<'a>> {
        // A number that is too large to be a count is a model, such as `4090`.
        let is_model = |part: &&str| {
            part.contains(char::is_alphabetic) || part.parse::<u32>().is_ok_and(|number| number > COUNT_MAX)
        };
        let mut parts = text.split(':').peekable();
        let model = parts.next_if(is_model).unwrap_or(Gpus::ANY);
        let Amount(permille) = match parts.next() {
            Some(amount) => Amount::parse(amount)?,
            None => Amount(WHOLE_PERMILLE),
        };
        let memory_gib = match parts.next() {
            Some(memory) => units.iter().find_map(|unit| memory.strip_suffix(unit))?.parse().ok()?,
            None => 0,
        };
        let is_valid_name = !model.contains(char::is_control) && text.len() <= NAME_BYTES_MAX;
        if is_valid_name && parts.next().is_none() { Some(Gpus { model, permille, memory_gib }) } else { None }
    }

    /// Parses the normal form that the log holds. Agents may report any string, so a malformed one is taken as the
    /// model of a single GPU.
    pub fn of(text: &'a str) -> Gpus<'a> {
        Gpus::parse_with(text, &[GIB]).unwrap_or(Gpus { model: text, permille: WHOLE_PERMILLE, memory_gib: 0 })
    }

    /// Returns the number of devices that an agent has if it offers these GPUs.
    pub fn device_count(&self) -> u32 {
        (self.permille / WHOLE_PERMILLE).min(COUNT_MAX)
    }

    /// Whether these GPUs satisfy `required`.
    pub fn meet(&self, required: &Gpus<'_>) -> bool {
        required.names(self.model) && required.permille <= self.permille && required.memory_gib <= self.memory_gib
    }

    /// Returns whether the GPU model in this requirement matches `model`, the model that an agent reports.
    ///
    /// Each word of the required model must equal a whole word of `model`, or several consecutive words run together,
    /// ignoring case. So `A100` matches `a100-sxm4-80gb` and `rtx4090` matches `geforce-rtx-4090`, but `a10` does not
    /// match `a100`.
    pub fn names(&self, model: &str) -> bool {
        let is_generic = |word: &str| [Gpus::ANY, "nvidia"].iter().any(|generic| word.eq_ignore_ascii_case(generic));
        let occurs = |word: &str| (0..words(model).count()).any(|first| spells(word, words(model).skip(first)));
        self.model == model || words(self.model).all(|word| is_generic(word) || occurs(word))
    }
}

fn words(model: &str) -> impl Iterator<Item = &str> {
    model.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// Returns whether `text` is the first one or more of `words` joined without separators, ignoring ASCII case.
fn spells<'w>(mut text: &str, words: impl Iterator<Item = &'w str>) -> bool {
    for word in words {
        match text.split_at_checked(word.len()).filter(|(head, _)| head.eq_ignore_ascii_case(word)) {
            Some((_, "")) => return true,
            Some((_, rest)) => text = rest,
            None => break,
        }
    }
    false
}

impl fmt::Display for Gpus<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Gpus { model, permille, memory_gib } = *self;
        let count = Amount(permille);
        match (permille, memory_gib) {
            (WHOLE_PERMILLE, 0) => write!(f, "{model}"),
            (_, 0) => write!(f, "{model}:{count}"),
            _ => write!(f, "{model}:{count}:{memory_gib}{GIB}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;

    #[test]
    fn models_match_as_people_write_them() {
        let cases: [(&str, &[&str], &[&str]); 4] = [
            ("a100-sxm4-80gb", &["a100", "A100", "NVIDIA A100", "a100_80GB", "ANY"], &["a10", "a1000", "a100-40gb"]),
            ("geforce-rtx-4090", &["4090", "rtx4090", "RTX 4090"], &["rtx409", "4090ti", "rtx-3090"]),
            ("tesla-t4", &["t4", "Tesla T4"], &["t400", "té"]),
            ("l40s", &["L40S"], &["l4", "l40"]),
        ];
        for (model, matching, others) in cases {
            for required in matching.iter().chain(others) {
                assert_eq!(Gpus::of(required).names(model), matching.contains(required), "{required} for {model}");
            }
        }
    }

    #[test]
    fn count_is_whole_or_a_half_a_quarter_or_an_eighth() {
        let canonical = |text: &str| Gpus::parse(text).map(|gpus| gpus.to_string());
        let accepted = ["10", "1.0", "0.25", ".50:40GiB", "t4:0.125", "4090"].map(canonical);
        let expected = ["any:10", "any", "any:0.25", "any:0.5:40GiB", "t4:0.125", "4090"];
        assert_eq!(accepted, expected.map(|text| Some(text.to_string())));
        for wrong in ["0.3", "1.5", "0.75", "t4:0.0625", "0.025", "1/4", "-1", ".", "t4:5000000"] {
            assert_eq!(canonical(wrong), None, "`{wrong}`");
        }
    }

    #[test]
    fn memory_may_be_written_as_on_a_data_sheet() {
        for text in ["1:24GiB", "1:24GB", "1:24G", "1:24gb"] {
            assert_eq!(Gpus::parse(text).map(|gpus| gpus.to_string()).as_deref(), Some("any:1:24GiB"), "{text}");
        }
        assert_eq!(Gpus::parse("1:24MB"), None);
    }

    #[test]
    fn gpus_are_compared_by_model_count_and_memory() {
        let agent = Gpus::of("a100:4:80GiB");
        for enough in ["a100", "a100:4", "any:2", "any:1:40GiB", "a100:4:80GiB"] {
            let required = Gpus::parse(enough).unwrap_or_else(|| panic!("failed to parse `{enough}`"));
            assert!(agent.meet(&required), "{agent} should satisfy {enough}");
            assert_eq!(required.to_string(), enough);
        }
        for more in ["h100", "a100:5", "any:1:96GiB"] {
            assert!(!agent.meet(&Gpus::of(more)), "{agent} should not satisfy {more}");
        }
        for wrong in ["", "a\n100", ":2", "a100:", "a100:x", "a100:1:80", "a100:1:80GiB:1"] {
            assert_eq!(Gpus::parse(wrong), None, "`{wrong}`");
        }
    }
}
