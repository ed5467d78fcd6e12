//! The running tasks in the view of their job.

use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, join};
use forge_api::attempt::Phase;
use forge_api::job::Job;
use forge_api::page::Page;
use forge_api::readable::grouped;
use forge_api::task::Task;
use forge_client::Request;

/// Maximum number of tasks that are shown.
const TASKS_MAX: usize = 5;

/// Returns a line for each of the first few tasks that are running.
pub async fn lines(session: &Session, job: &Job) -> Result<Vec<String>, Failure> {
    let id = &job.id;
    let count = job.tasks().map_or(0, |tasks| tasks.running);
    if count == 0 {
        return Ok(Vec::new());
    }
    // The node's own, possibly stale, state is good enough, because these figures change all the time anyway.
    let path = format!("/v1/jobs/{id}/tasks?state=running&limit={TASKS_MAX}&consistency=local");
    let page: Page<Task> = session.client.json(Request::get(path)).await?;
    let mut lines = Vec::from_iter(page.data.iter().map(line));
    let more = count.saturating_sub(TASKS_MAX as u64);
    if more > 0 {
        lines.push(format!("and {} more; see `forge job result {id} -o wide`", grouped(more)));
    }
    Ok(lines)
}

/// Formats a task as `task 3 on node7: 12 s (ETA 30 s), 1.0 of 1 CPU, 203 MiB of 1 GiB`.
fn line(task: &Task) -> String {
    let place =
        join(task.host.as_ref().or(task.agent.as_ref()), "", |name| format!(" on {}", output::escaped_line(name)));
    let parts = match task.live {
        Some(live) if task.phase == Some(Phase::Running) => {
            [live.time()].into_iter().chain(live.cpus()).chain(live.memory()).collect()
        }
        _ => vec![task.status().to_owned()],
    };
    format!("task {}{place}: {}", task.task, parts.join(", "))
}
