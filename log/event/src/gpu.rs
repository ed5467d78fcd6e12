//! GPU descriptions, for both agent capabilities and job requirements.

use crate::limits::NAME_BYTES_MAX;
use core::fmt;

const GIB: &str = "GiB";

/// A number of GPUs of one model.
///
/// Written `MODEL[:COUNT[:MEMORY]]`, as in Slurm: `a100`, or `a100:4:80GiB` for four GPUs with 80 GiB each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gpus<'a> {
    /// In a requirement, [`Gpus::ANY`] matches every model.
    pub model: &'a str,
    pub count: u32,
    /// Memory per GPU, or 0 if unknown or unconstrained.
    pub memory_gib: u32,
}

impl<'a> Gpus<'a> {
    pub const ANY: &'static str = "any";

    /// Returns `None` if `text` is malformed.
    pub fn parse(text: &'a str) -> Option<Gpus<'a>> {
        let mut parts = text.split(':');
        let model = parts.next()?;
        let count = parts.next();
        let memory = parts.next();
        let count = count.map_or(Some(1), |count| count.parse().ok())?;
        let memory_gib = memory.map_or(Some(0), |memory| memory.strip_suffix(GIB)?.parse().ok())?;
        let is_name = !model.is_empty() && !model.contains(char::is_control) && text.len() <= NAME_BYTES_MAX;
        (is_name && parts.next().is_none()).then_some(Gpus { model, count, memory_gib })
    }

    /// Parses leniently, since agents may report any string: a malformed one is taken as the model of a single GPU.
    pub fn of(text: &'a str) -> Gpus<'a> {
        Gpus::parse(text).unwrap_or(Gpus { model: text, count: 1, memory_gib: 0 })
    }

    /// Returns the number of GPUs in an optional description.
    pub fn count_in(text: Option<&str>) -> u32 {
        text.map_or(0, |text| Gpus::of(text).count)
    }

    /// Whether these GPUs satisfy `required`.
    pub fn meet(&self, required: &Gpus<'_>) -> bool {
        required.names(self.model) && required.count <= self.count && required.memory_gib <= self.memory_gib
    }

    /// Returns whether this requirement's model is a way to write `model`.
    ///
    /// Each of its words must be a whole word of `model` in any case, or several that are run together. So `A100` names
    /// `a100-sxm4-80gb` and `rtx4090` names `geforce-rtx-4090`, but `a10` does not name `a100`.
    pub fn names(&self, model: &str) -> bool {
        let is_generic = |word: &str| [Gpus::ANY, "nvidia"].iter().any(|generic| word.eq_ignore_ascii_case(generic));
        let occurs = |word: &str| (0..words(model).count()).any(|first| spells(word, words(model).skip(first)));
        self.model == model || words(self.model).all(|word| is_generic(word) || occurs(word))
    }
}

fn words(model: &str) -> impl Iterator<Item = &str> {
    model.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !word.is_empty())
}

/// Returns whether `text` consists of the first one or more of `words`.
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
        let Gpus { model, count, memory_gib } = self;
        match (count, memory_gib) {
            (1, 0) => write!(f, "{model}"),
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
