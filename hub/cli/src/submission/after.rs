//! `--after`, which `forge submit`, `forge run` and `forge job retry` share.

use crate::jobs::group;
use crate::session::ids;
use crate::terminal::fail::{AUTH, Failure, NOT_FOUND, USAGE};
use clap::Args;
use forge_api::dependency::DependencyRequest;
use forge_api::job::{Job, JobState};
use forge_client::{Client, Request};

#[derive(Args, Default)]
pub struct After {
    /// Start once this job or group has succeeded (repeatable)
    ///
    /// The new job gets that job's output files as inputs, in FOLDER. By default, the folder is named after that job's
    /// ID. With an empty FOLDER, as in `j12=`, it gets no files.
    #[arg(long = "after", value_name = "JOB[=FOLDER]")]
    after: Vec<String>,
    /// Like --after, but start even if that job fails, using the outputs of whatever succeeded
    #[arg(long, value_name = "JOB[=FOLDER]")]
    after_any: Vec<String>,
}

impl After {
    /// Looks up the jobs, and returns the `after` field of a submission, or `None` if there are none.
    ///
    /// A group stands for all of its jobs, each with a subfolder that is named after it.
    pub async fn resolve(&self, client: &Client) -> Result<Option<Vec<DependencyRequest>>, Failure> {
        let mut dependencies = Vec::new();
        let accepting_failure = self.after_any.iter().map(|text| (text, Some(true)));
        for (text, accepts_failure) in self.after.iter().map(|text| (text, None)).chain(accepting_failure) {
            let (name, folder) = split(text);
            let job = ids::job_or_group(client, name).await?;
            if !ids::is_group(&job) {
                if accepts_failure.is_none() {
                    check_can_succeed(client, &job).await?;
                }
                dependencies.push(DependencyRequest {
                    job,
                    folder: folder.map(String::from),
                    accepts_failure,
                    reuse: None,
                    assume_unchanged: None,
                });
                continue;
            }
            let group = group::get(client, &job).await?.into_inner();
            if let Some(shortfall) = group::shortfall(&group) {
                let fix = "submit the rest of the group's jobs, or name each job with its own `--after`";
                return Err(Failure::usage(format!("group {name} is incomplete: {shortfall}")).with_fix(fix));
            }
            if let Some(row) = group.rows.iter().find(|row| is_unsuccessful(row.state) && accepts_failure.is_none()) {
                let fix = format!("run `forge job retry {name}`, then repeat this command");
                return Err(dependency_failed(&format!("{} of group {name}", row.job), row.state).with_fix(fix));
            }
            dependencies.extend(group.rows.into_iter().map(|row| {
                let folder = folder.map(|folder| subfolder(folder, &row.job));
                DependencyRequest { job: row.job, folder, accepts_failure, reuse: None, assume_unchanged: None }
            }));
        }
        Ok(if dependencies.is_empty() { None } else { Some(dependencies) })
    }
}

/// Rejects a job that has failed or was cancelled. The hub would too, but only after the inputs have been uploaded.
pub async fn check_can_succeed(client: &Client, id: &str) -> Result<(), Failure> {
    let job: Job = match client.json(Request::get(format!("/v1/jobs/{id}"))).await.map_err(Failure::from) {
        // Skip the check if the job cannot be read. A key may be allowed to submit but not to read, and the hub reports
        // an unknown job when the new one is submitted.
        Err(failure) if matches!(failure.exit, AUTH | NOT_FOUND) => return Ok(()),
        job => job?,
    };
    if !is_unsuccessful(job.state) {
        return Ok(());
    }
    let failed_flag = if job.tasks().is_some_and(|tasks| tasks.succeeded < tasks.total) { " --failed" } else { "" };
    Err(dependency_failed(id, job.state)
        .with_fix(format!("`forge job retry {id}{failed_flag}` runs it again as a new job, and prints the new ID"))
        .with_fix(format!("then repeat this command with that ID in place of {id}"))
        .with_fix(format!("or go on with what has succeeded: `--after-any {id}`")))
}

fn is_unsuccessful(state: JobState) -> bool {
    matches!(state, JobState::Failed | JobState::Cancelled)
}

fn dependency_failed(job: &str, state: JobState) -> Failure {
    Failure::new(USAGE, "dependency_failed", format!("a dependency has to succeed, but {job} {}", state.outcome()))
}

/// Splits `JOB=FOLDER`, and drops what a shell's completion adds around the folder.
fn split(text: &str) -> (&str, Option<&str>) {
    let Some((name, folder)) = text.split_once('=') else { return (text, None) };
    let plain = folder.trim_end_matches('/').trim_start_matches("./");
    (name, Some(if plain.is_empty() { folder } else { plain }))
}

/// Returns the folder, below `folder`, in which a dependent job finds the output files of one `job` of a group. An
/// empty `folder` means that no files are wanted, and stays empty.
fn subfolder(folder: &str, job: &str) -> String {
    match folder {
        "" => String::new(),
        "." => job.into(),
        _ => format!("{folder}/{job}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_is_optional_and_may_be_empty() {
        let folders = ["j1", "j1=", "j1=./", "j1=./fits/", "j1=/"].map(|text| split(text).1);
        assert_eq!(folders, [None, Some(""), Some("."), Some("fits"), Some("/")]);
    }
}
