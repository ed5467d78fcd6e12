//! The modes, as a blob of doubles. Y is the samples × points matrix of weighted anomalies.
//!
//! The blob starts with ‖Y‖², the sum of all eigenvalues of YᵀY, and the evidence for the hub's [`audit`](super::audit):
//! the error of the probe, and the witness. Each mode follows with its eigenvalue λ, its residual ‖YᵀY v − λ v‖, its
//! principal component Y v and its spatial pattern (EOF) v, a unit vector with the grid points in canonical order.

use super::stage::{Matrix, Size};
use crate::npy::doubles;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

/// Eigenvalues and residuals below this fraction of the largest eigenvalue are rounding error.
pub const NEGLIGIBLE: f64 = 1e-11;

/// A reader of the blob with the computed modes. Every method fails if the blob cannot be
/// read.
#[derive(Clone, Copy)]
pub struct Solution<'a> {
    blobs: &'a dyn Blobs,
    blob: Digest,
    size: Size,
    lines: u64,
    /// The number of modes. Fewer than requested if the anomaly matrix has a lower rank.
    pub modes: u64,
}

/// Returns the number of doubles in a solution with this many modes.
pub fn length(matrix: &Matrix, modes: u64) -> u64 {
    2 + matrix.blocks.lines + modes * mode_length(matrix.size)
}

fn mode_length(size: Size) -> u64 {
    2 + size.samples + size.points
}

impl<'a> Solution<'a> {
    /// Opens a solution. Trailing bytes are ignored.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn open(blobs: &'a dyn Blobs, blob: Digest, matrix: &Matrix) -> Result<Solution<'a>, Fault> {
        let size = matrix.size;
        let modes = (blobs.bytes(&blob)? / 8).saturating_sub(length(matrix, 0)) / mode_length(size);
        Ok(Solution { blobs, blob, size, lines: matrix.blocks.lines, modes: modes.min(size.modes) })
    }

    fn read(&self, mode: u64, first: u64, count: u64) -> Result<Vec<f64>, Fault> {
        doubles(self.blobs, &self.blob, 2 + self.lines + mode * mode_length(self.size) + first, count)
    }

    /// Returns by how much the eigensolver's product with a random unit vector differs from the true one.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn probe_error(&self) -> Result<f64, Fault> {
        Ok(doubles(self.blobs, &self.blob, 1, 1)?[0])
    }

    /// Returns the entry at [`Matrix::witness`] of each line, which is one row or one column of Y.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn witness(&self) -> Result<Vec<f64>, Fault> {
        doubles(self.blobs, &self.blob, 2, self.lines)
    }

    /// Returns the sum of squares of the whole anomaly matrix, which equals the sum of all its eigenvalues.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn total(&self) -> Result<f64, Fault> {
        Ok(doubles(self.blobs, &self.blob, 0, 1)?[0])
    }

    /// Returns a mode's eigenvalue and residual.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn eigenvalue(&self, mode: u64) -> Result<(f64, f64), Fault> {
        self.read(mode, 0, 2).map(|pair| (pair[0], pair[1]))
    }

    /// Returns a mode's principal component, with one value per sample.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn pc(&self, mode: u64) -> Result<Vec<f64>, Fault> {
        self.read(mode, 2, self.size.samples)
    }

    /// Returns a mode's spatial pattern (EOF), with one value per grid point.
    ///
    /// # Errors
    /// If the blob cannot be read.
    pub fn eof(&self, mode: u64) -> Result<Vec<f64>, Fault> {
        self.read(mode, 2 + self.size.samples, self.size.points)
    }

    /// Reconstructs the weighted anomaly at one sample and grid point from the modes. It is the sum, over all modes in
    /// order, of the principal component times the spatial pattern.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn anomaly(&self, sample: u64, point: u64) -> Result<f64, Fault> {
        let mut sum = 0.0;
        for mode in 0..self.modes {
            // A mode is stored as its eigenvalue and residual, followed by its PC and then its EOF.
            let pc = self.read(mode, 2 + sample, 1)?[0];
            let eof = self.read(mode, 2 + self.size.samples + point, 1)?[0];
            sum += pc * eof;
        }
        Ok(sum)
    }
}
