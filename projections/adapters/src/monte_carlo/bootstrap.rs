//! The column of the model `bootstrap`: an array with one axis, without NaN.

use crate::faults::FileFault;
use crate::npy::Header;
use alloc::format;
use alloc::vec;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::Blobs;

/// Most values of a column. Resampling takes about ten nanoseconds for each value of each sample.
pub const VALUES_MAX: u64 = 1 << 22;
/// Number of values read at once.
const PIECE_VALUES: u64 = 1 << 16;

/// The header of a column and its number of values.
///
/// # Errors
/// The blob cannot be read, or is not a column.
pub fn header(blobs: &dyn Blobs, column: &Digest) -> Result<(Header, u64), FileFault> {
    let header = Header::of_blob(blobs, column)?;
    match header.shape[..] {
        [0] => Err(FileFault::new("empty-column", "the column has no values", "upload one with values")),
        [count] if count > VALUES_MAX => {
            let detail = format!("the column has {count} values; at most {VALUES_MAX} are resampled");
            Err(FileFault::new("out-of-range", detail, "take fewer values"))
        }
        [count] => Ok((header, count)),
        _ => {
            let detail = format!("the column has {} axes; it must have one", header.shape.len());
            Err(FileFault::new("npy-shape", detail, "write one column, as in numpy.save(file, a[:, 0])"))
        }
    }
}

/// The values of a column, in pieces.
///
/// # Errors
/// See [`header`].
pub fn pieces(
    blobs: &dyn Blobs,
    column: &Digest,
) -> Result<impl Iterator<Item = Result<Vec<f64>, FileFault>>, FileFault> {
    let (Header { number, data_start, .. }, count) = header(blobs, column)?;
    Ok((0..count).step_by(PIECE_VALUES as usize).map(move |first| {
        let mut values = vec![0.0; PIECE_VALUES.min(count - first) as usize];
        let mut bytes = vec![0; values.len() * number.bytes() as usize];
        blobs.read(column, data_start + first * number.bytes(), &mut bytes)?;
        number.decode(&bytes, &mut values);
        Ok(values)
    }))
}

/// Checks every value of a column when the job is submitted.
///
/// # Errors
/// The first error.
pub fn check(blobs: &dyn Blobs, column: &Digest) -> Result<(), FileFault> {
    let mut first = 0;
    for piece in pieces(blobs, column)? {
        let piece = piece?;
        if let Some(i) = piece.iter().position(|value| value.is_nan()) {
            let detail = format!("value {} of the column, counted from 0, is not a number", first + i);
            return Err(FileFault::new("nan-in-column", detail, "leave out what is missing"));
        }
        first += piece.len();
    }
    Ok(())
}
