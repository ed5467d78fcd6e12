//! Saves the files and stdout of each attempt at a task, so that the user can compare what different machines have
//! produced.

use super::{Existing, Save};
use crate::jobs::tasks::LogReader;
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output;
use forge_api::Code;
use forge_api::set_aside::NamedAgent;
use forge_api::task::Task;
use forge_api::task_log::LogStream;
use forge_client::Request;
use std::path::Path;

/// Saves the files of attempt N in `folder/attempt-N`, and its stdout as `folder/attempt-N.stdout`.
pub async fn save(session: &Session, job: &str, number: u32, folder: &Path) -> CommandResult {
    let url = format!("/v1/jobs/{job}/tasks/{number}");
    let task: Task = session.client.json(Request::get(&url)).await?;
    let logs = Save::new(folder, Existing::Keep).await?;
    for attempt in 1..=task.attempt.unwrap_or(0) {
        let query = format!("?of_attempt={attempt}");
        let copy = match session.client.json::<Task>(Request::get(format!("{url}{query}"))).await {
            // The attempt has ended without a result.
            Err(forge_client::Error::Problem(problem)) if problem.code == Code::NotFound => continue,
            copy => copy?,
        };
        logs.write(&format!("attempt-{attempt}.stdout"), &read_stdout(session, job, number, attempt).await?);
        let files = Save::new(&folder.join(format!("attempt-{attempt}")), Existing::Keep).await?;
        files.add_files(session, &url, &query, copy.task, &copy.outputs).await?;
        files.finish(job).await?;
        let machine = NamedAgent { agent: copy.agent.unwrap_or_default(), host: copy.host.unwrap_or_default() };
        let machine = output::escaped_line(&machine.to_string());
        output::note(
            session.global.format,
            &format!("{machine}: {}, and stdout as attempt-{attempt}.stdout", files.summary()),
        );
    }
    logs.finish(job).await?;
    logs.warn_if_empty("the task has no result, or its job withholds it until verification");
    Ok(0)
}

async fn read_stdout(session: &Session, job: &str, task: u32, attempt: u16) -> Result<Vec<u8>, Failure> {
    let mut reader = LogReader::new(job, task, LogStream::Stdout);
    reader.pin(attempt);
    let mut bytes = Vec::new();
    loop {
        let part = reader.next(&session.client).await?;
        if part.omitted_bytes > 0 {
            bytes.extend(format!("\n[{} bytes omitted]\n", part.omitted_bytes).bytes());
        }
        bytes.extend(part.bytes);
        if !part.has_more {
            return Ok(bytes);
        }
    }
}
