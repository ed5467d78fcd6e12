//! Reference counts of the entries in `Scheduler::shapes` and `Scheduler::classes`, so that an entry that nobody uses is replaced.
//! Else both lists would grow with every memory limit that a client names, and with every program that an agent installs.
//!
//! A region is known by its first class. If that number is given again, running jobs may take their shards there for those of another
//! region, which changes their choice of agents a little.

use super::World;
use super::scheduler::AgentClass;
use crate::cow::CowMap;
use crate::digest::digest_of;
use alloc::vec::Vec;
use forge_event::*;
use serde::{Deserialize, Serialize};

/// How many jobs or agents use each entry, by its number. Entries from before version 5 of the rules are missing, and stay.
#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub(crate) struct RefCounts(CowMap<u32, u64>);

impl RefCounts {
    pub(crate) fn add(&mut self, number: u32) {
        if let Some(count) = self.0.get_mut(&number) {
            *count += 1;
        }
    }

    pub(crate) fn remove(&mut self, number: u32) {
        if let Some(count) = self.0.get_mut(&number) {
            *count -= 1;
        }
    }
}

#[derive(Clone, Serialize, Deserialize, Debug, Default)]
pub struct Numbers {
    /// Open jobs by the number of their requirements.
    pub(crate) shapes: RefCounts,
    /// Agents by the number of their class. An agent whose GPUs are partly taken counts for two classes.
    pub(crate) classes: RefCounts,
}

impl Numbers {
    pub(crate) fn is_empty(&self) -> bool {
        self.shapes.0.is_empty() && self.classes.0.is_empty()
    }

    pub(crate) fn root(&mut self) -> Digest {
        digest_of(&[self.shapes.0.root(), self.classes.0.root()])
    }
}

/// The item's number, which is its index in `list`. A new item replaces one that is not used any more, if there is one.
fn number_in<T: PartialEq>(list: &mut Vec<T>, counts: &mut RefCounts, rules_version: RulesVersion, item: T) -> u32 {
    if let Some(known) = list.iter().position(|known| *known == item) {
        return known as u32;
    }
    let unused = counts.0.iter().find(|(_, count)| **count == 0).map(|(number, _)| *number);
    let number = match unused {
        Some(number) => {
            list[number as usize] = item;
            number
        }
        None => {
            list.push(item);
            list.len() as u32 - 1
        }
    };
    if rules_version >= RulesVersion(5) {
        counts.0.insert(number, 0);
    }
    number
}

impl World {
    /// The number of a set of requirements.
    pub(crate) fn shape_of(&mut self, required: &Requirements) -> u32 {
        number_in(
            &mut self.scheduler.shapes,
            &mut self.added.numbers.shapes,
            self.batch.rules_version,
            required.clone(),
        )
    }

    /// The number of a class of agents.
    pub(crate) fn number_of(&mut self, class: AgentClass) -> u32 {
        let number =
            number_in(&mut self.scheduler.classes, &mut self.added.numbers.classes, self.batch.rules_version, class);
        self.scheduler.ready_counts.resize(self.scheduler.classes.len(), 0);
        number
    }
}
