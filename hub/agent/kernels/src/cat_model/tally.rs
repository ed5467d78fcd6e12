//! Adds up the losses of a shard's events by group of locations. See [`forge_adapters::cat_model::groups`].

use alloc::vec::Vec;
use forge_adapters::cat_model::groups::{EVENT_UNITS_MAX, Record, Sums};

/// Number of groups whose records are stored at a time.
const PIECE_GROUPS: u32 = 4096;

/// One group's losses so far. Each pair has the gross and then the ground-up figure.
#[derive(Clone, Copy, Debug, Default)]
struct Group {
    sums: Sums,
    /// What the current event adds to the AAL.
    current: [u128; 2],
    /// What the previous event of the same track added.
    previous: [u128; 2],
}

/// The losses of all groups.
#[derive(Debug)]
pub struct Tally {
    groups: Vec<Group>,
    /// The groups with a loss in the current or the previous event. Most events leave most groups alone.
    active: Vec<u32>,
    /// Converts a loss of the current track to units of the AAL.
    weight: f64,
}

impl Tally {
    /// Returns a tally without losses.
    pub fn new(groups: u32) -> Tally {
        let count = groups as usize;
        Tally { groups: alloc::vec![Group::default(); count], active: Vec::with_capacity(count), weight: 0.0 }
    }

    /// Starts the events of a track with this weight.
    pub fn start_track(&mut self, weight: f64) {
        self.weight = weight;
        for index in self.active.drain(..) {
            self.groups[index as usize].previous = [0; 2];
        }
    }

    /// Adds the gross and ground-up loss of one location to the current event.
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

    /// Adds the current event to the sums. If `is_compared`, that includes its difference from the previous one.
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

    /// Makes the current event the previous one.
    pub fn end_event(&mut self) {
        self.active.retain(|index| {
            let group = &mut self.groups[*index as usize];
            group.previous = core::mem::take(&mut group.current);
            group.previous != [0; 2]
        });
    }

    /// Encodes a record for each group whose sums are not zero, in pieces.
    pub fn encode(&self) -> impl Iterator<Item = Vec<u8>> {
        let firsts = (0..).step_by(PIECE_GROUPS as usize);
        self.groups.chunks(PIECE_GROUPS as usize).zip(firsts).map(|(groups, first)| {
            let records = groups.iter().zip(first..).map(|(group, index)| Record { group: index, sums: group.sums });
            records.filter(|record| record.sums != Sums::default()).flat_map(|record| record.encode()).collect()
        })
    }
}
