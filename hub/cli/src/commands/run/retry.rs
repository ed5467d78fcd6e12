//! `forge job retry --input`: the input files of an earlier job, with some replaced or added.

use super::inputs::Inputs;
use super::upload::{self, Blobs};
use crate::jobs::command_output;
use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use forge_adapters::command::InputFile;
use forge_api::job::Job;
use forge_api::readable::counted;
use forge_client::{Request, parse_json};
use forge_event::Digest;
use std::collections::BTreeMap;

/// Uploads the files that `options` name, and returns the digest of a manifest that also has the job's other inputs.
///
/// A file that replaces another goes to the same tasks. A new one goes to all of them.
pub async fn update_inputs(session: &Session, id: &str, options: &[String]) -> Result<Digest, Failure> {
    let job: Job = session.client.json(Request::get(format!("/v1/jobs/{id}"))).await?;
    let spec = command_output::spec(&job).ok_or_else(|| {
        Failure::usage(format!("`--input` needs a command job, but {id} is a `{}` job", job.kind))
            .with_fix("submit a new job with the other files")
    })?;
    let mut inputs = Inputs::new(&spec.outputs);
    options.iter().try_for_each(|text| inputs.add_option(text))?;
    let earlier: Vec<InputFile> = match spec.inputs {
        Some(digest) => parse_json(&session.client.send(Request::get(format!("/v1/blobs/{digest}"))).await?.bytes)?,
        None => Vec::new(),
    };
    let mut kept: BTreeMap<String, InputFile> = earlier.into_iter().map(|file| (file.path.clone(), file)).collect();
    let mut added = Vec::new();
    for (path, input) in &mut inputs.files {
        match kept.remove(path) {
            Some(replaced) => input.is_shared = replaced.shared,
            None => added.push(path.clone()),
        }
    }
    // A file that was meant to replace another, but has a different name, would otherwise go unnoticed.
    let mut note = format!("replacing {}", counted((inputs.files.len() - added.len()) as u64, "input file"));
    match &added[..] {
        [] => {}
        [only] => note += &format!(", and adding `{only}`"),
        [first, others @ ..] => note += &format!(", and adding `{first}` and {} more", others.len()),
    }
    output::note(session.global.output, &note);

    let mut blobs = Blobs::default();
    let mut manifest = blobs.add_inputs(&inputs)?;
    manifest.extend(kept.into_values());
    let digest = blobs.add_manifest(&manifest);
    upload::all(session, blobs).await?;
    Ok(digest)
}
