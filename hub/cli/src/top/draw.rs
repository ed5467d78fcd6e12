//! Draws a view as lines of text. The same picture goes to terminals and into files.

use super::view::View;
use crate::output::table_lines;
use forge_api::job::Job;
use forge_api::readable::{about, counted, latency};
use forge_api::summary::{grouped, rounded_to};

/// Characters of a job's progress bar.
const BAR: u64 = 12;
/// Minutes of the chart. The last one is now.
const MINUTES: usize = 60;
const REASONS_MAX: usize = 4;
const NAME_CHARACTERS_MAX: usize = 24;
/// Below this height, latencies are left out.
const HEIGHT_WITH_LATENCIES: usize = 22;

/// At most `height` lines. The terminal cuts those that are too long for it.
pub fn draw(view: &View, height: usize) -> Vec<String> {
    let speed = format!("{} shards a second", rounded_to(view.shards_per_second, 3));
    let chart = format!("{speed}   in each minute of the last hour:");
    let mut lines = vec![title(view), counts(view), String::new(), chart, throughput(view), String::new()];
    let mut others = reasons(view);
    if height >= HEIGHT_WITH_LATENCIES {
        others.extend(steps(view));
    }
    // Jobs get what is left, but for an empty line.
    let mut jobs = jobs(view);
    jobs.truncate(height.saturating_sub(lines.len() + others.len() + 1));
    lines.extend(jobs);
    lines.push(String::new());
    lines.extend(others);
    lines.truncate(height);
    lines
}

fn title(view: &View) -> String {
    let index = grouped(view.jobs.as_of_index);
    match &view.cluster {
        None => format!("Forge Hub after event {index}"),
        Some(cluster) => {
            let leader =
                cluster.leader.as_ref().map_or_else(|| "no leader".into(), |leader| format!("leader {leader}"));
            format!("{}, {leader}, event {index}", counted(cluster.members.len() as u64, "node"))
        }
    }
}

fn counts(view: &View) -> String {
    let (running, waiting) = (view.running_count(), view.waiting_count());
    let mut text = format!("{} running, {} waiting", counted(running, "job"), grouped(waiting));
    if let Some(agents) = &view.agents {
        let (connected, busy) =
            agents.groups.iter().fold((0, 0), |(all, busy), group| (all + group.connected, busy + group.busy));
        text += &format!(", {} of {} at work", grouped(busy), counted(connected, "agent"));
    }
    text
}

/// Finished shards of each minute, as a share of the best one.
fn throughput(view: &View) -> String {
    const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let minutes: Vec<u64> = view.activity.data.iter().map(|minute| minute.shards).collect();
    let minutes = &minutes[minutes.len().saturating_sub(MINUTES)..];
    let most = minutes.iter().copied().max().unwrap_or(0).max(1);
    let bars = minutes.iter().map(|shards| BARS[(shards * 8).div_ceil(most) as usize]);
    std::iter::repeat_n(' ', MINUTES - minutes.len()).chain(bars).collect()
}

fn jobs(view: &View) -> Vec<String> {
    let heading = ["JOB", "NAME", "KIND", "PROGRESS", "SHARDS", "STILL TAKES"];
    let mut lines = table_lines(heading.into_iter(), view.running.iter().map(|one| job(one).into_iter()));
    if view.running.is_empty() {
        lines.push(" —".into());
    }
    lines
}

/// The cells of a job's row.
fn job(job: &Job) -> [String; 6] {
    let progress = &job.progress;
    let full = (progress.percent * BAR / 100) as usize;
    let bar = format!("{}{} {:>3} %", "█".repeat(full), "·".repeat(BAR as usize - full), progress.percent);
    let left = match (job.state.name(), progress.remaining_ms) {
        ("verifying", _) => "checking".into(),
        ("reducing", _) => "combining".into(),
        (_, Some(left)) => about(left),
        (_, None) => "—".into(),
    };
    let name = job.name.as_deref().unwrap_or("—").chars().take(NAME_CHARACTERS_MAX).collect();
    let shards = format!("{}/{}", grouped(progress.verified), grouped(progress.planned));
    [job.id.clone(), name, job.kind.clone(), bar, shards, left]
}

fn reasons(view: &View) -> Vec<String> {
    let rows = view.waiting.iter().take(REASONS_MAX);
    let rows = rows.map(|w| [w.reason.to_string(), grouped(w.shards), grouped(w.jobs)].into_iter());
    part(["WAITING BECAUSE", "SHARDS", "JOBS"], rows)
}

fn steps(view: &View) -> Vec<String> {
    let rows = view.latencies.iter();
    let rows =
        rows.map(|(name, [median, late, _])| [(*name).to_string(), latency(*median), latency(*late)].into_iter());
    part(["LATENCY OF THIS NODE", "MEDIAN", "99 %"], rows)
}

/// A table and an empty line; nothing if it has no rows.
fn part<R: Iterator<Item = String>>(heading: [&str; 3], rows: impl ExactSizeIterator<Item = R>) -> Vec<String> {
    if rows.len() == 0 {
        return Vec::new();
    }
    let mut lines = table_lines(heading.into_iter(), rows);
    lines.push(String::new());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn view(jobs: u64) -> View {
        let job = |id: u64| -> Job {
            let none = json!({"escrow": "0", "spent": "0"});
            let job = json!({"id": format!("j{id}"), "project": "p3", "kind": "monte_carlo", "name": "call \u{1b}[2J", "state": "running",
                "waiting_reason": Value::Null, "credits": none, "plan_digest": Value::Null, "result": Value::Null, "error": Value::Null,
                "progress": {"planned": 71, "queued": 20, "running": 4, "verified": 44, "failed": 0, "failed_attempts": 0,
                    "percent": 62, "remaining_ms": 8300},
                "created_index": id, "updated_index": id, "created_at": "", "updated_at": "", "priority": 5, "labels": {}});
            serde_json::from_value(job).expect("a job")
        };
        let running: Vec<Job> = (0..jobs).map(job).collect();
        View {
            cluster: None,
            agents: None,
            jobs: serde_json::from_value(
                json!({"total": jobs, "by_state": {"running": jobs}, "by_kind": {}, "as_of_index": 1234}),
            )
            .expect("a summary"),
            waiting: forge_api::overview::waiting(&running),
            running,
            activity: forge_api::activity::Activity { data: Vec::new(), as_of_index: 0 },
            shards_per_second: 12.34,
            latencies: vec![("Answer a request", [0.0004, 0.02, 3.0])],
        }
    }

    #[test]
    fn everything_fits_into_24_lines() {
        let lines = draw(&view(100), 24);
        assert_eq!(lines.len(), 24);
        let text = lines.join("\n");
        for shown in [
            "100 jobs running, 0 waiting",
            "12.3 shards a second",
            "███████·····  62 %",
            "44/71",
            "9 s",
            "all matching agents are busy",
            "Answer a request",
        ] {
            assert!(text.contains(shown), "{shown:?} is missing in\n{text}");
        }
        assert!(!text.contains('\u{1b}'), "names cannot control the terminal");
    }

    #[test]
    fn a_tiny_terminal_is_no_error() {
        for height in [0, 1, 5, 60] {
            assert!(draw(&view(3), height).len() <= height);
        }
    }
}
