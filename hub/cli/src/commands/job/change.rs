//! `forge job set` and `forge job retry`.

use crate::arguments::flags::Flags;
use crate::commands::run;
use crate::jobs::save::{Existing, Save};
use crate::jobs::{command_output, diagnosis, group, job_output, tasks, watch};
use crate::remote::url::is_url;
use crate::session::{Session, ids};
use crate::submission::after::After;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Format, to_json};
use clap::Args;
use forge_api::change::{ChangeRequest, RetryRequest};
use forge_api::job::Job;
use forge_api::tree::InputTree;
use forge_client::{Body, Request};
use serde_json::json;
use std::path::Path;

/// The job settings that can be changed after submission.
pub type Changes = Flags<ChangeRequest>;

pub async fn set(session: &Session, id: &str, changes: &Changes) -> CommandResult {
    if changes.given == json!({}) {
        return Err(Failure::usage("nothing to change")
            .with_fix("pass an option such as `--priority 7`; see `forge job set --help`"));
    }
    let id = ids::JOB.find(&session.client, id).await?;
    let request = Request::patch(format!("/v1/jobs/{id}"), &changes.given);
    let mut job: Body<Job> = session.client.json(request).await?;
    if session.global.format.is_table() {
        // The response to the change omits the job's limits, so fetch the full job for display. The change has been
        // applied either way, so a failure of this request is ignored.
        job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await.unwrap_or(job);
    }
    diagnosis::print(session, &job).await;
    Ok(0)
}

#[derive(Args)]
#[command(after_help = "Examples:
  forge job retry last
  forge job retry j1842 --deadline 4h                   `none` removes a limit
  forge job retry last --failed --memory 8GiB           only the tasks that did not succeed
  forge job retry last --failed --input sim.py          the same, after fixing a bug in sim.py")]
pub struct Retry {
    /// Job or group ID, name, or `last`
    id: String,
    /// Run only the tasks that did not succeed; the new job's table includes the earlier successes
    #[arg(long)]
    failed: bool,
    /// Replace or add input files of a command; the others stay as they were submitted
    #[arg(long = "input", value_name = "PATH[=NAME]", num_args = 1..)]
    inputs: Vec<String>,
    #[command(flatten)]
    after: After,
    #[command(flatten)]
    changes: Flags<RetryRequest>,
    /// Submit the job and return at once
    #[arg(long)]
    detach: bool,
}

/// Resubmits a job or group with the given changes, and follows it unless `--detach` is set.
pub async fn retry(session: &Session, options: &Retry) -> CommandResult {
    let Retry { id, failed, inputs, after, changes, detach } = options;
    let mut body = changes.given.clone();
    if let Some(after) = after.resolve(&session.client).await? {
        body["after"] = to_json(&after);
    }
    if *failed {
        body["failed_only"] = true.into();
    }
    let id = ids::job_or_group(&session.client, id).await?;
    // Retrying a group resubmits only its unsuccessful jobs, with or without `--failed`.
    if ids::is_group(&id) {
        if !inputs.is_empty() {
            let failure = Failure::usage(format!("`--input` needs a command job, but {id} is a group"));
            return Err(failure.with_fix(format!("retry one of the jobs in `forge jobs --group {id}`")));
        }
        return group::retry(session, &id, &body, !*detach).await;
    }
    if !inputs.is_empty() {
        body["inputs"] = run::update_inputs(session, &id, inputs).await?.to_string().into();
    }
    if !*detach {
        session.stay_with_job();
    }
    let job: Body<Job> = session.client.json(Request::post(format!("/v1/jobs/{id}/retry"), &body)).await?;
    if let Some(resumed) = &job.resumed {
        let note =
            format!("tasks resume from their checkpoints in {}, if any; `--from-start` ignores those", resumed.job);
        output::note(session.global.format, &note);
    }
    if !*detach {
        output::hint(session.global.format, &format!("submitted {}", job.id));
        return finish(session, &job.id).await;
    }
    job_output::print(session, &job);
    output::hint(session.global.format, &format!("follow its progress with `forge watch {}`", job.id));
    Ok(0)
}

/// Waits for a retried job, and saves its output files in the folder where the original job's were saved, if that
/// folder exists on this machine or is a URL.
async fn finish(session: &Session, id: &str) -> CommandResult {
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let spec = command_output::spec(&job).unwrap_or_default();
    let folder = spec.client.as_ref().and_then(|client| client.save.as_ref());
    let Some(folder) = folder.filter(|folder| is_url(folder) || Path::new(folder).is_dir()) else {
        return watch::finish(session, id).await;
    };
    let outputs = Vec::from_iter(spec.all_outputs().cloned());
    let mut save = Save::new(folder.as_ref(), Existing::Replace(&outputs)).await?;
    if spec.inputs.is_some() && !spec.workdir {
        let sent: InputTree = session.client.json(Request::get(format!("/v1/jobs/{id}/inputs"))).await?;
        save.set_sent(sent.files);
    }
    if session.global.format == Format::Id {
        output::out(&format!("{id}\n"));
    }
    let job = watch::until_finished(session, id).await?;
    tasks::finish(session, &job, Some(save)).await
}
