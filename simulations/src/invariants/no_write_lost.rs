//! A declared cluster keeps every write that it has acknowledged, as long as a majority of its disks survives.

use super::{Invariant, Observation};

pub struct NoWriteLost;

impl Invariant for NoWriteLost {
    fn name(&self) -> &'static str {
        "no_write_lost"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        let Observation::Writes { acknowledged, logged } = observation else { return Ok(()) };
        match acknowledged.iter().find(|write| !logged.contains(*write)) {
            Some(write) => Err(format!("`{write}` was acknowledged, but is not in the log")),
            None => Ok(()),
        }
    }
}
