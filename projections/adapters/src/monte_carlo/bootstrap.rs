//! Reads the data column of the `bootstrap` model: a 1-D array without NaN.

use crate::npy::Header;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_contract::adapter::Blobs;
use forge_event::{Digest, FailureCode};
use forge_spec::faults::FileFault;

/// Maximum column length. Each resample takes about 10 ns per value.
pub const VALUES_MAX: u64 = 1 << 22;
/// Number of values read at a time.
const CHUNK_VALUES: u64 = 1 << 16;

/// Returns a column's header and length.
///
/// # Errors
/// If the blob cannot be read or is not a valid column.
pub fn header(blobs: &dyn Blobs, column: &Digest) -> Result<(Header, u64), FileFault> {
    let header = Header::of_blob(blobs, column)?;
    match header.shape[..] {
        [0] => Err(FileFault::new(FailureCode::EmptyColumn, "the column is empty", "upload a non-empty array")),
        [count] if count > VALUES_MAX => {
            let detail = format!("the column has {count} values; the limit is {VALUES_MAX}");
            Err(FileFault::new(FailureCode::OutOfRange, detail, "use fewer values"))
        }
        [count] => Ok((header, count)),
        _ => {
            let detail = format!("the column must be 1-D, got {}-D", header.shape.len());
            Err(FileFault::new(FailureCode::NpyShape, detail, "save a single column, as in numpy.save(file, a[:, 0])"))
        }
    }
}

/// Reads a column in chunks.
///
/// # Errors
/// See [`header`].
pub fn pieces(
    blobs: &dyn Blobs,
    column: &Digest,
) -> Result<impl Iterator<Item = Result<Vec<f64>, FileFault>>, FileFault> {
    let (Header { number, data_start, .. }, count) = header(blobs, column)?;
    Ok((0..count).step_by(CHUNK_VALUES as usize).map(move |first| {
        let mut values = vec![0.0; CHUNK_VALUES.min(count - first) as usize];
        let mut bytes = vec![0; values.len() * number.bytes() as usize];
        blobs.read(column, data_start + first * number.bytes(), &mut bytes)?;
        number.decode(&bytes, &mut values);
        Ok(values)
    }))
}

/// Validates a column at submission.
///
/// # Errors
/// If the column cannot be read or contains NaN.
pub fn check(blobs: &dyn Blobs, column: &Digest) -> Result<(), FileFault> {
    let mut piece_start = 0;
    for piece in pieces(blobs, column)? {
        let piece = piece?;
        if let Some(i) = piece.iter().position(|value| value.is_nan()) {
            let detail = format!("the column contains NaN at index {}", piece_start + i);
            return Err(FileFault::new(FailureCode::NanInColumn, detail, "drop the missing values"));
        }
        piece_start += piece.len();
    }
    Ok(())
}
