//! Recomputes selected entries of a tile exactly, where Freivalds' check is unsure or cannot tell.
//!
//! The budget equals the cost of Freivalds' check, so the whole check stays linear in the bytes read. Selected in
//! this order: columns and rows with non-finite values, suspicious rows, zeros (a residual does not show their sign),
//! and always a few random entries. Rows beyond the budget are covered by the rigorous rounding bound alone.

use super::freivalds::{FreivaldsResult, Panel, TRIALS};
use super::gemm::{ReferenceGemm, inner_blocks};
use super::real::Real;
use crate::check_rng::CheckRng;
use alloc::vec::Vec;
use forge_projections::adapter::Fault;

/// Random entries. A tile with a fraction p of wrong entries passes with probability (1 - p)^8.
const ENTRIES_DRAWN: usize = 8;

/// The selected entries.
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
        // If not all of them fit into the budget, start at a random one.
        let mut turned = |list: &[usize]| {
            let first = if list.is_empty() { 0 } else { rng.next_below(list.len()) };
            [&list[first..], &list[..first]].concat()
        };
        for col in turned(&found.non_finite_cols) {
            spend(&mut budget, rows * inner, || chosen.cols.push(col));
        }
        for row in turned(&found.non_finite_rows).iter().chain(&found.suspicious_rows) {
            spend(&mut budget, inner * cols, || chosen.rows.push(*row));
        }
        let zeros: Vec<usize> = (0..tile.len()).filter(|at| tile[*at] == T::ZERO).collect();
        let drawn: Vec<usize> = (0..ENTRIES_DRAWN).map(|_| rng.next_below(tile.len())).collect();
        let first = if zeros.is_empty() { 0 } else { rng.next_below(zeros.len()) };
        for at in zeros[first..].iter().chain(&zeros[..first]) {
            spend(&mut budget, inner, || chosen.entries.push((at / cols, at % cols)));
        }
        chosen.entries.extend(drawn.iter().map(|at| (at / cols, at % cols)));
        chosen
    }

    /// Recomputes the selected entries, and returns whether all bits agree with `tile`. An entry starts as
    /// `start(row, col)`, products over `inner` are added, and `finish` completes it.
    ///
    /// # Errors
    /// A panel cannot be read.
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
        for piece in inner_blocks(rows as u64, cols as u64, inner) {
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

/// Calls `then` if `cost` is within the budget.
fn spend(budget: &mut usize, cost: usize, then: impl FnOnce()) {
    if *budget >= cost {
        *budget -= cost;
        then();
    }
}
