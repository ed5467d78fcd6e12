//! The parameters of a job, with one *axis* of values for each `--each`, and the local files that differ between its
//! tasks.

use super::inputs::{self, Inputs, Role};
use super::upload::Blobs;
use super::workdir::locate;
use crate::arguments::each::Each;
use crate::arguments::input_filter::{InputFilter, Reason, absolute};
use crate::remote::url::{self, is_url};
use crate::terminal::fail::{Failure, USAGE};
use crate::terminal::output::join;
use bytes::Bytes;
use forge_event::Digest;
use forge_tasks::command::{self, Axis, Grid, Table, TaskInput, Unknown};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Maximum size of a list of values inside the spec. A longer list is uploaded as a table, because a spec's size is
/// limited.
const INLINE_BYTES_MAX: usize = 2048;
/// The hint that is shown when a command has a placeholder such as `{NAME}`, but no `--each` gives it values.
pub const ADD_EACH: &str =
    "give the placeholder its values with `--each NAME=A,B,C` or `--each FILE.csv`, before the `--`";

#[derive(Default)]
pub struct Parameters {
    pub axes: Vec<Axis>,
    /// The parsed CSV tables of the `--each` options that have one. `csv` has the same tables as they are uploaded.
    tables: Vec<Table>,
    pub csv: Vec<Bytes>,
    pub task_inputs: Vec<String>,
}

/// Who has chosen the values of one `--each`.
#[derive(Clone, Copy, PartialEq)]
pub enum Origin {
    User,
    /// An earlier job. It may be a colleague's, so its values cannot name private files, or files outside the current
    /// folder.
    Job,
}

/// An `--input` with placeholders.
struct TemplatedInput {
    local: TaskInput,
    /// The path at which tasks see the input.
    name: TaskInput,
    role: Role,
    /// The path as the user wrote it, if some `--each` takes its values from another job. The files that it expands to
    /// are then checked, so that those values cannot select a private file.
    foreign_template: Option<PathBuf>,
}

impl Parameters {
    /// Builds the job's parameters from its `--each` options. Also adds to `inputs` the files that those options and
    /// the `given` values of `--input` name, and adds CSV tables to `blobs`.
    pub fn new(
        each: Vec<(Each, Origin)>,
        mut given: Vec<(String, Role)>,
        argv: &[String],
        inputs: &mut Inputs,
        blobs: &mut Blobs,
    ) -> Result<Parameters, Failure> {
        // `as_given` has the values as they are on this machine, and `as_seen_by_tasks` has them as tasks see them.
        let mut as_given = Parameters::default();
        let mut as_seen_by_tasks = Parameters::default();
        let mut templated = Vec::new();
        for (axis, _) in &each {
            as_given.push(axis.clone());
            // An axis of files implies `--input {NAME}`, so that each task gets its file.
            if let Each::Files { name, .. } = axis
                && command::is_name(name)
            {
                given.push((format!("{{{name}}}"), Role::SHARED));
            }
        }
        let grid = as_given.grid();
        // Values that come from another job are not the user's own, so they may not name private files.
        let has_foreign_values = each.iter().any(|(_, origin)| *origin == Origin::Job);
        for (text, role) in given {
            let parse = |part: &str| as_given.parse_input(part);
            // An input without placeholders is added at once. Templates are collected, and expanded at the end.
            if inputs::exists(&text) || parse(&text)?.parameters().next().is_none() {
                inputs.add_option(&text, role)?;
                continue;
            }
            // The `=` may be part of the path, as in `year={year}/part.csv`. Read the text as `PATH=NAME` only if, for
            // the first task, the whole text names no file but the part before the `=` does.
            let exists = |path| parse(path).is_ok_and(|input| Path::new(&input.path(grid.values(0)).text).exists());
            let renamed =
                text.rsplit_once('=').filter(|(path, _)| grid.is_bounded(&[]) && !exists(&text) && exists(path));
            let renamed = if is_url(&text) { inputs::rename_url(&text) } else { renamed };
            let default_name = default_name(inputs.workdir.as_deref(), &text);
            let (local, name) = renamed.unwrap_or((&text, &default_name));
            if inputs::relative(local).is_none() && argv.iter().any(|word| word.contains(local)) {
                return Err(Failure::usage(format!(
                    "the command uses a local path, but tasks see `{local}` as `{name}`"
                ))
                .with_fix(format!("write {name} in the command")));
            }
            templated.push(TemplatedInput {
                local: parse(local)?,
                name: parse(name)?,
                role: Role { is_shared: false, ..role },
                foreign_template: if has_foreign_values { Some(local.into()) } else { None },
            });
            if !as_seen_by_tasks.task_inputs.iter().any(|existing| existing == name) {
                as_seen_by_tasks.task_inputs.push(name.into());
            }
        }

        // The values of a parameter that starts an input's name are paths, which tasks may see under other names.
        let path_parameters = templated.iter().filter_map(|input| input.name.leading_parameter());
        let path_parameters = BTreeSet::from_iter(path_parameters.map(|index| &grid.names()[index]));
        for (axis, origin) in each {
            let axis = for_tasks(axis, inputs.workdir.as_deref(), |name| {
                origin == Origin::User && path_parameters.contains(name)
            })?;
            if let Each::Table { source, csv, .. } = &axis {
                blobs.add(source, csv.clone().into());
            }
            as_seen_by_tasks.push(axis);
        }
        // Skip a grid that exceeds the limits: validating the spec rejects it later.
        if grid.is_bounded(&as_seen_by_tasks.task_inputs) {
            for input in &templated {
                input.add_files(&grid, &as_seen_by_tasks.grid(), inputs)?;
            }
        }
        Ok(as_seen_by_tasks)
    }

    pub fn parse_input(&self, text: &str) -> Result<TaskInput, Failure> {
        TaskInput::parse(text, self.grid().names()).map_err(|Unknown { detail, fix }| {
            Failure::new(USAGE, "unknown_placeholder", format!("`--input {text}`: {detail}"))
                .with_fix(if self.axes.is_empty() { ADD_EACH } else { &fix })
        })
    }

    /// Adds an axis and, if it is a table, keeps its contents.
    fn push(&mut self, each: Each) {
        match each {
            Each::Inline(axis) => self.axes.push(axis),
            Each::Files { name, paths } => self.axes.push(Axis::Values { name, values: paths }),
            Each::Table { csv, table, .. } => {
                self.axes.push(Axis::Table { table: Digest::of(&csv) });
                self.tables.push(table);
                self.csv.push(csv.into());
            }
        }
    }

    pub fn grid(&self) -> Grid<'_> {
        Grid::new(&self.axes, &self.tables, Table::columns)
    }
}

impl TemplatedInput {
    /// Adds to `inputs` the file that this `--input` expands to for each task. `as_given` has the parameter values as
    /// the user gave them, which locate the local files. `as_seen_by_tasks` has them as tasks get them, which determine
    /// the files' names in a task's folder.
    fn add_files(&self, as_given: &Grid<'_>, as_seen_by_tasks: &Grid<'_>, inputs: &mut Inputs) -> Result<(), Failure> {
        let used_parameters = || self.local.parameters().chain(self.name.parameters());
        // Many tasks have the same values of these parameters, so visit only the tasks at which they can differ.
        let (stride, count) = as_given.period(used_parameters());
        let mut seen = BTreeSet::new();
        let mut filter = InputFilter::default();
        for index in (0..count).map(|step| step * stride) {
            let local = self.local.path(as_given.values(index));
            let name = self.name.path(as_seen_by_tasks.values(index));
            let name_check = command::check_path(&name.text);
            let is_absent = local.is_optional && (name_check.is_err() || !Path::new(&local.text).is_file());
            if is_absent || !seen.insert((local.text.clone(), name.text.clone())) {
                continue;
            }
            if let Some(template) = &self.foreign_template
                && let Some(Reason::Credentials | Reason::VersionControl | Reason::Suspicious) =
                    filter.check_match(Path::new(&local.text), template).map_err(Failure::usage)?
            {
                return Err(Failure::usage(format!(
                    "the `--each` values from another job name the private file {:?}",
                    local.text
                ))
                .with_fix("to send that file, list the values in `--each` yourself"));
            }
            let invalid = |why| {
                Failure::usage(format!("the input {:?} {why}", name.text))
                    .with_fix("for a file outside the current folder, put its whole path into a CSV file")
            };
            let added = name_check.map_err(invalid).and_then(|()| inputs.add(&local.text, &name.text, self.role));
            added.map_err(|failure| {
                failure.with_context(as_given.place(index, used_parameters()).trim_end_matches(": "))
            })?;
        }
        Ok(())
    }
}

/// Returns the path at which tasks see a templated input. A template outside the current folder loses the folders
/// before its first placeholder.
fn default_name(workdir: Option<&Path>, template: &str) -> String {
    let is_remote = is_url(template);
    let template = if is_remote { url::location(template) } else { template };
    let fixed = template.split('{').next().unwrap_or_default();
    let Some(end) = fixed.rfind('/') else { return template.into() };
    let (folder, rest) = template.split_at(end + 1);
    let located = if is_remote { None } else { locate(workdir, folder) };
    match located {
        Some(_) if located == inputs::relative(folder) => template.into(),
        Some(name) if !name.is_empty() => format!("{name}/{rest}"),
        _ => rest.into(),
    }
}

/// Converts the values of one `--each` to the form that tasks get: local paths become relative to the task's folder,
/// and a long list becomes a CSV table. `is_path` says which parameters hold local paths.
fn for_tasks(each: Each, workdir: Option<&Path>, is_path: impl Fn(&String) -> bool) -> Result<Each, Failure> {
    let value_for_tasks = |(name, value): (&String, &str)| {
        if is_path(name) && !value.is_empty() { make_relative(workdir, value) } else { value.to_owned() }
    };
    let (values, name): (Vec<String>, _) = match each {
        Each::Files { name, paths } => (inputs::names_of_matches(workdir, &paths), name),
        Each::Inline(Axis::Values { name, values }) => {
            (values.iter().map(|value| value_for_tasks((&name, value))).collect(), name)
        }
        Each::Table { ref source, ref table, .. } => {
            let rows = || (0..table.row_count()).map(|row| table.columns().iter().zip(table.row(row)));
            if rows().flatten().all(|(name, value)| value_for_tasks((name, value)) == value) {
                return Ok(each);
            }
            let rows = rows().map(|row| row.map(value_for_tasks).collect());
            return table_of(source.clone(), [table.columns().to_vec()].into_iter().chain(rows));
        }
        range => return Ok(range),
    };
    // Values that are too large to go inline become a table. In JSON, each also takes two quotes and a comma.
    let json_bytes: usize = values.iter().map(|value| value.len() + 3).sum();
    // An axis with an invalid name stays inline to be rejected, because a table would silently change the name.
    if json_bytes <= INLINE_BYTES_MAX || !command::is_name(&name) {
        return Ok(Each::Inline(Axis::Values { name, values }));
    }
    table_of(format!("{name}.csv"), [name].into_iter().chain(values).map(|value| vec![value]))
}

/// Makes a path relative: to the task's folder if it has a place there, and otherwise to the root, as `tar` does. A URL
/// becomes `HOST/PATH`, as with `wget --force-directories`.
fn make_relative(workdir: Option<&Path>, path: &str) -> String {
    if is_url(path) {
        return url::location(path).into();
    }
    let relative = locate(workdir, path).unwrap_or_else(|| absolute(Path::new(path)).display().to_string());
    if inputs::relative(path).as_ref() == Some(&relative) {
        return path.into();
    }
    let relative = if relative.is_empty() { "." } else { relative.trim_start_matches('/') };
    format!("{relative}{}", if path.ends_with('/') { "/" } else { "" })
}

/// Builds the values of one `--each` as a CSV table from `rows`, of which the first is the header. `source` names the
/// table in messages.
pub fn table_of(source: String, rows: impl IntoIterator<Item = Vec<String>>) -> Result<Each, Failure> {
    let csv = join(rows, "", |row| join(row, ",", |value| format!("\"{}\"", value.replace('"', "\"\""))) + "\n");
    Each::of_csv(source, csv.into())
}
