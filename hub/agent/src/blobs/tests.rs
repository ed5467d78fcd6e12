//! Tests of the cache and of streaming transfers, against a minimal HTTP server.

use super::cache::{CHUNK_BYTES, WHOLE_BYTES_MAX};
use super::*;
use forge_api::{Code, Problem};
use forge_contract::adapter::Blobs as _;
use forge_kernels::host::Stop;
use forge_protocol::blocks::BLOCK_BYTES;
use forge_protocol::blocks::BlockHasher;
use forge_tasks::command::Slice;
use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc;
use tempfile::TempDir;
use tokio::runtime::Runtime;

const AMPLE_CACHE_BYTES: u64 = 8 << 30;
const LARGE_BYTES: u64 = WHOLE_BYTES_MAX + 3 * CHUNK_BYTES / 2;

/// A hub's blob store, and an agent that uses it.
pub(crate) struct Rig {
    hub: Arc<Hub>,
    base: String,
    blobs: Arc<Blobs>,
    data: TempDir,
}

#[derive(Default)]
struct Hub {
    blobs: Vec<(Digest, Vec<u8>)>,
    /// Whether the first byte of the next download is wrong.
    corrupts_download: AtomicBool,
    /// Whether the next block hashes are wrong.
    corrupts_hashes: AtomicBool,
    /// If set, the hub never responds, and passes each connection to this channel instead.
    stalled: Option<mpsc::SyncSender<TcpStream>>,
    downloads: Mutex<Vec<Range<usize>>>,
    uploads: Mutex<Vec<Vec<u8>>>,
}

impl Hub {
    fn with(blobs: impl IntoIterator<Item = Vec<u8>>) -> Hub {
        Hub { blobs: blobs.into_iter().map(|blob| (Digest::of(&blob), blob)).collect(), ..Hub::default() }
    }

    fn respond(&self, mut stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> = (&mut reader).lines().map_while(Result::ok).take_while(|l| !l.is_empty()).collect();
        // A client that gives up on the parts of an upload closes the connections that it has not used yet.
        if head.is_empty() {
            return Ok(());
        }
        let header = |prefix: &str| head.iter().find_map(|line| line.strip_prefix(prefix));
        let number = |text: &str| text.parse::<usize>().expect("a number");
        if head[0].starts_with("PUT") {
            let mut body = vec![0; number(header("content-length: ").expect("uploads state their length"))];
            reader.read_exact(&mut body)?;
            // This fake hub stores no partial uploads, so it rejects any request with a nonzero offset. For an upload
            // in parts, it answers as if it had lost them, which makes the client send the blob whole.
            let code = if header("forge-part").is_some() { Code::DigestMismatch } else { Code::OffsetMismatch };
            if header("upload-offset: ") != Some("0") {
                return write!(
                    stream,
                    "HTTP/1.1 409 Conflict\r\nconnection: close\r\n\r\n{}",
                    Problem::new(code, "").to_value()
                );
            }
            assert!(head[0].contains(&Digest::of(&body).to_string()), "{}", head[0]);
            self.uploads.lock().expect("not poisoned").push(body);
            return stream.write_all(b"HTTP/1.1 201 Created\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        }
        let (_, blob) = self.blobs.iter().find(|(digest, _)| head[0].contains(&digest.to_string())).expect("a blob");
        if head[0].starts_with("HEAD") {
            return write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", blob.len());
        }
        if head[0].contains("/blocks?") {
            let mut hasher = BlockHasher::starting_at(0);
            hasher.update(blob);
            let mut body = hasher.finish().into_flattened();
            body[0] ^= u8::from(self.corrupts_hashes.swap(false, Ordering::Relaxed));
            write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len())?;
            return stream.write_all(&body);
        }
        let asked = header("range: bytes=").and_then(|span| span.split_once('-'));
        let range = asked.map_or(0..blob.len(), |(first, last)| number(first)..number(last) + 1);
        self.downloads.lock().expect("not poisoned").push(range.clone());
        let status = asked.map_or("200 OK".into(), |(first, last)| {
            format!("206 Partial Content\r\ncontent-range: bytes {first}-{last}/{}", blob.len())
        });
        write!(stream, "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", range.len())?;
        stream.write_all(&[blob[range.start] ^ u8::from(self.corrupts_download.swap(false, Ordering::Relaxed))])?;
        stream.write_all(&blob[range.start + 1..range.end])
    }
}

impl Rig {
    fn new(hub: Hub, cache_bytes_max: u64) -> Rig {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind a socket");
        let base = format!("http://{}", listener.local_addr().expect("an address"));
        let hub = Arc::new(hub);
        let server = hub.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                match &server.stalled {
                    Some(stalled) => drop(stalled.send(stream)),
                    None => drop(server.respond(&stream)),
                }
            }
        });
        let data = tempfile::tempdir().expect("a directory");
        let blobs = Arc::new(Blobs::new(data.path(), cache_bytes_max));
        Rig { hub, base, blobs, data }
    }

    pub(crate) fn empty() -> Rig {
        Rig::new(Hub::default(), AMPLE_CACHE_BYTES)
    }

    /// Returns a rig whose hub never responds, and the connections that it accepts.
    pub(crate) fn stalled() -> (Rig, mpsc::Receiver<TcpStream>) {
        let (stalled, connections) = mpsc::sync_channel(0);
        (Rig::new(Hub { stalled: Some(stalled), ..Hub::with([pattern(10)]) }, AMPLE_CACHE_BYTES), connections)
    }

    pub(crate) fn uploads(&self) -> Vec<Vec<u8>> {
        self.hub.uploads.lock().expect("not poisoned").clone()
    }

    /// Returns blob access as a task gets it: without a list of the blobs that it may read.
    fn task(&self) -> ShardBlobs {
        let access =
            BlobAccess { read: Vec::new(), read_query: Some(String::new()), ..(*self.shard().access()).clone() };
        ShardBlobs::new(self.blobs.clone(), access)
    }

    pub(crate) fn shard(&self) -> ShardBlobs {
        let grant = |(digest, blob): &(Digest, Vec<u8>)| BlobGrant {
            digest: *digest,
            bytes: blob.len() as u64,
            query: String::new(),
        };
        let bases = vec![self.base.clone(); 2];
        let read = self.hub.blobs.iter().map(grant).collect();
        ShardBlobs::new(
            self.blobs.clone(),
            BlobAccess { bases, ca: None, read, read_query: None, write_query: String::new() },
        )
        .of_job(ProjectId(4), JobId(7))
    }

    /// Reads a range of a blob in a new shard, and checks its contents.
    fn read(&self, blob: usize, range: Range<u64>) -> Result<(), Fault> {
        let (digest, expected) = &self.hub.blobs[blob];
        let mut found = vec![0; (range.end - range.start) as usize];
        self.shard().read(digest, range.start, &mut found)?;
        assert!(found == expected[range.start as usize..range.end as usize], "wrong contents in {range:?}");
        Ok(())
    }

    /// Links a range of a blob in a new shard, and checks its contents.
    fn link(&self, blob: usize, range: Range<u64>) -> Result<(), Fault> {
        let (digest, expected) = &self.hub.blobs[blob];
        let folder = tempfile::tempdir_in(self.data.path()).expect("a directory");
        let path = folder.path().join("link");
        assert!(self.shard().link(digest, std::slice::from_ref(&range), &path)?, "hard links are supported");
        let mut found = vec![0; (range.end - range.start) as usize];
        File::open(path).and_then(|file| file.read_exact_at(&mut found, range.start)).expect("read the link");
        assert!(found == expected[range.start as usize..range.end as usize], "wrong contents in {range:?}");
        Ok(())
    }

    fn downloaded_bytes(&self) -> u64 {
        self.hub.downloads.lock().expect("not poisoned").iter().map(|range| range.len() as u64).sum()
    }

    fn is_cached(&self, blob: usize) -> bool {
        self.data.path().join(FOLDER).join(self.hub.blobs[blob].0.hex()).exists()
    }
}

fn pattern(bytes: u64) -> Vec<u8> {
    let mut blob = vec![0; bytes as usize];
    blake3::Hasher::new().update(&bytes.to_le_bytes()).finalize_xof().fill(&mut blob);
    blob
}

#[test]
fn corrupt_downloads_and_block_hashes_are_fetched_again() {
    let hub = Hub { corrupts_hashes: true.into(), ..Hub::with([pattern(1000), pattern(LARGE_BYTES)]) };
    let rig = Rig::new(hub, AMPLE_CACHE_BYTES);
    for blob in [0, 1] {
        rig.hub.corrupts_download.store(true, Ordering::Relaxed);
        rig.read(blob, 0..1).expect("read");
    }
    assert_eq!(rig.downloaded_bytes(), 2 * 1000 + 2 * CHUNK_BYTES);
}

#[test]
fn only_the_blocks_that_are_read_or_linked_are_downloaded() {
    let rig = Rig::new(Hub::with([pattern(LARGE_BYTES)]), AMPLE_CACHE_BYTES);
    rig.link(0, 10 * CHUNK_BYTES - 5..10 * CHUNK_BYTES + 5).expect("read across two blocks");
    rig.read(0, LARGE_BYTES - 1..LARGE_BYTES).expect("read from the short last block");
    rig.link(0, 9 * CHUNK_BYTES..11 * CHUNK_BYTES).expect("read from the cache");
    assert_eq!((rig.downloaded_bytes(), rig.is_cached(0)), (5 * CHUNK_BYTES / 2, false));
    rig.read(0, 0..LARGE_BYTES).expect("read the rest");
    assert_eq!((rig.downloaded_bytes(), rig.is_cached(0)), (LARGE_BYTES, true));
    assert_eq!(rig.read(0, LARGE_BYTES..LARGE_BYTES + 1).map_err(|fault| fault.code), Err(FailureCode::BlobUnreadable));
}

#[test]
fn task_downloads_only_the_blocks_of_a_pack_that_hold_its_files() {
    let rig = Rig::new(Hub::with([pattern(CHUNK_BYTES)]), AMPLE_CACHE_BYTES);
    for offset in [3 * BLOCK_BYTES, 3 * BLOCK_BYTES + 500, 9 * BLOCK_BYTES] {
        rig.task().fetch([Slice { digest: rig.hub.blobs[0].0, offset, bytes: 500 }]).expect("fetch");
        rig.read(0, offset..offset + 500).expect("read");
    }
    assert_eq!(rig.downloaded_bytes(), 2 * BLOCK_BYTES);
}

#[test]
fn waiting_shards_together_prefetch_a_quarter_of_the_cache() {
    let rig = Rig::new(Hub::with([pattern(CHUNK_BYTES)]), 8 * BLOCK_BYTES);
    let prefetch = |block| {
        let mut task = rig.task();
        let prefetched = task.limit_to_prefetch();
        task.fetch([Slice { digest: rig.hub.blobs[0].0, offset: block * BLOCK_BYTES, bytes: BLOCK_BYTES }])
            .expect("fetch");
        prefetched
    };
    let waiting = [0, 1, 2].map(prefetch);
    assert_eq!(rig.downloaded_bytes(), 2 * BLOCK_BYTES);
    drop(waiting);
    prefetch(3);
    assert_eq!(rig.downloaded_bytes(), 3 * BLOCK_BYTES);
}

#[test]
fn concurrent_shards_share_downloads() {
    let rig = Rig::new(Hub::with([pattern(3 * CHUNK_BYTES), pattern(LARGE_BYTES)]), AMPLE_CACHE_BYTES);
    std::thread::scope(|scope| {
        for blob in [0, 1].repeat(4) {
            let rig = &rig;
            scope.spawn(move || rig.link(blob, 0..2 * CHUNK_BYTES).expect("link"));
        }
    });
    assert_eq!(rig.downloaded_bytes(), 5 * CHUNK_BYTES);
}

#[test]
fn tasks_that_start_together_download_an_unlisted_blob_once() {
    let rig = Rig::new(Hub::with([pattern(3 * CHUNK_BYTES)]), AMPLE_CACHE_BYTES);
    let (digest, blob) = &rig.hub.blobs[0];
    let run = || {
        let task = rig.task();
        let mut last = [0];
        task.read(digest, task.bytes(digest).expect("its size") - 1, &mut last).expect("read");
        assert_eq!(blob.last(), last.first());
    };
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(run))));
    run();
    assert_eq!(rig.downloaded_bytes(), 3 * CHUNK_BYTES);
}

#[test]
fn least_recently_used_blobs_are_evicted_unless_in_use() {
    let rig = Rig::new(Hub::with([1000, 1001, 1002, 5000].map(pattern)), 2500);
    let cached = || [0, 1, 2, 3].map(|blob| rig.is_cached(blob));
    for blob in [0, 1, 0, 2] {
        rig.read(blob, 0..1).expect("read");
    }
    assert_eq!(cached(), [true, false, true, false]);
    let shard = rig.shard();
    let link = rig.data.path().join("link");
    assert_eq!(shard.link(&rig.hub.blobs[3].0, std::slice::from_ref(&(0..5000)), &link), Ok(true));
    rig.read(0, 0..1).expect("read");
    assert_eq!(cached(), [false, false, false, true], "a blob in use stays although it exceeds the limit");
    let linked = fs::metadata(link).expect("the link exists");
    assert_eq!((linked.nlink(), linked.mode() & 0o777), (2, 0o444));
    drop(shard);
    assert_eq!(cached(), [false; 4]);
}

#[test]
fn only_complete_blobs_survive_a_restart() {
    let mut rig = Rig::new(Hub::with([pattern(1000), pattern(LARGE_BYTES)]), AMPLE_CACHE_BYTES);
    for _ in 0..2 {
        rig.read(0, 0..1).and(rig.link(1, 0..1)).expect("read");
        rig.blobs = Arc::new(Blobs::new(rig.data.path(), AMPLE_CACHE_BYTES));
    }
    assert_eq!(rig.downloaded_bytes(), 1000 + 2 * CHUNK_BYTES);
    assert_eq!(fs::read_dir(rig.data.path().join(FOLDER)).expect("the cache exists").count(), 1);
}

#[test]
fn parts_are_uploaded_as_one_blob() {
    let rig = Rig::empty();
    let blob = pattern(5 * CHUNK_BYTES / 2);
    for part_bytes in [blob.len(), 700_001] {
        let stored = rig.shard().put(&mut blob.chunks(part_bytes).map(|part| Ok(part.to_vec())));
        assert_eq!(stored, Ok((Digest::of(&blob), blob.len() as u64)));
    }
    assert!(rig.uploads() == [blob.clone(), blob]);
    assert_eq!(fs::read_dir(&rig.blobs.scratch).expect("the second upload was spooled").count(), 0);
}

#[test]
fn uploads_are_read_back_without_a_download() {
    let rig = Rig::new(Hub::with([pattern(1000), pattern(3_000_000)]), AMPLE_CACHE_BYTES);
    for (at, (_, blob)) in rig.hub.blobs.iter().enumerate() {
        rig.shard().put(&mut blob.chunks(700_001).map(|part| Ok(part.to_vec()))).expect("upload");
        rig.read(at, 0..blob.len() as u64).expect("read");
    }
    assert_eq!(rig.downloaded_bytes(), 0);
}

#[test]
fn cancelling_a_shard_stops_its_transfers() {
    let (rig, connections) = Rig::stalled();
    for is_upload in [false, true] {
        let cancelled = Arc::new(AtomicBool::new(false));
        let shard = rig.shard().cancelled_by(cancelled.clone());
        let digest = rig.hub.blobs[0].0;
        let transfer = std::thread::spawn(move || {
            let mut parts = std::iter::once(Ok(vec![1]));
            if is_upload { shard.put(&mut parts).map(drop) } else { shard.read(&digest, 0, &mut [0]) }
        });
        let mut connection = connections.recv().expect("the transfer starts");
        cancelled.store(true, Ordering::Relaxed);
        assert_eq!(transfer.join().expect("no panic").map_err(Stop::from), Err(Stop::Cancelled));
        // This returns once the agent has closed the connection.
        let _ = connection.read_to_end(&mut Vec::new());
    }
}

#[test]
fn output_serves_later_jobs_and_is_reported_with_the_job_that_wrote_it() {
    let rig = Rig::new(Hub::with([pattern(CHUNK_BYTES)]), AMPLE_CACHE_BYTES);
    let (digest, blob) = &rig.hub.blobs[0];
    rig.task().of_job(ProjectId(4), JobId(5)).keep_output(*digest, &Upload::Memory(blob.clone().into()));
    rig.read(0, 0..CHUNK_BYTES).expect("read");
    assert_eq!(rig.downloaded_bytes(), 0);
    let cached = rig.blobs.inventory().expect("the first round is due");
    assert_eq!((cached.blobs, cached.outputs), (vec![], vec![(JobId(5), *digest)]));
}

#[test]
#[cfg(target_os = "linux")]
fn unnamed_file_is_kept_without_a_copy() {
    let rig = Rig::new(Hub::with([pattern(CHUNK_BYTES)]), AMPLE_CACHE_BYTES);
    let (digest, upload) = rig.shard().spool([Ok(pattern(CHUNK_BYTES))].into_iter()).expect("write a file");
    rig.shard().keep_output(digest, &upload);
    rig.read(0, 0..CHUNK_BYTES).expect("read");
    assert_eq!(rig.downloaded_bytes(), 0);
    let Upload::File { file, .. } = upload else { panic!("a spooled upload is a file") };
    assert_eq!(file.metadata().expect("read the metadata").nlink(), 1);
}

#[test]
fn output_is_not_kept_if_it_has_changed_or_would_crowd_the_cache() {
    let rig = Rig::new(Hub::with([pattern(BLOCK_BYTES), pattern(3 * BLOCK_BYTES)]), 8 * BLOCK_BYTES);
    for (blob, contents) in [(0, vec![0; BLOCK_BYTES as usize]), (1, pattern(3 * BLOCK_BYTES))] {
        let path = rig.data.path().join("output");
        fs::write(&path, &contents).expect("write a file");
        let file = Upload::File { file: Arc::new(File::open(path).expect("open")), bytes: contents.len() as u64 };
        rig.shard().keep_output(rig.hub.blobs[blob].0, &file);
        assert!(!rig.is_cached(blob), "blob {blob}");
    }
}

#[test]
fn small_file_is_downloaded_once_and_without_its_neighbours() {
    let rig = Rig::new(Hub::with([pattern(CHUNK_BYTES)]), AMPLE_CACHE_BYTES);
    let (digest, pack) = &rig.hub.blobs[0];
    let run = || {
        let task = rig.task();
        task.fetch_files([Slice { digest: *digest, offset: 200_000, bytes: 100_000 }]).expect("fetch");
        let mut found = vec![0; 100_000];
        assert_eq!(task.read_excerpt(digest, 200_001, &mut found), Ok(false));
        assert_eq!(task.read_excerpt(digest, 200_000, &mut found), Ok(true));
        assert!(found == pack[200_000..300_000]);
    };
    std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(run))));
    assert_eq!(rig.downloaded_bytes(), 100_000);
}

#[test]
fn corrupt_excerpt_never_reaches_a_verified_read() {
    let rig = Rig::new(Hub::with([pattern(CHUNK_BYTES)]), AMPLE_CACHE_BYTES);
    let slice = |offset| Slice { digest: rig.hub.blobs[0].0, offset, bytes: 10_000 };
    rig.shard().fetch([slice(0)]).expect("fetch the first block");
    for offset in [BLOCK_BYTES - 1, 5 * BLOCK_BYTES] {
        rig.hub.corrupts_download.store(true, Ordering::Relaxed);
        rig.shard().fetch_files([slice(offset)]).expect("fetch");
    }
    rig.read(0, 0..CHUNK_BYTES).expect("read");
}

#[test]
fn transfer_outlives_the_runtime_of_its_agent() {
    let runtime = Runtime::new().expect("a runtime");
    let rig = runtime.block_on(async { Rig::new(Hub::with([pattern(10)]), AMPLE_CACHE_BYTES) });
    drop(runtime);
    rig.read(0, 0..10).expect("read");
}
