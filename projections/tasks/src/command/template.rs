//! Placeholders in arguments, environment variables and output patterns.

use super::fields::{NAME_BYTES_MAX, is_identifier};
use super::table::parameter_name;
use alloc::borrow::Cow;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::convert::Infallible;
use core::ops::Range;
use forge_spec::faults::{did_you_mean, suggestion};

/// Longer text between braces is never a placeholder.
const PLACEHOLDER_BYTES_MAX: usize = 2 * NAME_BYTES_MAX;
/// Maximum number of parameters that an error message lists.
const LISTED_MAX: usize = 12;

/// What the placeholders of one task stand for.
#[derive(Clone, Debug)]
pub(super) struct Values {
    pub task: u32,
    pub seed: u32,
    pub parameters: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Source {
    /// An index into [`Values::parameters`].
    Parameter(usize),
    Task,
    Seed,
}

/// The part of a value, taken as a path, that a placeholder selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Modifier {
    Whole,
    Name,
    Stem,
    Dir,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Part {
    Text(String),
    Placeholder(Source, Modifier),
}

impl Part {
    /// Returns this part's text for one task, substituting a placeholder.
    pub fn render<'a>(&'a self, values: &'a Values) -> Cow<'a, str> {
        let (value, modifier) = match self {
            Part::Text(text) => return Cow::Borrowed(text),
            Part::Placeholder(Source::Task, _) => return values.task.to_string().into(),
            Part::Placeholder(Source::Seed, _) => return values.seed.to_string().into(),
            Part::Placeholder(Source::Parameter(at), modifier) => (values.parameters[*at].as_str(), modifier),
        };
        let path = value.trim_end_matches('/');
        let (dir, name) = path.rsplit_once('/').unwrap_or((".", path));
        Cow::Borrowed(match modifier {
            Modifier::Whole => value,
            Modifier::Name => name,
            Modifier::Stem => {
                name.rsplit_once('.').map(|(stem, _)| stem).filter(|stem| !stem.is_empty()).unwrap_or(name)
            }
            Modifier::Dir if dir.is_empty() => "/",
            Modifier::Dir => dir,
        })
    }
}

/// The error for a placeholder that names no known parameter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unknown {
    pub detail: String,
    pub fix: String,
}

/// Text with placeholders.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Template(pub Vec<Part>);

impl Template {
    /// Parses `text` for a job with these parameters.
    ///
    /// `{{` is a literal brace, and so is the `}}` that closes it. Any other `}}` stays as it is, as in nested JSON.
    ///
    /// # Errors
    /// If a placeholder is unknown.
    pub fn parse(text: &str, names: &[String]) -> Result<Template, Unknown> {
        Template::scan(text, |inner| placeholder(&text[inner], names))
    }

    /// Splits `text` into parts. `interpret` gets the range between each pair of braces that may be a placeholder.
    fn scan<E>(text: &str, mut interpret: impl FnMut(Range<usize>) -> Result<Option<Part>, E>) -> Result<Template, E> {
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text;
        let mut open_escapes = 0usize;
        while let Some(next) = rest.chars().next() {
            let at = text.len() - rest.len();
            let mut consumed_bytes = next.len_utf8();
            // A doubled brace consumes two bytes but is written once. `${name}` is left for the shell to expand.
            if rest.starts_with("{{") {
                consumed_bytes = 2;
                open_escapes += 1;
            } else if rest.starts_with("}}") && open_escapes > 0 {
                consumed_bytes = 2;
                open_escapes -= 1;
            } else if next == '{'
                && !literal.ends_with('$')
                && let Some(end) = rest.bytes().take(PLACEHOLDER_BYTES_MAX).position(|byte| byte == b'}')
                && let Some(part) = interpret(at + 1..at + end)?
            {
                if !literal.is_empty() {
                    parts.push(Part::Text(core::mem::take(&mut literal)));
                }
                parts.push(part);
                rest = &rest[end + 1..];
                continue;
            }
            literal.push(next);
            rest = &rest[consumed_bytes..];
        }
        if !literal.is_empty() {
            parts.push(Part::Text(literal));
        }
        Ok(Template(parts))
    }

    /// Returns what each placeholder refers to.
    pub fn sources(&self) -> impl Iterator<Item = Source> + '_ {
        self.0.iter().filter_map(|part| if let Part::Placeholder(source, _) = part { Some(*source) } else { None })
    }

    /// Substitutes the placeholders, or returns `None` if the result is longer than `bytes_max`.
    pub fn render(&self, values: &Values, bytes_max: usize) -> Option<String> {
        let mut text = String::new();
        for part in &self.0 {
            text.push_str(&part.render(values));
            if text.len() > bytes_max {
                return None;
            }
        }
        Some(text)
    }
}

/// Doubles the braces in `text`, so that none of it is taken for a placeholder and the program gets exactly this text.
///
/// # Examples
/// ```
/// assert_eq!(forge_tasks::command::escape_braces("{task} }"), "{{task}} }");
/// ```
pub fn escape_braces(text: &str) -> String {
    let mut escaped = String::new();
    let mut depth = 0usize;
    for character in text.chars() {
        escaped.push(character);
        match character {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            _ => continue,
        }
        // Write the brace a second time.
        escaped.push(character);
    }
    escaped
}

/// For a job without parameters, doubles the braces of each unknown placeholder in `text`, so that it reaches the
/// program literally.
pub(super) fn escape_unknown(text: &str) -> String {
    let mut escaped = String::new();
    let mut copied_bytes = 0;
    let Ok(_) = Template::scan::<Infallible>(text, |range| {
        let inner = &text[range.clone()];
        if let Ok(part) = placeholder(inner, &[]) {
            return Ok(part);
        }
        escaped.extend([&text[copied_bytes..range.start], "{", inner, "}"]);
        copied_bytes = range.end;
        Ok(Some(Part::Text(inner.into())))
    });
    escaped + &text[copied_bytes..]
}

/// Interprets the text between two braces. Returns `None` if it does not look like a placeholder.
fn placeholder(inner: &str, names: &[String]) -> Result<Option<Part>, Unknown> {
    let unknown = |fix: String| Err(Unknown { detail: format!("unknown placeholder `{{{inner}}}`"), fix });
    let (name, modifier) = match inner.split_once('.') {
        Some((name, modifier)) => (name, Some(modifier)),
        None => (inner, None),
    };
    if !is_identifier(name) || !modifier.is_none_or(is_identifier) {
        // `{n:04d}` and `{n+1}` are meant as placeholders. Code, as in `awk '{n++}'` or `jq '{n: .size}'`, is left
        // alone.
        let (word, rest) = inner.split_at(inner.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(0));
        let is_code = rest.contains([' ', '\n', '$', '"', '\'', ',', ';', '=', '{']) || matches!(rest, "++" | "--");
        let is_known = matches!(word, "task" | "seed") || names.iter().any(|name| name == word);
        if is_known && !is_code {
            return unknown(format!(
                "a placeholder takes only `.stem`, `.name` or `.dir`, and no format or expression, so list the values \
                 of `{word}` exactly as the program needs them, such as 0001; for literal braces, write \
                 `{{{{{inner}}}}}`"
            ));
        }
        // A column's heading, such as `learning rate`, must not silently reach the program in braces.
        let is_heading = inner.starts_with(char::is_alphabetic)
            && !matches!(rest, "++" | "--")
            && !inner.contains(['$', '"', '\'', ',', ';', ':', '=']);
        let meant = parameter_name(inner);
        return if is_heading && names.contains(&meant) {
            unknown(format!("did you mean `{{{meant}}}`?"))
        } else {
            Ok(None)
        };
    }
    let source = match names.iter().position(|known| known == name) {
        Some(at) => Source::Parameter(at),
        None if inner == "task" => Source::Task,
        None if inner == "seed" => Source::Seed,
        None => {
            let known: Vec<&str> = names.iter().map(String::as_str).chain(["task", "seed"]).collect();
            let in_other_case = known.iter().find(|known| **known != name && known.eq_ignore_ascii_case(name));
            let guess =
                in_other_case.map(|known| format!("did you mean `{known}`?")).or_else(|| did_you_mean(inner, &known));
            return unknown(guess.unwrap_or_else(|| {
                let more = if known.len() > LISTED_MAX { ", …" } else { "" };
                let listed = known[..known.len().min(LISTED_MAX)].join(", ");
                format!("use one of: {listed}{more}; for literal braces, write `{{{{{inner}}}}}`")
            }));
        }
    };
    let modifier = match modifier {
        None => Modifier::Whole,
        Some("name") => Modifier::Name,
        Some("stem") => Modifier::Stem,
        Some("dir") => Modifier::Dir,
        Some(other) => return unknown(suggestion(other, &["stem", "name", "dir"])),
    };
    Ok(Some(Part::Placeholder(source, modifier)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str) -> Result<String, String> {
        let names = ["scan", "learning_rate"].map(String::from);
        let values = Values { task: 3, seed: 77, parameters: ["a/b.tar.gz", "{task}"].map(String::from).into() };
        let template = Template::parse(text, &names).map_err(|unknown| unknown.fix)?;
        Ok(template.render(&values, 100).expect("a short text"))
    }

    #[test]
    fn placeholders_are_substituted_once() {
        let text = "{scan} {scan.dir} {scan.name} {scan.stem} {task}-{seed} {learning_rate}";
        assert_eq!(render(text).as_deref(), Ok("a/b.tar.gz a b.tar.gz b.tar 3-77 {task}"));
        assert_eq!(render(r#"{{scan}} {{{task}}} {"a":{"n":{task}}}"#).as_deref(), Ok(r#"{scan} {3} {"a":{"n":3}}"#));
    }

    #[test]
    fn braces_of_other_languages_stay_literal() {
        for text in
            ["{print $1}", "${HOME} ${scan}", r#"{"a":{"b":1}}"#, "{} {1..3} {a,b} x{2}", "{ scan; }", "é{", "}"]
        {
            assert_eq!(render(text).as_deref(), Ok(text));
        }
    }

    #[test]
    fn escaping_makes_only_unknown_placeholders_literal() {
        let escaped = escape_unknown("é{print} {task} {{x}} {{{x}}} ${x} {a:{x.y}}");
        assert_eq!(render(&escaped).as_deref(), Ok("é{print} 3 {x} {{x}} ${x} {a:{x.y}}"));
        assert_eq!(escape_unknown(&escaped), escaped);
    }

    #[test]
    fn unknown_placeholders_get_a_fix() {
        for (text, fix) in [
            ("{sacn}", "did you mean `scan`?"),
            ("{SCAN}", "did you mean `scan`?"),
            ("{scan.stme}", "did you mean `stem`?"),
            ("{learning rate}", "did you mean `{learning_rate}`?"),
            ("{print}", "use one of: scan, learning_rate, task, seed; for literal braces, write `{{print}}`"),
        ] {
            assert_eq!(render(text), Err(fix.into()));
        }
    }
}
