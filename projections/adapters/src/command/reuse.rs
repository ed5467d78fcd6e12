//! Decides whether a task can have the result of an earlier job's task.
//!
//! Tasks are paired by their parameters. A pair then has to agree in what the program is given, except for limits on memory and
//! time, modification times, and those of our own variables that it does not [mention](Mentions).

use super::manifest::FILES;
use super::tasks::{Layout, PlanHead};
use super::tree::TREE_FACTOR;
use super::{EntryKind, InputFile, Invocation, Program};
use crate::encoding::encode;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Fault, TaskNeeds};
use forge_event::{Digest, Requirements, ShardIndex, TaskChange};

/// How much of the shared inputs, and of a task's own, is searched for [`Mentions`], starting with the smallest files.
const SHARED_BYTES_MAX: u64 = 16 << 20;
const OWN_BYTES_MAX: u64 = 256 << 10;
/// What the names of our own variables start with.
const PREFIX: &str = "FORGE_";

/// Why a task has to run and, if an input has changed, its path.
pub type Change = (TaskChange, Option<String>);

/// The tasks of one plan.
pub struct Planned {
    program: Program,
    needs: TaskNeeds,
    required: Requirements,
    /// `None` until they matter.
    mentions: Option<Mentions>,
    /// Their numbers in the job.
    pub tasks: Range<ShardIndex>,
}

impl Planned {
    /// Returns the memory that [`Planned::load`] needs for the body of a command's plan.
    pub fn memory_bytes(plan: &[u8]) -> u64 {
        TREE_FACTOR * PlanHead::of(plan).program.bytes
    }

    /// # Errors
    /// Any error from `blobs`, which has to have the job's variables too.
    pub fn load(plan: &[u8], required: &Requirements, blobs: &dyn Blobs) -> Result<Planned, Fault> {
        let PlanHead { program, first, tasks, .. } = PlanHead::of(plan);
        Ok(Planned {
            program: Program::load(&program, blobs)?,
            needs: Layout::of(plan).needs,
            required: required.clone(),
            mentions: None,
            tasks: first..first + tasks as u32,
        })
    }

    pub fn has_variables(&self) -> bool {
        !self.program.spec().env.is_empty()
    }

    /// Returns a digest of a task's parameters, in whichever order its axes are.
    ///
    /// # Errors
    /// If a table cannot be read.
    pub fn identity(&self, task: ShardIndex, blobs: &dyn Blobs) -> Result<Digest, Fault> {
        let tasks = &self.program.tasks;
        let spec = self.program.spec();
        let is_limit = |name: &String| spec.memory_from.iter().chain(&spec.time_limit_from).any(|limit| limit == name);
        let values = tasks
            .parameters()
            .iter()
            .map(|parameter| &parameter.name)
            .zip(tasks.values(task - self.tasks.start, blobs)?);
        let mut values = Vec::from_iter(values.filter(|(name, _)| !is_limit(name)));
        values.sort_unstable();
        Ok(Digest::of(&encode(&values)))
    }

    /// Compares what all tasks have in common.
    pub fn shared_change(&self, earlier: &Planned) -> Option<Change> {
        let new = self.program.spec();
        let old = earlier.program.spec();
        let [access, old_access] =
            [&new.options, &old.options].map(|options| (options.network, &options.secrets, &options.volumes));
        first_change([
            (
                TaskChange::Software,
                new.options.software_blobs().eq(old.options.software_blobs())
                    && self.required.software == earlier.required.software,
            ),
            (TaskChange::Resources, access == old_access && self.required.gpu == earlier.required.gpu),
            (TaskChange::Seed, new.seed == old.seed),
            (TaskChange::Outputs, new.options.log_limit == old.options.log_limit),
        ])
        .or_else(|| changed_input(self.program.shared_inputs(), earlier.program.shared_inputs()))
    }

    /// Compares the rest for two tasks with the same [`Planned::identity`].
    ///
    /// # Errors
    /// If a table cannot be read, or the new task is invalid.
    pub fn task_change(
        &mut self,
        task: ShardIndex,
        earlier: &Planned,
        earlier_task: ShardIndex,
        blobs: &dyn Blobs,
    ) -> Result<Option<Change>, Fault> {
        let new = self.invocation(task, blobs)?;
        let old = earlier.invocation(earlier_task, blobs)?;
        let [variables, old_variables] =
            [&new, &old].map(|task| task.env.iter().filter(|(name, _)| !name.starts_with(PREFIX)));
        let [outputs, old_outputs] = [&new, &old].map(|task| (&task.outputs, task.required_count, &task.stdout));
        let change = first_change([
            (TaskChange::Command, new.argv == old.argv),
            (TaskChange::Variables, variables.eq(old_variables)),
            (TaskChange::Outputs, outputs == old_outputs),
            (TaskChange::Resources, self.cores(task) == earlier.cores(earlier_task)),
        ]);
        let change = change.or_else(|| changed_input(&new.inputs, &old.inputs));
        let changed =
            Vec::from_iter(new.env.iter().filter(|variable| !old.env.contains(variable)).map(|(name, _)| name));
        if change.is_some() || changed.is_empty() {
            return Ok(change);
        }
        if self.mentions.is_none() {
            self.mentions.insert(Mentions::of(&new)).search_files(
                self.program.shared_inputs(),
                SHARED_BYTES_MAX,
                blobs,
            )?;
        }
        let mentions = self.mentions.as_mut().expect("it has just been set");
        mentions.search_files(&new.inputs, OWN_BYTES_MAX, blobs)?;
        new.argv.iter().chain(new.env.iter().map(|(_, value)| value)).for_each(|text| mentions.search(text));
        let read = changed.into_iter().find(|name| !mentions.absent.contains(name));
        Ok(read.map(|name| {
            (if name.starts_with("FORGE_PARAM_") { TaskChange::Variables } else { TaskChange::Number }, None)
        }))
    }

    fn invocation(&self, task: ShardIndex, blobs: &dyn Blobs) -> Result<Invocation, Fault> {
        self.program.invocation(task - self.tasks.start, task, blobs)
    }

    fn cores(&self, task: ShardIndex) -> u32 {
        self.needs.cores.as_ref().map_or(self.required.resources().cores, |column| column.of(task - self.tasks.start))
    }
}

/// Which of our own variables the commands and scripts of a job have named so far.
///
/// Every task gets its number and its seed. If those always counted, one new row would invalidate all rows after it.
struct Mentions {
    absent: Vec<String>,
    /// The blob and the offset of each file that has been searched.
    searched: BTreeSet<(Digest, u64)>,
}

impl Mentions {
    fn of(task: &Invocation) -> Mentions {
        Mentions { absent: task.env.iter().map(|(name, _)| name.clone()).collect(), searched: BTreeSet::new() }
    }

    fn search(&mut self, text: &str) {
        if text.contains(PREFIX) {
            self.absent.retain(|name| !text.contains(name));
        }
    }

    fn search_files(&mut self, inputs: &[InputFile], mut bytes_left: u64, blobs: &dyn Blobs) -> Result<(), Fault> {
        let mut files =
            Vec::from_iter(inputs.iter().filter_map(|file| file.entry.stored()).filter(|file| file.bytes > 0));
        files.sort_by_key(|file| file.bytes);
        for file in files {
            let Some(left) = bytes_left.checked_sub(file.bytes) else { break };
            bytes_left = left;
            if self.searched.insert((file.digest, file.offset)) {
                blobs.reserve(file.bytes.next_power_of_two(), FILES)?;
                let mut contents = alloc::vec![0; file.bytes as usize];
                blobs.read(&file.digest, file.offset, &mut contents)?;
                contents.utf8_chunks().for_each(|chunk| self.search(chunk.valid()));
            }
        }
        Ok(())
    }
}

/// Takes each kind of change with whether the tasks agree in that respect.
fn first_change(checks: [(TaskChange, bool); 4]) -> Option<Change> {
    checks.into_iter().find(|(_, is_same)| !is_same).map(|(change, _)| (change, None))
}

/// Finds the first path that was added, removed or changed. Both lists are sorted.
fn changed_input(new: &[InputFile], old: &[InputFile]) -> Option<Change> {
    let contents = |file: &InputFile| match file.entry.kind.clone() {
        EntryKind::File { digest, is_executable, .. } => {
            EntryKind::File { digest, is_executable, stored: Default::default() }
        }
        other => other,
    };
    let same = new
        .iter()
        .zip(old)
        .take_while(|(a, b)| (a.path(), a.is_writable, contents(a)) == (b.path(), b.is_writable, contents(b)))
        .count();
    let path = [new, old].into_iter().filter_map(|files| files.get(same)).map(InputFile::path).min()?;
    Some((TaskChange::Input, Some(path.into())))
}
