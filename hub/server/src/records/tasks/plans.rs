//! Finds the plan that describes a task. Tasks that were added to a job after its submission have plans of their own,
//! which are read from disk one at a time.

use crate::retired::Reader;
use forge_event::{JobId, ShardIndex};
use forge_projections::jobs::{Addition, Job, patched_spec};
use forge_tasks::command::{self, TaskList, Tasks};
use forge_tasks::python;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;

/// Returns the tasks of a job, or `None` if it has not been planned or its kind has none.
///
/// Commands that were added to an open job are not included; [`TaskPlans`] finds those.
pub fn tasks_of(job: &Job) -> Option<TaskList> {
    let stage = job.stages.first()?;
    let spec = &job.submitted.spec;
    let tasks = match job.submitted.kind.as_str() {
        command::KIND => Tasks::of(spec, &stage.plan_body)?,
        python::KIND => serde_json::from_slice::<python::Spec>(spec).ok()?.tasks(job.shard_count).ok()?,
        _ => return None,
    };
    // If tasks have been added, use the parameters merged across the additions instead of the submission's own.
    let merged = job.additions().map(|summary| &summary.parameters[..]).filter(|merged| !merged.is_empty());
    let parameters = merged.unwrap_or(tasks.parameters()).to_vec();
    TaskList::new(tasks, 0, parameters, job.submitted.is_open)
}

/// Looks up the plan for any task of one job: the plan of the original submission, or that of tasks that were added
/// later.
pub struct TaskPlans<'a> {
    id: JobId,
    job: &'a Job,
    reader: &'a Reader,
    submitted: Rc<TaskList>,
    /// The plan that was looked up last, since tasks are mostly read in order.
    latest: RefCell<Rc<TaskList>>,
}

impl<'a> TaskPlans<'a> {
    /// Creates the lookup for a job. `submitted` is what [`tasks_of`] returns for it.
    pub fn new(id: JobId, job: &'a Job, submitted: &TaskList, reader: &'a Reader) -> TaskPlans<'a> {
        let submitted = Rc::new(submitted.clone());
        TaskPlans { id, job, reader, latest: RefCell::new(submitted.clone()), submitted }
    }

    /// Returns the list of tasks that were submitted or added together with `task`. Blocks the thread.
    ///
    /// # Errors
    /// If the task was added later, and the record of that cannot be read.
    pub fn of(&self, task: ShardIndex) -> io::Result<Rc<TaskList>> {
        if self.submitted.contains(task) {
            return Ok(self.submitted.clone());
        }
        // The list of the most recently read addition is cached.
        let mut latest = self.latest.borrow_mut();
        if !latest.contains(task) {
            let addition = self.reader.addition(self.id, task)?;
            let list = addition.and_then(|addition| self.of_addition(&addition));
            let missing = || io::Error::other(format!("the plan of task {task} of {} is missing", self.id));
            *latest = Rc::new(list.ok_or_else(missing)?);
        }
        Ok(latest.clone())
    }

    fn of_addition(&self, addition: &Addition) -> Option<TaskList> {
        let spec = patched_spec(&self.job.submitted.spec, &addition.spec_patch)?;
        let tasks = Tasks::of(spec.to_string().as_bytes(), &addition.plan_body)?;
        TaskList::new(tasks, addition.tasks.first, self.submitted.parameters().to_vec(), true)
    }
}
