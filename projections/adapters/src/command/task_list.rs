//! All tasks of a job: those that it was submitted with, and those that were added while it was open.

use super::tasks::{Parameter, Tasks};
use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, TreeEntry};

/// Like [`Tasks`], over all plans of a job. A task's value is blank for a parameter that only other tasks have.
#[derive(Clone, Debug, Default)]
pub struct TaskList {
    parts: Vec<Part>,
    parameters: Vec<Parameter>,
    count: u64,
}

#[derive(Clone, Debug)]
struct Part {
    first: u32,
    tasks: Tasks,
    /// The position of each of its parameters among those of the job.
    columns: Vec<usize>,
}

impl TaskList {
    pub fn new(plans: Vec<Tasks>, is_open: bool) -> TaskList {
        let mut list = TaskList::default();
        let mut positions = BTreeMap::new();
        for tasks in plans {
            let column = |parameter: &Parameter| {
                let at = *positions.entry(parameter.name.clone()).or_insert(list.parameters.len());
                match list.parameters.get_mut(at) {
                    Some(known) => known.is_numeric &= parameter.is_numeric,
                    None => list.parameters.push(parameter.clone()),
                }
                at
            };
            let first = list.count as u32;
            let columns = tasks.parameters().iter().map(column).collect();
            list.count += tasks.count();
            list.parts.push(Part { first, tasks: if is_open { tasks.among_others() } else { tasks }, columns });
        }
        list
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether any task has declared an output.
    pub fn has_outputs(&self) -> bool {
        self.parts.iter().any(|part| part.tasks.spec().all_outputs().next().is_some())
    }

    /// Returns the parameters in the order in which they first appear.
    pub fn parameters(&self) -> &[Parameter] {
        &self.parameters
    }

    fn part(&self, task: u32) -> &Part {
        &self.parts[self.parts.partition_point(|part| part.first <= task) - 1]
    }

    /// Returns a task's value of each of the [`TaskList::parameters`].
    ///
    /// # Errors
    /// If a table cannot be read.
    pub fn values(&self, task: u32, blobs: &dyn Blobs) -> Result<Vec<String>, Fault> {
        let part = self.part(task);
        let mut values = alloc::vec![String::new(); self.parameters.len()];
        for (column, value) in part.columns.iter().zip(part.tasks.values(task - part.first, blobs)?) {
            values[*column] = value;
        }
        Ok(values)
    }

    /// See [`Tasks::saved_paths`].
    pub fn saved_paths(&self, task: u32, values: &[String], outputs: &[TreeEntry]) -> Vec<String> {
        let Part { tasks, columns, .. } = self.part(task);
        tasks.saved_paths(task, &Vec::from_iter(columns.iter().map(|column| values[*column].clone())), outputs)
    }
}
