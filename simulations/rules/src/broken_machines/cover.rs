//! Pairwise covers: short lists of cells in which any two values of different dimensions meet.

use crate::rng::SimRng;
use std::collections::BTreeSet;

/// A dimension, and the index of one of its values.
type Choice = (usize, usize);

fn pair(a: Choice, b: Choice) -> (Choice, Choice) {
    (a.min(b), a.max(b))
}

/// Returns a cover of dimensions with these numbers of values, as the index of each cell's value in each dimension.
///
/// The cover is shortest if the largest dimensions come first. The last one is taken to be costly, and has its first
/// value wherever no pair needs another.
pub(super) fn pairwise<const N: usize>(sizes: [usize; N], rng: &mut SimRng) -> Vec<[usize; N]> {
    let choices_in = |dimension: usize| (0..sizes[dimension]).map(move |value| (dimension, value));
    let mut uncovered = BTreeSet::new();
    for first in (0..N).flat_map(choices_in) {
        uncovered.extend((first.0 + 1..N).flat_map(choices_in).map(|second| (first, second)));
    }

    let mut cells = Vec::new();
    while let Some((first, second)) = uncovered.pop_first() {
        let mut chosen = vec![first, second];
        for dimension in (0..N).filter(|dimension| ![first.0, second.0].contains(dimension)) {
            let best = choices_in(dimension).max_by_key(|choice| {
                let gain = chosen.iter().filter(|other| uncovered.contains(&pair(**other, *choice))).count();
                let tie_breaker = if dimension == N - 1 { u64::from(choice.1 == 0) } else { rng.below(u64::MAX) };
                (gain, tie_breaker)
            });
            let best = best.expect("every dimension has a value");
            for other in &chosen {
                uncovered.remove(&pair(*other, best));
            }
            chosen.push(best);
        }
        chosen.sort_unstable();
        cells.push(std::array::from_fn(|dimension| chosen[dimension].1));
    }
    cells
}
