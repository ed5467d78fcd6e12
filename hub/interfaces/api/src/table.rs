//! The table of a parameter study, whose rows are the tasks of a job or the jobs of a group.
//!
//! CSV, the terminal and the dashboard all show these columns: a row's ID, its parameters, its outcome, its results and
//! its measurements.

use crate::csv;
use crate::group::{Group, GroupRow};
use crate::job::JobState;
use crate::live::LiveUsage;
use crate::readable::{binary_bytes, credits, exact, rounded_to, span};
use crate::task::{Cause, ColumnSource, Task, TaskSummary};
use crate::task_verification::Assurance;
use forge_spec::results::format::supported;
use forge_tasks::command::number;
use serde_json::Value;
use std::collections::BTreeSet;

/// Number of a group's result columns that a terminal shows by default. The error and bounds of an estimate among them
/// are shown in addition. The other result columns are [`Column::is_wide`].
const RESULTS_MAX: usize = 4;
/// Number of significant digits with which a [`Cell::Result`] is shown to people.
const DIGITS: i32 = 6;

/// What a column holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    Parameter,
    /// Something that the computation returned.
    Result,
    /// Something that the hub recorded, and by which rows can be compared, such as the duration.
    Measurement,
    /// Anything else, such as the row's ID or its state.
    Status,
}

/// The names of a column, and where it is shown.
#[derive(Clone, Debug)]
pub struct Column {
    /// Identifies the column in URLs and sort orders, such as `params.rate` or `cpu_ms`.
    pub key: String,
    /// The column's heading in CSV.
    pub name: String,
    /// The column's heading on a terminal, or `None` if it is omitted there.
    pub heading: Option<String>,
    /// The column's heading in the dashboard.
    pub label: String,
    /// The unit in which the dashboard plots the column; may be empty.
    pub unit: &'static str,
    pub role: Role,
    pub is_numeric: bool,
    /// Whether a terminal shows the column only on request.
    pub is_wide: bool,
}

impl Column {
    /// Returns a column that has the same name everywhere.
    pub fn new(role: Role, key: String, name: &str, is_numeric: bool) -> Column {
        let heading = Some(name.into());
        let label = name.into();
        let name = name.into();
        Column { key, name, heading, label, unit: "", role, is_numeric, is_wide: false }
    }

    fn status(name: &str, heading: Option<&str>) -> Column {
        Column { heading: heading.map(String::from), ..Column::new(Role::Status, name.into(), name, false) }
    }

    fn measurement(name: &str, heading: &str, label: &str, unit: &'static str) -> Column {
        let column = Column::new(Role::Measurement, name.into(), name, true);
        Column { heading: Some(heading.into()), label: label.into(), unit, ..column }
    }

    fn wide(self) -> Column {
        Column { is_wide: true, ..self }
    }
}

/// A value in a table.
#[derive(Clone, PartialEq, Debug)]
pub enum Cell {
    /// A JSON value that is shown verbatim. It may come from a user's program.
    Json(Value),
    /// A number that a built-in kind has computed.
    Result(f64),
    /// A number that a built-in kind has estimated, and the uncertainty to which it is rounded for people.
    Estimate(f64, f64),
    State(&'static str),
    DurationMs(u64),
    Bytes(u64),
    Credits(String),
    /// A value in two forms: machine-readable for CSV, then human-readable.
    Worded(String, String),
}

impl Cell {
    fn of(value: impl Into<Value>) -> Option<Cell> {
        Some(value.into()).filter(|value| !value.is_null()).map(Cell::Json)
    }

    /// Formats the value at full precision, in the units of the REST API.
    pub fn exact(self) -> String {
        match self {
            Cell::Json(Value::String(text)) | Cell::Credits(text) | Cell::Worded(text, _) => text,
            Cell::Json(value) => value.to_string(),
            Cell::Result(number) | Cell::Estimate(number, _) => number.to_string(),
            Cell::State(state) => state.into(),
            Cell::DurationMs(count) | Cell::Bytes(count) => count.to_string(),
        }
    }

    /// Formats the value for people.
    pub fn readable(self) -> String {
        match self {
            Cell::Result(number) if number.fract() != 0.0 || number.abs() >= 1e15 => rounded_result(number),
            Cell::Estimate(number, uncertainty) => supported(number, uncertainty),
            Cell::DurationMs(ms) => span(ms),
            Cell::Bytes(bytes) => binary_bytes(bytes),
            Cell::Credits(amount) => credits(&amount),
            Cell::Worded(_, text) => text,
            other => other.exact(),
        }
    }
}

/// Rounds a result to [`DIGITS`] digits, unless that would pass it off as a whole number, as 0.9999996 for 1.
fn rounded_result(number: f64) -> String {
    let text = rounded_to(number, DIGITS);
    let looks_whole = !text.contains(['.', 'e']) && number.abs() < 10f64.powi(DIGITS - 1);
    if looks_whole { exact(number) } else { text }
}

type Getter<R> = Box<dyn Fn(&R) -> Option<Cell> + Send + Sync>;

/// The columns of a table whose rows are `R`s. It holds no rows, so that they can be streamed.
pub struct Table<R>(Vec<(Column, Getter<R>)>);

impl<R> Table<R> {
    /// Returns the columns from left to right.
    pub fn columns(&self) -> impl Iterator<Item = &Column> {
        self.0.iter().map(|(column, _)| column)
    }

    /// Returns a row's value in each column, or `None` where it has none.
    pub fn cells(&self, row: &R) -> impl Iterator<Item = Option<Cell>> {
        self.0.iter().map(move |(_, get)| get(row))
    }

    /// Drops the columns that are not wanted.
    pub fn filter(mut self, is_wanted: impl Fn(&Column) -> bool) -> Table<R> {
        self.0.retain(|(column, _)| is_wanted(column));
        self
    }

    /// Returns the first line of CSV.
    pub fn csv_heading(&self) -> String {
        csv::line(self.columns().map(|column| &column.name))
    }

    /// Returns one line of CSV for each row.
    pub fn csv_rows(&self, rows: &[R]) -> String {
        rows.iter()
            .map(|row| csv::line(self.cells(row).map(|cell| cell.map(Cell::exact).unwrap_or_default())))
            .collect()
    }

    fn add(&mut self, column: Column, get: impl Fn(&R) -> Option<Cell> + Send + Sync + 'static) {
        self.0.push((column, Box::new(get)));
    }

    /// Renames a parameter or result column to its key, such as `params.state`, if another column has the same name.
    fn with_distinct_names(mut self) -> Table<R> {
        let is_user_defined = |column: &Column| matches!(column.role, Role::Parameter | Role::Result);
        let built_in = self.columns().filter(|column| !is_user_defined(column));
        let mut used_names: BTreeSet<_> = built_in
            .flat_map(|built_in_column| built_in_column.heading.iter().chain([&built_in_column.name]))
            .cloned()
            .collect();
        for (Column { key, name, heading, label, .. }, _) in
            self.0.iter_mut().filter(|(column, _)| is_user_defined(column))
        {
            if !used_names.insert(name.clone()) {
                *name = key.clone();
                *heading = Some(key.clone());
                *label = key.clone();
                used_names.insert(key.clone());
            }
        }
        self
    }
}

impl Table<Task> {
    /// Returns the table of a job's tasks.
    pub fn of_tasks(summary: &TaskSummary) -> Table<Task> {
        let add_user_columns = |table: &mut Table<Task>, source, role| {
            for user_column in summary.columns.iter().filter(|user_column| user_column.source == source).cloned() {
                let column = Column::new(role, user_column.key(), &user_column.name, user_column.numeric);
                table.add(column, move |task| Cell::of(user_column.of(task).cloned()));
            }
        };
        let mut table = Self(Vec::new());
        let status = Column::status;
        let measurement = Column::measurement;
        table.add(status("task", Some("TASK")), |task| Cell::of(task.task));
        add_user_columns(&mut table, ColumnSource::Params, Role::Parameter);
        table.add(status("state", Some("STATE")), |task| Some(Cell::State(task.state.name())));
        let cause_heading = if summary.counts.failed > 0 { Some("CAUSE") } else { None };
        table.add(status("cause", cause_heading), cause);
        table.add(status("exit_code", None), |task| Cell::of(task.exit_code));
        table.add(status("signal", None), |task| Cell::of(task.signal));
        add_user_columns(&mut table, ColumnSource::Fields, Role::Result);
        table.add(measurement("duration_ms", "DURATION", "Duration", "s"), |task| {
            task.duration_ms.map(Cell::DurationMs).or_else(|| live(task, |live| Some(live.time())))
        });
        let [cpu_label, memory_label] =
            if summary.counts.running > 0 { ["CPU", "Memory"] } else { ["CPU time", "Peak memory"] };
        table.add(measurement("cpu_ms", "CPU", cpu_label, "s"), |task| {
            task.cpu_ms.map(Cell::DurationMs).or_else(|| live(task, LiveUsage::cpus))
        });
        let memory = measurement("peak_memory_bytes", "MEMORY", memory_label, "MiB");
        table.add(memory, |task| task.peak_memory_bytes.map(Cell::Bytes).or_else(|| live(task, LiveUsage::memory)));
        table.add(status("memory_limit_bytes", None), |task| Cell::of(task.memory_limit_bytes));
        let agent = Column { is_numeric: false, ..measurement("agent", "AGENT", "Agent", "") };
        table.add(agent, |task| {
            task.agent.as_ref().map(|id| Cell::Worded(id.clone(), task.host.as_ref().unwrap_or(id).clone()))
        });
        table.add(status("attempt", Some("ATTEMPT")).wide(), |task| Cell::of(task.attempt));
        table.add(status("outputs", Some("OUTPUTS")), outputs);
        table.add(status("detail", Some("DETAIL")).wide(), |task| Cell::of(task.detail.clone()));
        let phase_heading = if summary.counts.running > 0 { Some("PHASE") } else { None };
        table.add(status("phase", phase_heading), |task| Cell::of(task.phase.map(|phase| phase.name())));
        let assurance = if summary.by_assurance.keys().all(|assurance| *assurance == Assurance::Unchecked) {
            status("assurance", None)
        } else {
            Column { is_numeric: false, ..measurement("assurance", "ASSURANCE", "Assurance", "") }
        };
        table.add(assurance, |task| Cell::of(task.assurance.map(Assurance::name)));
        table.with_distinct_names()
    }
}

/// Returns a cell with a running task's current usage, which people see until the final measurement exists. The cell is
/// empty in CSV, which has only final measurements.
fn live(task: &Task, text: fn(&LiveUsage) -> Option<String>) -> Option<Cell> {
    Some(Cell::Worded(String::new(), text(task.live.as_ref()?)?))
}

/// Returns why a task failed. The cell's readable form adds the exit code or signal.
fn cause(task: &Task) -> Option<Cell> {
    let cause = task.cause?;
    let code = match cause {
        Cause::Exit => task.exit_code,
        Cause::Signal => task.signal,
        _ => None,
    };
    Some(Cell::Worded(cause.to_string(), code.map_or(cause.to_string(), |code| format!("{cause} {code}"))))
}

/// Returns the cell for a task's outputs. In CSV it has all listed paths. People see the first path and the number of
/// others.
fn outputs(task: &Task) -> Option<Cell> {
    let file_count_text = crate::readable::counted(task.output_count.into(), "file");
    let mut paths: Vec<&str> = task.outputs.iter().map(|output| &*output.saved_path).collect();
    // If the task does not list all its files, end the list with their total number.
    if paths.len() < task.output_count as usize {
        paths.push(&file_count_text);
    }
    match paths.split_first()? {
        (only, []) => Cell::of(*only),
        (first, rest) => Some(Cell::Worded(paths.join(";"), format!("{first} and {} more", rest.len()))),
    }
}

impl Table<GroupRow> {
    /// Returns the table of a group's jobs.
    pub fn of_group(group: &Group) -> Table<GroupRow> {
        let mut table = Self(Vec::new());
        let status = Column::status;
        let measurement = Column::measurement;
        table.add(status("job", Some("JOB")), |row| Cell::of(&*row.job));
        // Parameters tell the jobs of a sweep apart, so the name is shown only if some job has none.
        if group.rows.iter().any(|row| row.params.is_empty()) {
            let column = Column::new(Role::Parameter, "name".into(), "name", false);
            table.add(Column { heading: Some("NAME".into()), label: "Name".into(), ..column }, |row| {
                Cell::of(row.name.clone())
            });
        }
        for name in group.parameters.clone() {
            let is_numeric =
                group.rows.iter().filter_map(|row| row.params.get(&name)).all(|value| number(value).is_some());
            let column = Column::new(Role::Parameter, format!("params.{name}"), &name, is_numeric);
            table.add(column, move |row| Cell::of(row.params.get(&name).cloned()));
        }
        table.add(status("state", Some("STATE")), |row| Some(Cell::State(row.state.name())));
        let shown = BTreeSet::from_iter(group.results.iter().take(RESULTS_MAX).map(|name| estimate_of(name)));
        for name in group.results.clone() {
            let mut column = Column::new(Role::Result, format!("result.{name}"), &name, true);
            column.is_wide = !shown.contains(estimate_of(&name));
            table.add(column, move |row| result_cell(row, &name));
        }
        let spent = measurement("credits", "CREDITS", "Credits", "").wide();
        if !group.unlimited {
            table.add(spent, |row| Some(Cell::Credits(row.credits_spent.clone())));
        }
        let elapsed = measurement("elapsed_ms", "ELAPSED", "Duration", "s").wide();
        table.add(elapsed, |row| row.elapsed_ms.map(Cell::DurationMs));
        let has_errors = group.rows.iter().any(|row| row.recalled || row.state == JobState::Failed);
        let error_heading = if has_errors { Some("ERROR") } else { None };
        table.add(status("error", error_heading), |row| match &row.error {
            Some(error) => Cell::of(error.code.to_string()),
            None if row.recalled => Cell::of("recalled"),
            None => None,
        });
        table.with_distinct_names()
    }
}

/// Strips the suffix from the name of an error or a bound, so that `price_stderr` and `price_low` both give `price`.
/// `stderr` gives `mean`, and any other name is returned unchanged.
fn estimate_of(name: &str) -> &str {
    if name == "stderr" {
        return "mean";
    }
    ["_stderr", "_error", "_low", "_high"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(name)
}

/// Returns the cell for the job's result `name`. If the job also reports a standard error or an interval for that
/// result, the cell includes this uncertainty, which determines the rounding.
fn result_cell(row: &GroupRow, name: &str) -> Option<Cell> {
    let value = *row.results.get(name)?;
    let estimate = estimate_of(name);
    let part = |suffix: &str| row.results.get(&format!("{estimate}{suffix}")).copied();
    let error =
        if estimate == "mean" { row.results.get("stderr").copied() } else { part("_stderr").or(part("_error")) };
    let half_width = part("_high").zip(part("_low")).map(|(high, low)| (high - low) / 2.0);
    Some(match error.or(half_width) {
        Some(uncertainty) if uncertainty > 0.0 => Cell::Estimate(value, uncertainty),
        _ => Cell::Result(value),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::TaskColumn;
    use serde_json::json;

    #[test]
    fn estimates_and_their_errors_are_rounded_alike() {
        let results = json!({"mean": 12.20213, "stderr": 0.0156219, "quantile_0.01": -0.432617,
            "quantile_0.01_low": -0.444111, "quantile_0.01_high": -0.42, "max": 161.717});
        let row = GroupRow { results: serde_json::from_value(results).expect("numbers"), ..GroupRow::default() };
        let shown = ["mean", "stderr", "quantile_0.01", "quantile_0.01_low", "max"]
            .map(|name| result_cell(&row, name).expect("a result").readable());
        assert_eq!(shown, ["12.202", "0.016", "−0.433", "−0.444", "161.717"]);
    }

    #[test]
    fn result_is_not_rounded_to_a_whole_number() {
        let shown = [0.9999996, 2024.0, 1.0 / 3.0, 1_234_567.25].map(|number| Cell::Result(number).readable());
        assert_eq!(shown, ["0.9999996", "2024", "0.333333", "1,234,567"]);
    }

    #[test]
    fn headings_are_distinct_and_cells_are_quoted() {
        let column = |source, name: &str| TaskColumn { source, name: name.into(), numeric: false };
        let params = ColumnSource::Params;
        let fields = ColumnSource::Fields;
        let columns = [column(params, "state"), column(params, "n"), column(fields, "n"), column(fields, "note")];
        let object = |value: Value| value.as_object().cloned().unwrap_or_default();
        let task = Task {
            params: object(json!({"state": "NY, US", "n": "007"})),
            fields: object(json!({"n": 0.1, "note": "=a\nb"})),
            ..Task::default()
        };
        let table = Table::of_tasks(&TaskSummary { columns: columns.into(), ..TaskSummary::default() });
        let heading = table.csv_heading();
        let row = table.csv_rows(&[task]);
        assert!(heading.starts_with("task,params.state,n,state,cause,exit_code,signal,fields.n,note,"), "{heading}");
        assert_eq!(row, "0,\"NY, US\",007,queued,,,,0.1,\"'=a\nb\",,,,,,,,,,\n");
    }
}
