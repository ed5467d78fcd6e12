//! Turns input files into blobs, and uploads those that the project does not have.
//!
//! Small files share a blob, called a pack, because each blob costs a request, an event and an fsync.

use super::inputs::{Inputs, Source};
use crate::client::Request;
use crate::commands::{Session, blob};
use crate::fail::{Failure, OTHER};
use crate::watch::Progress;
use bytes::Bytes;
use forge_adapters::command::InputFile;
use forge_api::blob::{DIGESTS_MAX, ExistsRequest, MissingBlobs};
use forge_api::{Code, readable};
use forge_event::Digest;
use futures::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::path::Path;

/// A larger file is a blob of its own.
const PACKED_BYTES_MAX: u64 = 256 << 10;
/// Average and maximum size of a pack.
const PACK_BYTES_MEAN: u64 = 4 << 20;
const PACK_BYTES_MAX: u64 = 16 << 20;
/// Number of concurrent uploads.
const UPLOADS_MAX: usize = 4;
/// Smaller uploads show no progress.
const PROGRESS_BYTES_MIN: u64 = 16 << 20;

/// The blobs that a job needs, by digest.
#[derive(Default)]
pub struct Blobs(BTreeMap<Digest, Blob>);

struct Blob {
    name: String,
    parts: Vec<Source>,
    bytes: u64,
}

/// A pack that is being filled.
#[derive(Default)]
struct Pack {
    parts: Vec<Source>,
    hasher: blake3::Hasher,
    /// The entries of the manifest that get this pack's digest.
    entries: Vec<usize>,
}

impl Blobs {
    pub fn add(&mut self, name: &str, contents: Bytes) -> Digest {
        let (digest, bytes) = (Digest::of(&contents), contents.len() as u64);
        self.0.insert(digest, Blob { name: name.into(), parts: vec![Source::Memory(contents)], bytes });
        digest
    }

    /// Reads all inputs, and returns their manifest. Identical files are stored once.
    pub fn add_inputs(&mut self, inputs: &Inputs) -> Result<Vec<InputFile>, Failure> {
        let mut manifest = manifest_without_blobs(inputs);
        // A task should not have to download other tasks' files to get the shared ones.
        for is_shared in [true, false] {
            let (mut pack, mut first_entries, mut copies) = (Pack::default(), BTreeMap::new(), Vec::new());
            for (at, input) in inputs.files.values().enumerate().filter(|(_, input)| input.is_shared == is_shared) {
                let contents = match &input.source {
                    Source::File(path) if input.bytes > PACKED_BYTES_MAX => {
                        manifest[at].digest = blob::hash(path)?;
                        let (name, parts) = (manifest[at].path.clone(), vec![input.source.clone()]);
                        self.0.insert(manifest[at].digest, Blob { name, parts, bytes: input.bytes });
                        continue;
                    }
                    source => read(source)?,
                };
                let (digest, bytes) = (Digest::of(&contents), contents.len() as u64);
                manifest[at].bytes = bytes;
                let first = *first_entries.entry(digest).or_insert(at);
                if first != at || bytes == 0 {
                    copies.push((at, first));
                    continue;
                }
                manifest[at].offset = pack.hasher.count();
                pack.hasher.update(&contents);
                pack.parts.push(input.source.clone());
                pack.entries.push(at);
                // The contents decide where a pack ends, so editing one file leaves the other packs as they were.
                let random = u64::from(u32::from_le_bytes([digest.0[0], digest.0[1], digest.0[2], digest.0[3]]));
                if random % PACK_BYTES_MEAN < bytes || pack.hasher.count() >= PACK_BYTES_MAX {
                    self.add_pack(std::mem::take(&mut pack), &mut manifest);
                }
            }
            self.add_pack(pack, &mut manifest);
            for (at, first) in copies {
                (manifest[at].digest, manifest[at].offset) = (manifest[first].digest, manifest[first].offset);
            }
        }
        Ok(manifest)
    }

    fn add_pack(&mut self, Pack { parts, hasher, entries }: Pack, manifest: &mut [InputFile]) {
        let name = match entries[..] {
            [] => return,
            [only] => manifest[only].path.clone(),
            _ => "inputs.pack".into(),
        };
        let digest = Digest(*hasher.finalize().as_bytes());
        entries.into_iter().for_each(|at| manifest[at].digest = digest);
        self.0.insert(digest, Blob { name, parts, bytes: hasher.count() });
    }
}

/// Returns a manifest that can be validated before any file is read. Its digests are that of the empty file.
pub fn manifest_without_blobs(inputs: &Inputs) -> Vec<InputFile> {
    let digest = Digest::of(&[]);
    let entries = inputs.files.iter().map(|(path, input)| InputFile {
        path: path.clone(),
        digest,
        offset: 0,
        bytes: input.bytes,
        executable: input.is_executable,
        shared: input.is_shared,
    });
    entries.collect()
}

fn read(source: &Source) -> Result<Bytes, Failure> {
    let failure =
        |path: &Path, error: std::io::Error| Failure::new(OTHER, "file", format!("{}: {error}", path.display()));
    match source {
        Source::File(path) => std::fs::read(path).map(Bytes::from).map_err(|error| failure(path, error)),
        Source::Memory(contents) => Ok(contents.clone()),
    }
}

/// Uploads the blobs that the project does not have yet.
pub async fn all(session: &Session, Blobs(mut blobs): Blobs) -> Result<(), Failure> {
    let (digests, mut missing) = (Vec::from_iter(blobs.keys().copied()), BTreeSet::new());
    for digests in digests.chunks(DIGESTS_MAX) {
        let request = Request::post("/v1/blobs/exists", &ExistsRequest { digests: digests.to_vec() });
        missing.extend(session.client.json::<MissingBlobs>(request).await?.missing);
    }
    blobs.retain(|digest, _| missing.contains(&digest.to_string()));

    let (total, mut done) = (blobs.values().map(|blob| blob.bytes).sum::<u64>(), 0);
    let shows_progress = total >= PROGRESS_BYTES_MIN && std::io::stderr().is_terminal();
    let mut progress = shows_progress.then(|| Progress::new(session.global.output));
    let uploads = blobs.iter().map(|(digest, blob)| one(session, digest, blob));
    let mut uploads = futures::stream::iter(uploads).buffer_unordered(UPLOADS_MAX);
    let uploaded = loop {
        if let Some(progress) = &mut progress {
            let line = format!("uploading {} of inputs", readable::bytes(total));
            progress.show_line(100 * done / total, "inputs", &line);
        }
        match uploads.next().await {
            Some(Ok(bytes)) => done += bytes,
            Some(Err(failure)) => break Err(failure),
            None => break Ok(()),
        }
    };
    progress.iter().for_each(Progress::clear);
    uploaded
}

/// Returns the size of the blob.
async fn one(session: &Session, digest: &Digest, blob: &Blob) -> Result<u64, Failure> {
    let uploaded = match &blob.parts[..] {
        [Source::File(path)] if blob.bytes > PACKED_BYTES_MAX => {
            session.client.put_blob(&digest.to_string(), path).await.map(drop)
        }
        parts => {
            let contents = parts.iter().map(read).collect::<Result<Vec<_>, _>>()?.concat();
            session.client.put_bytes(digest, &blob.name, contents.into()).await
        }
    };
    uploaded.map(|()| blob.bytes).map_err(|failure| {
        failure.with_fixes_from(|problem| {
            let fix = || "run the command again once nothing is writing to its inputs".into();
            Vec::from_iter((problem.code == Code::DigestMismatch).then(fix))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: usize = 400;

    fn contents(file: usize) -> Vec<u8> {
        // The first two are empty, and the last hundred repeat earlier ones.
        format!("{:08}", file % 300).repeat(if file < 2 { 0 } else { 8000 }).into_bytes()
    }

    fn packed(contents: impl Fn(usize) -> Vec<u8>) -> (Blobs, Vec<InputFile>) {
        let (mut inputs, mut blobs) = (Inputs::default(), Blobs::default());
        for file in 0..FILES {
            inputs.add_pipe(&contents(file)[..], "", &format!("{file:03}")).expect("a new name");
        }
        let manifest = blobs.add_inputs(&inputs).expect("readable inputs");
        (blobs, manifest)
    }

    #[test]
    fn small_files_share_packs_and_an_edit_changes_few_of_them() {
        let (blobs, manifest) = packed(contents);
        assert!((3..20).contains(&blobs.0.len()), "{} packs", blobs.0.len());
        assert_eq!(blobs.0.values().map(|blob| blob.bytes).sum::<u64>(), 300 * 64_000, "copies are stored once");
        let whole =
            |blob: &Blob| blob.parts.iter().map(|part| read(part).expect("memory")).collect::<Vec<_>>().concat();
        let packs: BTreeMap<Digest, Vec<u8>> =
            blobs.0.values().map(whole).map(|pack| (Digest::of(&pack), pack)).collect();
        for (file, entry) in manifest.iter().enumerate().skip(2) {
            assert!(packs[&entry.digest][entry.offset as usize..][..entry.bytes as usize] == contents(file), "{file}");
        }

        let (edited, _) = packed(|file| if file == 150 { b"edited".into() } else { contents(file) });
        assert_eq!(edited.0.keys().filter(|digest| !blobs.0.contains_key(digest)).count(), 1);
    }
}
