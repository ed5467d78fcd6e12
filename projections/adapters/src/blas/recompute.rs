//! Recomputes selected entries of a tile exactly, where Freivalds' check is inconclusive.
//!
//! The budget equals the cost of Freivalds' check, so the total stays linear in the bytes read. It is spent on
//! non-finite columns and rows first, then on suspicious rows, then on zeros, whose sign does not affect a residual. A
//! few random entries are always included. Rows beyond the budget are covered only by the worst-case rounding bound.

use super::freivalds::{FreivaldsResult, Panel, TRIALS};
use super::gemm::ReferenceGemm;
use super::memory::check_panels;
use super::real::Real;
use crate::check_rng::CheckRng;
use alloc::vec::Vec;
use forge_projections::adapter::Fault;

/// Number of random entries. A tile with a fraction p of wrong entries passes with probability (1 - p)^8.
const RANDOM_ENTRIES: usize = 8;
/// Maximum number of entries that are recomputed as columns, as rows and singly, which bounds the memory.
pub const PLACES_MAX: usize = 1 << 16;

/// The rows, columns and single entries selected for recomputation.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EntriesToRecompute {
    rows: Vec<usize>,
    cols: Vec<usize>,
    entries: Vec<(usize, usize)>,
}

impl EntriesToRecompute {
    /// Selects entries of `tile` according to the result of Freivalds' check.
    pub fn new<T: Real>(
        found: &FreivaldsResult,
        tile: &[T],
        cols: usize,
        inner: u64,
        rng: &mut CheckRng,
    ) -> EntriesToRecompute {
        let rows = tile.len() / cols;
        let inner = inner.max(1) as usize;
        let mut budget = TRIALS * (rows * inner + inner * cols + tile.len());
        let mut chosen = EntriesToRecompute::default();
        // Start at a random offset in case the budget does not cover them all.
        let mut rotated = |list: &[usize]| {
            let first = if list.is_empty() { 0 } else { rng.next_below(list.len()) };
            [&list[first..], &list[..first]].concat()
        };
        for col in rotated(&found.non_finite_cols).into_iter().take(PLACES_MAX / rows) {
            spend(&mut budget, rows * inner, || chosen.cols.push(col));
        }
        for row in rotated(&found.non_finite_rows).iter().chain(&found.suspicious_rows).take(PLACES_MAX / cols) {
            spend(&mut budget, inner * cols, || chosen.rows.push(*row));
        }

        let drawn: Vec<usize> = (0..RANDOM_ENTRIES).map(|_| rng.next_below(tile.len())).collect();
        let first = rng.next_below(tile.len());
        let zeros = (first..tile.len()).chain(0..first).filter(|at| tile[*at] == T::ZERO);
        for at in zeros.take(PLACES_MAX) {
            spend(&mut budget, inner, || chosen.entries.push((at / cols, at % cols)));
        }
        chosen.entries.extend(drawn.iter().map(|at| (at / cols, at % cols)));
        chosen
    }

    /// Recomputes the selected entries and returns whether they match `tile` bit for bit. An entry starts as
    /// `start(row, col)`, accumulates the products over `inner`, and is completed by `finish`.
    ///
    /// # Errors
    /// If a panel cannot be read.
    pub fn matches<T: Real>(
        &self,
        tile: &[T],
        cols: usize,
        inner: u64,
        left: Panel<'_, T>,
        right: Panel<'_, T>,
        start: &dyn Fn(usize, usize) -> T,
        finish: &dyn Fn(usize, usize, T) -> T,
    ) -> Result<bool, Fault> {
        let rows = tile.len() / cols;
        let of_rows = self.rows.iter().flat_map(|row| (0..cols).map(|col| (*row, col)));
        let of_cols = (0..rows).flat_map(|row| self.cols.iter().map(move |col| (row, *col)));
        let places: [Vec<(usize, usize)>; 3] = [of_rows.collect(), of_cols.collect(), self.entries.clone()];
        let mut sums = places.clone().map(|places| places.iter().map(|(row, col)| start(*row, *col)).collect());
        let [row_sums, col_sums, entry_sums]: &mut [Vec<T>; 3] = &mut sums;
        for piece in check_panels(rows as u64, cols as u64, inner) {
            let length = (piece.end - piece.start) as usize;
            let (left, right) = (left(piece.clone())?, right(piece)?);
            let some_rows: Vec<T> =
                self.rows.iter().flat_map(|row| left[row * length..(row + 1) * length].iter().copied()).collect();
            T::multiply(&ReferenceGemm, [self.rows.len(), length, cols], &some_rows, &right, row_sums);
            let some_cols: Vec<T> =
                right.chunks_exact(cols).flat_map(|line| self.cols.iter().map(|col| line[*col])).collect();
            T::multiply(&ReferenceGemm, [rows, length, self.cols.len()], &left, &some_cols, col_sums);
            for ((row, col), sum) in self.entries.iter().zip(entry_sums.iter_mut()) {
                for at in 0..length {
                    *sum = *sum + left[row * length + at] * right[at * cols + col];
                }
            }
        }
        let mut found = places.iter().flatten().zip(sums.iter().flatten());
        Ok(found.all(|((row, col), sum)| tile[row * cols + col].same_bits(finish(*row, *col, *sum))))
    }
}

/// Deducts `cost` and calls `then`, if the budget allows.
fn spend(budget: &mut usize, cost: usize, then: impl FnOnce()) {
    if *budget >= cost {
        *budget -= cost;
        then();
    }
}
