//! The tasks of a planned job: their parameters, their output patterns, and where their outputs are saved.

use super::folders::Folders;
use super::pattern::{OutputTemplate, Pattern, check_globs};
use super::spec::{Axis, Spec};
use super::table::SEPARATOR;
use super::template::{Unknown, Values};
use super::{Slice, TreeEntry};
use alloc::string::String;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault, Parameter, SpecFault, TaskNeeds};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::excerpt;
use serde::{Deserialize, Serialize};

/// Reads a parameter's value as a finite number.
pub fn number(value: &str) -> Option<f64> {
    value.trim().parse().ok().filter(|number: &f64| number.is_finite())
}

/// The length of an axis and, for a table, where it is in the job's blob.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Extent {
    pub rows: u64,
    /// The offset of the table's text.
    pub text: u64,
    /// The offset of `rows + 1` little-endian `u32`s, which say where in the text each row starts.
    pub starts: u64,
}

/// Returns the row of each axis in combination `index` of a grid whose axes have these lengths.
pub(super) fn coordinates(index: u64, lengths: impl Iterator<Item = u64> + Clone) -> impl Iterator<Item = u64> {
    let mut stride: u64 = lengths.clone().product();
    lengths.map(move |length| {
        stride /= length;
        index / stride % length
    })
}

/// What planning has learned from a job's parameter tables and input files: the parameters, the lengths of the axes,
/// how outputs are named, and each task's resources.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Layout {
    pub parameters: Vec<Parameter>,
    /// One for each axis.
    pub extents: Vec<Extent>,
    /// For each output pattern, whether it differs between all tasks.
    pub is_distinct: Vec<bool>,
    pub folders: Folders,
    pub needs: TaskNeeds,
}

impl Layout {
    /// Decodes the layout from the body of a plan.
    ///
    /// # Panics
    /// If `plan` is not the body of a command's plan.
    pub fn of(plan: &[u8]) -> Layout {
        PlanBody::of(plan).layout
    }
}

/// The body of a plan. See [`extensible`](forge_spec::extensible) before changing it.
#[derive(Serialize, Deserialize)]
pub(super) struct PlanBody {
    pub head: PlanHead,
    pub layout: Layout,
}

impl PlanBody {
    /// Decodes the body of a plan.
    ///
    /// # Panics
    /// If `plan` is not the body of a command's plan.
    pub fn of(plan: &[u8]) -> PlanBody {
        postcard::from_bytes(plan).expect("the plan is a command's")
    }
}

/// The fixed fields at the start of a plan's encoded body, which can be decoded without the [`Layout`] that follows.
/// Most uses of a plan need only these fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PlanHead {
    /// The encoded program, in the job's blob.
    pub program: Slice,
    pub tasks: u64,
    pub log_limit_bytes: u64,
    pub has_outputs: bool,
    pub has_checkpoint: bool,
    /// The number of the plan's first task within the job.
    pub first: u32,
}

impl PlanHead {
    /// Decodes only the start of a plan's body.
    ///
    /// # Panics
    /// If `plan` is not the body of a command's plan.
    pub fn of(plan: &[u8]) -> PlanHead {
        postcard::from_bytes(plan).expect("the body of a command's plan starts with its head")
    }
}

/// Returns the seed of a task. It is below 2³¹, which every random number generator accepts, and differs between the
/// tasks of a job, because each step is a bijection.
pub(crate) fn task_seed(job_seed: u64, task: u32) -> u32 {
    let Digest(bytes) = Digest::of(&job_seed.to_le_bytes());
    let (keys, _) = bytes.as_chunks::<4>();
    let mut seed = task;
    for key in &keys[..3] {
        seed = (seed ^ u32::from_le_bytes(*key)).wrapping_mul(0x9e37_79b1) & (u32::MAX >> 1);
        seed ^= seed >> 15;
    }
    seed
}

/// The tasks of one plan, with their parameters and output patterns. Only parameters that come from a table need
/// [`Blobs`], and only the task's own row is then read.
#[derive(Clone, Debug)]
pub struct Tasks {
    spec: Spec,
    layout: Layout,
    blob: Digest,
    outputs: Vec<OutputTemplate>,
    checkpoint: Vec<OutputTemplate>,
}

impl Tasks {
    /// Takes a job's canonical spec and the body of its plan. Returns `None` if they are not those of a command.
    pub fn of(spec: &[u8], plan: &[u8]) -> Option<Tasks> {
        let PlanBody { head, layout } = postcard::from_bytes(plan).ok()?;
        Tasks::new(serde_json::from_slice(spec).ok()?, layout, head.program.digest)
    }

    /// Returns tasks with the outputs of `spec`, whose only parameter is their number. Output patterns cannot refer to
    /// that parameter.
    ///
    /// # Errors
    /// If a pattern is invalid.
    pub(crate) fn numbered(count: u64, name: &str, spec: Spec) -> Result<Tasks, SpecFault> {
        let parse = |(at, text): (usize, &String)| {
            OutputTemplate::parse(text, &[]).map_err(|Unknown { detail, fix }| SpecFault {
                pointer: spec.output_pointer(at),
                code: FailureCode::UnknownPlaceholder,
                detail,
                fix: Some(fix),
            })
        };
        let outputs: Vec<OutputTemplate> = spec.all_outputs().enumerate().map(parse).collect::<Result<_, _>>()?;
        // Render the patterns with the longest possible numbers, to check that they are valid for every task.
        let longest = Values { task: u32::MAX, seed: u32::MAX, parameters: Vec::new() };
        Tasks::render(&outputs, &longest).map_err(|Fault { code, detail, .. }| {
            let fix = Some("use a few short paths inside the working directory, such as `plots/*.png`".into());
            SpecFault { pointer: "/spec/outputs".into(), code, detail, fix }
        })?;
        let each = vec![Axis::Range { name: name.into(), from: 0, to: count.cast_signed() - 1, step: 1 }];
        let layout = Layout {
            parameters: vec![Parameter { name: name.into(), is_numeric: true }],
            extents: vec![Extent { rows: count, ..Extent::default() }],
            // The only possible placeholders are `{task}` and `{seed}`, and both differ between tasks.
            is_distinct: outputs.iter().map(|output| count == 1 || output.0.sources().next().is_some()).collect(),
            folders: Folders::default(),
            needs: TaskNeeds::default(),
        };
        Ok(Tasks { spec: Spec { each, ..spec }, layout, blob: Digest::default(), outputs, checkpoint: Vec::new() })
    }

    /// Returns the output patterns of a task with these parameters, or none if any is unsafe.
    pub(crate) fn output_patterns(&self, task: u32, parameters: Vec<String>) -> Vec<Pattern> {
        self.patterns(&self.placeholders(task, parameters)).unwrap_or_default()
    }

    /// Adapts the tasks to being part of an open job, whose other tasks may have the same parameters and output paths.
    /// Their output folders are numbered, so that saved files do not collide.
    pub(super) fn among_others(mut self) -> Tasks {
        self.layout.folders.are_numbered = true;
        for (output, is_distinct) in self.outputs.iter().zip(&mut self.layout.is_distinct) {
            *is_distinct &= output.0.sources().next().is_some();
        }
        self
    }

    /// Parses the spec's output and checkpoint patterns. Returns `None` if one has an unknown placeholder.
    pub(super) fn new(spec: Spec, layout: Layout, blob: Digest) -> Option<Tasks> {
        let mut tasks = Tasks { spec, layout, blob, outputs: Vec::new(), checkpoint: Vec::new() };
        let names = tasks.names();
        let parse = |text: &String| OutputTemplate::parse(text, &names).ok();
        tasks.outputs = tasks.spec.all_outputs().map(parse).collect::<Option<_>>()?;
        tasks.checkpoint = tasks.spec.checkpoint.iter().map(parse).collect::<Option<_>>()?;
        Some(tasks)
    }

    /// Returns the spec that defines the tasks.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// Returns the number of tasks.
    pub fn count(&self) -> u64 {
        self.layout.extents.iter().map(|extent| extent.rows).product()
    }

    /// Returns the parameters in the order of the spec's axes and of the tables' columns.
    pub fn parameters(&self) -> &[Parameter] {
        &self.layout.parameters
    }

    /// Returns the size of the tables at the start of the job's blob.
    pub(super) fn table_bytes(&self) -> u64 {
        let mut axes = self.spec.each.iter().zip(&self.layout.extents);
        let last = axes.rfind(|(axis, _)| matches!(axis, Axis::Table { .. }));
        last.map_or(0, |(_, extent)| extent.starts + 4 * (extent.rows + 1))
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.parameters().iter().map(|parameter| parameter.name.clone()).collect()
    }

    /// Returns a task's value of each of the [`Tasks::parameters`].
    ///
    /// # Errors
    /// If a table cannot be read.
    pub fn values(&self, task: u32, blobs: &dyn Blobs) -> Result<Vec<String>, Fault> {
        let mut values = Vec::with_capacity(self.parameters().len());
        let rows = coordinates(task.into(), self.layout.extents.iter().map(|extent| extent.rows));
        for ((axis, extent), row) in self.spec.each.iter().zip(&self.layout.extents).zip(rows) {
            match axis {
                Axis::Table { .. } => values.extend(self.row(extent, row, blobs)?.split(SEPARATOR).map(String::from)),
                inline => values.extend(inline.value(row)),
            }
        }
        if values.len() == self.parameters().len() { Ok(values) } else { Err(self.corrupt()) }
    }

    /// Reads the text of one row of a table from the job's blob.
    fn row(&self, extent: &Extent, row: u64, blobs: &dyn Blobs) -> Result<String, Fault> {
        // The table's text is at `extent.text`, and is followed at `extent.starts` by a 4-byte offset for each row. A
        // row ends where the next one starts.
        let mut bounds = [[0; 4]; 2];
        blobs.read(&self.blob, extent.starts + 4 * row, bounds.as_flattened_mut())?;
        let [start, end] = bounds.map(|bound| u64::from(u32::from_le_bytes(bound)));
        if start > end || end > extent.starts - extent.text {
            return Err(self.corrupt());
        }
        let mut text = vec![0; (end - start) as usize];
        blobs.read(&self.blob, extent.text + start, &mut text)?;
        String::from_utf8(text).map_err(|_| self.corrupt())
    }

    fn corrupt(&self) -> Fault {
        Fault::new(FailureCode::BlobUnreadable, format!("the job's parameters in blob {} are corrupt", self.blob))
    }

    pub(super) fn placeholders(&self, task: u32, parameters: Vec<String>) -> Values {
        Values { task, seed: task_seed(self.spec.seed, task), parameters }
    }

    /// Returns the output patterns of a task.
    pub(super) fn patterns(&self, values: &Values) -> Result<Vec<Pattern>, Fault> {
        Tasks::render(&self.outputs, values)
    }

    pub(super) fn checkpoint_patterns(&self, values: &Values) -> Result<Vec<Pattern>, Fault> {
        Tasks::render(&self.checkpoint, values)
    }

    /// Returns the files in a checkpoint of a task with these parameters, sorted by path.
    pub(super) fn checkpoint_files(
        &self,
        task: u32,
        parameters: Vec<String>,
        checkpoint: &Digest,
        blobs: &dyn Blobs,
    ) -> Result<Vec<TreeEntry>, Fault> {
        let values = self.placeholders(task, parameters);
        let patterns = [self.patterns(&values)?, self.checkpoint_patterns(&values)?].concat();
        let mut entries = super::checkpoint::load(checkpoint, blobs)?.entries;
        // Sort and validate the checkpoint's file list, because it comes from an agent and has not been checked yet.
        entries.sort_by(|a, b| a.path.cmp(&b.path));
        super::tree::check(&entries, |entry| entry)?;
        for entry in &entries {
            blobs.ensure_wanted()?;
            if !self.spec.workdir && !patterns.iter().any(|pattern| pattern.matches(&entry.path)) {
                let detail = format!(
                    "the checkpoint has the undeclared file {:?}, which matches neither the job's outputs nor its \
                     checkpoint paths",
                    excerpt(&entry.path)
                );
                return Err(Fault::new(FailureCode::BadCheckpoint, detail));
            }
        }
        Ok(entries)
    }

    /// Fills in one task's output patterns, and checks that they are safe and within the limits.
    fn render(templates: &[OutputTemplate], values: &Values) -> Result<Vec<Pattern>, Fault> {
        let fault = |(text, why): (String, &str)| {
            Fault::new(FailureCode::UnsafePath, format!("output {:?} {why}", excerpt(&text)))
        };
        let patterns = templates.iter().map(|output| output.pattern(values).map_err(fault));
        let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
        check_globs(&patterns).map_err(|detail| Fault::new(FailureCode::GlobsTooLong, detail))?;
        Ok(patterns)
    }

    /// Returns the name of a task's own folder among saved outputs, given its [`Tasks::values`].
    pub fn folder(&self, task: u32, values: &[String]) -> String {
        self.layout.folders.name(task, self.parameters(), values)
    }

    /// Returns where each of a task's `outputs` goes among those of the whole job, given the task's [`Tasks::values`].
    ///
    /// That is its own path if it matches a pattern that differs between all tasks, and `folder/path` otherwise.
    /// A change to a working directory that matches no pattern also keeps its path.
    /// Patterns that differ can still overlap, as `1*` and `10*` do, so whoever collects the files must look for a
    /// [`collision`](super::collision).
    pub fn saved_paths(&self, task: u32, values: &[String], folder: &str, outputs: &[TreeEntry]) -> Vec<String> {
        if outputs.is_empty() {
            return Vec::new();
        }
        let values = self.placeholders(task, values.to_vec());
        let distinct = self.outputs.iter().zip(&self.layout.is_distinct).filter(|(_, is_distinct)| **is_distinct);
        let distinct_patterns: Vec<Pattern> = distinct.filter_map(|(output, _)| output.pattern(&values).ok()).collect();
        let is_only_task = self.count() == 1 && !self.layout.folders.are_numbered;
        let is_distinct = |path: &str| is_only_task || distinct_patterns.iter().any(|pattern| pattern.matches(path));
        let declared = if self.spec.workdir { self.patterns(&values).unwrap_or_default() } else { Vec::new() };
        let is_change = |path: &str| self.spec.workdir && !declared.iter().any(|pattern| pattern.matches(path));
        let saved = |TreeEntry { path, .. }: &TreeEntry| {
            if is_distinct(path) || is_change(path) { path.clone() } else { format!("{folder}/{path}") }
        };
        outputs.iter().map(saved).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::collections::BTreeSet;

    #[test]
    fn seeds_differ_between_tasks_and_jobs_and_fit_a_signed_integer() {
        let seeds: BTreeSet<u32> = (0..2).flat_map(|job| (0..2000).map(move |task| task_seed(job, task))).collect();
        assert_eq!(seeds.len(), 4000);
        assert!(seeds.iter().all(|seed| i32::try_from(*seed).is_ok()));
    }
}
