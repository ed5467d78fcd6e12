//! Tests what a video job reserves, downloads and reports while it runs.

use super::media_dir::{MediaDir, bench};
use crate::standalone::Standalone;
use forge_adapters::ffmpeg::Ffmpeg;
use forge_adapters::ffmpeg::source_size::SourceSize;
use forge_adapters::ffmpeg::stages::Stage;
use forge_agent::executors::ffmpeg;
use forge_conformance::{MemoryBlobs, TestJob};
use forge_event::{Digest, FailureCode, Resources};
use forge_kernels::host::{Host, Stop};
use forge_projections::adapter::{Adapter, Blobs, Fault, Plan};
use forge_test_support::is_full;
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};

/// What one shard did.
#[derive(Debug)]
struct Footprint {
    reserved: Resources,
    source_bytes_read: u64,
    permille: u64,
    /// How often it started ffmpeg or ffprobe.
    program_starts: u64,
}

/// Watches a shard's calls to its host.
struct Watcher<'a> {
    host: &'a dyn Host,
    reserved: Resources,
    source: Digest,
    source_bytes_read: Cell<u64>,
    /// A shard asks for its reservation once for its scratch directory, and once to limit each program that it starts.
    reservation_queries: Cell<u64>,
    permille: u64,
}

impl Blobs for Watcher<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.host.blobs().bytes(digest)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        self.source_bytes_read.update(|bytes| bytes + if *digest == self.source { buffer.len() as u64 } else { 0 });
        self.host.blobs().read(digest, first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.host.blobs().put(parts)
    }
}

impl Host for Watcher<'_> {
    fn progress(&mut self, done: u64, total: u64) -> Result<(), Stop> {
        self.permille = self.permille.max(1000 * done / total);
        Ok(())
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }

    fn resources(&self) -> Resources {
        self.reservation_queries.update(|count| count + 1);
        self.reserved
    }
}

/// Runs a job with one segment per shard. Returns its document or failure, and the footprint of each shard.
fn watch(source: &[u8], spec: Value, memory_bytes: Option<u64>) -> (Result<Vec<u8>, FailureCode>, Vec<Footprint>) {
    watch_grouped(source, spec, memory_bytes, 1)
}

/// Like [`watch`], with `group_len` segments per shard.
fn watch_grouped(
    source: &[u8],
    spec: Value,
    memory_bytes: Option<u64>,
    group_len: u64,
) -> (Result<Vec<u8>, FailureCode>, Vec<Footprint>) {
    let blobs = MemoryBlobs::default();
    let footprints = RefCell::new(Vec::new());
    let source = blobs.keep(source);
    let run = |payload: &[u8], host: &mut dyn Host| {
        let reserved =
            Resources { memory_bytes: memory_bytes.unwrap_or(host.resources().memory_bytes), ..host.resources() };
        let mut watcher = Watcher {
            host,
            reserved,
            source,
            source_bytes_read: Cell::new(0),
            reservation_queries: Cell::new(0),
            permille: 0,
        };
        let result = ffmpeg::run(payload, &mut Standalone(&mut watcher));
        let source_bytes_read = watcher.source_bytes_read.get();
        let permille = watcher.permille;
        let program_starts = watcher.reservation_queries.get().saturating_sub(1);
        footprints.borrow_mut().push(Footprint { reserved, source_bytes_read, permille, program_starts });
        result
    };
    let ended = TestJob { run: &run, ..bench(&blobs, source, spec, &[]) }.job(Some(group_len), false);
    (ended.map_err(|(code, _)| code), footprints.into_inner())
}

#[test]
#[ignore = "encodes real videos"]
fn a_small_video_fits_a_small_agent_and_reports_progress() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=640x360:d=0.4 -f lavfi -i sine=d=0.4 -c:v mpeg4 source.mp4");
    let (ended, shards) =
        watch(&dir.read("source.mp4"), json!({"video": {"cell_frames": 5}, "container": "mkv"}), None);
    assert!(ended.is_ok() && shards.len() == 4, "{ended:?} {shards:?}");
    let fits = |bytes: u64| (1..=512 << 20).contains(&bytes);
    let is_good = |s: &Footprint| fits(s.reserved.memory_bytes) && fits(s.reserved.disk_bytes) && s.permille > 500;
    assert!(shards.iter().all(is_good), "{shards:?}");
}

/// Runs a job that succeeds, and returns how many programs each of its shards has started.
fn program_starts(source: &[u8], spec: Value) -> Vec<u64> {
    let (ended, shards) = watch(source, spec, None);
    assert!(ended.is_ok(), "{ended:?}");
    shards.iter().map(|shard| shard.program_starts).collect()
}

#[test]
fn a_clip_starts_three_programs_and_a_segment_one() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=30:d=1 -f lavfi -i sine=d=1 -preset ultrafast source.mp4");
    let source = dir.read("source.mp4");
    assert_eq!(program_starts(&source, json!({})), [3, 0]);
    assert_eq!(program_starts(&source, json!({"video": {"cell_frames": 15}})), [4, 1, 1, 2]);
}

#[test]
fn segments_that_share_a_run_of_ffmpeg_have_the_same_bytes() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:r=30:d=3 -preset veryfast -g 24 source.mp4");
    let source = dir.read("source.mp4");
    let spec = json!({"video": {"cell_frames": 15}});
    let (together, shards) = watch_grouped(&source, spec.clone(), None, 3);
    assert_eq!(Vec::from_iter(shards.iter().map(|shard| shard.program_starts)), [4, 1, 1, 2], "{together:?}");
    assert_eq!(together, watch(&source, spec, None).0);
}

#[test]
fn a_damaged_clip_takes_the_usual_steps() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=96x64:d=1 -c:v mpeg4 whole.mkv");
    dir.ffmpeg(r"-i whole.mkv -c copy -bsf:v noise=amount=eq(n\,13) source.mkv");
    let source = dir.read("source.mkv");
    assert_eq!(watch(&source, json!({}), None).0, Err(FailureCode::InputDamaged));
    assert_eq!(program_starts(&source, json!({"waive": ["input_damaged"]})).len(), 3);
}

#[cfg(target_os = "linux")]
#[test]
fn exceeding_the_reservation_is_reported_as_such() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=640x360:d=1 -c:v mpeg4 source.mp4");
    let spec = json!({"video": {"codec": "libx264", "args": {"preset": "veryslow"}}, "container": "mp4"});
    assert_eq!(watch(&dir.read("source.mp4"), spec, Some(32 << 20)).0, Err(FailureCode::OutOfMemory));
    assert!(Ffmpeg.is_permanent(FailureCode::OutOfMemory) && !Ffmpeg.is_permanent(FailureCode::Killed));
}

#[test]
#[ignore = "encodes real videos"]
fn a_shard_reads_only_its_part_of_a_source_with_an_index() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i testsrc2=s=192x128:d=48 -c:v huffyuv -vf noise=alls=99:allf=t source.mov");
    dir.ffmpeg("-i source.mov -c copy source.mkv");
    // A demuxer cannot skip fragments that were not downloaded, so shards read all of a fragmented file.
    dir.ffmpeg("-i source.mov -c copy -movflags empty_moov -frag_duration 1000000 fragments.mov");
    for (name, is_partial) in [("source.mov", true), ("source.mkv", true), ("fragments.mov", false)]
        .into_iter()
        .take(if is_full() { 3 } else { 2 })
    {
        let source = dir.read(name);
        let video = json!({"codec": "ffv1", "filters": [{"crop": [16, 16, 0, 0]}], "cell_frames": 400});
        let (ended, shards) = watch(&source, json!({"video": video, "container": "mov"}), None);
        assert!(ended.is_ok(), "{name}: {ended:?}");
        let read_max = shards[1..4].iter().map(|shard| shard.source_bytes_read).max().expect("there are shards");
        assert_eq!(read_max < source.len() as u64, is_partial, "{name} has {} bytes: {shards:?}", source.len());
    }
}

#[test]
fn the_probe_is_sized_by_the_header_and_the_length_of_the_source() {
    let Some(dir) = MediaDir::open() else { return };
    dir.ffmpeg("-f lavfi -i sine=d=0.1 -f lavfi -i color=s=3840x200:d=0.04 -map 0 -map 1 -c:v mpeg4 wide.mp4");
    let blobs = MemoryBlobs::default();
    for (name, frame) in [("copy.mp4", Some((3840, 200))), ("copy.mkv", Some((3840, 200))), ("copy.ts", None)] {
        dir.ffmpeg(&format!("-i wide.mp4 -map 0 -c copy {name}"));
        assert_eq!(SourceSize::read(&blobs.keep(&dir.read(name)), &blobs).map(|size| size.frame), Ok(frame), "{name}");
    }
    let spec = json!({"input": Digest::of(b"").to_string()});
    let spec = Ffmpeg.check_spec(&spec, None).expect("valid spec").spec;
    let probe =
        |bytes, frame| Plan { shard_count: 1, body: Stage::Probe(SourceSize { bytes, frame }).encode(), last: false };
    let memory = |frame| Ffmpeg.shard_resources(&spec, &probe(1 << 20, frame)).memory_bytes >> 20;
    assert!(memory(None) < 1024 && memory(Some((7680, 4320))) > 2048);
    let seconds = |bytes| Ffmpeg.shard_cost_ns(&spec, &probe(bytes, None)) / 1_000_000_000;
    assert_eq!((seconds(1000), seconds(4_000_000_000)), (2, 34));
}
