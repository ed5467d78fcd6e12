//! `forge run`: the user's own program, once or for each combination of parameters.

mod add;
mod dry_run;
mod earlier;
mod in_place;
mod inputs;
mod options;
mod parameters;
mod request;
mod retry;
pub mod sbatch;
mod single;
mod upload;
mod workdir;

pub use options::RunOptions;
pub use retry::update_inputs;
pub use sbatch::Sbatch;

use crate::jobs::save::{Existing, Save};
use crate::jobs::{job_output, tasks, watch};
use crate::session::Session;
use crate::software::packages::VirtualEnvironment;
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, Format};
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_api::tree::FileEntry;
use forge_client::{Body, Request};
use request::Prepared;
use serde::Deserialize;
use serde_json::json;

/// Looks up what the options refer to, and builds their request.
async fn prepare(session: &Session, options: &RunOptions) -> Result<Prepared, Failure> {
    let earlier = earlier::Earlier::resolve(session, options).await?;
    let in_place = if options.in_place { Some(in_place::describe(session, options.dry_run).await?) } else { None };
    request::prepare(options, earlier, in_place)
}

/// Checks the options, uploads the inputs and submits the job. Unless detached, it then waits for the outcome.
pub async fn run(session: &Session, options: &RunOptions) -> CommandResult {
    let format = session.global.format;
    if options.save.is_some() && options.workdir.is_none() && options.all_outputs().is_empty() {
        return Err(Failure::usage("`--save` would have nothing to download, because the job has no outputs")
            .with_fix("name what the program writes with `--output PATH`, or keep all of it with `--output '*'`"));
    }
    let prepared = prepare(session, options).await?;
    if options.dry_run {
        return dry_run::print(session, options, prepared).await;
    }
    let Prepared { mut body, mut blobs, task_count, inputs, .. } = prepared;
    // Create the folder for the outputs now, so that a failure does not come after hours of computing.
    let outputs = options.all_outputs();
    let mut save = match options.save_folder() {
        Some(folder) => Some(Save::new(folder, Existing::Replace(&outputs)).await?),
        None => None,
    };
    let architecture = crate::software::architecture(body["requirements"]["cpu_class"].as_str());
    if let Some((field, software)) = options.software.resolve(session, architecture).await? {
        body["spec"][field] = json!(software);
    }
    if !body["spec"]["packages"].is_null() {
        let requirements = VirtualEnvironment::deserialize(&body["spec"]).expect("the spec has been validated");
        forge_api::change::merge(&mut body["spec"], &json!(requirements.resolve(session).await?));
    }
    // Reading the inputs can take minutes, so it comes last.
    if !inputs.files.is_empty() {
        let manifest = [upload::copy_remote(session, &inputs).await?, blobs.add_inputs(&inputs)?].concat();
        body["spec"]["inputs"] = json!(blobs.add_manifest(&manifest));
        if let Some(save) = &mut save {
            save.set_sent(manifest.into_iter().map(|file| FileEntry::from(file.entry)));
        }
    }
    upload::all(session, blobs).await?;
    if !options.is_detached() {
        session.stay_with_job();
    }

    if options.is_single() {
        return single::run(session, options, &body, save).await;
    }
    if let Some(name) = &options.add_to {
        return add::run(session, name, &body["spec"]).await;
    }
    let job: Body<Job> = session.client.json(Request::post("/v1/jobs", &body)).await?;
    let id = &job.id;
    if options.is_detached() {
        job_output::print(session, &job);
        if job.open {
            output::hint(
                format,
                &format!("add tasks with `forge run --job {id} …`, and then run `forge job close {id}`"),
            );
        }
        output::hint(format, &format!("follow it with `forge watch {id}` or `forge logs {id} --follow`"));
        if let Some(workdir) = &options.workdir {
            let folder = workdir.to_string_lossy();
            let folder = output::shell_word(&folder);
            output::hint(format, &format!("afterwards, get its files with `forge job result {id} --save {folder}`"));
        }
        return Ok(0);
    }
    match format {
        Format::Id => output::out(&format!("{id}\n")),
        _ => output::note(format, &format!("submitted {id} with {}", counted(task_count, "task"))),
    }
    let job = watch::until_finished(session, id).await?;
    tasks::finish(session, &job, save).await
}
