//! Collects validation errors ("faults"), each with a JSON pointer, a code, a message and a suggested fix.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_contract::adapter::{Fault, SpecFault};
use forge_event::FailureCode;

/// The fix that an error suggests if a spec asks for a model that no built-in kind of job can express.
pub const OWN_MODEL_FIX: &str =
    "run a model of your own as a Python function or a program; see hub/docs/guides/own-model.md";

/// Maximum length of client input quoted in a message.
const EXCERPT_CHARS_MAX: usize = 40;

/// Maximum number of faults reported per request.
const FAULTS_MAX: usize = 64;

/// Truncates client input for quoting in a message.
pub fn excerpt(text: &str) -> String {
    if text.chars().count() <= EXCERPT_CHARS_MAX {
        return text.into();
    }
    text.chars().take(EXCERPT_CHARS_MAX).chain(core::iter::once('…')).collect()
}

/// Returns "did you mean …?" if `word` is close to one of `known`, and lists them all otherwise.
pub fn suggestion(word: &str, known: &[&str]) -> String {
    did_you_mean(word, known).unwrap_or_else(|| format!("use one of: {}", known.join(", ")))
}

/// Returns "did you mean …?" if `word` is close to one of `known`. Use it where the message already lists them.
pub fn did_you_mean(word: &str, known: &[&str]) -> Option<String> {
    nearest(word, known).map(|near| format!("did you mean `{near}`?"))
}

/// Returns the candidate that `word` is most likely a misspelling of, if any.
pub fn nearest<'a>(word: &str, candidates: &[&'a str]) -> Option<&'a str> {
    if word.len() > 64 {
        return None;
    }
    let edits_max = (word.chars().count() / 3).clamp(1, 3);
    let (edits, closest) = candidates.iter().map(|candidate| (distance(word, candidate), *candidate)).min()?;
    if edits <= edits_max { Some(closest) } else { None }
}

/// Returns the edit distance, counting insertions, deletions, substitutions and adjacent transpositions.
fn distance(a: &str, b: &str) -> usize {
    let a: Vec<char> = a.chars().collect();
    let b: Vec<char> = b.chars().collect();
    // `row[j]` is the distance between the first `i` characters of `a` and the first `j` of `b`.
    let mut previous_row: Vec<usize> = Vec::new();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for i in 0..a.len() {
        let mut next_row = Vec::from([i + 1]);
        for j in 0..b.len() {
            let mut best = (row[j] + usize::from(a[i] != b[j])).min(row[j + 1] + 1).min(next_row[j] + 1);
            if i > 0 && j > 0 && (a[i], a[i - 1]) == (b[j - 1], b[j]) {
                best = best.min(previous_row[j - 1] + 1);
            }
            next_row.push(best);
        }
        previous_row = row;
        row = next_row;
    }
    row[b.len()]
}

/// An error in an input file, with a code, a message and a suggested fix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileFault {
    pub code: FailureCode,
    pub detail: String,
    pub fix: &'static str,
}

impl FileFault {
    /// Creates an error from a code, what is wrong, and how to fix it.
    pub fn new(code: FailureCode, detail: impl Into<String>, fix: &'static str) -> FileFault {
        FileFault { code, detail: detail.into(), fix }
    }

    /// Attributes the error to the spec field that references the file.
    pub fn at(self, pointer: &str) -> SpecFault {
        SpecFault { pointer: pointer.into(), code: self.code, detail: self.detail, fix: Some(self.fix.into()) }
    }
}

impl From<Fault> for FileFault {
    fn from(fault: Fault) -> FileFault {
        FileFault::new(fault.code, fault.detail, "upload the complete file again")
    }
}

impl From<FileFault> for Fault {
    fn from(fault: FileFault) -> Fault {
        Fault::new(fault.code, fault.detail)
    }
}

/// The faults found in a request, in order of discovery. Keeps the first 64.
#[derive(Debug, Default)]
pub struct Faults(Vec<SpecFault>);

impl Faults {
    /// Adds a fault. `fix` tells the client what to do, and may be empty.
    pub fn add(&mut self, pointer: impl Into<String>, code: FailureCode, detail: impl Into<String>, fix: &str) {
        let fix = if fix.is_empty() { None } else { Some(fix.to_string()) };
        self.push(SpecFault { pointer: pointer.into(), code, detail: detail.into(), fix });
    }

    /// Adds a fault in the file that the field at `pointer` references.
    pub fn add_file(&mut self, pointer: &str, fault: FileFault) {
        self.add(pointer, fault.code, fault.detail, fault.fix);
    }

    /// Adds a fault, unless the list is full.
    pub fn push(&mut self, fault: SpecFault) {
        if self.0.len() < FAULTS_MAX {
            self.0.push(fault);
        }
    }

    /// Adds a fault for a missing field. `example` is a valid value, as JSON.
    pub fn missing(&mut self, pointer: &str, example: &str) {
        let name = pointer.rsplit('/').next().unwrap_or(pointer);
        self.add(
            pointer,
            FailureCode::MissingField,
            format!("`{name}` is required"),
            &format!("add \"{name}\": {example}"),
        );
    }

    /// Adds a fault if `shard_cells` is 0.
    pub fn check_shard_cells(&mut self, shard_cells: Option<u64>) {
        if shard_cells == Some(0) {
            let fix = "omit `shard_cells` to let the hub choose the shard size";
            self.add("/shard_cells", FailureCode::OutOfRange, "`shard_cells` must be at least 1", fix);
        }
    }

    /// Adds a fault at the first number that is not greater than its predecessor.
    pub fn check_ascending(&mut self, pointer: &str, numbers: &[f64]) {
        if let Some(i) = numbers.windows(2).position(|pair| pair[0] >= pair[1]) {
            let detail =
                format!("values must be strictly increasing, but {:?} is followed by {:?}", numbers[i], numbers[i + 1]);
            self.add(
                format!("{pointer}/{}", i + 1),
                FailureCode::NotAscending,
                detail,
                "sort the values and remove duplicates",
            );
        }
    }

    /// Returns whether no fault has been found.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the faults so that they can be amended.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut SpecFault> {
        self.0.iter_mut()
    }

    /// Returns the faults in order of discovery.
    pub fn into_vec(self) -> Vec<SpecFault> {
        self.0
    }

    /// Returns `value` if there are no faults.
    ///
    /// # Errors
    /// All faults, in order of discovery.
    pub fn finish<T>(self, value: Option<T>) -> Result<T, Vec<SpecFault>> {
        if !self.is_empty() {
            return Err(self.0);
        }
        Ok(value.expect("validation failed without a fault"))
    }
}

/// Returns whether a list has the expected length, and adds a `length_mismatch` fault if not.
pub fn lengths_agree(faults: &mut Faults, pointer: &str, what: &str, expected: usize, found: usize) -> bool {
    if expected != found {
        let detail = format!("expected {expected} {what}, got {found}");
        faults.add(pointer, FailureCode::LengthMismatch, detail, "use lists of equal length");
    }
    expected == found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_matches_the_nearest_word() {
        let words = ["samples", "seed", "stream"];
        assert_eq!(nearest("sample", &words), Some("samples"));
        assert_eq!(nearest("sede", &words), Some("seed"));
        assert_eq!(nearest("zzzzzz", &words), None);
        assert_eq!(distance("kitten", "sitting"), 3);
    }
}
