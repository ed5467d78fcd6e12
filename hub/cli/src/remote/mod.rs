//! Input files that are on a web server, in an S3 bucket or in a container registry.
//!
//! The CLI downloads them and uploads them to the hub. That way, the user's credentials stay on this machine, and the
//! hub never fetches a URL.

pub mod bucket;
mod digests;
pub mod url;

use crate::session::{ExistingBlobs, Session};
use crate::terminal::fail::{Failure, OTHER};
use crate::terminal::output;
use crate::terminal::progress::Progress;
use anyhow::anyhow;
use bytes::Bytes;
use digests::Digests;
use forge_api::readable::{bytes, counted};
use forge_client::Keep;
use forge_event::Digest;
use forge_event::digest::hex;
use forge_hub::storage::blobs::BLOB_BYTES_MAX;
use forge_tasks::command::Slice;
use futures::future::LocalBoxFuture;
use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use sha2::{Digest as _, Sha256};
use std::fs::File;
use std::io::{IsTerminal, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A connection that is silent for this long has failed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of files that are copied at once. Each is in the temporary directory until it has been uploaded.
pub const TRANSFERS_MAX: usize = 6;
/// The pauses after which a download that has failed is started again.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(2)];
const PART_BYTES: u64 = 1 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

type Parts = LocalBoxStream<'static, anyhow::Result<Bytes>>;

/// A file that can be downloaded.
pub struct RemoteFile {
    /// The file's name in messages. It contains no credentials.
    name: String,
    /// An identifier that changes whenever the contents do. Without one, the file is downloaded every time.
    version: Option<String>,
    /// The expected SHA-256 of the contents, in hex.
    sha256: Option<String>,
    open: Box<dyn Fn() -> LocalBoxFuture<'static, anyhow::Result<Parts>>>,
}

impl RemoteFile {
    /// Returns a file whose contents `open` streams. Each attempt to download it calls a clone of `open`.
    pub fn new<S, E>(
        name: String,
        version: Option<String>,
        open: impl AsyncFnOnce() -> anyhow::Result<S> + Clone + 'static,
    ) -> RemoteFile
    where
        S: Stream<Item = Result<Bytes, E>> + 'static,
        E: Into<anyhow::Error> + 'static,
    {
        // Box the future and its stream, so that files from all kinds of sources have the same type.
        let open = move || open.clone()().map(|parts| Ok(parts?.err_into().boxed_local())).boxed_local();
        RemoteFile { name, version, sha256: None, open: Box::new(open) }
    }

    /// Returns a range of a local file, such as a member of an archive.
    pub fn local(path: PathBuf, range: Range<u64>) -> RemoteFile {
        let version = path
            .metadata()
            .ok()
            .map(|file| format!("{:?}", (&path, &range, file.ino(), file.ctime(), file.ctime_nsec())));
        RemoteFile::new(path.display().to_string(), version, async move || {
            let mut file = File::open(path)?;
            file.seek(SeekFrom::Start(range.start))?;
            Ok(stream::iter(range.clone().step_by(PART_BYTES as usize)).map(move |offset| {
                let mut part = vec![0; (range.end - offset).min(PART_BYTES) as usize];
                file.read_exact(&mut part).map(|()| part.into())
            }))
        })
    }

    /// Has the contents verified against a checksum, if there is one.
    pub fn with_sha256(self, sha256: Option<&str>) -> RemoteFile {
        let sha256 = sha256.map(String::from);
        RemoteFile { version: sha256.clone().or(self.version), sha256, ..self }
    }

    /// Downloads the file to `path`, with a few retries unless the server refuses it or its contents are wrong.
    async fn download(&self, path: &Path, received: &AtomicU64) -> anyhow::Result<Slice> {
        let is_refused =
            |error: &reqwest::Error| error.status().is_some_and(|status| matches!(status.as_u16(), 400..=404));
        for delay in RETRY_DELAYS {
            match self.try_download(path, received).await {
                Err(error) if !error.downcast_ref().is_some_and(is_refused) => tokio::time::sleep(delay).await,
                // The result is nested: `?` returns a refusal, and the inner result says whether the contents are
                // right.
                outcome => return outcome?,
            }
        }
        self.try_download(path, received).await?
    }

    /// Makes one attempt to download the file. The outer error is worth a retry; the inner one is about the contents,
    /// and is not.
    async fn try_download(&self, path: &Path, received: &AtomicU64) -> anyhow::Result<anyhow::Result<Slice>> {
        let mut parts = (self.open)().await?;
        let mut file = File::create(path)?;
        let mut blake3 = blake3::Hasher::new();
        let mut sha256 = self.sha256.as_ref().map(|_| Sha256::new());
        while let Some(part) = parts.try_next().await? {
            if blake3.update(&part).count() > BLOB_BYTES_MAX {
                return Ok(Err(anyhow!("the file exceeds the size limit of {}", bytes(BLOB_BYTES_MAX))));
            }
            if let Some(sha256) = &mut sha256 {
                sha256.update(&part);
            }
            file.write_all(&part)?;
            received.fetch_add(part.len() as u64, Ordering::Relaxed);
        }
        let blob = Slice { digest: Digest(blake3.finalize().into()), offset: 0, bytes: blake3.count() };
        // If no checksum is expected, both are `None`.
        let actual_sha256 = sha256.map(|sha256| hex(&sha256.finalize()));
        Ok(if actual_sha256 == self.sha256 { Ok(blob) } else { Err(anyhow!("checksum mismatch")) })
    }

    /// Downloads the file to a temporary folder, remembers its digest, and uploads it unless the project has it.
    async fn copy(&self, session: &Session, received: &AtomicU64, sent: Arc<AtomicU64>) -> Result<Slice, Failure> {
        let folder = private_folder()?;
        let path = folder.path().join(Path::new(&self.name).file_name().unwrap_or("download".as_ref()));
        let blob = self.download(&path, received).await.map_err(|error| unreadable(&self.name, error))?;
        if let (Some(digests), Some(version)) = (Digests::of_user(), &self.version) {
            digests.remember(version, blob);
        }
        if blob.bytes > 0 && !session.missing_blobs(&[blob.digest], ExistingBlobs::Pin).await?.is_empty() {
            session.client.put_file(blob.digest, &path, Keep::WithJobs, sent).await?;
        }
        Ok(blob)
    }
}

pub fn unreadable(name: &str, error: impl Into<anyhow::Error>) -> Failure {
    Failure::new(OTHER, "download_failed", format!("cannot read {name}: {}", causes(&error.into())))
}

/// Formats an error and its chain of causes as one line, leaving out any cause whose text is already included.
fn causes(error: &anyhow::Error) -> String {
    let add = |text: String, cause: String| if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    error.chain().map(ToString::to_string).reduce(add).unwrap_or_default()
}

/// Creates a temporary directory that other users cannot enter.
pub fn private_folder() -> Result<tempfile::TempDir, Failure> {
    let created = tempfile::Builder::new()
        .prefix("forge-")
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
        .tempdir();
    created.map_err(|error| {
        Failure::usage(format!("cannot create a temporary directory: {error}"))
            .with_fix("set TMPDIR to a writable directory")
    })
}

/// Copies remote files to the hub, skipping those that the project is known to have, and returns the blob of each file.
/// `noun` is the word for one file in progress messages.
pub async fn copy_all(session: &Session, files: &[RemoteFile], noun: &str) -> Result<Vec<Slice>, Failure> {
    // Each file's blob, if the local cache knows it. The others are filled in as they are copied.
    let mut blobs = Vec::from_iter(files.iter().map(|file| Digests::of_user()?.recall(file.version.as_ref()?)));
    let remembered = Vec::from_iter(blobs.iter().flatten().map(|blob| blob.digest));
    let missing = session.missing_blobs(&remembered, ExistingBlobs::Pin).await?;
    let indices_to_copy = Vec::from_iter(
        (0..files.len()).filter(|index| blobs[*index].is_none_or(|blob| missing.contains(&blob.digest))),
    );
    if !indices_to_copy.is_empty() {
        output::note(
            session.global.format,
            &format!("copying {} to the hub", counted(indices_to_copy.len() as u64, noun)),
        );
    }

    let received = AtomicU64::new(0);
    let sent = Vec::from_iter(files.iter().map(|_| Arc::<AtomicU64>::default()));
    let copies = stream::iter(&indices_to_copy)
        .map(async |index| (*index, files[*index].copy(session, &received, sent[*index].clone()).await));
    let mut copies = copies.buffer_unordered(TRANSFERS_MAX);
    let mut progress = Progress::new(session.global.format);
    let mut done = 0;
    while done < indices_to_copy.len() {
        // A timeout only means that it is time to redraw. The copies go on in the next iteration.
        if let Ok(Some((index, copied))) = tokio::time::timeout(PROGRESS_INTERVAL, copies.next()).await {
            progress.clear();
            blobs[index] = Some(copied?);
            done += 1;
        } else if std::io::stderr().is_terminal() {
            let sent = sent.iter().map(|sent| sent.load(Ordering::Relaxed)).sum();
            let line = format!("downloaded {}, uploaded {}", bytes(received.load(Ordering::Relaxed)), bytes(sent));
            progress.show_line((100 * done / indices_to_copy.len()) as u64, &format!("{noun}s"), &line);
        }
    }
    Ok(blobs.into_iter().flatten().collect())
}
