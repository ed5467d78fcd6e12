//! Writes the manifest (the list of input files) for a `command` job whose `inputs` are a plain map from paths to
//! blobs.

use super::Submitter;
use super::references::{failure, invalid};
use crate::budget::Meter;
use crate::storage::blobs::View;
use forge_api::{Code, Problem};
use forge_event::{Digest, ProjectId, Scope};
use forge_projections::World;
use forge_tasks::command::{EntryKind, InputFile, Slice, TreeEntry, manifest};
use std::collections::BTreeMap;

const POINTER: &str = "/spec/inputs";
/// The name under which the project's list of blobs shows such a manifest.
const NAME: &str = "inputs.json";

/// Stores a manifest of `files` as if the client had uploaded it, and returns its digest. The blob is deleted with the
/// last job that uses it.
///
/// # Errors
/// 422 if the project lacks one of the files, or 403 if the key may not upload blobs.
pub(super) async fn store(
    submitter: &Submitter<'_>,
    project: ProjectId,
    files: BTreeMap<String, Digest>,
) -> Result<Digest, Problem> {
    if !submitter.may_upload {
        let detail = "`inputs` has to be stored as a manifest blob, which requires scope blobs on the API key";
        return Err(Problem::new(Code::Forbidden, detail).with("missing_scope", Scope::Blobs.name()));
    }
    let describe = |world: &World, (path, digest): (String, Digest)| {
        let Some(blob) = world.tenants.blobs().visible(project, &digest) else {
            let detail = format!("input `{path}`: the project has no blob {digest}");
            let fix = "upload the file before submitting the job";
            return Err(invalid(POINTER, Code::BlobMissing.name(), detail, Some(fix.into())));
        };
        // An upload has no file mode, and any of the files may be the program.
        let stored = Slice { digest, offset: 0, bytes: blob.bytes };
        let kind = EntryKind::File { digest, is_executable: true, stored };
        Ok(InputFile::from(TreeEntry { path, kind, mtime_ns: None }))
    };
    let requester = submitter.requester;
    let files: Result<Vec<InputFile>, Problem> =
        requester.hub.read(|world| files.into_iter().map(|file| describe(world, file)).collect());
    let contents = manifest::encode(&files?);
    let key = requester.key;
    let upload = move |view: View<'_>, _: &Meter| {
        view.upload(key, Some(NAME), &mut [Ok(contents.clone())].into_iter()).map_err(|fault| failure(POINTER, fault))
    };
    requester.run_with_blobs(project, None, upload).await
}
