//! Sums whose terms are added as in a binary tree. Any aligned run of 2ᵏ terms can then be added in advance, on another
//! machine, without changing a bit of the result.

use alloc::vec::Vec;

/// Adds terms pairwise: the first two, the next two, then those two sums, and so on.
#[derive(Debug)]
pub struct Pairwise<T> {
    /// The sums of complete subtrees, in order, each with its height.
    subtrees: Vec<(u32, T)>,
    add: fn(&mut T, T),
}

impl<T> Pairwise<T> {
    /// Returns an empty sum. `add` adds a later term to an earlier one.
    pub fn new(add: fn(&mut T, T)) -> Pairwise<T> {
        Pairwise { subtrees: Vec::new(), add }
    }

    /// Adds the next term.
    pub fn push(&mut self, mut sum: T) {
        let mut height = 0;
        while let Some((_, mut earlier)) = self.subtrees.pop_if(|(other, _)| *other == height) {
            (self.add)(&mut earlier, sum);
            sum = earlier;
            height += 1;
        }
        self.subtrees.push((height, sum));
    }

    /// Returns the sum.
    ///
    /// # Panics
    /// If there were no terms.
    pub fn finish(mut self) -> T {
        let (_, mut sum) = self.subtrees.pop().expect("a sum has terms");
        while let Some((_, mut earlier)) = self.subtrees.pop() {
            (self.add)(&mut earlier, sum);
            sum = earlier;
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::format;
    use alloc::string::{String, ToString};

    #[test]
    fn a_sum_of_aligned_groups_is_the_same_tree() {
        let sum = |terms: &[String]| {
            let mut sum = Pairwise::new(|sum: &mut String, term| *sum = format!("({sum}+{term})"));
            terms.iter().for_each(|term| sum.push(term.clone()));
            sum.finish()
        };
        for count in 1..40 {
            let terms = Vec::from_iter((0..count).map(|term: u32| term.to_string()));
            for group in [2, 4, 16] {
                assert_eq!(sum(&Vec::from_iter(terms.chunks(group).map(sum))), sum(&terms));
            }
        }
    }
}
