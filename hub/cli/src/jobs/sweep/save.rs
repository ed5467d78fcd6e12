//! Saves the table of a sweep, and the results and output files of its jobs.

use super::REQUESTS_MAX;
use crate::jobs::results;
use crate::session::client::Request;
use crate::session::{Session, blob};
use crate::terminal::fail::Failure;
use crate::terminal::output;
use anyhow::Context as _;
use forge_api::file::{output_name, sanitize};
use forge_api::job::JobState;
use forge_api::readable::counted;
use forge_api::sweep::{Sweep, SweepRow};
use forge_event::{Digest, JobId};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// What a job that has succeeded leaves to save.
struct Saved {
    job: JobId,
    document: Vec<u8>,
    files: Vec<(String, Digest)>,
    /// Whether its files are named after its input, so that other jobs' files are likely to have other names.
    is_named_after_input: bool,
}

/// Writes `SWEEP.csv`, and `JOB.json` and the output files of each job that has succeeded. Returns their paths.
///
/// Files that are named after their inputs go into `directory` itself if the names differ, and any others into a
/// subdirectory per job.
///
/// # Errors
/// Nothing is written if an output file would replace a different one.
pub async fn save(session: &Session, sweep: &Sweep, directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let succeeded = futures::stream::iter(sweep.rows.iter().filter(|row| row.state == JobState::Succeeded));
    let jobs: Vec<Saved> = succeeded.map(|row| fetch(session, row)).buffered(REQUESTS_MAX).try_collect().await?;
    let files = paths(&jobs, directory);
    let mut missing = Vec::new();
    for (path, digest) in &files {
        if !path.exists() {
            missing.push((path, digest));
        } else if blob::hash(path)? != *digest {
            let detail = format!("{} already exists with different contents", path.display());
            return Err(Failure::usage(detail).with_fix("choose another directory"));
        }
    }

    let table = directory.join(sanitize(&format!("{}.csv", sweep.id)).unwrap_or_else(|| "sweep.csv".into()));
    let mut written = vec![write(table, sweep.to_csv().as_bytes())?];
    for Saved { job, document, .. } in &jobs {
        written.push(write(directory.join(format!("{job}.json")), document)?);
    }
    for (path, digest) in missing {
        create_parent(path)?;
        session.client.get_blob(digest, path).await?;
    }
    if let skipped @ 1.. = sweep.rows.len() - jobs.len() {
        let total = counted(sweep.rows.len() as u64, "job");
        output::err(&format!("warning: no results to save for {skipped} of {total}"));
    }
    written.extend(files.into_iter().map(|(path, _)| path));
    Ok(written)
}

async fn fetch(session: &Session, row: &SweepRow) -> Result<Saved, Failure> {
    // The ID becomes part of a path.
    let job: JobId = row.job.parse().map_err(|_| anyhow::anyhow!("the hub sent the invalid job ID `{}`", row.job))?;
    let document = session.client.send(Request::get(format!("/v1/jobs/{job}/result"))).await?.bytes;
    let (report, inputs) = results::report(&session.client, &row.job, &document).await?;
    let files = report.files.iter().map(|output| (output_name(&report, output, &inputs), output.file.digest)).collect();
    Ok(Saved { job, document, files, is_named_after_input: report.named_after.is_some() })
}

fn paths(jobs: &[Saved], directory: &Path) -> Vec<(PathBuf, Digest)> {
    // Some file systems ignore case.
    let mut names = BTreeSet::new();
    let is_flat = jobs.iter().all(|saved| {
        saved.is_named_after_input && saved.files.iter().all(|(name, _)| names.insert(name.to_lowercase()))
    });
    let mut paths = Vec::new();
    for saved in jobs {
        let folder = if is_flat { directory.into() } else { directory.join(saved.job.to_string()) };
        paths.extend(saved.files.iter().map(|(name, digest)| (folder.join(name), *digest)));
    }
    paths
}

fn create_parent(path: &Path) -> anyhow::Result<()> {
    let parent = path.parent().unwrap_or(path);
    std::fs::create_dir_all(parent).with_context(|| format!("creating {}", parent.display()))
}

fn write(path: PathBuf, contents: &[u8]) -> anyhow::Result<PathBuf> {
    create_parent(&path)?;
    std::fs::write(&path, contents).with_context(|| format!("writing {}", path.display()))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_share_the_directory_only_if_their_inputs_give_them_distinct_names() {
        let saved = |names: [&str; 2], is_named_after_input| {
            let job = |(job, name): (u64, &str)| {
                let files = vec![(name.into(), Digest::default())];
                Saved { job: JobId(job), document: Vec::new(), files, is_named_after_input }
            };
            let jobs: Vec<Saved> = (1..).zip(names).map(job).collect();
            output::join(paths(&jobs, Path::new("out")), " ", |(path, _)| path.display().to_string())
        };
        assert_eq!(saved(["a.mp4", "b.mp4"], true), "out/a.mp4 out/b.mp4");
        assert_eq!(saved(["a.mp4", "A.mp4"], true), "out/j1/a.mp4 out/j2/A.mp4");
        assert_eq!(saved(["C.npy", "L.npy"], false), "out/j1/C.npy out/j2/L.npy");
    }
}
