//! Once lasting faults have been noticed, every node's status names them, and has the true leader and failure
//! tolerance.

use super::{Invariant, Observation};

pub struct StatusIsTrue;

impl Invariant for StatusIsTrue {
    fn name(&self) -> &'static str {
        "status_is_true"
    }

    fn observe(&mut self, observation: &Observation<'_>) -> Result<(), String> {
        match observation {
            Observation::FalseStatus { what } => Err(what.clone()),
            _ => Ok(()),
        }
    }
}
