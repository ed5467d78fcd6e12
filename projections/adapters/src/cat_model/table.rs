//! A streaming CSV parser that accepts what spreadsheets and data tools write. Never panics on malformed input.
//!
//! Quoting follows RFC 4180. The delimiter is whichever of comma, semicolon, tab and pipe is most frequent in the first
//! line, or else any run of spaces. The encoding is UTF-8, UTF-16 with a byte order mark, or Latin-1. Blank lines and
//! `#` comments are skipped. However, a comment directly above a numeric first row is the header, as `numpy.savetxt`
//! writes it.

use super::decode::Decoder;
use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::cell::Cell;
use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use forge_contract::adapter::{Blobs, Fault};
use forge_event::{Digest, FailureCode};

pub const ROW_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of fields per row.
const FIELDS_MAX: usize = 1024;
/// Maximum file size.
pub const TEXT_BYTES_MAX: u64 = 2 << 30;
/// Bytes read at a time. Must be even, so that a chunk never splits a UTF-16 code unit.
const CHUNK_BYTES: u64 = 256 * 1024;
const SEPARATORS: [u8; 4] = *b",;\t|";
/// Sentinels for missing values.
const MISSING: [f64; 3] = [-99.0, -999.0, -9999.0];
const MISSING_WORDS: [&str; 8] = ["nan", "na", "n/a", "#n/a", "nat", "null", "none", "-"];

/// Builds an error for a one-based line number.
pub fn fault(line: u64, code: FailureCode, detail: &str) -> Fault {
    Fault::new(code, format!("line {line}: {detail}"))
}

/// A callback that receives each row.
pub type RowHandler<'a> = &'a mut dyn FnMut(&Row<'_>) -> Result<(), Fault>;

/// Calls `on_row` for every row within the first `bytes_max` bytes of a blob, including the header. Returns whether
/// that was the whole blob.
///
/// # Errors
/// Fails if the blob is missing, too large or not valid CSV, or if `on_row` fails.
pub fn each_row(blobs: &dyn Blobs, digest: &Digest, bytes_max: u64, on_row: RowHandler<'_>) -> Result<bool, Fault> {
    let file_bytes = blobs.bytes(digest)?;
    if file_bytes > TEXT_BYTES_MAX {
        let detail = format!("the file is {file_bytes} bytes long, which exceeds the limit of {TEXT_BYTES_MAX}");
        return Err(Fault::new(FailureCode::BlobTooLarge, detail));
    }
    let mut rows = Rows::default();
    let mut buffer = Vec::new();
    let end = file_bytes.min(bytes_max);
    for offset in (0..end).step_by(CHUNK_BYTES as usize) {
        buffer.resize((end - offset).min(CHUNK_BYTES) as usize, 0);
        blobs.read(digest, offset, &mut buffer)?;
        rows.feed(&buffer, on_row)?;
    }
    if end == file_bytes {
        rows.finish(on_row)?;
    }
    Ok(end == file_bytes)
}

/// Splits chunks of text into rows.
struct Rows {
    decoder: Decoder,
    /// `None` until the delimiter has been detected.
    reader: Option<Reader>,
    separator: u8,
    decimal_mark: Cell<Option<char>>,
    /// The current row's unescaped fields, concatenated, and the end offset of each.
    row: Vec<u8>,
    ends: Vec<usize>,
    row_bytes: usize,
    fields: usize,
    /// Number of quotes in the current row.
    quotes: usize,
    /// Number of fields in the first row, or 0 before it is read.
    columns: usize,
    /// The fields of the last `#` comment before the first row. They become the header if the first row holds data.
    comment: Vec<String>,
}

impl Default for Rows {
    fn default() -> Self {
        Rows {
            decoder: Decoder::default(),
            reader: None,
            separator: b',',
            decimal_mark: Cell::new(None),
            row: vec![0; ROW_BYTES_MAX],
            ends: vec![0; FIELDS_MAX],
            row_bytes: 0,
            fields: 0,
            quotes: 0,
            columns: 0,
            comment: Vec::new(),
        }
    }
}

impl Rows {
    /// Parses the next chunk of the file, and calls `on_row` for each row that it completes.
    fn feed(&mut self, chunk: &[u8], on_row: RowHandler<'_>) -> Result<(), Fault> {
        let text = self.decoder.decode(chunk)?;
        let mut rest = &text[..];
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => {
                // This is the first chunk. Detect the delimiter, and skip Excel's `sep=;` line if there is one.
                let (separator, sep_line_bytes) = separator(rest);
                self.separator = separator;
                rest = &rest[sep_line_bytes..];
                let mut reader = ReaderBuilder::new().delimiter(separator).build();
                reader.set_line(if sep_line_bytes > 0 { 2 } else { 1 });
                reader
            }
        };
        while !rest.is_empty() {
            let consumed = self.advance(&mut reader, rest, on_row)?;
            rest = &rest[consumed..];
        }
        self.reader = Some(reader);
        Ok(())
    }

    /// Flushes a final row that has no line ending.
    fn finish(mut self, on_row: RowHandler<'_>) -> Result<(), Fault> {
        if let Some(mut reader) = self.reader.take() {
            self.advance(&mut reader, &[], on_row)?;
        }
        Ok(())
    }

    /// Parses to the end of a row or of `text` and returns the number of bytes consumed. Empty `text` signals EOF.
    fn advance(&mut self, reader: &mut Reader, text: &[u8], on_row: RowHandler<'_>) -> Result<usize, Fault> {
        let row = &mut self.row[self.row_bytes..];
        let ends = &mut self.ends[self.fields..];
        let (result, read, written, fields) = reader.read_record(text, row, ends);
        self.row_bytes += written;
        self.fields += fields;
        self.quotes += text[..read].iter().filter(|byte| **byte == b'"').count();
        let at_line_end = text[..read].last() == Some(&b'\n');
        // After a newline, the reader's count is already at the next line.
        let line = reader.line() - u64::from(at_line_end);
        match result {
            // An incomplete row stays buffered until more text arrives.
            ReadRecordResult::InputEmpty | ReadRecordResult::End => {}
            ReadRecordResult::OutputFull | ReadRecordResult::OutputEndsFull => {
                let detail =
                    format!("row exceeds {ROW_BYTES_MAX} bytes or {FIELDS_MAX} fields; check for an unclosed quote");
                return Err(fault(line, FailureCode::LineTooLong, &detail));
            }
            ReadRecordResult::Record => {
                self.emit(line, on_row)?;
                self.row_bytes = 0;
                self.fields = 0;
                self.quotes = 0;
            }
        }
        Ok(read)
    }

    /// Splits the buffered row into fields, and passes it to `on_row` unless it is blank or a comment.
    fn emit(&mut self, line: u64, on_row: RowHandler<'_>) -> Result<(), Fault> {
        let bytes = &self.row[..self.row_bytes];
        if bytes.iter().fold(false, |found, b| found | (b.is_ascii_control() & !b.is_ascii_whitespace())) {
            return Err(fault(line, FailureCode::NotText, "found binary data in a text file"));
        }
        // An unclosed quote would swallow the following rows.
        if !self.quotes.is_multiple_of(2) && bytes.contains(&b'\n') {
            return Err(fault(line, FailureCode::UnclosedQuote, "unclosed quote on or before this line"));
        }

        // A row that is not valid UTF-8 is read as Latin-1.
        let starts = core::iter::once(0).chain(self.ends.iter().copied());
        let ranges = starts.zip(&self.ends[..self.fields]).map(|(start, end)| start..*end);
        let latin1: Vec<String>;
        let mut fields: Vec<&str> = Vec::with_capacity(self.fields);
        if let Ok(text) = core::str::from_utf8(bytes) {
            fields.extend(ranges.clone().map_while(|range| text.get(range)).map(trimmed));
        }
        if fields.len() != self.fields {
            latin1 = ranges.map(|range| bytes[range].iter().map(|byte| char::from(*byte)).collect()).collect();
            fields = latin1.iter().map(|field| trimmed(field)).collect();
        }
        if fields.iter().all(|field| field.is_empty()) {
            return Ok(());
        }
        let is_spaced = self.separator == b' ';
        if is_spaced {
            fields.retain(|field| !field.is_empty());
        }
        // A row that starts with `#` is still data if it has the expected number of fields. That number,
        // `self.columns`, is 0 until the first row has been seen.
        let may_be_comment = fields.len() != self.columns || (is_spaced && fields[0] == "#");
        if may_be_comment && let Some(first) = fields[0].strip_prefix('#') {
            // The last comment before the data may turn out to be the header.
            if self.columns == 0 {
                self.comment =
                    core::iter::once(first.trim()).chain(fields[1..].iter().copied()).map(String::from).collect();
                self.comment.retain(|name| !is_spaced || !name.is_empty());
            }
            return Ok(());
        }
        let row = |fields| Row { line, fields, separator: self.separator, decimal_mark: &self.decimal_mark };
        if self.columns == 0 {
            self.columns = fields.len();
            // If the first row already holds data, a comment with as many fields was the header.
            if self.comment.len() == fields.len() && (fields[0].parse::<f64>().is_ok() || is_data(&fields)) {
                on_row(&row(self.comment.iter().map(String::as_str).collect()))?;
            }
        }
        // An empty field, or a space within one, would shift the others into the wrong columns.
        if is_spaced && fields.len() != self.columns {
            let found = fields.len();
            let expected = self.columns;
            let detail = format!("found {found} fields delimited by spaces, but the first row has {expected}");
            return Err(fault(line, FailureCode::BadLine, &detail));
        }
        on_row(&row(fields))
    }
}

/// Trims whitespace and quotes. RFC 4180 does not allow a space before the opening quote, but it is common.
fn trimmed(field: &str) -> &str {
    match field.as_bytes() {
        // A shortcut for the usual field: this range of ASCII has neither whitespace nor `"`.
        [b'#'..=b'~', .., b'#'..=b'~'] | [b'#'..=b'~'] => field,
        _ => field.trim().trim_matches('"').trim(),
    }
}

/// Detects the delimiter. Also returns the length of Excel's `sep=;` line if there is one.
fn separator(text: &[u8]) -> (u8, usize) {
    if let [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', separator, b'\n', ..] = text
        && SEPARATORS.contains(separator)
    {
        return (*separator, 6);
    }
    let mut lines = text.split(|byte| *byte == b'\n');
    let header = lines.find(|line| !line.trim_ascii().is_empty() && line[0] != b'#').unwrap_or_default();
    let outside_quotes = header.split(|byte| *byte == b'"').step_by(2);
    let count = |separator: u8| outside_quotes.clone().flatten().filter(|byte| **byte == separator).count();
    // `max_by_key` picks the last maximum, so reversing gives ties to the earlier entry in `SEPARATORS`.
    match SEPARATORS.into_iter().rev().max_by_key(|separator| count(*separator)) {
        Some(most_frequent) if count(most_frequent) > 0 => (most_frequent, 0),
        _ if count(b' ') > 0 => (b' ', 0),
        _ => (b',', 0),
    }
}

/// Whether most fields of a row are numbers, so that it cannot be a header.
pub fn is_data(fields: &[impl AsRef<str>]) -> bool {
    2 * fields.iter().filter(|field| field.as_ref().parse::<f64>().is_ok()).count() > fields.len()
}

/// Whether a field denotes a missing value.
pub fn is_missing(text: &str) -> bool {
    text.is_empty() || MISSING_WORDS.iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// A row whose fields are trimmed of whitespace and quotes.
#[derive(Clone, Debug)]
pub struct Row<'a> {
    /// One-based number of the row's last line.
    pub line: u64,
    fields: Vec<&'a str>,
    separator: u8,
    /// The decimal separator seen so far in this file.
    decimal_mark: &'a Cell<Option<char>>,
}

impl Row<'_> {
    /// Number of fields.
    pub fn len(&self) -> usize {
        self.fields.len()
    }

    pub fn fields(&self) -> &[&str] {
        &self.fields
    }

    /// Returns a field, or an empty string past the end, because some tools omit trailing empty fields.
    pub fn field(&self, at: usize) -> &str {
        self.fields.get(at).copied().unwrap_or("")
    }

    /// Parses `text`, which comes from this row, as a finite number.
    ///
    /// # Errors
    /// Fails with `bad_number` or `not_finite`.
    pub fn number(&self, name: &str, text: &str) -> Result<f64, Fault> {
        let shown = || forge_spec::faults::excerpt(text);
        let bad =
            |why: &str| Err(fault(self.line, FailureCode::BadNumber, &format!("`{name}` is `{}`, {why}", shown())));
        let mut marks = text.bytes().filter(|byte| matches!(byte, b'.' | b','));
        let mark = marks.next().map(char::from);
        let is_comma = mark == Some(',');
        if marks.next().is_some() || (is_comma && self.separator == b',') {
            return bad("which is not a number; remove any thousands separators");
        }
        let plain = if is_comma { Cow::Owned(text.replace(',', ".")) } else { Cow::Borrowed(text) };
        let Ok(value) = plain.parse::<f64>() else { return bad("which is not a number") };
        // Remember the decimal mark, because the whole file must use the same one.
        if mark.is_some() && self.decimal_mark.replace(mark).is_some_and(|before| Some(before) != mark) {
            return bad(
                "but earlier values use a different decimal separator; use only one, and no thousands separators",
            );
        }
        if value.is_finite() {
            return Ok(value);
        }
        Err(fault(self.line, FailureCode::NotFinite, &format!("`{name}` is `{}`, but must be finite", shown())))
    }

    /// Parses a column as a number in `min..=max`.
    ///
    /// Returns `None` if the field is empty, a word such as `NaN`, or an out-of-range sentinel such as -999.
    ///
    /// # Errors
    /// Fails with `bad_number`, `not_finite` or `out_of_range`.
    pub fn optional(&self, name: &str, column: usize, min: f64, max: f64) -> Result<Option<f64>, Fault> {
        let text = self.field(column);
        if is_missing(text) {
            return Ok(None);
        }
        let value = self.number(name, text)?;
        if MISSING.contains(&value) && !(min..=max).contains(&value) {
            return Ok(None);
        }
        self.within(name, value, min, max).map(Some)
    }

    /// Checks that `value` is in `min..=max`.
    ///
    /// # Errors
    /// Fails with `out_of_range` if it is not.
    pub fn within(&self, name: &str, value: f64, min: f64, max: f64) -> Result<f64, Fault> {
        if (min..=max).contains(&value) {
            return Ok(value);
        }
        let detail = format!("`{name}` is {value:?}; it must be between {min:?} and {max:?}");
        Err(fault(self.line, FailureCode::OutOfRange, &detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(chunks: &[&[u8]]) -> Result<Vec<(u64, Vec<String>)>, FailureCode> {
        let mut rows = Rows::default();
        let mut found = Vec::new();
        let mut on_row = |row: &Row<'_>| {
            found.push((row.line, row.fields.iter().map(|field| String::from(*field)).collect()));
            Ok(())
        };
        for chunk in chunks {
            rows.feed(chunk, &mut on_row).map_err(|f| f.code)?;
        }
        rows.finish(&mut on_row).map_err(|f| f.code)?;
        Ok(found)
    }

    fn fields(text: &[u8]) -> Vec<Vec<String>> {
        rows(&[text]).expect("a table").into_iter().map(|(_, fields)| fields).collect()
    }

    #[test]
    fn rows_do_not_depend_on_the_chunks() {
        let text = "\u{feff}a,b\r\n# no row\r\n1,\"x, \"\"y\"\"\r\nz\"\r\n\n,\nlast,é".as_bytes();
        let whole = rows(&[text]).expect("a table");
        let columns: Vec<u64> = whole.iter().map(|(line, _)| *line).collect();
        assert_eq!((columns, whole[1].1[1].as_str()), (vec![1, 4, 7], "x, \"y\"\nz"));
        for cut in 3..text.len() {
            assert_eq!(rows(&[&text[..cut], &text[cut..]]).as_ref(), Ok(&whole), "cut at {cut}");
        }
    }

    #[test]
    fn delimiter_is_detected_from_the_first_line() {
        let expected = fields(b"lat,lon\n1,2\n");
        for text in [
            "lat;lon\n1;2\n",
            "# lat lon\n  1   2 \n# end\n",
            "lat\tlon\r1\t2\r",
            "sep=|\r\nlat|lon\r\n1|2",
            "#a,b,c\n\"lat\";\"lon\"\n1;2",
            "lat , lon\n 1, \"2\"",
        ] {
            assert_eq!(fields(text.as_bytes()), expected, "{text}");
        }
        assert_eq!(fields(b"\"a;b;c\",d\n")[0], ["a;b;c", "d"]);
    }

    #[test]
    fn text_may_be_utf_16_or_latin_1() {
        let expected = fields("id;é\n".as_bytes());
        assert_eq!(fields(b"id;\xe9\n"), expected);
        let little = |text: &str| {
            [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect::<Vec<u8>>()
        };
        assert_eq!(fields(&little("id;é\r\n")), expected);
        // The emoji is a surrogate pair, split here across two chunks.
        let storm = little("id;🌀\n");
        assert_eq!(rows(&[&storm[..10], &storm[10..]]).expect("reads")[0].1, ["id", "🌀"]);
        for (bytes, code) in [
            (&b"a,b\n\x00\x01,2\n"[..], FailureCode::NotText),
            (&[b'x'; ROW_BYTES_MAX + 1], FailureCode::LineTooLong),
            (b"\x1f\x8b\x08", FailureCode::NotText),
            (b"a,b\n1,\"5 inch\n2,y\n", FailureCode::UnclosedQuote),
            (b"a,b\n1,\"5 inch\n2,\"y\"\n3,z\n", FailureCode::UnclosedQuote),
        ] {
            assert_eq!(rows(&[bytes]), Err(code));
        }
    }

    #[test]
    fn decimal_separator_must_be_consistent() {
        let read = |separator: u8, texts: &[&str]| -> Result<Vec<f64>, FailureCode> {
            let decimal_mark = &Cell::new(None);
            let row = Row { line: 1, fields: Vec::new(), separator, decimal_mark };
            texts.iter().map(|text| row.number("x", text).map_err(|fault| fault.code)).collect()
        };
        assert_eq!(read(b';', &["25,7", "-80,25", "3", "1,5e3"]), Ok(vec![25.7, -80.25, 3.0, 1500.0]));
        assert_eq!(read(b';', &["25.7", "1e3"]), Ok(vec![25.7, 1000.0]));
        for (separator, texts) in [
            (b',', &["1,5"][..]),
            (b';', &["25.7", "1,000"]),
            (b';', &["25,7", "1.000"]),
            (b'\t', &["1,000,000"]),
            (b',', &["x"]),
        ] {
            assert_eq!(read(separator, texts), Err(FailureCode::BadNumber), "{texts:?}");
        }
        assert_eq!(read(b',', &["inf"]), Err(FailureCode::NotFinite));
    }

    #[test]
    fn numpy_comment_header_is_recognized() {
        assert_eq!(fields(b"# made today\n# lat,lon\n1,2\n# end\n#3,4\n"), [["lat", "lon"], ["1", "2"], ["#3", "4"]]);
        assert_eq!(fields(b"# a, note\nlat,lon\n1,2\n"), [["lat", "lon"], ["1", "2"]]);
    }

    #[test]
    fn a_missing_number_is_none() {
        for text in ["", "-999", "-999.0", "NaN", "null"] {
            let decimal_mark = &Cell::new(None);
            let row = Row { line: 1, fields: vec![text], separator: b',', decimal_mark };
            assert_eq!(row.optional("p", 0, 800.0, 1100.0), Ok(None), "{text}");
        }
    }
}
