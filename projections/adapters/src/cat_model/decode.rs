//! Decodes text files: byte order marks, UTF-16, and any line ends.

use super::table::fault;
use alloc::borrow::Cow;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_projections::adapter::Fault;

/// The encoding by the byte order mark. Without a mark, bytes are UTF-8 or Latin-1.
#[derive(Clone, Copy, Debug)]
enum Encoding {
    Bytes,
    Utf16(fn([u8; 2]) -> u16),
}

/// First bytes of files that are no text, and what to do with them.
const OTHERS: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "a gzip file: unpack it first"),
    (b"PK\x03\x04", "a zip file, as Excel workbooks are: save the sheet as CSV"),
    (b"\xd0\xcf\x11\xe0", "an old Excel workbook: save the sheet as CSV"),
    (b"\x89HDF", "an HDF5 or NetCDF file: write its table as CSV"),
    (b"CDF", "a NetCDF file: write its table as CSV"),
];

/// Decodes a file in chunks.
#[derive(Debug, Default)]
pub struct Decoder {
    encoding: Option<Encoding>,
    after_cr: bool,
    /// The first half of a surrogate pair whose second half is in the next chunk.
    half: Option<u16>,
}

impl Decoder {
    /// Decodes a chunk. Every line ends with LF.
    ///
    /// # Errors
    /// `not-text` for a binary file.
    pub fn decode(&mut self, mut chunk: &[u8]) -> Result<Vec<u8>, Fault> {
        let encoding = match self.encoding {
            Some(encoding) => encoding,
            None => {
                if let Some((_, what)) = OTHERS.iter().find(|(start, _)| chunk.starts_with(start)) {
                    return Err(fault(1, "not-text", &format!("this is {what}")));
                }
                let (encoding, mark) = match chunk {
                    [0xef, 0xbb, 0xbf, ..] => (Encoding::Bytes, 3),
                    [0xff, 0xfe, ..] => (Encoding::Utf16(u16::from_le_bytes), 2),
                    [0xfe, 0xff, ..] => (Encoding::Utf16(u16::from_be_bytes), 2),
                    _ => (Encoding::Bytes, 0),
                };
                chunk = &chunk[mark..];
                self.encoding = Some(encoding);
                encoding
            }
        };
        let bytes = match encoding {
            Encoding::Bytes => Cow::Borrowed(chunk),
            Encoding::Utf16(unit) => {
                let units = chunk.as_chunks().0.iter().map(|pair| unit(*pair));
                let mut units: Vec<u16> = self.half.take().into_iter().chain(units).collect();
                self.half = units.pop_if(|last| (0xd800..0xdc00).contains(last));
                Cow::Owned(String::from_utf16_lossy(&units).into_bytes())
            }
        };
        let mut text = Vec::with_capacity(bytes.len());
        for byte in bytes.iter() {
            match byte {
                b'\r' => text.push(b'\n'),
                b'\n' if self.after_cr => {}
                other => text.push(*other),
            }
            self.after_cr = *byte == b'\r';
        }
        Ok(text)
    }
}
