//! Why a job has failed, and what would help.

use super::job_output::{self, Diagnosis};
use super::{explain, results, tasks};
use crate::session::Session;
use crate::terminal::output::{self, Format};
use forge_api::job::Job;
use forge_client::Body;

/// Fetches details that explain a job's state. Failed requests are ignored, since the job's own error is still shown.
async fn of(session: &Session, job: &Job) -> Diagnosis {
    // Tasks cannot be read as of an earlier time.
    if job.tasks().is_some() && session.global.at.is_none() {
        let (diagnosis, running) = tokio::join!(tasks::diagnose(session, job), tasks::running::lines(session, job));
        return Diagnosis { running: running.unwrap_or_default(), ..diagnosis.unwrap_or_default() };
    }
    Diagnosis { help: explain::remedies(job), ..Diagnosis::default() }
}

/// Prints a job, with its diagnosis if the output is for a person.
pub async fn print(session: &Session, job: &Body<Job>) {
    let diagnosis = if session.global.format.is_table() { of(session, job).await } else { Diagnosis::default() };
    job_output::print_with(session, job, diagnosis);
    // A CSV row has the value of the result, but no column for its warnings.
    if session.global.format == Format::Csv && results::print_warnings(&session.client, job).await.is_err() {
        output::warn(&format!("failed to read the result of {}, which may have warnings", job.id));
    }
}
