//! `forge run --dry-run`: the first commands of a job, and what it would upload.

use super::request::Prepared;
use super::{RunOptions, upload};
use crate::session::{ExistingBlobs, Session};
use crate::terminal::fail::CommandResult;
use crate::terminal::output::{self, Column, column, join, shell_word};
use forge_api::readable::{bytes, counted, grouped};
use serde::Serialize;
use std::collections::BTreeMap;

/// Number of commands, and of files, that are shown.
const SHOWN_MAX: usize = 5;

#[derive(Serialize)]
struct Preview {
    tasks: u64,
    /// The commands of the first few tasks.
    commands: Vec<Vec<String>>,
    /// The input files, largest first.
    inputs: Vec<Input>,
    /// The files and folders that are not sent, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    left_out: BTreeMap<String, &'static str>,
    /// The size of what the hub does not have yet, including tables and the manifest.
    upload_bytes: u64,
    /// The inputs that are URLs, the image and the conda packages. They are neither looked up nor counted.
    remote: Vec<String>,
    /// The jobs that the new job would depend on.
    after: Vec<String>,
}

#[derive(Serialize)]
struct Input {
    path: String,
    bytes: u64,
    shared: bool,
}

const DETAILS: &[Column<Preview>] = &[
    column("tasks", |job| grouped(job.tasks)),
    column("commands", |job| {
        first_lines(job.commands.iter().map(|argv| join(argv, " ", |word| shell_word(word).into())), job.tasks)
    }),
    column("inputs", |job| {
        let line = |input: &Input| {
            format!("{} ({}{})", input.path, bytes(input.bytes), if input.shared { ", for every task" } else { "" })
        };
        first_lines(job.inputs.iter().map(line), job.inputs.len() as u64)
    }),
    column("input size", |job| {
        format!(
            "{} in {}",
            bytes(job.inputs.iter().map(|input| input.bytes).sum()),
            counted(job.inputs.len() as u64, "local file")
        )
    }),
    column("left out", |job| join(&job.left_out, "\n", |(path, reason)| format!("{path} ({reason})"))),
    column("to download", |job| first_lines(job.remote.iter().cloned(), job.remote.len() as u64)),
    column("after", |job| job.after.join(", ")),
    column("to upload", |job| format!("{}, including tables and the list of files", bytes(job.upload_bytes))),
];

/// Joins the first few of `count` lines, and says how many more there are.
fn first_lines(lines: impl Iterator<Item = String>, count: u64) -> String {
    let more = count.saturating_sub(SHOWN_MAX as u64);
    let mut shown = Vec::from_iter(lines.take(SHOWN_MAX));
    if more > 0 {
        shown.push(format!("… and {} more", grouped(more)));
    }
    shown.join("\n")
}

/// Prints what a job would run and upload, without submitting it.
pub async fn print(session: &Session, options: &RunOptions, mut job: Prepared) -> CommandResult {
    options.software.check_files()?;
    if !job.inputs.files.is_empty() {
        let manifest = job.blobs.add_inputs(&job.inputs)?;
        job.blobs.add_manifest(&manifest);
    }
    let urls = job.inputs.files.extract_if(.., |_, input| input.url().is_some()).map(|(path, _)| path);
    let mut remote = Vec::from_iter(urls);
    let software = options.software.given();
    if !software.is_empty() {
        remote.insert(0, software);
    }
    let dependencies = job.body["after"].as_array().into_iter().flatten();
    let after = dependencies
        .filter(|dependency| dependency["reuse"] != true)
        .map(|dependency| output::text(&dependency["job"]))
        .collect();

    let grid = job.parameters.grid();
    let seed = options.setting("seed").as_u64().unwrap_or_default();
    let argv =
        Vec::from_iter(job.body["spec"]["argv"].as_array().into_iter().flatten().filter_map(|word| word.as_str()));
    let command = |task| argv.iter().filter_map(|word| grid.expand(word, task, seed)).collect();
    let commands = (0..job.task_count as u32).take(SHOWN_MAX).map(command).collect();

    let left_out = job.inputs.left_out();
    let mut inputs = Vec::new();
    for (path, input) in job.inputs.files {
        inputs.push(Input { path, bytes: input.bytes, shared: input.role.is_shared });
    }
    inputs.sort_by_key(|input| std::cmp::Reverse(input.bytes));
    // Only ask which blobs the hub lacks. A dry run must not pin those that it has.
    let upload_bytes = upload::missing(session, job.blobs, ExistingBlobs::LeaveAlone).await?.bytes();
    let preview = Preview { tasks: job.task_count, commands, inputs, left_out, upload_bytes, remote, after };
    output::object(session.global.format, &preview, DETAILS);
    Ok(0)
}
