//! Filters, sorts and pages a job's tasks.
//!
//! There are indexes for the order by task number and for the order of completion. Any other order needs a scan of all
//! tasks, which keeps only one page in memory.

use super::table::{Entry, Rows, TaskTable};
use super::tally::Tally;
use crate::bodies;
use crate::records::paging::PageRequest;
use forge_api::page::Page;
use forge_api::task::{Cause, SCAN_TASKS_MAX, SORT_COLUMNS, Task, TaskState};
use forge_api::{Problem, fields};
use forge_event::ShardIndex;
use forge_tasks::command::{Log, number};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;

/// A page ends early once its tasks' results and parameters add up to this size.
const PAGE_BYTES_MAX: usize = 2 << 20;
/// Text is sorted by at most this many leading bytes.
const KEY_BYTES_MAX: usize = 256;

type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, Problem>> + 'a>;

/// The order of a list of tasks: by number, by completion, or by the value in a column.
pub enum Order {
    Task,
    Finished,
    By(Column),
}

/// A column of the table of tasks by which it can be sorted.
pub enum Column {
    /// One of the [`SORT_COLUMNS`].
    Common(&'static str),
    /// An index into the job's parameters.
    Parameter(usize),
    /// An argument of Python calls.
    Argument(String),
    Field(String),
}

impl Order {
    /// Parses the `sort` parameter. The name of a parameter is enough unless it is one of the [`SORT_COLUMNS`].
    ///
    /// # Errors
    /// If `sort` is not an order that this job supports.
    pub fn parse(sort: Option<&str>, table: &TaskTable) -> Result<Order, Problem> {
        let sort = match sort {
            None | Some("task") => return Ok(Order::Task),
            Some("finished") => return Ok(Order::Finished),
            // The parameters are not known yet, and there is nothing to sort.
            Some(_) if table.count() == 0 => return Ok(Order::Task),
            Some(sort) => sort,
        };
        if table.count() > SCAN_TASKS_MAX {
            let detail = format!("the job has {} tasks, but at most {SCAN_TASKS_MAX} can be sorted", table.count());
            return Err(Problem::bad_parameter("sort", detail).with_fix("sort by `task` or `finished`"));
        }

        if let Some(common) = SORT_COLUMNS.into_iter().find(|common| *common == sort) {
            return Ok(Order::By(Column::Common(common)));
        }
        let name = sort.strip_prefix("params.").unwrap_or(sort);
        if let Some(index) = table.parameters().iter().position(|known| known.name == name) {
            return Ok(Order::By(Column::Parameter(index)));
        }
        if table.has_calls() && sort.starts_with("params.") {
            return Ok(Order::By(Column::Argument(name.into())));
        }
        if let Some(field) = sort.strip_prefix("fields.") {
            return Ok(Order::By(Column::Field(field.into())));
        }

        let parameters: Vec<String> = table.parameters().iter().map(|known| format!("params.{}", known.name)).collect();
        let known: Vec<&str> =
            SORT_COLUMNS.into_iter().chain(parameters.iter().map(String::as_str)).chain(["fields.NAME"]).collect();
        let problem = Problem::bad_parameter("sort", format!("unknown column `{sort:.80}`"));
        Err(problem.with_fix(fields::suggestion(sort, &known)))
    }
}

/// A value in a column. Numbers come before text.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Key {
    /// The bits of a float, rearranged to have the same order.
    Number(u64),
    Text(String),
}

impl Key {
    fn number(number: f64) -> Key {
        let bits = number.to_bits();
        Key::Number(if number.is_sign_negative() { !bits } else { bits | (1 << 63) })
    }

    fn parameter(value: &str) -> Option<Key> {
        match number(value) {
            Some(number) => Some(Key::number(number)),
            None if value.is_empty() => None,
            None => Some(Key::text(value)),
        }
    }

    fn text(text: &str) -> Key {
        Key::Text(text[..text.floor_char_boundary(KEY_BYTES_MAX)].into())
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ascending(Key),
    Descending(Reverse<Key>),
    Missing,
}

impl Column {
    /// Returns the value by which this column sorts a task, or `None` if the task has none.
    fn key(&self, rows: Rows<'_>, entry: &Entry) -> Result<Option<Key>, Problem> {
        Ok(match self {
            Column::Parameter(index) => Key::parameter(&rows.values(entry.task)?[*index]),
            Column::Argument(name) => rows.arguments(entry).get(name).and_then(Value::as_str).and_then(Key::parameter),
            Column::Field(name) => rows.fields(entry).get(name).and_then(|value| match value {
                Value::Null => None,
                _ if let Some(number) = forge_tasks::command::number_of_field(value) => {
                    if number.is_nan() {
                        None
                    } else {
                        Some(Key::number(number))
                    }
                }
                Value::String(text) => Some(Key::text(text)),
                other => Some(Key::text(&other.to_string())),
            }),
            Column::Common("random") => Some(Key::Number(shuffled(entry.task))),
            Column::Common("state") => Some(Key::Number(rows.state(entry) as u64)),
            Column::Common("assurance") => {
                let assurance = entry.row.as_ref().and_then(|row| super::assurance::of(rows.table, row));
                assurance.map(|assurance| Key::text(assurance.name()))
            }
            Column::Common("cause") => cause(entry).map(|cause| Key::text(cause.name())),
            Column::Common("agent") => rows.attempt(entry)?.map(|(agent, _)| Key::Number(agent.0)),
            Column::Common("attempt") => rows.attempt(entry)?.map(|(_, attempt)| Key::Number(attempt.into())),
            Column::Common(name) if let Some(live) = rows.live(entry) => match *name {
                "duration_ms" => Some(Key::Number(live.elapsed_ms)),
                "cpu_ms" => live.cpu_ms.map(Key::Number),
                "peak_memory_bytes" => live.peak_memory_bytes.map(Key::Number),
                _ => None,
            },
            Column::Common(name) => entry.result().and_then(|result| {
                let written = |log: Option<Log>| log.map_or(0, |log| log.written_bytes());
                Some(Key::Number(match *name {
                    "exit_code" => result.exit_code()?.into(),
                    // A batch of calls reports total times, so each call gets an equal share.
                    "duration_ms" => result.duration_ms / entry.row.as_ref()?.batch.count(),
                    "cpu_ms" => result.cpu_ms / entry.row.as_ref()?.batch.count(),
                    "peak_memory_bytes" => result.sampled_memory_bytes()?,
                    "stdout_bytes" => written(result.stdout),
                    "stderr_bytes" => written(result.stderr),
                    _ => return None,
                }))
            }),
        })
    }
}

/// Returns a task's position in a fixed pseudorandom order (SplitMix64), whose first tasks make a fair sample. Taking
/// every nth task instead could select only one value of a parameter in a grid.
fn shuffled(task: ShardIndex) -> u64 {
    forge_projections::random::split_mix(0, task.into())
}

fn cause(entry: &Entry) -> Option<Cause> {
    entry.row.as_ref().and_then(bodies::task_failure).map(|failure| failure.cause)
}

/// Selects the tasks to list. A field that is `None` matches any value.
pub struct Filter {
    pub states: Option<Vec<TaskState>>,
    pub causes: Option<Vec<Cause>>,
}

impl Filter {
    fn admits(&self, rows: Rows<'_>, entry: &Entry) -> bool {
        self.states.as_ref().is_none_or(|states| states.contains(&rows.state(entry)))
            && self.causes.as_ref().is_none_or(|causes| cause(entry).is_some_and(|cause| causes.contains(&cause)))
    }
}

/// A request for one page of a job's tasks, with its sort order and filter.
pub struct Listing {
    pub order: Order,
    pub filter: Filter,
    pub paging: PageRequest,
}

/// The tasks of a page.
#[derive(Default)]
struct Filled {
    tasks: Vec<Task>,
    /// The pagination key of the last task that was listed or filtered out, after which the next page starts.
    last: Option<u64>,
    has_more: bool,
}

impl Listing {
    /// Returns the requested page of a job's tasks.
    pub fn page(&self, rows: Rows<'_>) -> Result<Page<Task>, Problem> {
        let PageRequest { after, descending, .. } = self.paging;
        let filled = match &self.order {
            Order::Task => {
                let count = rows.table.count();
                let tasks = match after {
                    None => 0..count,
                    Some(task) if descending => 0..task.min(count),
                    Some(task) => task.saturating_add(1).min(count)..count,
                };
                self.fill(rows, self.candidates(rows, tasks, descending)?, |entry| entry.task.into())?
            }
            Order::Finished => {
                let sequences = match after {
                    None => 0..u64::MAX,
                    Some(sequence) if descending => 0..sequence,
                    Some(sequence) => sequence.saturating_add(1)..u64::MAX,
                };
                let entries = rows.by_completion(sequences, descending)?.map(|row| row.map(Entry::from));
                let filled = self.fill(rows, entries, |entry| entry.row.as_ref().map_or(0, |row| row.sequence))?;
                let can_grow = !descending && !rows.table.is_final;
                // Even an empty first page needs a cursor, because more tasks may finish. Use 0, which precedes every
                // row, since sequence numbers start at 1.
                Filled { last: filled.last.or(after).or(Some(0)), has_more: filled.has_more || can_grow, ..filled }
            }
            Order::By(column) => {
                let entries = self.first_by(column, rows)?.into_iter().map(|task| rows.entry(task));
                self.fill(rows, entries, |entry| entry.task.into())?
            }
        };
        let next_page_token = if filled.has_more { filled.last.map(|key| self.paging.token(key)) } else { None };
        Ok(Page { data: filled.tasks, next_page_token, as_of_index: rows.table.index.0 })
    }

    /// Returns the tasks of a range that may pass the filter. Running and failed ones are found without reading the others.
    fn candidates<'a>(&self, rows: Rows<'a>, tasks: Range<u64>, descending: bool) -> Result<Entries<'a>, Problem> {
        let states = self.filter.states.as_deref();
        // `known` has the tasks that are known to be candidates. From `unknown_from` on, every task has to be read.
        let (mut known, unknown_from) = if states == Some(&[TaskState::Running]) {
            (Vec::from_iter(rows.table.assigned_tasks()), u64::MAX)
        } else if (states == Some(&[TaskState::Failed]) || self.filter.causes.is_some())
            && let tally = Tally::of(rows)?
            && !tally.is_partial
        {
            let last = if tally.lists_all_failures() { None } else { tally.failed.last() };
            let unknown_from = last.map_or(u64::MAX, |last| u64::from(*last) + 1);
            (Vec::from_iter(tally.failed), unknown_from)
        } else {
            (Vec::new(), 0)
        };
        known.retain(|task| tasks.contains(&u64::from(*task)));
        let known = known.into_iter().map(move |task| rows.entry(task));
        let others = rows.entries(unknown_from.clamp(tasks.start, tasks.end)..tasks.end, descending)?;
        Ok(if descending { Box::new(others.chain(known.rev())) } else { Box::new(known.chain(others)) })
    }

    /// Takes the entries that pass the filter until the page is full or the scan has reached its limit.
    fn fill(
        &self,
        rows: Rows<'_>,
        entries: impl Iterator<Item = Result<Entry, Problem>>,
        key: impl Fn(&Entry) -> u64,
    ) -> Result<Filled, Problem> {
        let mut filled = Filled::default();
        let mut estimated_page_bytes = 0;
        for (scanned, entry) in (0..).zip(entries) {
            let entry = entry?;
            let is_admitted = self.filter.admits(rows, &entry);
            let is_full = filled.tasks.len() == self.paging.limit || estimated_page_bytes >= PAGE_BYTES_MAX;
            if (is_admitted && is_full) || scanned == SCAN_TASKS_MAX {
                return Ok(Filled { has_more: true, ..filled });
            }
            if is_admitted {
                let task = rows.task(&entry, forge_api::task::LISTED_OUTPUTS_MAX)?;
                let cell_sizes = task
                    .params
                    .iter()
                    .chain(&task.fields)
                    .map(|(name, value)| name.len() + value.as_str().map_or(0, str::len));
                estimated_page_bytes +=
                    task.outputs.iter().map(|output| size_of_val(output) + output.saved_path.len()).sum::<usize>();
                estimated_page_bytes += entry.result_bytes().len() + cell_sizes.sum::<usize>();
                filled.tasks.push(task);
            }
            filled.last = Some(key(&entry));
        }
        Ok(filled)
    }

    /// Returns the numbers of the tasks on the requested page when sorting by `column`, plus one more task if a next
    /// page exists. Ties are ordered by task number.
    fn first_by(&self, column: &Column, rows: Rows<'_>) -> Result<Vec<ShardIndex>, Problem> {
        let position = |entry: &Entry| -> Result<(Rank, ShardIndex), Problem> {
            let rank = match column.key(rows, entry)? {
                None => Rank::Missing,
                Some(key) if self.paging.descending => Rank::Descending(Reverse(key)),
                Some(key) => Rank::Ascending(key),
            };
            Ok((rank, entry.task))
        };
        let count = rows.table.count();
        let after = match self.paging.after {
            Some(task) if task < count => Some(position(&rows.entry(task as ShardIndex)?)?),
            _ => None,
        };
        // The heap keeps the smallest positions, because it drops its largest whenever it is too full.
        let mut smallest = BinaryHeap::new();
        // The random order does not depend on the rows, so only those that would enter the page are read.
        let is_random = matches!(column, Column::Common("random"));
        let entries: Entries<'_> = if is_random {
            let tasks = (0..count as ShardIndex).filter(|task| !rows.table.job.submitted.skips(*task));
            Box::new(tasks.map(|task| Ok(Entry { task, row: None })))
        } else {
            self.candidates(rows, 0..count, false)?
        };
        for entry in entries {
            let entry = entry?;
            if !is_random && !self.filter.admits(rows, &entry) {
                continue;
            }
            let position = position(&entry)?;
            let is_full = smallest.len() > self.paging.limit;
            let is_too_late = is_full && smallest.peek().is_some_and(|largest| position > *largest);
            if is_too_late || after.as_ref().is_some_and(|after| position <= *after) {
                continue;
            }
            if !is_random || self.filter.admits(rows, &rows.entry(entry.task)?) {
                smallest.push(position);
            }
            if smallest.len() > self.paging.limit + 1 {
                smallest.pop();
            }
        }
        Ok(smallest.into_sorted_vec().into_iter().map(|(_, task)| task).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_tasks_in_random_order_cover_both_axes_of_a_grid() {
        let mut tasks: Vec<ShardIndex> = (0..10_000).collect();
        tasks.sort_by_cached_key(|task| shuffled(*task));
        for value in 0..10 {
            let count = |axis: fn(u32) -> u32| tasks[..1000].iter().filter(|task| axis(**task) == value).count();
            let counts = [count(|task| task / 1000), count(|task| task % 10)];
            assert!(counts.iter().all(|count| (65..135).contains(count)), "value {value}: {counts:?}");
        }
    }

    #[test]
    fn numbers_keep_their_order_and_precede_text() {
        let numbers = [f64::MIN, -2.5, -1e-300, 0.0, 9.0, 10.0, f64::MAX].map(Key::number);
        assert!(numbers.is_sorted_by(|a, b| a < b) && numbers[6] < Key::text(""), "{numbers:?}");
    }
}
