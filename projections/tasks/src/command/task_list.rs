//! The tasks of one plan, seen as part of their whole job. An open job has one plan for each addition of tasks.

use super::Pattern;
use super::tasks::Tasks;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, Parameter, TreeEntry};
use forge_event::Digest;

/// Like [`Tasks`], with the task numbers and the parameters of the whole job. A task's value is blank for a parameter
/// that only other tasks have.
#[derive(Clone, Debug)]
pub struct TaskList {
    first: u32,
    tasks: Tasks,
    /// The parameters of the whole job.
    parameters: Vec<Parameter>,
    /// The position of each of the plan's parameters among those of the job.
    columns: Vec<usize>,
}

impl TaskList {
    /// Numbers a plan's tasks from `first`. Returns `None` unless the job's `parameters` include those of the plan.
    pub fn new(tasks: Tasks, first: u32, parameters: Vec<Parameter>, is_open: bool) -> Option<TaskList> {
        let column = |own: &Parameter| parameters.iter().position(|known| known.name == own.name);
        let columns = tasks.parameters().iter().map(column).collect::<Option<_>>()?;
        let tasks = if is_open { tasks.among_others() } else { tasks };
        Some(TaskList { first, tasks, parameters, columns })
    }

    /// Returns whether a task is in this list. All other methods that take a task require this.
    pub fn contains(&self, task: u32) -> bool {
        task.checked_sub(self.first).is_some_and(|position| u64::from(position) < self.tasks.count())
    }

    /// Returns whether these tasks can have output files.
    pub fn has_outputs(&self) -> bool {
        self.tasks.spec().has_outputs()
    }

    /// Returns whether these tasks run in a copy of a working directory.
    pub fn has_workdir(&self) -> bool {
        self.tasks.spec().workdir
    }

    /// Returns the name of a task's own folder among saved outputs.
    pub fn folder(&self, task: u32, values: &[String]) -> String {
        self.tasks.folder(task, &self.own_values(values))
    }

    /// Returns the job's parameters in the order in which they first appear.
    pub fn parameters(&self) -> &[Parameter] {
        &self.parameters
    }

    /// Returns a task's value of each of the [`TaskList::parameters`].
    ///
    /// # Errors
    /// If a table cannot be read.
    pub fn values(&self, task: u32, blobs: &dyn Blobs) -> Result<Vec<String>, Fault> {
        let mut values = alloc::vec![String::new(); self.parameters.len()];
        for (column, value) in self.columns.iter().zip(self.tasks.values(task - self.first, blobs)?) {
            values[*column] = value;
        }
        Ok(values)
    }

    /// Returns the paths at which a client saves a task's outputs (see [`Tasks::saved_paths`]). The task's own folder
    /// is named after its parameters.
    pub fn saved_paths(&self, task: u32, values: &[String], outputs: &[TreeEntry]) -> Vec<String> {
        let own = self.own_values(values);
        self.tasks.saved_paths(task, &own, &self.tasks.folder(task, &own), outputs)
    }

    /// Returns the paths at which a dependent job sees a task's outputs. The task's folder is named after its number,
    /// so that a placeholder can refer to it.
    pub fn provided_paths(&self, task: u32, values: &[String], outputs: &[TreeEntry]) -> Vec<String> {
        self.tasks.saved_paths(task, &self.own_values(values), &task.to_string(), outputs)
    }

    /// Returns the patterns of a task's declared outputs.
    pub fn output_patterns(&self, task: u32, values: &[String]) -> Vec<Pattern> {
        self.tasks.output_patterns(task, self.own_values(values))
    }

    /// Returns the paths of those of a task's `outputs` that match none of its patterns.
    pub fn undeclared_paths(&self, task: u32, values: &[String], outputs: &[TreeEntry]) -> Vec<String> {
        let patterns = self.output_patterns(task, values);
        let paths = outputs.iter().map(|output| &output.path);
        paths.filter(|path| !patterns.iter().any(|pattern| pattern.matches(path))).cloned().collect()
    }

    /// Returns whether these tasks can save checkpoints.
    pub fn has_checkpoints(&self) -> bool {
        !self.tasks.spec().checkpoint.is_empty()
    }

    /// Returns the files in a task's checkpoint, sorted by path. They are safe to save.
    ///
    /// # Errors
    /// Any error from `blobs`, or what is wrong with the checkpoint.
    pub fn checkpoint_files(&self, task: u32, checkpoint: &Digest, blobs: &dyn Blobs) -> Result<Vec<TreeEntry>, Fault> {
        self.tasks.checkpoint_files(task, self.tasks.values(task - self.first, blobs)?, checkpoint, blobs)
    }

    /// Picks the values of the plan's parameters from those of the job's.
    fn own_values(&self, values: &[String]) -> Vec<String> {
        self.columns.iter().map(|column| values[*column].clone()).collect()
    }
}
