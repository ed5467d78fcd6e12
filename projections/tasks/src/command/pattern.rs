//! Output patterns: a file, a folder or a glob.

use super::path::{PATH_BYTES_MAX, check_path};
use super::template::{Part, Template, Unknown, Values};
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::fmt;

/// Maximum total length of the globs among a task's patterns. Matching takes a step for each of these bytes and each
/// byte of the paths in a result.
pub(super) const GLOBS_BYTES_MAX: usize = 1024;

#[derive(Clone, PartialEq, Eq, Debug)]
enum Token {
    Char(char),
    /// `[a-z]`, or `[!a-z]` if negated. `?` is a negated empty class. Never matches `/`.
    Class {
        ranges: Vec<(char, char)>,
        is_negated: bool,
    },
    /// `*`: any text without `/`.
    Star,
    /// `**`: any text.
    Anything,
    /// `**/`: any number of folders, including none.
    Folders,
}

/// The outputs that one entry of the spec's `outputs` declares for one task.
///
/// Only the spec can contain wildcards. The value of a placeholder always matches literally.
///
/// # Examples
/// ```
/// use forge_tasks::command::Pattern;
///
/// let pattern = Pattern::new("plots/*.png");
/// assert!(pattern.matches("plots/a.png") && !pattern.matches("plots/old/a.png"));
/// assert!(Pattern::new("plots").matches("plots/old/a.png"));
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pattern {
    text: String,
    tokens: Vec<Token>,
}

impl Pattern {
    /// Parses a pattern that has no placeholders.
    pub fn new(text: &str) -> Pattern {
        let mut pattern = Pattern::default();
        pattern.push_glob(text);
        pattern
    }

    /// Returns the pattern as written, with its placeholders substituted. Unless it is a glob, this is a safe path.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns whether the pattern has a wildcard.
    pub fn is_glob(&self) -> bool {
        self.tokens.iter().any(|token| !matches!(token, Token::Char(_)))
    }

    /// Returns the innermost folder that every match is in, which is empty for the root.
    pub fn folder(&self) -> &str {
        let mut literal_bytes = 0;
        for token in &self.tokens {
            let Token::Char(c) = token else { break };
            literal_bytes += c.len_utf8();
        }
        self.text[..literal_bytes].rsplit_once('/').map_or("", |(folder, _)| folder)
    }

    /// Returns whether the pattern matches this path or one of the folders that it is in.
    pub fn matches(&self, path: &str) -> bool {
        if !self.is_glob() {
            return path.strip_prefix(self.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        }
        let path: Vec<char> = path.chars().collect();
        // `ends[n]` says whether the tokens so far match the first `n` characters.
        let mut ends = start(&path);
        for token in &self.tokens {
            ends = advance(ends, token, &path);
        }
        // The match must end at the end of the path or of one of its folders.
        ends.iter().enumerate().any(|(length, is_end)| *is_end && path.get(length).is_none_or(|next| *next == '/'))
    }

    /// Returns whether the pattern can match anything inside this folder, which otherwise need not be searched.
    pub fn may_match_below(&self, folder: &str) -> bool {
        let path: Vec<char> = folder.chars().chain(['/']).collect();
        // If some leading part of the pattern matches all of `folder/`, the rest may match something inside it.
        // `ends[n]` says whether the tokens so far match the first `n` characters.
        let mut ends = start(&path);
        let is_reached = self.tokens.iter().any(|token| {
            ends = advance(core::mem::take(&mut ends), token, &path);
            ends[path.len()]
        });
        is_reached || self.matches(folder)
    }

    /// Appends text in which wildcards have their special meaning.
    fn push_glob(&mut self, mut rest: &str) {
        self.text.push_str(rest);
        while let Some(next) = rest.chars().next() {
            let (token, bytes) = match next {
                '*' if rest.starts_with("**/") => (Token::Folders, 3),
                '*' if rest.starts_with("**") => (Token::Anything, 2),
                '*' => (Token::Star, 1),
                // A negated empty class matches any one character.
                '?' => (Token::Class { ranges: Vec::new(), is_negated: true }, 1),
                '[' => class(rest).unwrap_or((Token::Char('['), 1)),
                _ => (Token::Char(next), next.len_utf8()),
            };
            self.tokens.push(token);
            rest = &rest[bytes..];
        }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns why these patterns of one task exceed [`GLOBS_BYTES_MAX`], if they do.
pub(super) fn check_globs(patterns: &[Pattern]) -> Result<(), String> {
    let bytes: usize = patterns.iter().filter(|pattern| pattern.is_glob()).map(|glob| glob.text.len()).sum();
    if bytes <= GLOBS_BYTES_MAX {
        return Ok(());
    }
    Err(format!("the globs in `outputs` total {bytes} bytes, which exceeds the limit of {GLOBS_BYTES_MAX}"))
}

/// Parses a character class such as `[a-z_]` or `[!0-9]` at the start of `text`, and returns it with its length in
/// bytes.
fn class(text: &str) -> Option<(Token, usize)> {
    let (inner, _) = text[1..].split_once(']')?;
    let members: Vec<char> = inner.strip_prefix('!').unwrap_or(inner).chars().collect();
    if members.is_empty() {
        return None;
    }
    let mut ranges = Vec::new();
    let mut rest = &members[..];
    while let [first, after @ ..] = rest {
        // A single character counts as a range of one.
        let (last, after) = if let ['-', last, after @ ..] = after { (last, after) } else { (first, after) };
        ranges.push((*first, *last));
        rest = after;
    }
    Some((Token::Class { ranges, is_negated: inner.starts_with('!') }, inner.len() + 2))
}

/// Returns the positions at which a match of no tokens ends: only the start of `path`.
fn start(path: &[char]) -> Vec<bool> {
    let mut ends = vec![false; path.len() + 1];
    ends[0] = true;
    ends
}

/// Given the positions in `path` at which a match of the tokens so far can end, returns those after one more token.
/// Unlike backtracking, this takes linear time whatever the pattern.
fn advance(mut ends: Vec<bool>, token: &Token, path: &[char]) -> Vec<bool> {
    // `ends` is updated in place, so these remember its old values: at the preceding position, and at any position up
    // to that one.
    let mut ended_just_before = ends[0];
    let mut ended_earlier = ends[0];
    // Only the tokens made of stars can match the empty string.
    ends[0] &= !matches!(token, Token::Char(_) | Token::Class { .. });
    for (at, c) in path.iter().enumerate() {
        let ended_here = ends[at + 1];
        ends[at + 1] = match token {
            Token::Char(wanted) => ended_just_before && c == wanted,
            Token::Class { ranges, is_negated } => {
                ended_just_before
                    && *c != '/'
                    && ranges.iter().any(|(first, last)| (first..=last).contains(&c)) != *is_negated
            }
            Token::Star => ended_here || (ends[at] && *c != '/'),
            Token::Anything => ended_here || ended_earlier,
            Token::Folders => ended_here || (ended_earlier && *c == '/'),
        };
        ended_just_before = ended_here;
        ended_earlier = ended_earlier || ended_here;
    }
    ends
}

/// An entry of the spec's `outputs`.
#[derive(Clone, Debug)]
pub(super) struct OutputTemplate(pub Template);

impl OutputTemplate {
    /// Parses an output pattern, accepting a leading `./` and a trailing `/`.
    ///
    /// # Errors
    /// If a placeholder is unknown.
    pub fn parse(text: &str, names: &[String]) -> Result<OutputTemplate, Unknown> {
        let text = text.strip_prefix("./").unwrap_or(text);
        Template::parse(text.strip_suffix('/').unwrap_or(text), names).map(OutputTemplate)
    }

    /// Returns the pattern of one task.
    ///
    /// # Errors
    /// The pattern, possibly truncated, and why it is not a safe path.
    pub fn pattern(&self, values: &Values) -> Result<Pattern, (String, &'static str)> {
        let mut pattern = Pattern::default();
        let mut ends_with_dot_folder = false;
        for part in &self.0.0 {
            match part {
                // Stop early. `check_path` below rejects the pattern as too long.
                _ if pattern.text.len() > PATH_BYTES_MAX => break,
                // `{file.dir}` is `.` for a file that is in no folder. A safe path cannot contain `./`, so drop both.
                Part::Text(text) if ends_with_dot_folder && text.starts_with('/') => {
                    pattern.text.pop();
                    pattern.tokens.pop();
                    pattern.push_glob(&text[1..]);
                }
                Part::Text(text) => pattern.push_glob(text),
                Part::Placeholder(..) => {
                    let value = part.render(values);
                    ends_with_dot_folder = value == "." && (pattern.text.is_empty() || pattern.text.ends_with('/'));
                    pattern.text.push_str(&value);
                    // A parameter's value is matched literally, even if it contains wildcards.
                    pattern.tokens.extend(value.chars().map(Token::Char));
                }
            }
        }
        match check_path(&pattern.text) {
            Ok(()) => Ok(pattern),
            Err(why) => Err((pattern.text, why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_files_and_the_contents_of_folders() {
        for (pattern, matching, other) in [
            ("out", "out/a/b", "output"),
            ("*.png", ".a.png", "plots/a.png"),
            ("run*", "run1/log", "a/run1"),
            ("**/*.csv", "a.csv", "a.csv.gz"),
            ("a/**/b", "a/x/y/b", "a/xb"),
            ("f?[0-9][!a]", "fé7b", "f/7b"),
            ("a[", "a[", "a"),
        ] {
            let pattern = Pattern::new(pattern);
            assert!(pattern.matches(matching) && !pattern.matches(other), "{pattern}");
        }
    }

    #[test]
    fn only_folders_that_can_hold_a_match_are_searched() {
        let searched = |pattern| ["a", "a/b", "c"].map(|folder| Pattern::new(pattern).may_match_below(folder));
        assert_eq!(searched("*.png"), [false, false, false]);
        assert_eq!(searched("a/*.png"), [true, false, false]);
        assert_eq!(searched("a"), [true, true, false]);
        assert_eq!(searched("**/*.png"), [true, true, true]);
    }

    #[test]
    fn folder_of_a_file_may_be_none() {
        let template = OutputTemplate::parse("out/{f.dir}/log", &["f".into()]).expect("a known placeholder");
        for (value, path) in [("a", "out/log"), ("x/y/a", "out/x/y/log")] {
            let pattern = template.pattern(&Values { task: 0, seed: 0, parameters: vec![value.into()] });
            assert_eq!(pattern, Ok(Pattern::new(path)));
        }
    }

    #[test]
    fn values_are_never_wildcards_or_escapes() {
        let template = OutputTemplate::parse("./{f.dir}/{f.stem}.*", &["f".into()]).expect("a known placeholder");
        let of = |value: &str| template.pattern(&Values { task: 0, seed: 0, parameters: vec![value.into()] });
        let pattern = of("[a]*.tif").expect("a safe path");
        assert!(pattern.matches("[a]*.json") && !pattern.matches("ab.json"), "{pattern}");
        assert_eq!(of("../x.tif"), Err(("../x.*".into(), "contains `..`")));
    }
}
