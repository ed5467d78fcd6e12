//! The tasks of a `command` or `python` job: their table, logs and files. `forge run` and `forge job` share all of it.

pub mod checkpoints;
mod failures;
pub mod lacks;
mod log_reader;
pub mod logs;
pub mod losses;
mod rows;
pub mod running;
mod table;

pub use failures::diagnose;
pub use log_reader::LogReader;
pub use rows::Pages;
pub use table::print as print_rows;

use super::save::{Existing, Save};
use super::{command_output, delivery};
use crate::session::Session;
use crate::terminal::fail::{CommandResult, Failure, OTHER};
use crate::terminal::output::{self, Format};
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_api::task::{TaskScope, TaskState};
use std::path::Path;

/// Prints the table of a job that has finished, saves its outputs and explains its failures. The exit code reflects its
/// state.
pub async fn finish(session: &Session, job: &Job, save: Option<Save>) -> CommandResult {
    let format = session.global.format;
    if format != Format::Id {
        table::print(session, job, TaskScope::All).await?;
    }
    note_reuse(format, job);
    // A failure to save is returned only at the end, so that the tasks' failures are still explained.
    let save_result = match save {
        Some(save) => save_all(session, job, save, TaskState::Succeeded).await,
        None => {
            if command_output::has_workdir(job) {
                // `forge run` saves by itself, so even a script's log has to say that this command does not.
                let command = format!("forge job result {} --save .", job.id);
                output::note(
                    format,
                    &format!("to get the job's files, go to the working directory and run `{command}`"),
                );
            } else if has_outputs(job) && job.tasks().is_some_and(|tasks| tasks.succeeded > 0) {
                output::note(format, &how_to_download(job));
            } else {
                hint_at_outputs(format, job);
            }
            Ok(())
        }
    };
    failures::print(session, job).await?;
    if format.is_json() {
        losses::warn(job);
    }
    save_result?;
    delivery::outcome(job).unwrap_or(Ok(OTHER))
}

/// Prints how many results the job has reused from an earlier one, and what was and was not compared to decide that.
pub fn note_reuse(format: Format, job: &Job) {
    if let Some(tasks) = job.tasks()
        && let Some(earlier) = job.after.iter().find(|dependency| !dependency.compared.is_empty())
    {
        if tasks.reused == 0 {
            let id = &job.id;
            return output::note(
                format,
                &format!("{id} reused nothing of {}; `forge explain {id}` says why", earlier.job),
            );
        }
        let results = counted(tasks.reused, "result");
        let lines = earlier.comparison_lines().join("\n  ");
        output::note(format, &format!("{} reused {results} of {}\n  {lines}", job.id, earlier.job));
    }
}

/// Prints a job's tasks and failures so far, whichever state it is in. With `save`, also downloads their outputs.
pub async fn result(session: &Session, job: &Job, scope: TaskScope, save: Option<&Path>) -> Result<(), Failure> {
    let save = match save {
        Some(folder) => Some(Save::new(folder, Existing::Keep).await?),
        None => None,
    };
    table::print(session, job, scope).await?;
    failures::print(session, job).await?;
    match save {
        Some(save) => {
            save_all(
                session,
                job,
                save,
                if scope == TaskScope::FailedOnly { TaskState::Failed } else { TaskState::Succeeded },
            )
            .await?
        }
        None => hint_at_outputs(session.global.format, job),
    }
    Ok(())
}

/// Saves the outputs of all tasks in a state, and says so. As in a local run, a working directory gets the changes of
/// the tasks that failed along with those of the tasks that succeeded.
pub async fn save_all(session: &Session, job: &Job, mut save: Save, state: TaskState) -> Result<(), Failure> {
    let is_withheld = job.verification.as_ref().is_some_and(|verification| verification.withheld);
    if command_output::has_workdir(job) && !is_withheld {
        save.add_changes(session, job, TaskScope::failed_only_if(state == TaskState::Failed)).await?;
        save.finish(&job.id).await?;
        output::note(session.global.format, &save.summary());
        return Ok(());
    }
    let mut pages = rows::Pages::new(&job.id, Some(state));
    while let Some(tasks) = pages.next(&session.client).await? {
        save.add_tasks(session, &job.id, &tasks).await?;
    }
    conclude(session, job, &save, &why_no_files(job, state)).await
}

/// Completes a save, and says how much it has saved or why there was nothing.
async fn conclude(session: &Session, job: &Job, save: &Save, reason_if_empty: &str) -> Result<(), Failure> {
    save.finish(&job.id).await?;
    if !save.warn_if_empty(reason_if_empty) {
        output::note(session.global.format, &save.summary());
    }
    Ok(())
}

/// Returns the most likely reason why the job's tasks in `state` have no files to save. The caller shows it only if no
/// file was saved.
fn why_no_files(job: &Job, state: TaskState) -> String {
    let id = &job.id;
    let tasks = job.tasks().unwrap_or_default();
    let count = if state == TaskState::Failed { tasks.failed } else { tasks.succeeded };
    if job.verification.as_ref().is_some_and(|verification| verification.withheld) {
        format!("the results of {id} have not been verified")
    } else if job.verification.is_some() && tasks.failed > 0 && (count == 0 || state == TaskState::Failed) {
        "the failed tasks of a verified job deliver none of their files".into()
    } else if count == 0 && tasks.failed > 0 {
        format!(
            "no task of {id} has succeeded; for the files of the failed tasks, run `forge job result {id} --failed \
             --save DIR`"
        )
    } else if count == 0 {
        format!("no task of {id} has {state}{}", if job.state.is_final() { "" } else { " yet" })
    } else if state == TaskState::Succeeded && job.kind == forge_tasks::command::KIND && !has_outputs(job) {
        format!("{id} has no outputs; submit it again with `--output PATH`")
    } else {
        format!("the tasks of {id} that {state} have no output files")
    }
}

fn hint_at_outputs(format: Format, job: &Job) {
    if has_outputs(job) && job.tasks().is_some_and(|tasks| tasks.succeeded > 0) {
        output::hint(format, &how_to_download(job));
    }
    if job.kind == forge_tasks::python::KIND && job.tasks().is_some_and(|tasks| tasks.succeeded > 0) {
        output::hint(
            format,
            &format!("get the values in Python with `forge_hub.Client().job(\"{}\").result()`", job.id),
        );
    }
}

fn how_to_download(job: &Job) -> String {
    format!("download the output files with `forge job result {} --save DIR`", job.id)
}

fn has_outputs(job: &Job) -> bool {
    command_output::spec(job).is_some_and(|spec| spec.has_outputs())
}
