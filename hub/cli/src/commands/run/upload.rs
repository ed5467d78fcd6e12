//! Turns input files into blobs, and uploads those that the project does not have.
//!
//! Small files share a blob, called a pack, because each blob costs a request, an event and an fsync.

use super::inputs::Input;
use super::inputs::{Inputs, Source};
use crate::remote::{self, url};
use crate::session::{ExistingBlobs, Session};
use crate::terminal::fail::{Failure, OTHER};
use crate::terminal::progress::Progress;
use bytes::Bytes;
use forge_api::{Code, readable};
use forge_client::Keep;
use forge_client::{SMALL_BYTES_MAX, hash_file};
use forge_event::Digest;
use forge_tasks::command::InputFile;
use forge_tasks::command::{EntryKind, Slice, TreeEntry, manifest};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum size of a file that shares a pack with others. A larger file is a blob of its own.
const PACKED_BYTES_MAX: u64 = 256 << 10;
/// The average size of a pack, which is a blob that holds many small files. A pack is closed at the latest when it
/// reaches `PACK_FACTOR_MAX` times this size.
const PACK_BYTES_MEAN: u64 = 4 << 20;
const PACK_FACTOR_MAX: u64 = 4;
/// Number of concurrent uploads.
const UPLOADS_MAX: usize = 8;
/// Minimum total size of an upload for which a progress bar is shown.
const PROGRESS_BYTES_MIN: u64 = 16 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The blobs that a job needs, by digest.
#[derive(Default)]
pub struct Blobs(BTreeMap<Digest, Blob>);

struct Blob {
    name: String,
    parts: Vec<Source>,
    bytes: u64,
}

/// A pack (one blob that holds many small input files) that is being filled.
#[derive(Default)]
struct Pack {
    parts: Vec<Source>,
    hasher: blake3::Hasher,
    /// The name, the digest and the place of each part.
    files: Vec<(String, Digest, Slice)>,
}

impl Blobs {
    pub fn add(&mut self, name: &str, contents: Bytes) -> Digest {
        let digest = Digest::of(&contents);
        let bytes = contents.len() as u64;
        self.0.insert(digest, Blob { name: name.into(), parts: vec![Source::Memory(contents)], bytes });
        digest
    }

    pub fn bytes(&self) -> u64 {
        self.0.values().map(|blob| blob.bytes).sum()
    }

    pub fn add_manifest(&mut self, manifest: &[InputFile]) -> Digest {
        self.add("inputs.json", manifest::encode(manifest).into())
    }

    /// Reads all local inputs, and returns their manifest. Identical files are stored once.
    pub fn add_inputs(&mut self, inputs: &Inputs) -> Result<Vec<InputFile>, Failure> {
        self.add_packed(inputs, PACK_BYTES_MEAN)
    }

    /// Adds each large input as a blob, and the others in packs of about `mean_bytes`. Returns their manifest.
    fn add_packed(&mut self, inputs: &Inputs, mean_bytes: u64) -> Result<Vec<InputFile>, Failure> {
        let mut manifest = Vec::new();
        for group in inputs.pack_groups() {
            let mut pack = Pack::default();
            let mut slices_by_digest = BTreeMap::new();
            let mut packed_inputs = Vec::new();
            for (name, input) in group {
                if let Source::File(path) = &input.source
                    && input.bytes > PACKED_BYTES_MAX
                {
                    let digest = hash_file(path)?;
                    let bytes = input.bytes;
                    self.0.insert(digest, Blob { name: name.clone(), parts: vec![input.source.clone()], bytes });
                    manifest.push(entry(name, input, digest, Slice { digest, offset: 0, bytes }));
                    continue;
                }
                let contents = read(&input.source)?;
                let digest = Digest::of(&contents);
                let bytes = contents.len() as u64;
                packed_inputs.push((name, input, digest));
                if bytes == 0 || slices_by_digest.contains_key(&digest) {
                    continue;
                }
                // The placeholder keeps copies of this file out of the pack. `add_pack` replaces it.
                slices_by_digest.insert(digest, Slice::default());
                pack.files.push((name.clone(), digest, Slice { digest, offset: pack.hasher.count(), bytes }));
                pack.hasher.update(&contents);
                pack.parts.push(input.source.clone());
                // This is content-defined chunking: a file ends its pack with probability `bytes / mean_bytes`, as
                // decided by its digest. Editing one file thus leaves most other packs unchanged, and they need not be
                // uploaded again.
                let random = u64::from(u32::from_le_bytes([digest.0[0], digest.0[1], digest.0[2], digest.0[3]]));
                if random % mean_bytes < bytes || pack.hasher.count() >= PACK_FACTOR_MAX * mean_bytes {
                    self.add_pack(std::mem::take(&mut pack), &mut slices_by_digest);
                }
            }
            self.add_pack(pack, &mut slices_by_digest);
            // A file's entry needs its pack's digest, which is known only now. An empty file is in no pack.
            for (name, input, digest) in packed_inputs {
                manifest.push(entry(name, input, digest, slices_by_digest.get(&digest).copied().unwrap_or_default()));
            }
        }
        Ok(manifest)
    }

    /// Adds a finished pack as a blob, and records in `places` where each of its files is.
    fn add_pack(&mut self, Pack { parts, hasher, files }: Pack, places: &mut BTreeMap<Digest, Slice>) {
        let name = match &files[..] {
            [] => return,
            [(only, ..)] => only.clone(),
            _ => "inputs.pack".into(),
        };
        let digest = Digest(*hasher.finalize().as_bytes());
        places.extend(files.into_iter().map(|(_, file_digest, slice)| (file_digest, Slice { digest, ..slice })));
        self.0.insert(digest, Blob { name, parts, bytes: hasher.count() });
    }
}

/// Copies the inputs that are URLs to the hub, and returns their part of the manifest.
pub async fn copy_remote(session: &Session, inputs: &Inputs) -> Result<Vec<InputFile>, Failure> {
    let urls = inputs.files.iter().filter_map(|(name, input)| Some((name, input, input.url()?)));
    let listed = futures::stream::iter(urls)
        .map(async |(name, input, url)| url::files(url).await.map(|files| (name, input, files)));
    let listed: Vec<_> = listed.buffered(remote::TRANSFERS_MAX).try_collect().await?;
    let mut paths_and_inputs = Vec::new();
    let mut remote_files = Vec::new();
    for (name, input, found) in listed {
        for (subpath, file) in found {
            paths_and_inputs.push((if subpath.is_empty() { name.clone() } else { format!("{name}/{subpath}") }, input));
            remote_files.push(file);
        }
    }
    let blobs = remote::copy_all(session, &remote_files, "remote file").await?;
    Ok(paths_and_inputs
        .into_iter()
        .zip(blobs)
        .map(|((path, input), blob)| entry(&path, input, blob.digest, blob))
        .collect())
}

/// Returns a list of the inputs in which every file is empty, so that a job can be validated before any file is read.
pub fn manifest_without_blobs(inputs: &Inputs) -> Vec<InputFile> {
    let digest = Digest::of(&[]);
    inputs.files.iter().map(|(path, input)| entry(path, input, digest, Slice::default())).collect()
}

/// Returns the manifest's entry for an input. `digest` and `stored` apply only to a file.
fn entry(path: &str, input: &Input, digest: Digest, stored: Slice) -> InputFile {
    let kind = match &input.source {
        Source::File(_) | Source::Memory(_) | Source::Url(_) => {
            EntryKind::File { digest, is_executable: input.is_executable, stored }
        }
        Source::Folder => EntryKind::Folder,
        Source::Placeholder(bytes) => EntryKind::Placeholder { bytes: *bytes },
        Source::Link(target) => EntryKind::Link { target: target.clone() },
    };
    let entry = TreeEntry { path: path.into(), kind, mtime_ns: input.mtime_ns };
    InputFile { entry, is_shared: input.role.is_shared, is_writable: input.role.is_writable }
}

/// Returns an input's contents. Only a local file or a pipe has any.
fn read(source: &Source) -> Result<Bytes, Failure> {
    let failure =
        |path: &Path, error: std::io::Error| Failure::new(OTHER, "file", format!("{}: {error}", path.display()));
    match source {
        Source::File(path) => std::fs::read(path).map(Bytes::from).map_err(|error| failure(path, error)),
        Source::Memory(contents) => Ok(contents.clone()),
        Source::Folder | Source::Link(_) | Source::Url(_) | Source::Placeholder(_) => Ok(Bytes::new()),
    }
}

/// Returns the blobs that the project does not have yet.
pub async fn missing(session: &Session, Blobs(mut blobs): Blobs, existing: ExistingBlobs) -> Result<Blobs, Failure> {
    let missing = session.missing_blobs(&Vec::from_iter(blobs.keys().copied()), existing).await?;
    blobs.retain(|digest, _| missing.contains(digest));
    Ok(Blobs(blobs))
}

/// Uploads the blobs that the project does not have yet.
pub async fn all(session: &Session, mut blobs: Blobs) -> Result<(), Failure> {
    // Upload a few small blobs without asking whether the hub has them, which would take as long.
    if blobs.0.len() > UPLOADS_MAX || blobs.bytes() > SMALL_BYTES_MAX {
        blobs = missing(session, blobs, ExistingBlobs::Pin).await?;
    }
    let total = blobs.bytes();
    let Blobs(blobs) = blobs;
    let sent: Vec<Arc<AtomicU64>> = blobs.keys().map(|_| Arc::default()).collect();
    let uploads = blobs.iter().zip(&sent).map(|((digest, blob), sent)| upload_blob(session, digest, blob, sent));
    let uploads = futures::stream::iter(uploads).buffer_unordered(UPLOADS_MAX).try_collect::<()>();
    if total < PROGRESS_BYTES_MIN || !std::io::stderr().is_terminal() {
        return uploads.await;
    }
    let mut progress = Progress::new(session.global.format);
    let mut uploads = std::pin::pin!(uploads);
    loop {
        // A timeout only means that it is time to redraw. The uploads go on in the next iteration.
        if let Ok(uploaded) = tokio::time::timeout(PROGRESS_INTERVAL, &mut uploads).await {
            progress.clear();
            return uploaded;
        }
        let done: u64 = sent.iter().map(|sent| sent.load(Ordering::Relaxed)).sum();
        let line = format!("uploaded {} of {}", readable::bytes(done), readable::bytes(total));
        progress.show_line(100 * done / total, "inputs", &line);
    }
}

/// Uploads a blob, and counts its bytes in `sent`.
async fn upload_blob(session: &Session, digest: &Digest, blob: &Blob, sent: &Arc<AtomicU64>) -> Result<(), Failure> {
    let uploaded = match &blob.parts[..] {
        [Source::File(path)] if blob.bytes > PACKED_BYTES_MAX => {
            session.client.put_file(*digest, path, Keep::WithJobs, sent.clone()).await.map(drop)
        }
        parts => {
            let contents = parts.iter().map(read).collect::<Result<Vec<_>, _>>()?.concat();
            session.client.put_bytes(digest, Some(&blob.name), contents.into()).await
        }
    };
    sent.store(blob.bytes, Ordering::Relaxed);
    uploaded.map_err(|failure| {
        Failure::from(failure).with_fixes_from(|problem| match problem.code {
            Code::DigestMismatch => vec!["run the command again once nothing is writing to its inputs".into()],
            _ => Vec::new(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: usize = 400;

    fn contents(file: usize) -> Vec<u8> {
        // Files 0 and 1 are empty. From file 300 on, the contents repeat, to exercise deduplication.
        format!("{:08}", file % 300).repeat(if file < 2 { 0 } else { 8 }).into_bytes()
    }

    fn packed(contents: impl Fn(usize) -> Vec<u8>) -> (Blobs, Vec<InputFile>) {
        let mut inputs = Inputs::default();
        let mut blobs = Blobs::default();
        for file in 0..FILES {
            inputs.add_pipe(&contents(file)[..], "", &format!("{file:03}")).expect("a new name");
        }
        let manifest = blobs.add_packed(&inputs, 640).expect("readable inputs");
        (blobs, manifest)
    }

    #[test]
    fn file_beside_a_project_folder_leaves_its_packs_unchanged() {
        let mut inputs = Inputs::default();
        inputs.add("src/terminal", "", super::super::inputs::Role::SHARED).expect("a readable folder");
        let mut blobs = Blobs::default();
        blobs.add_inputs(&inputs).expect("readable inputs");
        let folder_bytes = blobs.bytes();
        inputs.add_pipe(&b"rate=1"[..], "", "parameters").expect("a new name");
        blobs.add_inputs(&inputs).expect("readable inputs");
        assert_eq!(blobs.bytes() - folder_bytes, 6);
    }

    #[test]
    fn small_files_share_packs_and_an_edit_changes_few_of_them() {
        let (blobs, manifest) = packed(contents);
        assert!((15..60).contains(&blobs.0.len()), "{} packs", blobs.0.len());
        assert_eq!(blobs.0.values().map(|blob| blob.bytes).sum::<u64>(), 300 * 64, "copies are stored once");
        let whole =
            |blob: &Blob| blob.parts.iter().map(|part| read(part).expect("memory")).collect::<Vec<_>>().concat();
        let packs: BTreeMap<Digest, Vec<u8>> =
            blobs.0.values().map(whole).map(|pack| (Digest::of(&pack), pack)).collect();
        for (file, entry) in manifest.iter().enumerate().skip(2) {
            let entry = entry.entry.stored().expect("it has contents");
            assert!(packs[&entry.digest][entry.offset as usize..][..entry.bytes as usize] == contents(file), "{file}");
        }

        let (edited, _) = packed(|file| if file == 150 { b"edited".into() } else { contents(file) });
        let changed = edited.0.keys().filter(|digest| !blobs.0.contains_key(digest)).count();
        assert!((1..=3).contains(&changed), "{changed} packs changed");
    }
}
