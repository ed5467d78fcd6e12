//! An agent that sends some messages twice and sometimes opens a second session.

use super::Behaviour;

pub struct Duplicate;

impl Behaviour for Duplicate {
    fn repeats_messages(&self) -> bool {
        true
    }
}
