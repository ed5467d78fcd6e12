//! The grid of parameter combinations from which a job's tasks, or a sweep's jobs, are generated.
//!
//! A spec is checked against its tables and input files for every task, in time linear in the lengths of the axes
//! and in the number of paths of its task inputs.

use super::Parameter;
use super::fields::{PARAMETERS_MAX, TASKS_MAX};
use super::folders::Folders;
use super::manifest::InputFile;
use super::needs::{self, NEEDS_BYTES_MAX, Need};
use super::pattern::{OutputTemplate, check_globs};
use super::shell::{self, Exposed};
use super::spec::{Axis, Spec};
use super::table::Table;
use super::task_input::{TaskInput, TaskPath};
use super::tasks::{Extent, Layout, coordinates, number, task_seed};
use super::template::{Source, Template, Unknown, Values};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use forge_contract::adapter::{Blobs, Column, Fault, Inputs, SpecFault, TaskNeeds, TreeEntry};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{Faults, excerpt, suggestion};
use forge_spec::results::format::grouped;

/// How many rows are checked between two calls of [`Blobs::ensure_wanted`].
const ROWS_PER_POLL: u64 = 4096;

/// Maximum number of paths that a job's task inputs stand for. An input that spans several axes multiplies their lengths.
const PATHS_MAX: u64 = 2_000_000;

/// One axis of the grid of parameter combinations, together with its parsed table if it has one.
struct Dimension<'a> {
    axis: &'a Axis,
    table: Option<&'a Table>,
    rows: u64,
    /// The positions of this axis's parameters among all of the job's parameters.
    parameters: Range<usize>,
}

impl Dimension<'_> {
    fn row(&self, row: u64) -> Vec<String> {
        match self.table {
            Some(table) => table.row(row as usize).map(String::from).collect(),
            None => self.axis.value(row).into_iter().collect(),
        }
    }

    /// Returns the rows of this axis for which a path with placeholders has to be validated. For a range of integers
    /// two rows are enough, because one integer is as safe in a path as another.
    fn representative_rows(&self) -> Range<u64> {
        0..if matches!(self.axis, Axis::Range { .. }) { self.rows.min(2) } else { self.rows }
    }

    /// Returns a label such as `row 3` or `value 3` that tells the user, at the start of an error message, which entry
    /// of the axis is meant.
    fn place(&self, row: u64) -> String {
        format!("{} {}", if self.table.is_some() { "row" } else { "value" }, row + 1)
    }

    /// Returns [`Parameter::is_numeric`] for each of the axis's parameters.
    fn numeric(&self) -> Vec<bool> {
        // A column stays `None` for as long as all its values are blank.
        let mut columns: Vec<Option<bool>> = alloc::vec![None; self.parameters.len()];
        let mut observe = |column_index: usize, value: &str| {
            if columns[column_index] != Some(false) && !value.trim().is_empty() {
                columns[column_index] = Some(number(value).is_some());
            }
        };
        for row in self.representative_rows() {
            match self.table {
                Some(table) => {
                    table.row(row as usize).enumerate().for_each(|(column_index, value)| observe(column_index, value))
                }
                None => observe(0, &self.axis.value(row).unwrap_or_default()),
            }
        }
        columns.into_iter().map(|column| column == Some(true)).collect()
    }
}

/// The cartesian product of some axes, in which the last one varies fastest.
pub struct Grid<'a> {
    dimensions: Vec<Dimension<'a>>,
    names: Vec<String>,
}

impl<'a> Grid<'a> {
    /// Pairs each [`Axis::Table`] with the next of `tables`. `names_of` returns the parameters of a table.
    ///
    /// # Panics
    /// If there are too few tables.
    pub fn new(axes: &'a [Axis], tables: &'a [Table], names_of: fn(&Table) -> &[String]) -> Grid<'a> {
        let mut tables = tables.iter();
        let mut dimensions = Vec::new();
        let mut names = Vec::new();
        for axis in axes {
            let first = names.len();
            let (table, rows) = match axis.inline() {
                Some((name, rows)) => {
                    names.push(name.into());
                    (None, rows)
                }
                None => {
                    let table = tables.next().expect("every table has been read");
                    names.extend_from_slice(names_of(table));
                    (Some(table), table.row_count() as u64)
                }
            };
            dimensions.push(Dimension { axis, table, rows, parameters: first..names.len() });
        }
        Grid { dimensions, names }
    }

    /// Returns the names of the parameters.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns the value of each parameter in one combination.
    pub fn values(&self, index: u64) -> Vec<String> {
        self.combination(index).map(|(_, value)| value).collect()
    }

    /// Describes how the values of some `parameters` repeat over the grid's combinations, as `(stride, count)`. The
    /// values stay the same for `stride` consecutive combinations, and the sequence repeats after `count` such strides.
    pub fn period(&self, parameters: impl Iterator<Item = usize>) -> (u64, u64) {
        let dimension_of =
            |parameter| self.dimensions.partition_point(|dimension| dimension.parameters.end <= parameter);
        let used: BTreeSet<usize> = parameters.map(dimension_of).collect();
        let first = used.first().copied().unwrap_or(0);
        let end = used.last().map_or(0, |last| last + 1);
        let combinations = |dimensions: &[Dimension<'_>]| {
            dimensions.iter().map(|dimension| dimension.rows).fold(1, u64::saturating_mul)
        };
        (combinations(&self.dimensions[end..]), combinations(&self.dimensions[first..end]))
    }

    /// Returns a prefix for error messages, such as ``row 3 of `sample`: ``, that names the rows from which combination
    /// `index` takes these `parameters`.
    pub fn place(&self, index: u64, parameters: impl Iterator<Item = usize>) -> String {
        let used = BTreeSet::from_iter(parameters);
        let rows = self.dimensions.iter().zip(coordinates(index, self.dimensions.iter().map(|one| one.rows)));
        let mut place = String::new();
        for (dimension, row) in rows {
            if let Some(&parameter) = used.range(dimension.parameters.clone()).next() {
                place += &format!("{} of `{}`: ", dimension.place(row), self.names[parameter]);
            }
        }
        place
    }

    /// Replaces the placeholders in `text` for one task of a job with this seed. Returns `None` if one is unknown.
    pub fn expand(&self, text: &str, task: u32, job_seed: u64) -> Option<String> {
        let values = Values { task, seed: task_seed(job_seed, task), parameters: self.values(task.into()) };
        Template::parse(text, &self.names).ok()?.render(&values, usize::MAX)
    }

    /// Returns whether the grid and the paths of these task inputs are within the limits, so that they can be
    /// enumerated.
    pub fn is_bounded(&self, task_inputs: &[String]) -> bool {
        let inputs = task_inputs.iter().filter_map(|text| TaskInput::parse(text, &self.names).ok());
        self.count() <= TASKS_MAX
            && self.names.len() <= PARAMETERS_MAX
            && inputs.map(|input| self.period(input.parameters()).1).sum::<u64>() <= PATHS_MAX
    }

    /// Returns the paths of an input over one [period](Grid::period), each with the first combination that has it.
    fn paths(&self, input: &TaskInput) -> impl Iterator<Item = (u64, TaskPath)> {
        let (stride, count) = self.period(input.parameters());
        // Returns a combination's parameter values. Axes that the input does not use are left blank.
        let values = move |index| {
            let mut values = alloc::vec![String::new(); self.names.len()];
            let rows = coordinates(index, self.dimensions.iter().map(|dimension| dimension.rows));
            for (dimension, row) in self.dimensions.iter().zip(rows) {
                if input.parameters().any(|at| dimension.parameters.contains(&at)) {
                    values.splice(dimension.parameters.clone(), dimension.row(row));
                }
            }
            values
        };
        (0..count).map(move |at| (at * stride, input.path(values(at * stride))))
    }

    /// Returns the number of combinations, saturating on overflow.
    pub fn count(&self) -> u64 {
        self.dimensions.iter().map(|dimension| dimension.rows).fold(1, u64::saturating_mul)
    }

    /// Returns each axis that repeats a parameter of an earlier one, by position, with the name of that parameter.
    pub fn duplicates(&self) -> impl Iterator<Item = (usize, &String)> {
        self.dimensions.iter().enumerate().filter_map(|(at, Dimension { parameters, .. })| {
            let is_repeated = |name: &&String| !name.is_empty() && self.names[..parameters.start].contains(name);
            Some((at, self.names[parameters.clone()].iter().find(is_repeated)?))
        })
    }

    /// Returns the name and the value of each parameter in one combination, counted from 0.
    pub fn combination(&self, index: u64) -> impl Iterator<Item = (&String, String)> {
        let rows = coordinates(index, self.dimensions.iter().map(|dimension| dimension.rows));
        self.names.iter().zip(self.dimensions.iter().zip(rows).flat_map(|(dimension, row)| dimension.row(row)))
    }
}

/// Returns the paths that the spec's `task_inputs` expand to and that match any of the sorted `files`. Each path is
/// mapped to whether every task gets it.
pub(super) fn named_paths(
    spec: &Spec,
    tables: &[Table],
    files: &[InputFile],
    blobs: &dyn Blobs,
) -> Result<BTreeMap<String, bool>, Fault> {
    let grid = Grid::new(&spec.each, tables, Table::columns);
    let mut named = BTreeMap::new();
    if files.is_empty() || !grid.is_bounded(&spec.task_inputs) {
        return Ok(named);
    }
    for input in spec.task_inputs.iter().filter_map(|text| TaskInput::parse(text, &grid.names).ok()) {
        for (_, path) in grid.paths(&input) {
            blobs.ensure_wanted()?;
            if !path.select(files).is_empty() {
                // An input without parameters is the same for all tasks.
                *named.entry(path.text).or_default() |= input.parameters().next().is_none();
            }
        }
    }
    Ok(named)
}

/// Merges the output files of earlier jobs, one of the `trees` for each job, into this job's inputs. If the spec's
/// `task_inputs` name any files of an earlier job, only those files are kept from that job.
///
/// It skips what is invalid in the spec, which [`check`] reports.
pub(super) fn select_provided(
    spec: &Spec,
    tables: &[Table],
    trees: Vec<Vec<TreeEntry>>,
    blobs: &dyn Blobs,
) -> Result<Vec<InputFile>, Fault> {
    let mut entries = Vec::new();
    for (tree_index, tree) in trees.into_iter().enumerate() {
        entries.extend(tree.into_iter().map(|entry| (InputFile::from(entry), tree_index)));
    }
    entries.sort_by(|(a, _), (b, _)| a.path().cmp(b.path()));
    // From here on, `trees[i]` is the index of the tree that `files[i]` came from.
    let (mut files, trees): (Vec<InputFile>, Vec<usize>) = entries.into_iter().unzip();
    let named = named_paths(spec, tables, &files, blobs)?;
    super::links::copy_targets(&mut files, &trees, &named);

    // Returns whether all tasks name a path or one of its folders, or `None` if no task does.
    let named_by_all = |path: &str| {
        let ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        ends.filter_map(|end| named.get(&path[..end]).copied()).max()
    };
    let mut trees_with_named_files = BTreeSet::new();
    for (file, tree) in files.iter().zip(&trees) {
        if named_by_all(file.path()).is_some() {
            trees_with_named_files.insert(tree);
        }
    }
    let mut kept = Vec::new();
    for (file, tree) in files.into_iter().zip(&trees) {
        if !trees_with_named_files.contains(tree) {
            kept.push(InputFile { is_shared: true, ..file });
        } else if let Some(is_shared) = named_by_all(file.path()) {
            kept.push(InputFile { is_shared, ..file });
        }
    }
    Ok(kept)
}

/// Checks the parts of a spec that depend on its grid.
struct Checker<'a> {
    spec: &'a Spec,
    grid: &'a Grid<'a>,
    blobs: &'a dyn Blobs,
}

/// Checks everything that depends on the parameters, and returns the layout of the tasks, still without the offsets of
/// the tables. `tables` must be in the order of [`Spec::tables`], and `files` sorted by path. `blobs` is used only to
/// check for cancellation.
pub(super) fn check(
    spec: &Spec,
    tables: &[Table],
    files: &[InputFile],
    blobs: &dyn Blobs,
) -> Result<Layout, Vec<SpecFault>> {
    let mut faults = Faults::default();
    let grid = Grid::new(&spec.each, tables, Table::columns);
    let checker = Checker { spec, grid: &grid, blobs };
    checker.check_axes(&mut faults);
    if !faults.is_empty() {
        return Err(faults.into_vec());
    }
    check_command(spec, &grid, &mut faults);
    for position in shell::script_positions(&spec.argv) {
        checker.check_script(position, &mut faults);
    }
    if let Err(fault) = spec.options.check_outside_volumes(
        files.iter().map(InputFile::path).chain(spec.all_outputs().chain(&spec.checkpoint).map(String::as_str)),
    ) {
        faults.add_file("/spec/volumes", fault);
    }
    let task_input_sizes =
        (0..spec.task_inputs.len()).filter_map(|index| checker.check_task_input(index, files, &mut faults));
    let shared_sizes = files.iter().filter(|file| file.is_shared).filter_map(|file| match file.entry.kind {
        super::EntryKind::File { digest, stored, .. } => Some((digest, stored.bytes)),
        _ => None,
    });
    let inputs = Inputs::new(shared_sizes, task_input_sizes.collect());
    // For each output and checkpoint pattern, whether every task has a different path.
    let is_distinct = (0..spec.all_outputs().count() + spec.checkpoint.len())
        .map(|index| checker.check_output(index, &mut faults) == Some(true))
        .collect();
    check_output_globs(spec, &grid, &checker.first_task(), &mut faults);
    let numeric = grid.dimensions.iter().flat_map(Dimension::numeric);
    let parameters = grid.names.iter().cloned().zip(numeric).map(|(name, is_numeric)| Parameter { name, is_numeric });
    let extents = grid.dimensions.iter().map(|dimension| Extent { rows: dimension.rows, ..Extent::default() });
    let needs = TaskNeeds { inputs, ..checker.needs(&mut faults) };
    let mut folders = Folders::default();
    for dimension in &grid.dimensions {
        folders.add_axis(dimension.parameters.clone(), dimension.representative_rows(), |row| dimension.row(row));
    }
    faults.finish(Some(Layout {
        needs,
        parameters: parameters.collect(),
        extents: extents.collect(),
        is_distinct,
        folders,
    }))
}

/// Checks that the command names a program, and that its arguments and environment use only known parameters.
fn check_command(spec: &Spec, grid: &Grid<'_>, faults: &mut Faults) {
    let arguments = spec.argv.iter().enumerate().map(|(at, text)| (format!("/spec/argv/{at}"), text));
    for (pointer, text) in arguments.chain(spec.env.iter().map(|(name, text)| (format!("/spec/env/{name}"), text))) {
        report_unknown(Template::parse(text, &grid.names), &pointer, faults);
    }
    if spec.argv.first().is_none_or(String::is_empty) {
        faults.add(
            "/spec/argv/0",
            FailureCode::MissingField,
            "the name of the program is empty",
            "name the program to run",
        );
    }
}

/// Checks the globs among the outputs, filled in with the parameters of the `first` task.
fn check_output_globs(spec: &Spec, grid: &Grid<'_>, first: &Values, faults: &mut Faults) {
    let pattern = |text: &String| OutputTemplate::parse(text, &grid.names).ok()?.pattern(first).ok();
    if let Some(glob) = spec.stdout.as_ref().and_then(pattern).filter(|pattern| pattern.is_glob()) {
        faults.add(
            "/spec/stdout",
            FailureCode::OutOfRange,
            format!("`{glob}` is a glob, but `stdout` must be the path of a single file"),
            "name one file",
        );
    }
    if let Err(detail) = check_globs(&Vec::from_iter(spec.all_outputs().filter_map(pattern))) {
        faults.add(
            "/spec/outputs",
            FailureCode::GlobsTooLong,
            detail,
            "use fewer or shorter globs, or name their folder",
        );
    }
}

/// Returns what was parsed, or adds a fault about its unknown placeholder.
fn report_unknown<T>(parsed: Result<T, Unknown>, pointer: &str, faults: &mut Faults) -> Option<T> {
    parsed.map_err(|Unknown { detail, fix }| faults.add(pointer, FailureCode::UnknownPlaceholder, detail, &fix)).ok()
}

impl Checker<'_> {
    /// Checks that parameters have distinct names, and that the grid is within the limits.
    fn check_axes(&self, faults: &mut Faults) {
        let Grid { dimensions, names } = self.grid;
        for (at, name) in self.grid.duplicates() {
            let detail = format!("an earlier axis already has a parameter named `{name}`");
            faults.add(format!("/spec/each/{at}"), FailureCode::DuplicateParameter, detail, "rename one of them");
        }
        if names.len() > PARAMETERS_MAX {
            let detail = format!("{} parameters exceed the limit of {PARAMETERS_MAX}", names.len());
            faults.add(
                "/spec/each",
                FailureCode::TooManyParameters,
                detail,
                "remove the columns that the command does not use",
            );
        }
        if self.grid.count() > TASKS_MAX {
            let lengths: Vec<String> = dimensions.iter().map(|dimension| grouped(dimension.rows)).collect();
            let detail = format!("{} tasks exceed the limit of {}", lengths.join(" × "), grouped(TASKS_MAX));
            faults.add("/spec/each", FailureCode::TooManyTasks, detail, "do more work in each task, or split the job");
        }
        if faults.is_empty() && !self.grid.is_bounded(&self.spec.task_inputs) {
            let detail = format!(
                "the inputs that differ between tasks (`task_inputs`) exceed the limit of {} paths in total",
                grouped(PATHS_MAX)
            );
            faults.add(
                "/spec/task_inputs",
                FailureCode::TooManyInputs,
                detail,
                "give each task one folder, or split the job",
            );
        }
    }

    /// Checks, once every `ROWS_PER_POLL` rows, whether the hub has cancelled this validation. If so, it adds a fault
    /// and returns `None`.
    fn poll(&self, row: u64, faults: &mut Faults) -> Option<()> {
        let wanted = if row.is_multiple_of(ROWS_PER_POLL) { self.blobs.ensure_wanted() } else { Ok(()) };
        wanted.map_err(|fault| faults.add_file("/spec", fault.into())).ok()
    }

    /// Returns the position of a parameter that the spec refers to.
    fn parameter(&self, name: &str, pointer: &str, faults: &mut Faults) -> Option<usize> {
        let names: Vec<&str> = self.grid.names.iter().map(String::as_str).collect();
        let position = names.iter().position(|known| *known == name);
        if position.is_none() {
            let fix = if names.is_empty() { "add it to `each`".into() } else { suggestion(name, &names) };
            faults.add(pointer, FailureCode::UnknownParameter, format!("there is no parameter named `{name}`"), &fix);
        }
        position
    }

    /// Reads each task's CPUs, memory and time limit, where the spec takes them from parameters.
    fn needs(&self, faults: &mut Faults) -> TaskNeeds {
        let mut column = |name: &Option<String>, need| self.column(name.as_ref()?, need, faults);
        let needs = TaskNeeds {
            cpus: column(&self.spec.cpus_from, &needs::CPUS),
            memory_mib: column(&self.spec.memory_from, &needs::MEMORY),
            time_limit_s: column(&self.spec.time_limit_from, &needs::TIME_LIMIT),
            inputs: Inputs::default(),
        };
        if forge_spec::encoding::encode(&needs).len() > NEEDS_BYTES_MAX {
            faults.add(
                "/spec/each",
                FailureCode::OutOfRange,
                "the tasks' CPUs, memory or time limits change too often from one row of parameters to the next for \
                 the hub to store them",
                "round them to a few sizes and sort the table by those, or split the job",
            );
        }
        needs
    }

    /// Reads how much of a resource each task needs from the parameter `name`.
    fn column(&self, name: &str, need: &Need, faults: &mut Faults) -> Option<Column> {
        let parameter = self.parameter(name, need.pointer, faults)?;
        let mut dimensions = self.grid.dimensions.iter();
        let dimension = dimensions.find(|dimension| dimension.parameters.contains(&parameter))?;
        let mut amounts = Vec::new();
        for row in 0..dimension.rows {
            self.poll(row, faults)?;
            let text = &dimension.row(row)[parameter - dimension.parameters.start];
            let Some(amount) = (need.parse)(text.trim()) else {
                let detail = format!(
                    "{}: `{name}` is {:?}, which is not a valid value for this resource",
                    dimension.place(row),
                    excerpt(text)
                );
                faults.add(need.pointer, FailureCode::OutOfRange, detail, need.fix);
                return None;
            };
            amounts.push(amount);
        }
        // `find` has consumed the dimensions up to this one. The rest vary faster, so they give the tasks per row.
        let stride = dimensions.map(|later| later.rows as u32).product();
        Some(Column::new(stride, amounts))
    }

    /// Checks that a task input exists for every task, and returns its sizes in KiB.
    fn check_task_input(&self, input_index: usize, files: &[InputFile], faults: &mut Faults) -> Option<Column> {
        let pointer = format!("/spec/task_inputs/{input_index}");
        let input =
            report_unknown(TaskInput::parse(&self.spec.task_inputs[input_index], &self.grid.names), &pointer, faults)?;
        let (stride, count) = self.grid.period(input.parameters());
        // To bound the size of the column, each group of consecutive rows gets its mean.
        let group_rows = count.div_ceil(needs::SIZES_MAX.div_ceil(self.spec.task_inputs.len()) as u64);
        let mut groups = alloc::vec![(0u64, 0u64); count.div_ceil(group_rows) as usize];
        let mut cached_sizes = BTreeMap::new();
        for (row, (index, path)) in (0..).zip(self.grid.paths(&input)) {
            self.poll(row, faults)?;
            let named_files = path.select(files);
            if named_files.is_empty() && !path.is_optional {
                let detail = format!(
                    "{}{:?} is not among the inputs",
                    self.grid.place(index, input.parameters()),
                    excerpt(&path.text)
                );
                faults.add(pointer, FailureCode::InputMissing, detail, "correct the path, or leave that task out; an earlier job provides only the files of its tasks that succeeded");
                return None;
            }
            let unshared_sizes = named_files.iter().filter(|file| !file.is_shared).map(|file| file.entry.bytes());
            // Cache the total size of these files, because many rows may name the same large folder.
            let bytes = *cached_sizes
                .entry((named_files.first().map(InputFile::path), named_files.len()))
                .or_insert_with(|| unshared_sizes.fold(0, u64::saturating_add));
            let (kib, rows) = &mut groups[(row / group_rows) as usize];
            *kib += (bytes >> 10).min(u32::MAX.into());
            *rows += 1;
        }
        let means = groups.into_iter().flat_map(|(kib, rows)| core::iter::repeat_n((kib / rows) as u32, rows as usize));
        Some(Column::new(stride as u32, means))
    }

    /// Checks that the shell whose script is the argument at `position` would take every value in it for text.
    fn check_script(&self, position: usize, faults: &mut Faults) -> Option<()> {
        let script = Template::parse(&self.spec.argv[position], &self.grid.names).ok()?;
        let placeholders = shell::exposed(&script);
        let mut values = self.first_task();
        for dimension in &self.grid.dimensions {
            let own = Vec::from_iter(placeholders.iter().filter(|one| dimension.parameters.contains(&one.parameter)));
            if own.is_empty() {
                continue;
            }
            for row in dimension.representative_rows() {
                self.poll(row, faults)?;
                values.parameters.splice(dimension.parameters.clone(), dimension.row(row));
                for Exposed { parameter, part, quoting } in &own {
                    let Some(character) = quoting.interpreted(&part.render(&values)) else { continue };
                    let name = &self.grid.names[*parameter];
                    let detail = format!(
                        "{}: the shell would interpret {character:?} in `{name}`, which is {:?}",
                        dimension.place(row),
                        excerpt(&values.parameters[*parameter])
                    );
                    let fix = format!(
                        "pass the value as an argument, as in `sh -c 'cat \"$1\"' sh {{{name}}}`; if it is meant as \
                         code, write `eval \"$1\"`"
                    );
                    faults.add(format!("/spec/argv/{position}"), FailureCode::OutOfRange, detail, &fix);
                    return None;
                }
            }
        }
        Some(())
    }

    fn first_task(&self) -> Values {
        let parameters = self.grid.dimensions.iter().flat_map(|dimension| dimension.row(0)).collect();
        Values { task: 0, seed: task_seed(self.spec.seed, 0), parameters }
    }

    /// Checks that an output pattern is a safe path, varying one axis at a time from the first task. Returns whether it
    /// differs between all rows of every axis.
    fn check_output(&self, output_index: usize, faults: &mut Faults) -> Option<bool> {
        let pointer = self.spec.output_pointer(output_index);
        let text = self.spec.all_outputs().chain(&self.spec.checkpoint).nth(output_index)?;
        let output = report_unknown(OutputTemplate::parse(text, &self.grid.names), &pointer, faults)?;
        // Returns a short hash of one task's pattern, or adds a fault if that is unsafe.
        let hash = |values: &Values, place: &dyn Fn() -> String, faults: &mut Faults| match output.pattern(values) {
            Ok(pattern) => Digest::of(pattern.as_str().as_bytes()).0.first_chunk::<8>().copied(),
            Err((text, why)) => {
                let detail = format!("{}output {:?} {why}", place(), excerpt(&text));
                faults.add(
                    &*pointer,
                    FailureCode::UnsafePath,
                    detail,
                    "use a path inside the task's folder, such as `plots/*.png`",
                );
                None
            }
        };
        let first = self.first_task();
        hash(&first, &String::new, faults)?;
        let mut is_distinct = true;
        for dimension in &self.grid.dimensions {
            let is_used = |source| matches!(source, Source::Parameter(at) if dimension.parameters.contains(&at));
            if !output.0.sources().any(is_used) {
                // The pattern ignores this axis, so all of its rows get the same path.
                is_distinct &= dimension.rows == 1;
                continue;
            }
            let mut values = first.clone();
            let mut hashes = Vec::with_capacity(dimension.representative_rows().end as usize);
            for row in dimension.representative_rows() {
                self.poll(row, faults)?;
                values.parameters.splice(dimension.parameters.clone(), dimension.row(row));
                hashes.push(hash(&values, &|| format!("{}: ", dimension.place(row)), faults)?);
            }
            hashes.sort_unstable();
            is_distinct &= hashes.windows(2).all(|pair| pair[0] != pair[1]);
        }
        // The task's number or seed makes the path distinct whatever the axes are.
        Some(is_distinct || output.0.sources().any(|source| matches!(source, Source::Task | Source::Seed)))
    }
}
