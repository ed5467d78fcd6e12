//! Lists each event's loss in each group of locations. See [`forge_adapters::cat_model::exports`].

use crate::host::Stop;
use alloc::vec::Vec;
use forge_adapters::cat_model::exports::{GROUP_LOSS_BYTES, GroupLoss, ROWS_MAX, too_many_group_losses};
use forge_adapters::exact_sum::total;

/// The rows of a shard's events so far.
#[derive(Debug, Default)]
pub struct GroupLosses {
    /// The group, and the gross and ground-up loss, of each location that the current event has damaged.
    damaged: Vec<(u32, [f64; 2])>,
    /// The encoded rows of each event that has any.
    events: Vec<Vec<u8>>,
    row_count: u64,
}

impl GroupLosses {
    /// Adds the losses that the current event causes at one location.
    pub fn add(&mut self, group: u32, losses: [f64; 2]) {
        self.damaged.push((group, losses));
    }

    /// Finishes the current event, which has the number `cell`.
    ///
    /// # Errors
    /// If the table has grown too large.
    pub fn end_event(&mut self, cell: u32) -> Result<(), Stop> {
        self.damaged.sort_unstable_by_key(|(group, _)| *group);
        let groups = self.damaged.chunk_by(|one, other| one.0 == other.0);
        let mut bytes = Vec::with_capacity(groups.clone().count() * GROUP_LOSS_BYTES);
        for locations in groups {
            let losses = [0, 1].map(|perspective| total(locations.iter().map(|(_, losses)| losses[perspective])));
            bytes.extend(GroupLoss { cell, group: locations[0].0, losses }.encode());
            self.row_count += 1;
        }
        self.damaged.clear();
        self.events.extend(Some(bytes).filter(|bytes| !bytes.is_empty()));
        if self.row_count > ROWS_MAX { Err(too_many_group_losses().into()) } else { Ok(()) }
    }

    /// Returns the number of rows and then the rows, encoded and in pieces.
    pub fn into_pieces(self) -> impl Iterator<Item = Vec<u8>> {
        core::iter::once(self.row_count.to_le_bytes().to_vec()).chain(self.events)
    }
}
