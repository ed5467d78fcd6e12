//! Adds up the losses that a shard's simulated storms cause in each group of locations. See
//! [`forge_adapters::cat_model::groups`].

use alloc::vec::Vec;
use forge_adapters::cat_model::groups::{EVENT_UNITS_MAX, Record, Sums};

/// The number of groups of locations that are encoded into one chunk of the output blob.
const PIECE_GROUPS: u32 = 4096;

/// The losses of one group of locations so far. Each pair has the gross (insured) loss and then the ground-up loss (the
/// total damage).
#[derive(Clone, Copy, Debug, Default)]
struct Group {
    sums: Sums,
    /// What the current storm adds to the group's average annual loss (AAL).
    current: [u128; 2],
    /// What the previous storm that was generated from the same track added to the group's average annual loss.
    previous: [u128; 2],
}

/// Adds up the losses of a shard's simulated storms, separately for each group of locations.
#[derive(Debug)]
pub struct Tally {
    groups: Vec<Group>,
    /// The indices of the groups that have a loss in the current or the previous storm. Most storms affect few groups,
    /// so only these groups are visited.
    active: Vec<u32>,
    /// The factor that converts a loss from a storm of the current track to its contribution to the average annual
    /// loss, in integer units.
    weight: f64,
}

impl Tally {
    /// Returns a tally without losses.
    pub fn new(groups: u32) -> Tally {
        let count = groups as usize;
        Tally { groups: alloc::vec![Group::default(); count], active: Vec::with_capacity(count), weight: 0.0 }
    }

    /// Starts on the storms that are generated from another track. `weight` converts their losses to contributions to
    /// the average annual loss.
    pub fn start_track(&mut self, weight: f64) {
        self.weight = weight;
        for index in self.active.drain(..) {
            self.groups[index as usize].previous = [0; 2];
        }
    }

    /// Adds the gross and ground-up loss that the current storm causes at one location to the group with this `index`.
    pub fn add(&mut self, index: u32, losses: [f64; 2]) {
        let units = losses.map(|loss| (self.weight * loss) as u128);
        if units == [0; 2] {
            return;
        }
        let group = &mut self.groups[index as usize];
        if group.current == [0; 2] && group.previous == [0; 2] {
            self.active.push(index);
        }
        group.current = [0, 1].map(|perspective| group.current[perspective].saturating_add(units[perspective]));
    }

    /// Adds the current storm's losses to each group's totals. If `is_compared` is set, it also adds the squared
    /// difference from the previous storm's losses, from which the sampling error is estimated.
    pub fn count_event(&mut self, is_compared: bool) {
        for index in &self.active {
            let Group { sums, current, previous } = &mut self.groups[*index as usize];
            let square = |perspective: usize| {
                let difference = current[perspective].abs_diff(previous[perspective]) as f64;
                libm::ceil(difference * difference / EVENT_UNITS_MAX) as u128
            };
            let squares = if is_compared { [0, 1].map(square) } else { [0; 2] };
            sums.add(&Sums { aal: *current, squares });
        }
    }

    /// Finishes the current storm. Its losses are remembered, so that the next storm can be compared with them.
    pub fn end_event(&mut self) {
        self.active.retain(|index| {
            let group = &mut self.groups[*index as usize];
            group.previous = core::mem::take(&mut group.current);
            group.previous != [0; 2]
        });
    }

    /// Encodes a record for each group of locations whose totals are not zero, and returns the bytes in chunks.
    pub fn encode(&self) -> impl Iterator<Item = Vec<u8>> {
        let firsts = (0..).step_by(PIECE_GROUPS as usize);
        self.groups.chunks(PIECE_GROUPS as usize).zip(firsts).map(|(groups, first)| {
            let records = groups.iter().zip(first..).map(|(group, index)| Record { group: index, sums: group.sums });
            records.filter(|record| record.sums != Sums::default()).flat_map(|record| record.encode()).collect()
        })
    }
}
