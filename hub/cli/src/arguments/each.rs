//! The values of `--each`, which `forge run` and `forge submit` share. Several of them form a grid.

use super::input_filter::{InputFilter, NAME_OR_IGNORE, Reason};
use crate::terminal::fail::{Failure, USAGE};
use forge_tasks::command::{Axis, Table};
use std::io::Read;
use std::path::Path;

/// Maximum number of values or files that one `--each` may expand to. The limit does not apply to a single range of
/// integers or to a CSV table, which are not expanded here.
const VALUES_MAX: usize = 1_000_000;
/// Maximum size of a table, or of a list on stdin.
const TEXT_BYTES_MAX: u64 = 256 << 20;
const FORMS: &str = "use FILE.csv, NAME=A,B,C, NAME=1..100, NAME=0..1..0.25 or 'NAME=@data/*.txt'";

/// One dimension of a grid.
#[derive(Clone, PartialEq, Debug)]
pub enum Each {
    /// `rate=0.01,0.02`, `seed=1..100`, `rate=0..1..0.25`, or `line=-` for the lines of stdin.
    Inline(Axis),
    /// `scan=@scans/*.tif` or `scan=@scans`: local paths in name order. `case=@cases/*/` matches folders.
    Files { name: String, paths: Vec<String> },
    /// `params.csv`, or `-` for stdin. Each column is a parameter.
    Table { source: String, csv: Vec<u8>, table: Table },
}

impl Each {
    /// Parses the value of one `--each`, reading the table or listing the files that it names.
    ///
    /// # Errors
    /// A usage error with the fix.
    pub fn parse(text: &str) -> Result<Each, Failure> {
        let invalid = |(detail, fix): Invalid| Failure::usage(format!("`--each {text}`: {detail}")).with_fix(fix);
        if let Some((name, values)) = text.split_once('=')
            && !Path::new(text).is_file()
        {
            return parameter(name.into(), values).map_err(invalid);
        }
        let source = if text == "-" { "stdin" } else { text };
        let csv = read(text).map_err(invalid)?;
        Each::of_csv(source.into(), csv)
    }

    /// Parses a table. `source` names it in messages.
    pub fn of_csv(source: String, csv: Vec<u8>) -> Result<Each, Failure> {
        let table = Table::parse(&csv).map_err(|fault| {
            Failure::new(USAGE, fault.code.name(), format!("{source}: {}", fault.detail)).with_fix(fault.fix)
        })?;
        Ok(Each::Table { source, csv, table })
    }
}

/// An invalid `--each` value: a message that says what is wrong, and a hint that says how to fix it.
type Invalid = (String, String);

/// Parses what follows `NAME=`: a file pattern, `-` for stdin, a range, or a list of values and ranges.
fn parameter(name: String, values: &str) -> Result<Each, Invalid> {
    if name.is_empty() {
        return Err(("the parameter has no name".into(), FORMS.into()));
    }
    if let Some(pattern) = values.strip_prefix('@') {
        let fix = "check the path, which is relative to the current folder";
        return Ok(Each::Files { name, paths: matches(Path::new(pattern)).map_err(|detail| (detail, fix.into()))? });
    }
    if values == "-" {
        return Ok(Each::Inline(Axis::Values { name, values: lines(read("-")?)? }));
    }
    if values.contains('*') && matches(Path::new(values)).is_ok() {
        return Err(("a file pattern must start with `@`".into(), format!("use `--each '{name}=@{values}'`")));
    }
    // A range of plain integers is passed on without listing its values.
    if let Some(Range { from, to, step, decimals: 0, width: 0 }) = Range::parse(values)? {
        return Ok(Each::Inline(Axis::Range { name, from, to, step: step.unsigned_abs() }));
    }
    let mut listed = Vec::new();
    for item in split(values) {
        match Range::parse(&item)? {
            // One value beyond the limit is enough for `check_count` to reject the range.
            Some(range) => listed.extend(range.values().take(VALUES_MAX + 1)),
            None if item.is_empty() => return Err(("a value is empty".into(), FORMS.into())),
            None => listed.push(item),
        }
        check_count(listed.len())?;
    }
    Ok(Each::Inline(Axis::Values { name, values: listed }))
}

fn check_count(count: usize) -> Result<(), Invalid> {
    match count {
        0 => Err(("there are no values".into(), FORMS.into())),
        1..=VALUES_MAX => Ok(()),
        _ => Err((format!("more than {VALUES_MAX} values"), "use a CSV file or a range of integers".into())),
    }
}

/// Reads a file, which may be a pipe, or stdin for `-`.
fn read(path: &str) -> Result<Vec<u8>, Invalid> {
    let mut bytes = Vec::new();
    // One byte beyond the limit reveals an input that is too large.
    let read = match path {
        "-" => std::io::stdin().take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes),
        _ => std::fs::File::open(path).and_then(|file| file.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes)),
    };
    match read {
        Ok(count) if count as u64 <= TEXT_BYTES_MAX => Ok(bytes),
        Ok(_) => Err((format!("the input exceeds {} MiB", TEXT_BYTES_MAX >> 20), "split it into several jobs".into())),
        Err(error) => Err((error.to_string(), FORMS.into())),
    }
}

/// Splits the text from stdin into values, one for each line that is not empty.
fn lines(text: Vec<u8>) -> Result<Vec<String>, Invalid> {
    let text =
        String::from_utf8(text).map_err(|_| ("stdin is not valid UTF-8".into(), "convert it with `iconv`".into()))?;
    let lines: Vec<String> = text.lines().filter(|line| !line.is_empty()).map(String::from).collect();
    check_count(lines.len()).map(|()| lines)
}

/// Splits at commas, except those written as `\,`.
fn split(text: &str) -> Vec<String> {
    // Escaped commas are replaced by NUL during the split. That is safe because a command-line argument cannot contain
    // NUL.
    text.replace("\\,", "\0").split(',').map(|item| item.replace('\0', ",")).collect()
}

/// A numeric range, `FROM..TO[..STEP]`. Its numbers are stored as integers, scaled by 10 to the power of `decimals`, so
/// that `0..0.3..0.1` has no rounding errors and ends at exactly 0.3.
struct Range {
    from: i64,
    to: i64,
    step: i64,
    decimals: usize,
    /// The width to which `001..100` is padded with zeros, or 0.
    width: usize,
}

impl Range {
    /// Returns `None` if `text` is not two or three numbers separated by `..`.
    fn parse(text: &str) -> Result<Option<Range>, Invalid> {
        let parts: Vec<&str> = text.split("..").collect();
        let is_number = |part: &&str| part.ends_with(|c: char| c.is_ascii_digit()) && part.parse::<f64>().is_ok();
        if !(2..=3).contains(&parts.len()) || !parts.iter().all(is_number) {
            let is_mistyped = parts.len() > 1 && is_number(&parts[0]) && !text.contains(',');
            if is_mistyped {
                return Err((format!("`{text}` is not a valid range"), "use FROM..TO or FROM..TO..STEP".into()));
            }
            return Ok(None);
        }
        // Expand exponents, as in `1..1e6`.
        let plain = |part: &&str| match part.parse::<f64>() {
            Ok(number) if part.contains(['e', 'E']) => number.to_string(),
            _ => (*part).to_owned(),
        };
        let numbers: Vec<String> = parts.iter().map(plain).collect();

        // Count in units of the last decimal place, so that the steps are exact.
        let places = numbers.iter().filter_map(|number| number.split_once('.')).map(|(_, fraction)| fraction.len());
        let decimals = places.max().unwrap_or(0);
        let scaled = |number: &String| {
            let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
            let too_long = |_| (format!("`{number}` has too many digits"), "list the values instead".to_owned());
            format!("{whole}{fraction:0<decimals$}").parse::<i64>().map_err(too_long)
        };
        let from = scaled(&numbers[0])?;
        let to = scaled(&numbers[1])?;
        let step = match numbers.get(2) {
            Some(step) => scaled(step)?,
            None if decimals == 0 => 1,
            None => return Err(("a range of decimals needs a step".into(), format!("for example, {text}..0.1"))),
        };
        if from > to || step < 1 {
            return Err((
                format!("the range `{text}` is empty"),
                "put the lower end first, and use a positive step".into(),
            ));
        }
        let is_padded = decimals == 0 && numbers[0].len() > 1 && numbers[0].starts_with('0');
        Ok(Some(Range { from, to, step, decimals, width: if is_padded { numbers[0].len() } else { 0 } }))
    }

    /// Formats each number in the range, with its decimal point and padding restored.
    fn values(self) -> impl Iterator<Item = String> {
        let Range { from, to, step, decimals, width } = self;
        let numbers =
            std::iter::successors(Some(from), move |previous| previous.checked_add(step).filter(|next| *next <= to));
        numbers.map(move |number| {
            // Pad with zeros, so that at least one digit comes before the point.
            let digits = format!("{:0width$}", number.unsigned_abs(), width = width.max(decimals + 1));
            let (whole, fraction) = digits.split_at(digits.len() - decimals);
            let sign = if number < 0 { "-" } else { "" };
            let point = if decimals > 0 { "." } else { "" };
            format!("{sign}{whole}{point}{fraction}")
        })
    }
}

/// Returns a file, the files in a folder, or the files that match a pattern, in name order and without hidden ones. A
/// pattern that ends in `/` matches folders instead, as in a shell. Private files are left out with a warning.
///
/// # Errors
/// A message, if nothing matches or a folder cannot be read.
pub fn matches(path: &Path) -> Result<Vec<String>, String> {
    let text = path.to_string_lossy();
    if path.is_file() {
        return Ok(vec![text.into_owned()]);
    }
    let wants_folders = !path.is_dir() && text.ends_with('/');
    let text = if text == "/" { "" } else { text.trim_end_matches('/') };
    let pattern = if path.is_dir() { format!("{}/*", glob::Pattern::escape(text)) } else { text.to_owned() };
    let options = glob::MatchOptions { require_literal_leading_dot: true, ..glob::MatchOptions::new() };
    let mut paths = Vec::new();
    let mut has_skipped_folders = false;
    let mut filter = InputFilter::default();
    let mut has_left_out = false;
    for found in glob::glob_with(&pattern, options).map_err(|error| error.to_string())? {
        let found = found.map_err(|error| error.to_string())?;
        let is_wanted = if wants_folders { found.is_dir() } else { found.is_file() };
        if is_wanted {
            let not_utf8 = |name| format!("the file name {name:?} is not valid UTF-8");
            match filter.check_match(&found, path)? {
                Some(Reason::Suspicious) => {
                    return Err(format!(
                        "some matches may hold secrets, such as `{}`; {NAME_OR_IGNORE}",
                        found.display()
                    ));
                }
                Some(_) => has_left_out = true,
                None => paths.push(found.into_os_string().into_string().map_err(not_utf8)?),
            }
        } else {
            has_skipped_folders |= found.is_dir();
        }
        if paths.len() > VALUES_MAX {
            return Err(format!("more than {VALUES_MAX} files match"));
        }
    }
    match (paths.is_empty(), has_skipped_folders) {
        (false, _) => Ok(paths),
        (true, _) if has_left_out => {
            Err("every matching file is left out, because it is private (such as credentials) or listed in a \
                `.forgeignore`"
                .into())
        }
        (true, true) => Err(format!("only folders match; to select them, write `@{pattern}/`")),
        (true, false) => Err("no such file, and no file matches it as a pattern".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values(text: &str) -> String {
        match Each::parse(text).expect(text) {
            Each::Inline(Axis::Values { values, .. }) => values.join(" "),
            other => panic!("{text} is {other:?}"),
        }
    }

    #[test]
    fn integer_range_is_not_listed() {
        let range = |from, to, step| Each::Inline(Axis::Range { name: "n".into(), from, to, step });
        assert_eq!(Each::parse("n=1..1e7").expect("a range"), range(1, 10_000_000, 1));
        assert_eq!(Each::parse("n=-10..10..5").expect("a range"), range(-10, 10, 5));
    }

    #[test]
    fn decimal_and_padded_ranges_are_exact() {
        assert_eq!(values("x=0..0.3..0.1"), "0.0 0.1 0.2 0.3");
        assert_eq!(values("x=-0.05..0.05..5e-2"), "-0.05 0.00 0.05");
        assert_eq!(values("x=008..10"), "008 009 010");
    }

    #[test]
    fn lists_keep_their_spelling() {
        assert_eq!(values("x=0.10,1e3,1..3,../a,b=c"), "0.10 1e3 1 2 3 ../a b=c");
        assert_eq!(values(r"x=a\,b,c"), "a,b c");
    }

    #[test]
    fn mistakes_are_rejected() {
        for text in ["x=", "=1", "x=1,,2", "x=9..1", "x=1..9..0", "x=0.1..0.5", "x=1..9:2", "x=1..1e30", "no-such.csv"]
        {
            assert!(Each::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn patterns_match_files_unless_they_end_in_a_slash() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path().to_str().expect("UTF-8");
        std::fs::create_dir(format!("{root}/case")).expect("a folder");
        for name in ["b.tif", "a.tif", ".hidden.tif"] {
            std::fs::write(format!("{root}/{name}"), name).expect("a file");
        }
        let found = |pattern: &str| {
            matches(Path::new(&format!("{root}/{pattern}"))).map(|paths| paths.join(" ").replace(root, ""))
        };
        assert_eq!(found("*").as_deref(), Ok("/a.tif /b.tif"));
        assert_eq!(found("").as_deref(), Ok("/a.tif /b.tif"));
        assert_eq!(found("*/").as_deref(), Ok("/case"));
        assert!(found("c*").is_err_and(|detail| detail.contains("only folders")));
        assert!(Each::parse(&format!("x={root}/*.tif")).is_err(), "the `@` is missing");
    }
}
