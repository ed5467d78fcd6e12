//! `forge job retry --input`: the input files of an earlier job, with some replaced or added.

use super::inputs::Inputs;
use super::inputs::Role;
use super::upload::{self, Blobs};
use crate::jobs::command_output;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_client::Request;
use forge_event::Digest;
use forge_tasks::command::InputFile;
use forge_tasks::command::manifest;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Uploads the files that `options` name, and returns the digest of a manifest that also has the job's other inputs.
///
/// A file that replaces another goes to the same tasks. A new one goes to all of them.
pub async fn update_inputs(session: &Session, id: &str, options: &[String]) -> Result<Digest, Failure> {
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let spec = command_output::spec(&job).ok_or_else(|| {
        Failure::usage(format!("`--input` needs a command job, but {id} is a `{}` job", job.kind))
            .with_fix("submit a new job with the other files")
    })?;
    let mut inputs = Inputs::new(&Vec::from_iter(spec.all_outputs().cloned()));
    for text in options {
        let (path, role) = Role::split(text);
        inputs.add_option(&path, role)?;
    }
    inputs.check_left_out()?;
    let original_inputs: Vec<InputFile> = match spec.inputs {
        Some(digest) => {
            let encoded = session.client.send(Request::get(format!("/v1/blobs/{digest}"))).await?.bytes;
            if Digest::of(&encoded) != digest {
                return Err(forge_client::Error::DigestMismatch(digest).into());
            }
            manifest::decode(&encoded).map_err(anyhow::Error::from)?
        }
        None => Vec::new(),
    };
    let writable = original_inputs.iter().filter(|file| file.is_writable);
    let writable_folders: BTreeSet<PathBuf> =
        writable.filter_map(|file| Some(file.path().rsplit_once('/')?.0.into())).collect();
    let mut kept: BTreeMap<String, InputFile> =
        original_inputs.into_iter().map(|file| (file.entry.path.clone(), file)).collect();
    let mut added = Vec::new();
    for (path, input) in &mut inputs.files {
        match kept.remove(path) {
            Some(replaced) => {
                input.role.is_shared = replaced.is_shared;
                input.role.is_writable |= replaced.is_writable;
            }
            None => {
                input.role.is_writable |= Path::new(path).ancestors().any(|folder| writable_folders.contains(folder));
                added.push(path.clone());
            }
        }
    }
    // Tell the user which files are new. Otherwise, a replacement with the wrong name would go unnoticed.
    let mut note = format!("replacing {}", counted((inputs.files.len() - added.len()) as u64, "input file"));
    match &added[..] {
        [] => {}
        [only] => note += &format!(", and adding `{only}`"),
        [first, others @ ..] => note += &format!(", and adding `{first}` and {} more", others.len()),
    }
    output::note(session.global.format, &note);

    let mut blobs = Blobs::default();
    let mut manifest = blobs.add_inputs(&inputs)?;
    manifest.extend(upload::copy_remote(session, &inputs).await?);
    // A URL can expand to several files, whose paths are known only now. They too replace the original files.
    for file in &manifest {
        kept.remove(file.path());
    }
    manifest.extend(kept.into_values());
    let digest = blobs.add_manifest(&manifest);
    upload::all(session, blobs).await?;
    Ok(digest)
}
