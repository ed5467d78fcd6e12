//! Saves the result documents and output files of built-in kinds, for one job or for a group.

use super::{DOWNLOADS_MAX, Existing, Save};
use crate::jobs::{delivery, results};
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use forge_api::file::{output_name, sanitize};
use forge_api::group::Group;
use forge_api::job::{Job, JobState};
use forge_api::readable::counted;
use forge_api::task::{TaskOutput, TaskState};
use forge_client::Request;
use forge_event::JobId;
use forge_tasks::command::TreeEntry;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The result document and the output files of a job that has succeeded, which are to be saved.
struct Outputs {
    job: JobId,
    document: Vec<u8>,
    files: Vec<TaskOutput>,
    /// Whether its files are named after its input, so that other jobs' files are likely to have other names.
    is_named_after_input: bool,
}

/// Writes `JOB.json` and the job's output files. Returns their paths.
pub async fn job(session: &Session, job: &Job, folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let outputs = fetch(session, &job.id, job.recall.is_some()).await?;
    save(session, &job.id, folder, None, vec![outputs]).await
}

/// Writes `GROUP.csv`, and `JOB.json` and the output files of each job that has succeeded. Returns their paths,
/// apart from the outputs of tasks, which go into a folder for each job.
pub async fn group(session: &Session, group: &Group, folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let succeeded = group.rows.iter().filter(|row| row.state == JobState::Succeeded);
    let (with_tasks, built_in): (Vec<_>, Vec<_>) = succeeded.partition(|row| forge_tasks::has_tasks(&row.kind));
    let mut jobs: Vec<_> = futures::stream::iter(built_in)
        .map(|row| fetch(session, &row.job, row.recalled))
        .buffered(DOWNLOADS_MAX)
        .try_collect()
        .await?;
    let skipped = group.rows.len() - jobs.len() - with_tasks.len();
    if skipped > 0 {
        output::warn(&format!("no results to save for {skipped} of {}", counted(group.rows.len() as u64, "job")));
    }
    for row in with_tasks {
        let job: Job = session.client.json(Request::get(format!("/v1/jobs/{}", row.job))).await?;
        let save = Save::new(&folder.join(parse_id(&row.job)?.to_string()), Existing::Keep).await?;
        crate::jobs::tasks::save_all(session, &job, save, TaskState::Succeeded).await?;
    }
    separate(&mut jobs);
    let name = sanitize(&format!("{}.csv", group.id)).unwrap_or_else(|| "group.csv".into());
    save(session, &group.id, folder, Some((name, group.to_csv().into())), jobs).await
}

/// Saves the jobs' result documents and files in `folder`, and returns their paths. `table` is the file name and
/// contents of a group's CSV table, if there is one to save with them.
async fn save(
    session: &Session,
    id: &str,
    folder: &Path,
    table: Option<(String, Vec<u8>)>,
    jobs: Vec<Outputs>,
) -> Result<Vec<PathBuf>, Failure> {
    let save = Save::new(folder, Existing::Keep).await?;
    let mut documents = Vec::from_iter(table);
    let mut files = Vec::new();
    for outputs in jobs {
        documents.push((format!("{}.json", outputs.job), outputs.document));
        files.extend(outputs.files);
    }
    for (name, contents) in &documents {
        save.write(name, contents);
    }
    let download = async |file: &TaskOutput| {
        let url = format!("/v1/blobs/{}", file.entry.digest.as_deref().unwrap_or_default());
        save.download(session, (&url, 0), &[file], &|_| Ok(())).await.map(drop)
    };
    futures::stream::iter(&files).map(download).buffer_unordered(DOWNLOADS_MAX).try_collect::<()>().await?;
    save.finish(id).await?;
    let names = documents.iter().map(|(name, _)| name).chain(files.iter().map(|file| &file.saved_path));
    Ok(names.map(|name| folder.join(name)).collect())
}

/// Checks an ID that becomes part of a path.
fn parse_id(id: &str) -> Result<JobId, Failure> {
    Ok(id.parse().map_err(|_| anyhow::anyhow!("the hub sent the invalid job ID `{id}`"))?)
}

/// Downloads a job's result document, and lists the files that it names.
async fn fetch(session: &Session, id: &str, is_recalled: bool) -> Result<Outputs, Failure> {
    let job = parse_id(id)?;
    let document = session.client.send(delivery::document_request(id, is_recalled)).await?.bytes.to_vec();
    let (report, inputs) = results::report(&session.client, id, &document).await?;
    let files = report.files.iter().map(|output| {
        let name = output_name(&report, output, &inputs);
        let digest = output.file.digest;
        let bytes = output.file.bytes;
        TaskOutput::new(TreeEntry::of_blob(name.clone(), digest, bytes).into(), name)
    });
    Ok(Outputs { job, document, files: files.collect(), is_named_after_input: report.named_after.is_some() })
}

/// Moves each job's files into a subfolder, unless they are named after their inputs and all names differ.
fn separate(jobs: &mut [Outputs]) {
    // Compare the names in lower case, because some file systems ignore case.
    let mut names = BTreeSet::new();
    let mut is_new = |file: &TaskOutput| names.insert(file.saved_path.to_lowercase());
    if jobs.iter().all(|outputs| outputs.is_named_after_input && outputs.files.iter().all(&mut is_new)) {
        return;
    }
    for Outputs { job, files, .. } in jobs {
        for file in files {
            file.saved_path = format!("{job}/{}", file.saved_path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_share_the_directory_only_if_their_inputs_give_them_distinct_names() {
        let saved = |names: [&str; 2], is_named_after_input| {
            let job = |(job, name): (u64, &str)| {
                let file = TaskOutput { saved_path: name.into(), ..TaskOutput::default() };
                Outputs { job: JobId(job), document: Vec::new(), files: vec![file], is_named_after_input }
            };
            let mut jobs: Vec<Outputs> = (1..).zip(names).map(job).collect();
            separate(&mut jobs);
            output::join(jobs, " ", |outputs| outputs.files[0].saved_path.clone())
        };
        assert_eq!(saved(["a.mp4", "b.mp4"], true), "a.mp4 b.mp4");
        assert_eq!(saved(["a.mp4", "A.mp4"], true), "j1/a.mp4 j2/A.mp4");
        assert_eq!(saved(["C.npy", "L.npy"], false), "j1/C.npy j2/L.npy");
    }
}
