//! The manifest of a job's input files.

use super::path::below;
use super::tree::{self, TREE_BYTES_MAX, TREE_ENTRIES_MAX, TREE_FACTOR};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault, MemoryCause};
use forge_contract::adapter::{EntryKind, Slice, TreeEntry};
use forge_event::{Digest, FailureCode};
use forge_spec::faults::{FileFault, excerpt};
use serde::{Deserialize, Serialize};

pub(super) const FILES: MemoryCause = MemoryCause { pointer: "/spec", fix: "use smaller tables or fewer input files" };

/// An entry of a job's input tree, and how tasks get it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InputFile {
    pub entry: TreeEntry,
    /// Whether every task gets the file, as opposed to only those that name it as a [task input](super::TaskInput).
    pub is_shared: bool,
    /// Whether each task gets a private copy, which it may change.
    pub is_writable: bool,
}

impl From<TreeEntry> for InputFile {
    fn from(entry: TreeEntry) -> InputFile {
        InputFile { entry, is_shared: true, is_writable: false }
    }
}

/// An [`InputFile`] in a manifest, which is a JSON array of these. `hub/docs/reference/file-trees.md` describes the fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Listed {
    path: String,
    #[serde(skip_serializing_if = "is_default")]
    r#type: ListedType,
    #[serde(skip_serializing_if = "is_default")]
    digest: Option<Digest>,
    #[serde(skip_serializing_if = "is_default")]
    bytes: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    blob: Option<Digest>,
    #[serde(skip_serializing_if = "is_default")]
    offset: u64,
    #[serde(skip_serializing_if = "is_default")]
    executable: bool,
    #[serde(skip_serializing_if = "is_default")]
    target: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    mtime_ns: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    shared: Option<bool>,
    #[serde(skip_serializing_if = "is_default")]
    writable: bool,
}

#[derive(Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ListedType {
    #[default]
    File,
    Folder,
    Link,
    Placeholder,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Lets the parser convert each entry as it is read, and say where an invalid one is.
#[derive(Deserialize)]
#[serde(try_from = "Listed")]
struct Parsed(InputFile);

impl TryFrom<Listed> for Parsed {
    type Error = &'static str;

    fn try_from(listed: Listed) -> Result<Parsed, &'static str> {
        let Listed { path, blob, offset, executable: is_executable, mtime_ns, .. } = listed;
        let kind = match (listed.r#type, listed.digest, listed.bytes, listed.target) {
            (ListedType::File, Some(digest), Some(bytes), None) => EntryKind::File {
                digest,
                is_executable,
                stored: Slice { digest: blob.unwrap_or(digest), offset, bytes },
            },
            (ListedType::Folder, None, None, None) => EntryKind::Folder,
            (ListedType::Link, None, None, Some(target)) => EntryKind::Link { target },
            (ListedType::Placeholder, None, Some(bytes), None) => EntryKind::Placeholder { bytes },
            _ => {
                return Err(
                    "the entry's fields do not match its `type`: a file needs `digest` and `bytes`, a placeholder only \
                     `bytes`, a link only `target`, and a folder none of these",
                );
            }
        };
        let entry = TreeEntry { path, kind, mtime_ns };
        Ok(Parsed(InputFile { entry, is_shared: listed.shared.unwrap_or(true), is_writable: listed.writable }))
    }
}

impl From<&InputFile> for Listed {
    fn from(file: &InputFile) -> Listed {
        let TreeEntry { path, kind, mtime_ns } = file.entry.clone();
        let shared = if file.is_shared { None } else { Some(false) };
        let listed = Listed { path, mtime_ns, shared, writable: file.is_writable, ..Listed::default() };
        match kind {
            EntryKind::File { digest, is_executable: executable, stored: Slice { digest: blob, offset, bytes } } => {
                let blob = if blob != digest && bytes > 0 { Some(blob) } else { None };
                Listed { digest: Some(digest), bytes: Some(bytes), blob, offset, executable, ..listed }
            }
            EntryKind::Folder => Listed { r#type: ListedType::Folder, ..listed },
            EntryKind::Link { target } => Listed { r#type: ListedType::Link, target: Some(target), ..listed },
            EntryKind::Placeholder { bytes } => {
                Listed { r#type: ListedType::Placeholder, bytes: Some(bytes), ..listed }
            }
        }
    }
}

/// Returns the manifest of these files.
pub fn encode(files: &[InputFile]) -> Vec<u8> {
    serde_json::to_vec(&Vec::from_iter(files.iter().map(Listed::from))).expect("a manifest serializes to JSON")
}

/// Parses a manifest without validating its paths.
///
/// # Errors
/// If it is malformed.
pub fn decode(text: &[u8]) -> serde_json::Result<Vec<InputFile>> {
    serde_json::from_slice(text).map(|files: Vec<Parsed>| files.into_iter().map(|Parsed(file)| file).collect())
}

/// Reads and validates a manifest, and returns its files sorted by path.
///
/// # Errors
/// Any error from `blobs`, or what is wrong with the manifest.
pub fn load(digest: &Digest, blobs: &dyn Blobs) -> Result<Vec<InputFile>, Fault> {
    reserve(digest, blobs)?;
    Ok(sorted(read(digest, blobs)?)?)
}

impl InputFile {
    /// Returns the path relative to the root of the tree.
    pub fn path(&self) -> &str {
        &self.entry.path
    }

    /// Checks that the file lies within a blob of the project.
    pub(crate) fn check_blob(&self, blobs: &dyn Blobs) -> Result<(), FileFault> {
        let EntryKind::File { digest: file_digest, stored: Slice { digest, offset, bytes: bytes @ 1.. }, .. } =
            &self.entry.kind
        else {
            return Ok(());
        };
        let path = self.path();
        let blob_bytes = blobs.bytes(digest).map_err(|Fault { code, detail, .. }| {
            FileFault::new(code, format!("input `{path}`: {detail}"), "upload the file before submitting the job")
        })?;
        // A file must have the digest of its blob if it is the whole blob, and only then.
        let is_within_blob = offset.checked_add(*bytes).is_some_and(|end| end <= blob_bytes);
        let is_whole_blob = *bytes == blob_bytes;
        let has_digest_of_blob = file_digest == digest;
        if is_within_blob && has_digest_of_blob == is_whole_blob {
            return Ok(());
        }
        let detail = format!(
            "input `{path}` has {bytes} bytes at offset {offset}, which does not match its blob of {blob_bytes} bytes"
        );
        Err(FileFault::new(FailureCode::OutOfRange, detail, "correct its `bytes`, `blob` or `offset` in the manifest"))
    }
}

/// Checks that a manifest has placeholders (entries for files that were not uploaded) only if the spec allows them.
/// Agents are chosen by the spec alone, so the spec has to show that they need this feature.
pub(crate) fn check_placeholders(files: &[InputFile], are_allowed: bool) -> Result<(), FileFault> {
    match files.iter().find(|file| file.entry.is_placeholder()) {
        Some(file) if !are_allowed => {
            let detail = format!(
                "the input `{}` is a placeholder (a file that was not uploaded), which the spec does not allow",
                excerpt(file.path())
            );
            Err(FileFault::new(FailureCode::BadManifest, detail, "set `placeholders` in the spec"))
        }
        _ => Ok(()),
    }
}

/// Reserves the memory to [`read`] a manifest.
pub(crate) fn reserve(digest: &Digest, blobs: &dyn Blobs) -> Result<(), Fault> {
    blobs.reserve(TREE_FACTOR * blobs.bytes(digest)?.min(TREE_BYTES_MAX), FILES)
}

/// Reads a manifest without validating its entries.
pub(crate) fn read(digest: &Digest, blobs: &dyn Blobs) -> Result<Vec<InputFile>, FileFault> {
    let text = blobs.whole(digest, TREE_BYTES_MAX).map_err(|Fault { code, detail, .. }| {
        FileFault::new(code, detail, "upload a manifest of at most 48 MiB; put many small files into an archive")
    })?;
    decode(&text).map_err(|error| {
        let fix = r#"use a JSON array of objects such as {"path": "sim.py", "digest": "blake3:…", "bytes": 120}"#;
        FileFault::new(
            FailureCode::BadManifest,
            format!("invalid manifest: {error:.200}", error = format!("{error}")),
            fix,
        )
    })
}

/// Sorts files by path, and checks that all of them can be created in one folder.
pub(crate) fn sorted(mut files: Vec<InputFile>) -> Result<Vec<InputFile>, FileFault> {
    if files.len() > TREE_ENTRIES_MAX {
        let detail = format!("{} input files exceed the limit of {TREE_ENTRIES_MAX}", files.len());
        return Err(FileFault::new(FailureCode::TooManyInputs, detail, "put small files into an archive"));
    }
    files.sort_by(|a, b| a.path().cmp(b.path()));
    // Only empty folders have entries. After trees are merged, such an entry may be a duplicate, or another tree may
    // have put files into the folder. Drop the entry in both cases.
    files.dedup_by(|a, b| {
        a.path() == b.path() && a.entry.kind == EntryKind::Folder && b.entry.kind == EntryKind::Folder
    });
    let is_needed = |file: &InputFile| {
        file.entry.kind != EntryKind::Folder || below(&files, file.path(), InputFile::path).is_empty()
    };
    // Decide first, because `is_needed` cannot read `files` while `retain` changes it.
    let mut needed = Vec::from_iter(files.iter().map(is_needed)).into_iter();
    files.retain(|_| needed.next() == Some(true));
    tree::check(&files, |file| &file.entry)?;
    Ok(files)
}

/// Returns the file with this path, or the files in the folder with this path. `files` must be [`sorted`].
pub(super) fn named<'f>(files: &'f [InputFile], path: &str) -> &'f [InputFile] {
    match files.binary_search_by(|file| file.path().cmp(path)) {
        Ok(at) => &files[at..=at],
        Err(_) => below(files, path, InputFile::path),
    }
}
