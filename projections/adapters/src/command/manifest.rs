//! The manifest of a job's input files.

use super::path::{below, check_path, collision};
use crate::faults::{FileFault, excerpt};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Digest;
use forge_projections::adapter::{Blobs, Fault, MemoryCause};
use serde::{Deserialize, Serialize};

/// Maximum number of input files of a job, including the outputs of the jobs that it runs after.
pub const INPUTS_MAX: usize = 100_000;
/// Maximum size of a manifest.
pub const MANIFEST_BYTES_MAX: u64 = 32 << 20;
/// Memory per byte of a manifest, for its text, its entries and their encoding.
pub(super) const MANIFEST_FACTOR: u64 = 6;
pub(super) const FILES: MemoryCause = MemoryCause { pointer: "/spec", fix: "use smaller tables or fewer input files" };

/// An entry of the manifest, which is a JSON array of these.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct InputFile {
    /// Relative to the task's folder; see [`check_path`].
    pub path: String,
    /// The blob that contains the file. It is not read, and need not exist, if the file is empty.
    pub digest: Digest,
    /// Where in the blob the file starts.
    #[serde(default)]
    pub offset: u64,
    pub bytes: u64,
    #[serde(default)]
    pub executable: bool,
    /// Whether every task gets the file, as opposed to only those that name it in a file parameter.
    #[serde(default = "yes")]
    pub shared: bool,
}

fn yes() -> bool {
    true
}

impl InputFile {
    pub(super) fn path(&self) -> &str {
        &self.path
    }

    /// Checks that the file lies within a blob of the project.
    pub(crate) fn check_blob(&self, blobs: &dyn Blobs) -> Result<(), FileFault> {
        if self.bytes == 0 {
            return Ok(());
        }
        let InputFile { path, digest, offset, bytes, .. } = self;
        let size = blobs.stat(digest).map_err(|Fault { code, detail }| {
            FileFault::new(code, format!("input `{path}`: {detail}"), "upload the file before submitting the job")
        })?;
        if offset.checked_add(*bytes).is_some_and(|end| end <= size) {
            return Ok(());
        }
        let detail = format!("input `{path}` has {bytes} bytes at offset {offset}, but its blob has only {size}");
        Err(FileFault::new("out-of-range", detail, "correct `bytes` and `offset` in the manifest"))
    }
}

/// Reserves the memory to [`read`] a manifest.
pub(crate) fn reserve(digest: &Digest, blobs: &dyn Blobs) -> Result<(), Fault> {
    blobs.reserve(MANIFEST_FACTOR * blobs.stat(digest)?.min(MANIFEST_BYTES_MAX), FILES)
}

/// Reads a manifest without validating its entries.
pub(crate) fn read(digest: &Digest, blobs: &dyn Blobs) -> Result<Vec<InputFile>, FileFault> {
    let text = blobs.whole(digest, MANIFEST_BYTES_MAX).map_err(|Fault { code, detail }| {
        FileFault::new(code, detail, "upload a manifest of at most 32 MiB; put many small files into an archive")
    })?;
    serde_json::from_slice(&text).map_err(|error| {
        let fix = r#"use a JSON array of objects such as {"path": "sim.py", "digest": "blake3:…", "bytes": 120}"#;
        FileFault::new("bad-manifest", format!("invalid manifest: {error:.200}", error = format!("{error}")), fix)
    })
}

/// Sorts files by path, and checks that all of them can be created in one folder.
pub(crate) fn sorted(mut files: Vec<InputFile>) -> Result<Vec<InputFile>, FileFault> {
    if files.len() > INPUTS_MAX {
        let detail = format!("{} input files exceed the limit of {INPUTS_MAX}", files.len());
        return Err(FileFault::new("too-many-inputs", detail, "put small files into an archive"));
    }
    for InputFile { path, .. } in &files {
        check_path(path).map_err(|why| {
            let detail = format!("input path {:?} {why}", excerpt(path));
            FileFault::new("unsafe-path", detail, "use a path inside the task's folder, such as `data/a.csv`")
        })?;
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let detail = match collision(&files, InputFile::path) {
        None => return Ok(files),
        Some((a, b)) if a.path == b.path => format!("two inputs have the path `{}`", a.path),
        Some((a, b)) => format!("input `{}` is a file, but `{}` needs it to be a folder", a.path, b.path),
    };
    Err(FileFault::new("path-collision", detail, "give each input its own path"))
}

/// Returns the file with this path, or the files in the folder with this path. `files` must be [`sorted`].
pub(super) fn named<'f>(files: &'f [InputFile], path: &str) -> &'f [InputFile] {
    match files.binary_search_by(|file| file.path().cmp(path)) {
        Ok(at) => &files[at..=at],
        Err(_) => below(files, path, InputFile::path),
    }
}
