//! The result of the solve stage, a blob of doubles. Y is the samples × points matrix of weighted anomalies.
//!
//! The blob starts with ‖Y‖², the sum of all eigenvalues of YᵀY. Each mode follows with its eigenvalue λ, its residual
//! ‖YᵀY v − λ v‖, its principal component Y v and its spatial pattern (EOF) v, a unit vector with the grid points in
//! canonical order (see the `grid` module).

use super::anomalies::doubles;
use super::stage::Size;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

/// Eigenvalues and residuals below this fraction of the largest eigenvalue are rounding error.
pub const NEGLIGIBLE: f64 = 1e-11;

/// A reader of the blob in which the solve stage stores the computed modes. Every method fails if the blob cannot be
/// read.
#[derive(Clone, Copy)]
pub struct Solution<'a> {
    blobs: &'a dyn Blobs,
    blob: Digest,
    size: Size,
    /// The number of modes. Fewer than requested if the anomaly matrix has a lower rank.
    pub modes: u64,
}

/// Returns the number of doubles in a solution with this many modes, which is also where the next mode starts.
pub fn length(size: Size, modes: u64) -> u64 {
    1 + modes * (2 + size.samples + size.points)
}

impl<'a> Solution<'a> {
    /// Opens a solution. Trailing bytes are ignored.
    ///
    /// # Errors
    /// If a blob cannot be read.
    pub fn open(blobs: &'a dyn Blobs, blob: Digest, size: Size) -> Result<Solution<'a>, Fault> {
        let modes = (blobs.bytes(&blob)? / 8).saturating_sub(1) / (length(size, 1) - 1);
        Ok(Solution { blobs, blob, size, modes: modes.min(size.modes) })
    }

    fn read(&self, mode: u64, first: u64, count: u64) -> Result<Vec<f64>, Fault> {
        doubles(self.blobs, &self.blob, length(self.size, mode) + first, count)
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
