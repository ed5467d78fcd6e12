//! Decodes text files, handling byte order marks, UTF-16 and all line endings.

use super::table::fault;
use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;

/// The encoding indicated by the byte order mark. A file without one is UTF-8 or Latin-1.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    Bytes,
    Utf16(fn([u8; 2]) -> u16),
}

/// Magic bytes of common binary formats, with advice for the error message.
const BINARY_FORMATS: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "a gzip file; decompress it first"),
    (b"PK\x03\x04", "a ZIP archive or Excel workbook; export the table as CSV"),
    (b"\xd0\xcf\x11\xe0", "an Excel .xls workbook; export the sheet as CSV"),
    (b"\x89HDF", "an HDF5 or NetCDF file; export the table as CSV"),
    (b"CDF", "a NetCDF file; export the table as CSV"),
];

/// Decodes a file in chunks.
#[derive(Debug, Default)]
pub struct Decoder {
    encoding: Option<Encoding>,
    after_cr: bool,
    /// A high surrogate whose pair continues in the next chunk.
    half: Option<u16>,
}

impl Decoder {
    /// Decodes a chunk and normalizes line endings to LF.
    ///
    /// # Errors
    /// Fails with `not_text` if the file is in a known binary format.
    pub fn decode(&mut self, mut chunk: &[u8]) -> Result<Vec<u8>, Fault> {
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => {
                // This is the first chunk, so look for the signature of a binary format or a byte order mark.
                if let Some((_, what)) = BINARY_FORMATS.iter().find(|(start, _)| chunk.starts_with(start)) {
                    return Err(fault(1, FailureCode::NotText, &format!("expected CSV, found {what}")));
                }
                let (encoding, mark_bytes) = match chunk {
                    [0xef, 0xbb, 0xbf, ..] => (Encoding::Bytes, 3),
                    [0xff, 0xfe, ..] => (Encoding::Utf16(u16::from_le_bytes), 2),
                    [0xfe, 0xff, ..] => (Encoding::Utf16(u16::from_be_bytes), 2),
                    _ => (Encoding::Bytes, 0),
                };
                chunk = &chunk[mark_bytes..];
                self.encoding = Some(encoding);
                encoding
            }
        };
        let bytes = match encoding {
            Encoding::Bytes => Cow::Borrowed(chunk),
            Encoding::Utf16(decode_unit) => {
                let units = chunk.as_chunks().0.iter().map(|pair| decode_unit(*pair));
                let mut units: Vec<u16> = self.half.take().into_iter().chain(units).collect();
                // If the chunk ends with the first half of a surrogate pair, keep that for the next chunk.
                self.half = units.pop_if(|last| (0xd800..0xdc00).contains(last));
                Cow::Owned(String::from_utf16_lossy(&units).into_bytes())
            }
        };
        if !self.after_cr && !bytes.contains(&b'\r') {
            return Ok(bytes.into_owned());
        }
        let mut text = Vec::with_capacity(bytes.len());
        for byte in bytes.iter() {
            match byte {
                b'\r' => text.push(b'\n'),
                // The CR of this CRLF has already been written as LF.
                b'\n' if self.after_cr => {}
                other => text.push(*other),
            }
            self.after_cr = *byte == b'\r';
        }
        Ok(text)
    }
}
