//! Decides whether a task can reuse the result of an earlier job's task.
//!
//! Tasks are paired by their parameters. A pair then has to agree in all that its plans give the program, except for
//! limits on memory and time, and modification times.

use super::in_place::InPlace;
use super::tasks::{Layout, PlanHead};
use super::tree::TREE_FACTOR;
use super::{EntryKind, InputFile, Invocation, Program, Spec, TaskOptions, TreeEntry, WRITABLE, manifest};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, TaskNeeds};
use forge_event::{Digest, Requirements, ShardIndex, TaskChange};
use forge_spec::encoding::encode;

/// Why a task cannot reuse an earlier result and, if the reason is a changed input, that input's path.
pub type Change = (TaskChange, Option<String>);

/// Lists, for display, the properties that must match for a task of this spec to reuse an earlier result.
pub fn compared(spec: &Spec) -> Vec<String> {
    let options = &spec.options;
    let mut names = vec!["command", "parameters", "variables", "seed", "input files", "declared outputs", "CPUs"];
    if options.image.is_some() {
        names.push("image");
    }
    if options.conda.is_some() {
        names.push("conda packages");
    }
    if spec.packages.is_some() {
        names.push("Python requirements");
    }
    names.into_iter().map(String::from).collect()
}

/// Lists, for display, what the tasks of this spec can read but reuse does not compare, starting with their
/// [`outside_data`].
pub fn not_compared(spec: &Spec) -> Vec<String> {
    let options = &spec.options;
    let mut names = outside_data(options);
    if !options.secrets.is_empty() {
        names.push("the values of secrets".into());
    }
    if spec.packages.iter().flatten().any(|package| !package.contains("==")) {
        names.push("the versions of unpinned Python packages".into());
    }
    if options.image.is_none() {
        names.push("the agents' own programs and files".into());
    }
    names.push("the agents' hardware".into());
    names
}

/// Lists, for display, the external data that tasks can read: volumes, the submitter's folder and the network. The hub
/// cannot see such data change, so only the user can tell whether an earlier result is still current.
pub fn outside_data(options: &TaskOptions) -> Vec<String> {
    let volumes = options.volumes.iter().map(|volume| format!("the volume `{}`", volume.trim_end_matches(WRITABLE)));
    let mut names: Vec<String> = volumes.collect();
    if let Some(in_place) = &options.in_place {
        names.push(format!("the folder `{}`", in_place.folder));
    }
    if options.network {
        names.push("data on the network".into());
    }
    names
}

/// The tasks of one planned job, or of one addition to an open job, loaded so that they can be compared with other
/// tasks for reuse.
pub struct Planned {
    program: Program,
    needs: TaskNeeds,
    required: Requirements,
    /// The numbers of the plan's tasks in their job.
    pub tasks: Range<ShardIndex>,
}

impl Planned {
    /// Returns the memory that [`Planned::load`] needs for the body of a command's plan.
    pub fn memory_bytes(plan: &[u8]) -> u64 {
        TREE_FACTOR * PlanHead::of(plan).program.bytes
    }

    /// Loads the tasks of a command's plan for comparison.
    ///
    /// # Errors
    /// Any error from `blobs`, which has to have the job's variables too.
    pub fn load(plan: &[u8], required: &Requirements, blobs: &dyn Blobs) -> Result<Planned, Fault> {
        let PlanHead { program, first, tasks, .. } = PlanHead::of(plan);
        Ok(Planned {
            program: Program::load(&program, blobs)?,
            needs: Layout::of(plan).needs,
            required: required.clone(),

            tasks: first..first + tasks as u32,
        })
    }

    /// Returns whether the spec sets environment variables.
    pub fn has_variables(&self) -> bool {
        !self.program.spec().env.is_empty()
    }

    /// Returns a digest of a task's parameters that does not depend on the order of the axes. Parameters that set the
    /// memory or the time limit are left out, so a task keeps its identity if those change.
    ///
    /// # Errors
    /// If a table cannot be read.
    pub fn identity(&self, task: ShardIndex, blobs: &dyn Blobs) -> Result<Digest, Fault> {
        let tasks = &self.program.tasks;
        let spec = self.program.spec();
        let is_limit = |name: &String| spec.memory_from.iter().chain(&spec.time_limit_from).any(|limit| limit == name);
        let names = tasks.parameters().iter().map(|parameter| &parameter.name);
        let mut values: Vec<_> = names.zip(tasks.values(task - self.tasks.start, blobs)?).collect();
        values.retain(|(name, _)| !is_limit(name));
        values.sort_unstable();
        Ok(Digest::of(&encode(&values)))
    }

    /// Compares the settings that all tasks share with those of the `earlier` plan, and returns the first difference.
    pub fn shared_change(&self, earlier: &Planned) -> Option<Change> {
        let new = self.program.spec();
        let old = earlier.program.spec();
        let [access, old_access] = [&new.options, &old.options].map(|options| {
            (options.network, &options.secrets, &options.volumes, options.in_place.as_ref().map(InPlace::place))
        });
        // Each kind of change is paired with whether that setting is unchanged.
        first_change([
            (
                TaskChange::Software,
                new.options.software_blobs().eq(old.options.software_blobs())
                    && new.packages == old.packages
                    && new.python == old.python
                    && self.required.software == earlier.required.software,
            ),
            (TaskChange::Resources, access == old_access && self.required.gpu == earlier.required.gpu),
            (TaskChange::Seed, new.seed == old.seed),
            (
                TaskChange::Outputs,
                new.workdir == old.workdir && new.options.log_limit_bytes == old.options.log_limit_bytes,
            ),
        ])
    }

    /// Returns the inputs of all tasks that differ from those of the `earlier` plan, in their new and old versions.
    pub fn changed_inputs<'p>(&'p self, earlier: &'p Planned) -> Vec<&'p TreeEntry> {
        changed_inputs(self.program.shared_inputs(), earlier.program.shared_inputs())
    }

    /// Compares the per-task settings and inputs of two tasks with the same [`Planned::identity`].
    ///
    /// # Errors
    /// If a table cannot be read, or the new task is invalid.
    pub fn task_change(
        &self,
        task: ShardIndex,
        earlier: &Planned,
        earlier_task: ShardIndex,
        blobs: &dyn Blobs,
    ) -> Result<Option<Change>, Fault> {
        let new = self.invocation(task, blobs)?;
        let old = earlier.invocation(earlier_task, blobs)?;
        // The variables that depend on the task's number are compared last, so that any other change is reported first.
        let (numbers, variables) = split_variables(&new);
        let (old_numbers, old_variables) = split_variables(&old);
        let [outputs, old_outputs] = [&new, &old].map(|task| (&task.outputs, task.required_count, &task.stdout));
        let change = first_change([
            (TaskChange::Command, new.argv == old.argv),
            (TaskChange::Variables, variables == old_variables && numbers.len() == old_numbers.len()),
            (TaskChange::Outputs, outputs == old_outputs),
            (TaskChange::Resources, self.cpus(task) == earlier.cpus(earlier_task)),
        ]);
        let changed_input = changed_inputs(&new.inputs, &old.inputs).first().map(|entry| entry.path.clone());
        let change = change.or(changed_input.map(|path| (TaskChange::Input, Some(path))));
        if change.is_none() && numbers != old_numbers {
            return Ok(Some((TaskChange::Number, None)));
        }
        Ok(change)
    }

    fn invocation(&self, task: ShardIndex, blobs: &dyn Blobs) -> Result<Invocation, Fault> {
        self.program.invocation(task - self.tasks.start, task, blobs)
    }

    fn cpus(&self, task: ShardIndex) -> u32 {
        self.needs.cpus.as_ref().map_or(self.required.resources().cpus, |column| column.of(task - self.tasks.start))
    }
}

type Variables<'a> = BTreeSet<&'a (String, String)>;

/// Splits a task's environment variables into those derived from its task number, and the rest.
fn split_variables(task: &Invocation) -> (Variables<'_>, Variables<'_>) {
    task.env.iter().partition(|(name, _)| matches!(name.as_str(), "FORGE_TASK" | "FORGE_SEED"))
}

/// Returns the first change that applies. Each check pairs a kind of change with whether the two tasks agree in that
/// respect.
fn first_change(checks: [(TaskChange, bool); 4]) -> Option<Change> {
    checks.into_iter().find(|(_, is_same)| !is_same).map(|(change, _)| (change, None))
}

/// Returns the entries that were added, changed or removed. All three lists are sorted by path.
fn changed_inputs<'f>(new: &'f [InputFile], old: &'f [InputFile]) -> Vec<&'f TreeEntry> {
    // Where a file is stored makes no difference.
    let contents = |file: &InputFile| match file.entry.kind.clone() {
        EntryKind::File { digest, is_executable, .. } => {
            EntryKind::File { digest, is_executable, stored: Default::default() }
        }
        other => other,
    };
    let is_among = |file: &InputFile, others: &[InputFile]| match manifest::named(others, file.path()) {
        [] => false,
        [other] if other.path() == file.path() => {
            file.is_writable == other.is_writable && contents(file) == contents(other)
        }
        // The other list has files below this path. That matches only a folder entry, because a folder has an entry of
        // its own only while it is empty.
        _ => file.entry.kind == EntryKind::Folder,
    };
    let mut changed = Vec::from_iter(new.iter().filter(|file| !is_among(file, old)).map(|file| &file.entry));
    changed.extend(old.iter().filter(|file| !is_among(file, new)).map(|file| &file.entry));
    changed.sort_by(|a, b| a.path.cmp(&b.path));
    changed
}
