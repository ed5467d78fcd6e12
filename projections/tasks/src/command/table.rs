//! Tables of parameters, read from CSV files as spreadsheets, pandas and R write them.
//!
//! Values reach the user's program exactly as they are written, so nothing is trimmed, transcoded or treated as a
//! comment.

use super::fields::{NAME_BYTES_MAX, PARAMETERS_MAX, TASKS_MAX, is_name};
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use forge_event::FailureCode;
use forge_spec::faults::{FileFault, excerpt};
use forge_spec::results::format::counted;

/// Maximum total size of a job's tables.
pub const TABLE_BYTES_MAX: u64 = 128 << 20;
/// Maximum size of the values in one row.
const ROW_BYTES_MAX: usize = 32 << 10;
/// Maximum number of fields in a row, including those of empty columns.
const FIELDS_MAX: usize = 1024;
/// The parameter name for a table's first column if that has no heading, such as the index of a pandas data frame.
const INDEX: &str = "index";
/// Separates the values of a stored row. No argument of a program can contain it.
pub(super) const SEPARATOR: char = '\0';

/// A parsed table, with at least one column and one row.
///
/// # Examples
/// ```
/// use forge_tasks::command::Table;
///
/// let table = Table::parse(b",Learning rate\r\n0,0.01\r\n1,0.05\r\n").expect("a valid table");
/// assert_eq!(table.columns(), ["index", "Learning_rate"]);
/// assert_eq!(table.row(1).collect::<Vec<_>>(), ["1", "0.05"]);
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    columns: Vec<String>,
    headings: Vec<String>,
    /// The rows, one after the other.
    pub(super) text: String,
    /// The offset in `text` of each row, followed by the length of `text`.
    pub(super) starts: Vec<u32>,
}

impl Table {
    /// Parses UTF-8 text that is delimited by commas, semicolons or tabs, and whose first row names the columns.
    ///
    /// # Errors
    /// The first problem, with its line.
    pub fn parse(csv: &[u8]) -> Result<Table, FileFault> {
        let mut records = Records::new(decode(csv)?);
        let empty =
            |what| FileFault::new(FailureCode::EmptyTable, what, "write a header, and then one row for each task");
        let (line, header) = records.next_record()?.ok_or_else(|| empty("the table is empty"))?;
        let names = column_names(line, &header)?;
        let columns = names.iter().flatten().cloned().collect();
        let named = header.iter().zip(&names).filter(|(_, name)| name.is_some());
        let headings = named.map(|(heading, _)| heading.trim().into()).collect();
        let mut table = Table { columns, headings, text: String::with_capacity(csv.len()), starts: vec![0] };
        while let Some((line, fields)) = records.next_record()? {
            // Skip a row of several fields that are all empty. Spreadsheets write such rows for cells that once had
            // contents. In a table with one column, an empty field counts as a value.
            if fields.len() == 1 || fields.iter().any(|field| !field.is_empty()) {
                table.push(line, &names, &fields)?;
            }
        }
        table.starts.shrink_to_fit();
        if table.row_count() == 0 { Err(empty("the table has a header but no rows")) } else { Ok(table) }
    }

    /// Returns the names of the parameters.
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns the heading from which each of the [`Table::columns`] got its name. The first may be empty.
    pub fn headings(&self) -> &[String] {
        &self.headings
    }

    /// Returns the number of rows, excluding the header.
    pub fn row_count(&self) -> usize {
        self.starts.len() - 1
    }

    /// Returns the values of a row, counted from 0.
    ///
    /// # Panics
    /// If there is no such row.
    pub fn row(&self, row: usize) -> impl Iterator<Item = &str> {
        self.text[self.starts[row] as usize..self.starts[row + 1] as usize].split(SEPARATOR)
    }

    /// Appends a row, without the fields of the unnamed columns, which must be empty.
    fn push(&mut self, line: usize, names: &[Option<String>], fields: &[&str]) -> Result<(), FileFault> {
        if fields.len() != names.len() {
            let detail =
                format!("the row has {}, but the header has {}", counted(fields.len() as u64, "field"), names.len());
            let fix = "give every row one value per column, and put values that contain the delimiter in double quotes";
            return Err(fault(line, FailureCode::RaggedTable, &detail, fix));
        }
        if self.row_count() as u64 == TASKS_MAX {
            let detail = format!("the table has more than {}", counted(TASKS_MAX, "row"));
            return Err(fault(line, FailureCode::TooManyTasks, &detail, "split it into several jobs"));
        }
        for (column, (name, field)) in names.iter().zip(fields).enumerate() {
            if name.is_some() {
                // Column 0 always has a name and is always stored, so every later field needs a separator before it.
                if column > 0 {
                    self.text.push(SEPARATOR);
                }
                self.text.push_str(field);
            } else if !field.is_empty() {
                let detail = format!("column {} has a value but no name", column + 1);
                return Err(fault(line, FailureCode::BadColumn, &detail, "name the column in the header"));
            }
        }
        self.starts.push(self.text.len() as u32);
        Ok(())
    }
}

fn fault(line: usize, code: FailureCode, detail: &str, fix: &'static str) -> FileFault {
    FileFault::new(code, format!("line {line}: {detail}"), fix)
}

/// Returns a table's text without its byte order mark, unless it is too large, is not UTF-8 or contains NUL.
fn decode(csv: &[u8]) -> Result<&str, FileFault> {
    if csv.len() as u64 > TABLE_BYTES_MAX {
        let detail = format!("the table is larger than {} MiB", TABLE_BYTES_MAX >> 20);
        return Err(FileFault::new(FailureCode::BlobTooLarge, detail, "split it into several jobs"));
    }
    // Take the longest prefix that is valid UTF-8, so that an error can name its line.
    let text = csv.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let valid_bytes = text.find('\0').unwrap_or(text.len());
    if valid_bytes < csv.len() {
        let line = 1 + text[..valid_bytes].matches('\n').count();
        return Err(fault(line, FailureCode::NotText, "the table is not UTF-8 text", "save it as \"CSV UTF-8\""));
    }
    Ok(text.strip_prefix('\u{feff}').unwrap_or(text))
}

/// Turns a column's heading into the name of its parameter: `Rate (per year)` becomes `Rate_per_year`.
pub(super) fn parameter_name(heading: &str) -> String {
    let words = heading.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("_")
}

/// Returns the parameter of each column, or `None` for a column that has no heading and must be empty.
fn column_names(line: usize, header: &[&str]) -> Result<Vec<Option<String>>, FileFault> {
    let mut names: Vec<Option<String>> = Vec::new();
    for (column, heading) in header.iter().enumerate() {
        let name = match heading.trim() {
            // pandas and R write their row index as a first column without a heading.
            "" if column == 0 => Some(INDEX.into()),
            "" => None,
            heading => Some(parameter_name(heading)),
        };
        if name.as_ref().is_some_and(|name| !is_name(name)) {
            let detail = format!(
                "{:?} is not a valid column name; it must start with a letter and have at most {NAME_BYTES_MAX} bytes",
                excerpt(heading)
            );
            return Err(fault(
                line,
                FailureCode::BadColumn,
                &detail,
                "rename the column, or add a header if the table has none",
            ));
        }
        if let (Some(name), Some(first)) = (&name, names.iter().position(|earlier| *earlier == name)) {
            let detail = format!("columns {} and {} are both named `{name}`", first + 1, column + 1);
            return Err(fault(line, FailureCode::DuplicateParameter, &detail, "rename one of them"));
        }
        names.push(name);
    }
    if names.iter().flatten().count() > PARAMETERS_MAX {
        let detail = format!("the table has more than {PARAMETERS_MAX} columns");
        return Err(fault(
            line,
            FailureCode::TooManyParameters,
            &detail,
            "remove the columns that the command does not use",
        ));
    }
    Ok(names)
}

/// Splits text into records, skipping blank lines.
struct Records<'t> {
    reader: Reader,
    rest: &'t str,
    /// The line on which `rest` starts.
    line: usize,
    /// The current record's unescaped fields, concatenated, and the end offset of each.
    fields: Vec<u8>,
    ends: Vec<usize>,
}

impl<'t> Records<'t> {
    /// Starts reading `text`. The delimiter is the one that is most frequent in the header, outside quotes.
    fn new(text: &'t str) -> Records<'t> {
        let header = text.split(['\r', '\n']).find(|line| !line.is_empty()).unwrap_or_default();
        let count =
            |delimiter: &u8| header.split('"').step_by(2).flat_map(str::bytes).filter(|byte| byte == delimiter).count();
        // In a tie, `max_by_key` returns the last candidate, so commas are preferred.
        let delimiter = b"\t;,".iter().copied().max_by_key(count).unwrap_or(b',');
        let reader = ReaderBuilder::new().delimiter(delimiter).build();
        Records { reader, rest: text, line: 1, fields: vec![0; ROW_BYTES_MAX], ends: vec![0; FIELDS_MAX] }
    }

    /// Returns the next record and the line on which it starts.
    fn next_record(&mut self) -> Result<Option<(usize, Vec<&str>)>, FileFault> {
        let blank_lines = &self.rest[..self.rest.len() - self.rest.trim_start_matches(['\r', '\n']).len()];
        let line = self.line + blank_lines.matches('\n').count();
        let mut consumed = 0;
        let mut written = 0;
        let mut fields_found = 0;
        loop {
            let input = &self.rest.as_bytes()[consumed..];
            let (status, bytes_in, bytes_out, field_count) =
                self.reader.read_record(input, &mut self.fields[written..], &mut self.ends[fields_found..]);
            consumed += bytes_in;
            written += bytes_out;
            fields_found += field_count;
            match status {
                // The next call passes empty input, which tells the reader that the text has ended.
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::Record => break,
                ReadRecordResult::End => return Ok(None),
                ReadRecordResult::OutputFull | ReadRecordResult::OutputEndsFull => {
                    let detail = format!("the row exceeds {ROW_BYTES_MAX} bytes or {FIELDS_MAX} fields");
                    return Err(fault(
                        line,
                        FailureCode::LineTooLong,
                        &detail,
                        "check for an unclosed quote, or pass long values as files",
                    ));
                }
            }
        }
        let (raw, rest) = self.rest.split_at(consumed);
        self.rest = rest;
        self.line += raw.matches('\n').count();
        let text = core::str::from_utf8(&self.fields[..written]).expect("only ASCII was removed from UTF-8 text");
        let starts = core::iter::once(0).chain(self.ends.iter().copied());
        let fields: Vec<&str> = starts.zip(&self.ends[..fields_found]).map(|(start, end)| &text[start..*end]).collect();
        // A field with a line break must have been properly quoted. The CSV parser accepts a stray quote, and would
        // silently merge the following rows into one field.
        let is_quoted = |field: &str| raw.contains(&format!("\"{}\"", field.replace('"', "\"\"")));
        if fields.iter().any(|field| field.contains(['\r', '\n']) && !is_quoted(field)) {
            let fix = "add the closing quote, and write a quote inside a value as two quotes";
            return Err(fault(line, FailureCode::UnclosedQuote, "a quoted value is not closed", fix));
        }
        Ok(Some((line, fields)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the header and the rows, with `|` between values and ` / ` between rows.
    fn parsed(csv: &str) -> String {
        let table = Table::parse(csv.as_bytes()).expect("a valid table");
        let rows = (0..table.row_count()).map(|row| table.row(row).collect::<Vec<_>>().join("|"));
        core::iter::once(table.columns().join("|")).chain(rows).collect::<Vec<_>>().join(" / ")
    }

    #[test]
    fn spreadsheet_and_pandas_dialects_are_read() {
        for (csv, expected) in [
            ("\u{feff}a,b\r\n1,\"x, \"\"y\"\"\r\nz\"\r\n\r\n2,\r\n", "a|b / 1|x, \"y\"\r\nz / 2|"),
            (",Rate (per year), Größe\n0,0.5,7", "index|Rate_per_year|Größe / 0|0.5|7"),
            ("a;b;;\n1,5;2;;\n;;;\n", "a|b / 1,5|2"),
            ("\"a,b,c\"\td\r#1\t 5\" disk\r", "a_b_c|d / #1| 5\" disk"),
            ("a\n\"\"\nx;y\n", "a /  / x;y"),
        ] {
            assert_eq!(parsed(csv), expected, "{csv:?}");
        }
    }

    #[test]
    fn faults_name_the_line_on_which_the_row_starts() {
        for (csv, code, line) in [
            (&b"a,b\r\n\"1\r\n1\",2\r\n\r\n3\r\n"[..], FailureCode::RaggedTable, 5),
            (b"a,b\n1,2,3\n", FailureCode::RaggedTable, 2),
            (b"a,b\n1,\"x\n2,\"y\n", FailureCode::UnclosedQuote, 2),
            (b"a,b\n1,2\n3,\"x\n", FailureCode::UnclosedQuote, 3),
            (b"\na b,a-b\n1,2\n", FailureCode::DuplicateParameter, 2),
            (b"0.01,5\n0.02,6\n", FailureCode::BadColumn, 1),
            (b"a,\n1,\n2,3\n", FailureCode::BadColumn, 3),
            (b"a\nb\n\xe9\n", FailureCode::NotText, 3),
            (b"\xff\xfea\0", FailureCode::NotText, 1),
            (&[b'x'; ROW_BYTES_MAX + 1], FailureCode::LineTooLong, 1),
        ] {
            let fault = Table::parse(csv).expect_err("an invalid table");
            assert!(fault.code == code && fault.detail.starts_with(&format!("line {line}:")), "{code}: {fault:?}");
        }
    }
}
