//! The header of a table: finds columns by name.

use super::table::{Row, fault, is_data};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_spec::faults::excerpt;

/// Maximum number of column names in a message.
const LISTED_MAX: usize = 12;

/// The column names of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Header {
    /// The column names as written in the file.
    given: Vec<String>,
    /// The column names, shortened for messages.
    shown: Vec<String>,
    /// The column names in [`normalized`] form.
    names: Vec<String>,
    /// The indexes of the columns that were renamed, as by the spec's `tracks_columns`. When a column is looked up,
    /// these take precedence over the others.
    renamed: Vec<usize>,
}

/// Lowercases a name and joins its words with `_`, so that `Wind (m/s)` becomes `wind_m_s`. `%` is a word.
pub fn normalized(text: &str) -> String {
    let text = text.replace('%', " percent ");
    let words: Vec<&str> = text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
    words.join("_").to_lowercase()
}

impl Header {
    /// Reads the column names from a table's first row.
    pub fn new(row: &Row<'_>) -> Header {
        let given: Vec<String> = row.fields().iter().map(|field| String::from(*field)).collect();
        let shown = given.iter().map(|name| excerpt(name)).collect();
        Header { names: given.iter().map(|name| normalized(name)).collect(), shown, given, renamed: Vec::new() }
    }

    /// Renames columns, given pairs of a new name and the name in the file. Any other column that already has one of
    /// the new names loses that name.
    ///
    /// # Errors
    /// Fails with `missing_column` or `duplicate_column`.
    pub fn renamed<'a>(mut self, pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Header, Fault> {
        let original = self.clone();
        for (new, old) in pairs {
            let column = original.find(&[&normalized(old)])?.ok_or_else(|| original.missing(&[&excerpt(old)]))?;
            self.names.iter_mut().filter(|name| *name == new).for_each(String::clear);
            self.names[column] = new.into();
            self.renamed.push(column);
        }
        Ok(self)
    }

    pub fn is_renamed(&self, at: usize) -> bool {
        self.renamed.contains(&at)
    }

    /// Whether a column has this normalized name.
    pub fn has(&self, name: &str) -> bool {
        self.names.iter().any(|column| column == name)
    }

    /// The normalized column names.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns a column's name as written in the file, for a message.
    pub fn given(&self, at: usize) -> &str {
        &self.shown[at]
    }

    /// Quotes the names of columns for a message.
    pub fn listed(&self, columns: &[usize]) -> String {
        let names: Vec<&str> = columns.iter().take(LISTED_MAX).map(|at| self.given(*at)).collect();
        let more = columns.len() - names.len();
        format!("`{}`{}", names.join("`, `"), if more > 0 { format!(" and {more} more") } else { String::new() })
    }

    /// Whether a row repeats the header, as in concatenated files.
    pub fn is_repeated(&self, row: &Row<'_>) -> bool {
        let mut pairs = self.given.iter().enumerate().map(|(at, name)| [row.field(at), name]);
        pairs.all(|pair| {
            let [field, name] = pair.map(|text| text.trim_start_matches(['#', ' ']));
            field.eq_ignore_ascii_case(name)
        })
    }

    /// Checks that a row has no more fields than the header.
    ///
    /// # Errors
    /// Fails with `bad_line` if it does.
    pub fn fits(&self, row: &Row<'_>) -> Result<(), Fault> {
        match row.fields().iter().rposition(|field| !field.is_empty()) {
            Some(last) if last >= self.names.len() => {
                let detail = format!("found {} fields, but the header has {}", last + 1, self.names.len());
                Err(fault(row.line, FailureCode::BadLine, &detail))
            }
            _ => Ok(()),
        }
    }

    /// Returns the index of the first of `names` that is a column, preferring a renamed one.
    ///
    /// # Errors
    /// Fails with `duplicate_column` if that name appears twice. Duplicates among unused columns are fine.
    pub fn find(&self, names: &[&str]) -> Result<Option<usize>, Fault> {
        let renamed = self.renamed.iter().copied().find(|index| names.contains(&&*self.names[*index]));
        let found =
            renamed.or_else(|| names.iter().find_map(|name| self.names.iter().position(|column| column == name)));
        if let Some(index) = found
            && self.names[index + 1..].contains(&self.names[index])
        {
            return Err(Fault::new(
                FailureCode::DuplicateColumn,
                format!("duplicate column {}", self.listed(&[index])),
            ));
        }
        Ok(found)
    }

    /// Like [`Header::find`], for a required column.
    ///
    /// # Errors
    /// Fails with `missing_column` or `duplicate_column`.
    pub fn require(&self, names: &[&str]) -> Result<usize, Fault> {
        self.find(names)?.ok_or_else(|| self.missing(names))
    }

    /// Returns the error for a header that has none of `names`.
    pub fn missing(&self, names: &[&str]) -> Fault {
        let present = self.listed(&(0..self.names.len()).collect::<Vec<_>>());
        if is_data(&self.given) {
            return Fault::new(
                FailureCode::NoHeader,
                format!("the file has no header with column names; its first row is {present}"),
            );
        }
        Fault::new(
            FailureCode::MissingColumn,
            format!("missing column `{}`; the header has {present}", names.join("` or `")),
        )
    }
}
