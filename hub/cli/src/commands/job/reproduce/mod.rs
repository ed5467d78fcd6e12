//! `forge job reproduce` puts one task into a folder, and with `--run` runs it from there, without a hub.
//!
//! The task may be a colleague's, so everything in it is untrusted. Writing the folder runs no code, the task can
//! choose file names only below [`INPUTS`], and `run.sh` contains no text from the task.

mod files;
mod run_local;

pub use run_local::{RunLocal, run};

use crate::jobs::save::{Existing, Save};
use crate::remote::TRANSFERS_MAX;
use crate::session::{Session, ids};
use crate::terminal::fail::{CommandResult, Failure};
use crate::terminal::output::{self, join};
use anyhow::Context;
use clap::Args;
use forge_api::invocation::TaskInvocation;
use forge_api::job::Job;
use forge_api::readable::{bytes, counted, shell_word};
use forge_api::tree::FileEntry;
use forge_client::Request;
use forge_event::{Digest, ShardId};
use forge_tasks::command::variables::HIDDEN;
use forge_tasks::command::{Spec, WRITABLE};
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The file that holds the [`TaskInvocation`].
const DESCRIPTION: &str = "task.json";
const INPUTS: &str = "inputs";
/// The output files of the last run.
const OUTPUTS: &str = "outputs";
/// The blobs of an image or a conda environment, each named after its digest.
const SOFTWARE: &str = "software";

#[derive(Args)]
#[command(after_help = "Examples:
  forge job reproduce j1842.17 bug
  bug/run.sh                              run it in a sandbox, as an agent does
  bug/run.sh -- python3 -m pdb sim.py     run a debugger or a shell in its place")]
pub struct Reproduce {
    /// The task, such as j1842.17 or last.17, counting from 0; a job with one task needs no number
    #[arg(required_unless_present = "run", conflicts_with = "RunLocal")]
    task: Option<String>,
    /// A new or empty folder [default: the task's ID]
    folder: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Running the task")]
    pub run: Option<RunLocal>,
}

/// Downloads a task's inputs and software into a new folder, and adds the scripts that run it.
pub async fn write(session: &Session, options: &Reproduce) -> CommandResult {
    let name = options.task.as_deref().expect("clap requires a task unless `--run` is given");
    let id = find_task(session, name).await?;
    let folder = options.folder.clone().unwrap_or_else(|| id.to_string().into());
    if folder.symlink_metadata().is_ok() && !folder.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
        let detail = format!("{} exists, and is not an empty folder", folder.display());
        return Err(Failure::usage(detail).with_fix("name a new folder"));
    }
    let url = format!("/v1/jobs/{}/tasks/{}", id.job, id.shard);
    let task: TaskInvocation = session.client.json(Request::get(format!("{url}/invocation"))).await?;
    if let Some(in_place) = &task.spec.options.in_place {
        return Err(Failure::usage(format!(
            "{id} has run in place (on a shared disk), so the hub has none of its files"
        ))
        .with_fix(format!("run it yourself in {}", in_place.folder)));
    }
    let root = create_private(&folder).with_context(|| format!("cannot create {}", folder.display()))?;

    session.stay_with_job();
    let save = Save::new(&root.join(INPUTS), Existing::Keep).await?;
    let entries = task.inputs.iter().map(|input| input.entry.clone()).collect();
    save.download_tree(session, &format!("{url}/inputs"), entries).await?;
    for (path, text) in &task.inline_inputs {
        save.add_entry(&FileEntry { path: path.clone(), ..FileEntry::default() }, &mut text.as_bytes());
    }
    save.finish_tree()?;
    download_software(session, &task.spec, &root.join(SOFTWARE)).await?;
    // The scripts are written last, so that an incomplete folder cannot be run.
    write_scripts(&root, &task).with_context(|| format!("cannot write to {}", folder.display()))?;
    print(session, &folder, &task);
    Ok(0)
}

/// Resolves a task's name. A job's name stands for its only task.
async fn find_task(session: &Session, text: &str) -> Result<ShardId, Failure> {
    let mut id = ids::job_or_shard(&session.client, text).await?;
    if !id.contains('.') {
        let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
        if let Some(tasks) = job.tasks()
            && tasks.total > 1
        {
            let fix = format!("name one of the tasks that `forge job result {id}` lists, as in {id}.0");
            return Err(Failure::usage(format!("{id} has {}", counted(tasks.total, "task"))).with_fix(fix));
        }
        id += ".0";
    }
    id.parse().map_err(|_| Failure::usage(format!("`{text}` is not a task, such as j1842.17")))
}

/// Creates a folder that only its user can enter, since it will hold the job's variables. Returns its absolute path.
fn create_private(folder: &Path) -> std::io::Result<PathBuf> {
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    folder.canonicalize()
}

async fn download_software(session: &Session, spec: &Spec, folder: &Path) -> Result<(), Failure> {
    let Some((_, software)) = spec.options.software() else { return Ok(()) };
    output::note(session.global.format, &format!("downloading {}", software.name));
    fs::create_dir(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let download = async |digest: Digest| session.client.get_blob(&digest, &folder.join(digest.hex())).await.map(drop);
    let downloads = stream::iter(BTreeSet::from_iter(software.blobs())).map(download);
    Ok(downloads.buffer_unordered(TRANSFERS_MAX).try_collect::<()>().await?)
}

/// Writes the task's description, `env.sh` and `run.sh`.
fn write_scripts(folder: &Path, task: &TaskInvocation) -> anyhow::Result<()> {
    fs::write(folder.join(DESCRIPTION), serde_json::to_string_pretty(task)? + "\n")?;

    let visible = task.env.iter().filter(|(_, value)| *value != HIDDEN);
    let exports = join(visible, "", |(name, value)| format!("export {}={}\n", shell_word(name), shell_word(value)));
    let heading = "# The task's variables, for running its command by hand in `inputs`, without a sandbox.";
    fs::write(folder.join("env.sh"), format!("{heading}\n{exports}"))?;

    let program = std::env::current_exe()?;
    let script = format!(
        r#"#!/bin/sh
# Runs the `spec` of task.json in a sandbox, on a copy of `inputs`, and replaces `outputs`. See `./run.sh --help`.
forge={}
[ -x "$forge" ] || forge=forge
exec "$forge" job reproduce --run "$(dirname "$0")" "$@"
"#,
        shell_word(&program.to_string_lossy())
    );
    fs::write(folder.join("run.sh"), script)?;
    Ok(fs::set_permissions(folder.join("run.sh"), Permissions::from_mode(0o755))?)
}

/// Returns the options that the user has to pass to `run.sh` for the task's secrets, volumes and hidden environment
/// variables, whose values the hub does not have or does not reveal.
fn needed_options(spec: &Spec) -> Vec<String> {
    let hidden = spec.env.iter().filter(|(_, value)| *value == HIDDEN);
    let mut options = Vec::from_iter(hidden.map(|(name, _)| format!("--env {name}=VALUE")));
    options.extend(spec.options.secrets.iter().map(|name| format!("--secret {name}=@FILE")));
    options.extend(spec.options.volumes.iter().map(|volume| match volume.strip_suffix(WRITABLE) {
        Some(name) => format!("--volume {name}=PATH{WRITABLE}"),
        None => format!("--volume {volume}=PATH"),
    }));
    options
}

/// Prints a summary of the task that was written to `folder`, and how to run it.
fn print(session: &Session, folder: &Path, task: &TaskInvocation) {
    let format = session.global.format;
    let mut needs = needed_options(&task.spec);
    if task.spec.options.network {
        needs.push("--allow-network".into());
    }
    if format.is_json() {
        let folder = folder.to_string_lossy();
        return output::json(
            &json!({"folder": folder, "job": task.job, "task": task.task, "argv": task.argv, "needs": needs}),
        );
    }
    let size = bytes(task.inputs.iter().map(|input| input.entry.bytes).sum());
    let lines = [
        ("task", format!("{}.{}", task.job, task.task)),
        ("command", join(&task.argv, " ", |word| shell_word(word).into_owned())),
        ("seed", task.env.get("FORGE_SEED").cloned().unwrap_or_default()),
        ("inputs", format!("{} ({size})", counted(task.inputs.len() as u64, "file"))),
        ("software", task.spec.options.software().map_or("this machine's".into(), |(_, given)| given.name.clone())),
        ("installs", task.spec.packages.as_deref().unwrap_or_default().join(" ")),
        ("needs packages", task.packages.join(" ")),
        ("needs options", needs.join(" ")),
    ];
    let lines = lines.into_iter().filter(|(_, text)| !text.is_empty());
    output::lines(&Vec::from_iter(lines.map(|(label, text)| (label, output::escaped_line(&text)))));
    let script = folder.join("run.sh");
    let script = script.to_string_lossy();
    output::hint(format, &format!("run it with `{}`; add `-- COMMAND` for a debugger or a shell", shell_word(&script)));
}
