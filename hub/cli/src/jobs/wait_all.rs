//! Waiting for several jobs at once.

use super::watch::{LONG_POLL, poll_until_finished};
use super::{delivery, job_output};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, INTERRUPTED, JOB_CANCELLED, JOB_FAILED, TIMED_OUT, exit_of_state};
use crate::terminal::output;
use crate::terminal::progress::Progress;
use forge_api::job::Job;
use forge_api::page::Page;
use forge_api::readable::{counted, span};
use forge_client::Body;
use futures::StreamExt;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of concurrent long polls.
const WAITS_MAX: usize = 256;

/// Waits until all jobs have finished or the command times out, then prints them as one table. In the exit code, a
/// failed job takes precedence over a cancelled one, and that over a recalled one.
pub async fn wait(session: &Session, mut jobs: Vec<Body<Job>>) -> CommandResult {
    tokio::select! { biased;
        _ = tokio::signal::ctrl_c() => {
            output::err("detached; the jobs are still running");
            return Err(Failure::silent(INTERRUPTED));
        }
        finished = until_finished(session, &mut jobs) => finished?,
    }
    let exit_codes_of_finished: Vec<u8> = jobs.iter().filter_map(|job| exit_of_state(job.state)).collect();
    let active = jobs.len() - exit_codes_of_finished.len();
    let total = counted(jobs.len() as u64, "job");
    let as_of_index = jobs.iter().map(|job| job.updated_index).max().unwrap_or_default();
    let recall = jobs.iter().find_map(|job| delivery::check_not_recalled(job).err());
    job_output::print_list(session, &Page { data: jobs, next_page_token: None, as_of_index });
    if active > 0 {
        return Err(Failure::new(
            TIMED_OUT,
            "wait_timed_out",
            format!("timed out with {active} of {total} still active"),
        ));
    }
    if let Some(code) = [JOB_FAILED, JOB_CANCELLED].into_iter().find(|code| exit_codes_of_finished.contains(code)) {
        return Ok(code);
    }
    recall.map_or(Ok(0), Err)
}

/// Updates each job in place with its final state, or with its latest state on timeout.
async fn until_finished(session: &Session, jobs: &mut [Body<Job>]) -> Result<(), Failure> {
    let started = Instant::now();
    let total = jobs.len();
    let mut progress = Progress::new(session.global.format);
    let active = jobs.iter().enumerate().filter(|(_, job)| exit_of_state(job.state).is_none());
    let active: Vec<(usize, String)> = active.map(|(index, job)| (index, job.id.clone())).collect();
    let mut active_count = active.len();
    let waits = active
        .into_iter()
        .map(|(index, id)| async move { (index, poll_until_finished(session, &id, LONG_POLL, |_| {}).await) });
    let mut waits = futures::stream::iter(waits).buffer_unordered(WAITS_MAX);
    loop {
        let done = total - active_count;
        let line = format!("{done}/{total} jobs finished, elapsed {}", span(started.elapsed().as_secs() * 1000));
        progress.show_line(100 * done as u64 / total.max(1) as u64, "waiting", &line);
        tokio::select! { biased;
            finished = waits.next() => match finished {
                Some((index, job)) => {
                    jobs[index] = job?;
                    active_count -= 1;
                }
                None => break,
            },
            // Wake up to redraw the elapsed time.
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
        }
    }
    progress.clear();
    Ok(())
}
