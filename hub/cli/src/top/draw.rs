//! Renders a snapshot as plain lines of text, for both terminals and files.

use super::view::View;
use crate::output::table_lines;
use forge_api::job::{Job, JobState};
use forge_api::readable::{about, counted, grouped, latency, rounded_to};

/// Width of a job's progress bar, in characters.
const BAR: u64 = 12;
/// Minutes of history in the throughput sparkline.
const MINUTES: usize = 60;
const REASONS_MAX: usize = 4;
const NAME_CHARACTERS_MAX: usize = 24;
/// Minimum height at which the latency table is shown.
const HEIGHT_WITH_LATENCIES: usize = 22;

/// Renders at most `height` lines. Lines that are too wide are clipped by the terminal.
pub fn draw(view: &View, height: usize) -> Vec<String> {
    let chart = format!("Throughput: {} shards/s   Last hour:", rounded_to(view.shards_per_second, 3));
    let mut lines = vec![title(view), counts(view), String::new(), chart, throughput(view), String::new()];
    let mut others = reasons(view);
    if height >= HEIGHT_WITH_LATENCIES {
        others.extend(latencies(view));
    }
    // The job table gets the remaining height, minus one blank line.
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
        None => format!("Forge Hub, event {index}"),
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
        text += &format!(", {} of {} busy", grouped(busy), counted(connected, "agent"));
    }
    text
}

/// Renders shards completed per minute as a sparkline, scaled to the busiest minute.
fn throughput(view: &View) -> String {
    const BARS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let minutes: Vec<u64> = view.activity.data.iter().map(|minute| minute.shards).collect();
    let minutes = &minutes[minutes.len().saturating_sub(MINUTES)..];
    let most = minutes.iter().copied().max().unwrap_or(0).max(1);
    let bars = minutes.iter().map(|shards| BARS[(shards * 8).div_ceil(most) as usize]);
    std::iter::repeat_n(' ', MINUTES - minutes.len()).chain(bars).collect()
}

fn jobs(view: &View) -> Vec<String> {
    let heading = ["JOB", "NAME", "KIND", "PROGRESS", "SHARDS", "ETA"];
    let mut lines = table_lines(heading.into_iter(), view.running.iter().map(|one| job(one).into_iter()));
    if view.running.is_empty() {
        lines.push(" —".into());
    }
    lines
}

fn job(job: &Job) -> [String; 6] {
    let progress = &job.progress;
    let full = (progress.percent * BAR / 100) as usize;
    let bar = format!("{}{} {:>3}%", "█".repeat(full), "·".repeat(BAR as usize - full), progress.percent);
    let left = match (job.state, progress.remaining_ms) {
        (JobState::Verifying | JobState::Reducing, _) => job.state.to_string(),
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
    section(["WAITING REASON", "SHARDS", "JOBS"], rows)
}

fn latencies(view: &View) -> Vec<String> {
    let rows = view.latencies.iter();
    let rows = rows.map(|(name, [p50, p99, _])| [(*name).to_string(), latency(*p50), latency(*p99)].into_iter());
    section(["LATENCY (THIS NODE)", "p50", "p99"], rows)
}

/// Renders a table followed by a blank line, or nothing if there are no rows.
fn section<R: Iterator<Item = String>>(heading: [&str; 3], rows: impl ExactSizeIterator<Item = R>) -> Vec<String> {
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
    use forge_api::job::{JobSummary, Progress};
    use forge_event::{JobId, JobSubmitted, Timestamp};

    fn view(jobs: u64) -> View {
        let job = |id: u64| -> Job {
            let submitted = JobSubmitted { name: Some("call \u{1b}[2J".into()), ..JobSubmitted::default() };
            let job = Job::at_submission(JobId(id), &submitted, Timestamp(0));
            let progress = Progress { planned: 71, queued: 20, verified: 44, percent: 62, ..Progress::default() };
            Job { state: JobState::Running, progress: Progress { remaining_ms: Some(8300), ..progress }, ..job }
        };
        let running: Vec<Job> = (0..jobs).map(job).collect();
        View {
            cluster: None,
            agents: None,
            jobs: JobSummary { by_state: [(JobState::Running, jobs)].into(), ..JobSummary::default() },
            waiting: forge_api::overview::waiting(&running),
            running,
            activity: forge_api::activity::Activity { data: Vec::new(), as_of_index: 0 },
            shards_per_second: 12.34,
            latencies: vec![("REST request", [0.0004, 0.02, 3.0])],
        }
    }

    #[test]
    fn all_sections_fit_in_24_lines() {
        let lines = draw(&view(100), 24);
        assert_eq!(lines.len(), 24);
        let text = lines.join("\n");
        for shown in [
            "100 jobs running, 0 waiting",
            "12.3 shards/s",
            "███████·····  62%",
            "44/71",
            "9 s",
            "All matching agents are busy",
            "REST request",
        ] {
            assert!(text.contains(shown), "{shown:?} is missing from\n{text}");
        }
        assert!(!text.contains('\u{1b}'), "job names must be escaped");
    }

    #[test]
    fn output_never_exceeds_the_terminal_height() {
        for height in [0, 1, 5, 60] {
            assert!(draw(&view(3), height).len() <= height);
        }
    }
}
