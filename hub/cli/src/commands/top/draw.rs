//! Renders a snapshot as plain lines of text, for both terminals and files.

use super::view::View;
use crate::commands::usage;
use crate::jobs::job_output;
use crate::terminal::output::{NONE, abbreviate, escaped_line, state_with_symbol, table_lines};
use comfy_table::{ColumnConstraint, ContentArrangement, Table, presets};
use forge_api::agent::Agent;
use forge_api::job::Job;
use forge_api::readable::{counted, grouped, latency, rounded_to};

/// The first character of the selected job's line.
pub const CURSOR: char = '>';
/// Width of a job's progress bar, in characters.
const BAR: u64 = 8;
/// Minutes of history in the throughput sparkline.
const MINUTES: usize = 30;
const USERS_MAX: usize = 4;
const REASONS_MAX: usize = 4;
const NAME_CHARACTERS_MAX: usize = 16;

/// Renders at most `height` lines. `selected` is a position in [`View::listed`].
pub fn draw(view: &View, selected: Option<usize>, height: usize) -> Vec<String> {
    let mut lines = vec![title(view), counts(view), usage::free(&view.usage), throughput(view), String::new()];
    let jobs = jobs(view, selected);
    let agents = agents(view);
    let users = usage::users(&view.usage, &view.usage.users[..view.usage.users.len().min(USERS_MAX)]);
    let waiting = usage::waiting(&view.usage, REASONS_MAX);
    // Users and waiting jobs get up to a third of the height. Agents get a third of the rest, or whatever the jobs leave.
    let lower_sections_height: usize =
        [&users, &waiting].iter().filter(|lines| !lines.is_empty()).map(|lines| lines.len() + 1).sum();
    let jobs_and_agents_height = height.saturating_sub(lines.len() + 1 + lower_sections_height.min(height / 3));
    let agents_height =
        agents.len().min((jobs_and_agents_height / 3).max(jobs_and_agents_height.saturating_sub(jobs.len())));
    lines.extend(scrolled(jobs, selected.unwrap_or(0), jobs_and_agents_height - agents_height));
    let agents = scrolled(agents, 0, agents_height);
    for section in [agents, users, waiting, latencies(view)] {
        if !section.is_empty() && lines.len() + section.len() < height {
            lines.push(String::new());
            lines.extend(section);
        }
    }
    lines.truncate(height);
    lines
}

/// Renders the name-value pairs of one job, with the values wrapped to `width`.
pub fn details(rows: &[(String, String)], width: u16) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    for (name, value) in rows {
        table.add_row([name.clone(), value.lines().map(escaped_line).collect::<Vec<_>>().join("\n")]);
    }
    if let Some(names) = table.column_mut(0) {
        names.set_constraint(ColumnConstraint::ContentWidth);
    }
    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Fits a table into `height` lines: its heading, rows that include `row`, and a count of the rows below them.
fn scrolled(mut table: Vec<String>, row: usize, height: usize) -> Vec<String> {
    if table.len() > height {
        // The heading and the final count take one line each.
        let rows_shown = height.saturating_sub(2);
        let rows_above = (row + 1).saturating_sub(rows_shown).min(table.len() - 1);
        table.drain(1..1 + rows_above);
        let rows_below = table.len().saturating_sub(1 + rows_shown);
        table.truncate(1 + rows_shown);
        table.push(if rows_below > 0 { format!(" … {} more", grouped(rows_below as u64)) } else { String::new() });
        table.truncate(height);
    }
    table
}

fn title(view: &View) -> String {
    let index = grouped(view.jobs.as_of_index);
    let Some(cluster) = &view.cluster else { return format!("Forge Hub, event {index}") };
    let nodes = counted(cluster.members.len() as u64, "node");
    match &cluster.leader {
        Some(leader) => format!("{nodes}, leader {leader}, event {index}"),
        None => format!("{nodes}, no leader, event {index}"),
    }
}

/// Renders the line with the numbers of running jobs, waiting jobs and busy agents.
fn counts(view: &View) -> String {
    let running = view.running_count();
    let waiting = view.waiting_count();
    let mut text = format!("{} running, {} waiting", counted(running, "job"), grouped(waiting));
    if let Some(agents) = &view.agents {
        let connected: u64 = agents.groups.iter().map(|group| group.connected).sum();
        let busy: u64 = agents.groups.iter().map(|group| group.busy).sum();
        text += &format!(", {} of {} busy", grouped(busy), counted(connected, "agent"));
    }
    text
}

/// Renders the current rate, and the shards completed per minute as a sparkline that is scaled to the busiest minute.
fn throughput(view: &View) -> String {
    const BARS: [char; 9] = ['·', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let minutes: Vec<u64> = view.activity.data.iter().map(|minute| minute.shards).collect();
    let minutes = &minutes[minutes.len().saturating_sub(MINUTES)..];
    let peak = minutes.iter().copied().max().unwrap_or(0).max(1);
    // The peak gets the tallest bar, at index 8. Rounding up means that only a minute with no shards gets the dot.
    let bars = minutes.iter().map(|shards| BARS[(shards * 8).div_ceil(peak) as usize]);
    let chart: String = std::iter::repeat_n(BARS[0], MINUTES - minutes.len()).chain(bars).collect();
    format!("Last {MINUTES} min {chart}  {} results/s", rounded_to(view.shards_per_second, 3))
}

/// Renders the table of jobs, with the cursor on the `selected` row below the heading.
fn jobs(view: &View, selected: Option<usize>) -> Vec<String> {
    if view.listed().next().is_none() {
        return vec![" No jobs yet. Start one with `forge run` or `forge submit`.".into()];
    }
    let heading = ["JOB", "NAME", "STATE", "PROGRESS", "DONE", "STATUS"];
    let mut lines = table_lines(heading.into_iter(), view.listed().map(|one| job(one).into_iter()));
    if let Some(line) = selected.and_then(|row| lines.get_mut(row + 1)) {
        line.replace_range(..1, &CURSOR.to_string());
    }
    lines
}

/// Returns the cells of a job's row.
fn job(job: &Job) -> [String; 6] {
    let progress = &job.progress;
    let filled = (progress.percent * BAR / 100) as usize;
    let bar = format!("{}{} {:>3}%", "█".repeat(filled), "·".repeat(BAR as usize - filled), progress.percent);
    let mut name = job.name.clone().unwrap_or_else(|| job.kind.clone());
    abbreviate(&mut name, NAME_CHARACTERS_MAX);
    let finished = job.tasks().map_or(progress.succeeded, |tasks| tasks.succeeded + tasks.failed);
    let done = format!("{}/{}", grouped(finished), grouped(progress.total));
    [job.id.clone(), name, state_with_symbol(job.state.name()), bar, done, job_output::outcome(job)]
}

/// Renders the table of connected agents.
fn agents(view: &View) -> Vec<String> {
    let row = |agent: &Agent| {
        let mut host = agent.host.clone();
        abbreviate(&mut host, NAME_CHARACTERS_MAX);
        let cpus = agent.reserved_cpus().to_string();
        let memory = agent.reserved_memory().to_string();
        let load = agent.load().unwrap_or(NONE.into());
        let state = state_with_symbol(agent.state.name());
        [agent.id.clone(), host, state, load, agent.leases.to_string(), cpus, memory].into_iter()
    };
    match view.agents {
        Some(_) if view.connected.is_empty() => {
            vec![" No agents are connected. An administrator adds one with `forge invite --agent`.".into()]
        }
        _ => section(["AGENT", "HOST", "STATE", "LOAD", "LEASES", "CPUS", "MEMORY"], view.connected.iter().map(row)),
    }
}

fn latencies(view: &View) -> Vec<String> {
    let rows = view.latencies.iter();
    let rows = rows.map(|(name, [p50, p99, _])| [(*name).to_string(), latency(*p50), latency(*p99)].into_iter());
    section(["LATENCY (THIS NODE)", "p50", "p99"], rows)
}

/// Renders a table, or nothing if there are no rows.
fn section<const N: usize, R: Iterator<Item = String>>(
    heading: [&str; N],
    rows: impl ExactSizeIterator<Item = R>,
) -> Vec<String> {
    if rows.len() == 0 { Vec::new() } else { table_lines(heading.into_iter(), rows) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::job::{JobState, JobSummary, Progress};
    use forge_api::usage::{ProjectUsage, UserUsage};
    use forge_event::{JobId, JobSubmitted, Timestamp};

    fn view(jobs: u64) -> View {
        let job = |id: u64| -> Job {
            let submitted = JobSubmitted { name: Some("call \u{1b}[2J".into()), ..JobSubmitted::default() };
            let job = Job::at_submission(JobId(id), &submitted, Timestamp(0));
            let progress = Progress { total: 71, queued: 20, succeeded: 44, percent: 62, ..Progress::default() };
            Job { state: JobState::Running, progress: Progress { remaining_ms: Some(8300), ..progress }, ..job }
        };
        let running: Vec<Job> = (0..jobs).map(job).collect();
        View {
            cluster: None,
            agents: None,
            connected: Vec::new(),
            jobs: JobSummary { by_state: [(JobState::Running, jobs)].into(), ..JobSummary::default() },
            usage: ProjectUsage {
                users: vec![UserUsage { name: "anna".into(), ..UserUsage::default() }],
                ..ProjectUsage::default()
            },
            running,
            queued: Vec::new(),
            finished: Vec::new(),
            activity: forge_api::activity::Activity { data: Vec::new(), as_of_index: 0 },
            shards_per_second: 12.34,
            latencies: vec![("REST request", [0.0004, 0.02, 3.0])],
        }
    }

    #[test]
    fn all_sections_fit_in_24_lines() {
        let text = draw(&view(3), None, 24).join("\n");
        for shown in
            ["3 jobs running, 0 waiting", "12.3 results/s", "████····  62%", "44/71", "ETA 9 s", "anna", "REST request"]
        {
            assert!(text.contains(shown), "{shown:?} is missing from\n{text}");
        }
        assert!(!text.contains('\u{1b}'), "job names must be escaped");
    }

    #[test]
    fn selected_job_stays_in_view_and_hidden_ones_are_counted() {
        let view = view(100);
        for row in [0, 16, 17, 50, 99] {
            let lines = draw(&view, Some(row), 24);
            let marked: Vec<&String> = lines.iter().filter(|line| line.starts_with(CURSOR)).collect();
            assert!(marked.len() == 1 && marked[0].starts_with(&format!(">j{row} ")), "{lines:#?}");
        }
        assert!(draw(&view, Some(50), 24).contains(&" … 49 more".to_owned()));
    }

    #[test]
    fn output_never_exceeds_the_terminal_height() {
        for (jobs, height) in [0, 3, 100].into_iter().flat_map(|jobs| (0..30).map(move |height| (jobs, height))) {
            assert!(draw(&view(jobs), Some(2), height).len() <= height);
        }
    }

    #[test]
    fn details_are_wrapped_and_escaped() {
        let lines = details(&[("error".into(), format!("{}\u{1b}[2J", "word ".repeat(30)))], 40);
        assert!(lines.len() > 3 && lines.iter().all(|line| line.len() <= 40 && !line.contains('\u{1b}')), "{lines:#?}");
    }
}
