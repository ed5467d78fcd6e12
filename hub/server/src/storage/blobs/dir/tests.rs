//! Tests of the blob directory.

use super::*;
use std::sync::Arc;

fn dir(name: &str) -> BlobDir {
    let root = std::env::temp_dir().join(format!("forge-blobs-{name}-{}", std::process::id()));
    let _ = fs::remove_dir_all(&root);
    BlobDir::open(root).expect("create temp dir")
}

#[test]
fn interrupted_upload_can_be_resumed() {
    let dir = dir("resume");
    let bytes: Vec<u8> = (0..3_000_000u32).map(|n| (n * 7) as u8).collect();
    let digest = Digest::of(&bytes);
    let mut first = dir.upload("p3", digest, 0).expect("start upload");
    first.append(&bytes[..1_000_001]).expect("append");
    assert!(matches!(dir.upload("p3", digest, 0), Err(UploadError::Busy)), "one writer at a time");
    dir.discard_upload("p3", &digest).expect("disk I/O");
    drop(first);
    let other = Digest::of(b"given up");
    dir.upload("p3", other, 0).and_then(|mut part| Ok(part.append(b"given")?)).expect("append");
    dir.discard_upload("p3", &other).expect("disk I/O");
    assert_eq!(dir.uploaded("p3", &other), 0);
    assert_eq!((dir.uploaded("p3", &digest), dir.uploaded("p4", &digest)), (1_000_001, 0));
    assert!(matches!(dir.upload("p3", digest, 5), Err(UploadError::Offset { at: 1_000_001 })));
    let mut rest = dir.upload("p3", digest, 1_000_001).expect("resume upload");
    rest.append(&bytes[1_000_001..]).expect("append");
    assert_eq!(rest.finish().expect("blob is intact"), 3_000_000);
    let read = fs::read(dir.path(&digest)).expect("read blob").split_off(2_999_990);
    assert_eq!((read.as_slice(), dir.is_intact(&digest).expect("disk I/O")), (&bytes[2_999_990..], Some(true)));
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn parts_resume_in_place_and_are_joined_only_without_a_writer() {
    let dir = dir("parts");
    let bytes = Vec::from_iter(0..80_u8);
    let digest = Digest::of(&bytes);
    let owners = Vec::from_iter(Part::all(80).map(|part| part.owner("p3")));
    for (owner, part) in owners.iter().zip(bytes.chunks(10)).rev() {
        dir.upload(owner, digest, 0).expect("start part").append(&part[..3]).expect("append");
        assert!(!dir.join("p3", &digest, 80).expect("disk I/O"));
        assert!(matches!(dir.upload(owner, digest, 0), Err(UploadError::Offset { at: 3 })));
        dir.upload(owner, digest, 3).expect("resume part").append(&part[3..]).expect("append");
    }
    let writer = dir.upload(&owners[2], digest, 10).expect("resume part");
    assert!(!dir.join("p3", &digest, 80).expect("disk I/O"));
    drop(writer);
    assert!(dir.join("p3", &digest, 80).expect("disk I/O"));
    assert_eq!(dir.upload("p3", digest, 80).and_then(Upload::finish).expect("blob is intact"), 80);
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn discarded_part_frees_its_bytes_in_the_shared_file() {
    let dir = dir("evict");
    let digest = Digest::default();
    let owners = Vec::from_iter(Part::all(80).map(|part| part.owner("p3")));
    let sizes_without = |owner: &str| {
        dir.discard_upload(owner, &digest).expect("disk I/O");
        let files = fs::read_dir(dir.root.join("incoming")).expect("disk I/O").flatten();
        Vec::from_iter(files.map(|file| file.metadata().expect("disk I/O").len()))
    };
    dir.upload(&owners[0], digest, 0).expect("start part").append(b"bytes").expect("append");
    assert_eq!(sizes_without(&owners[1]), [5, 5], "an empty part leaves the others alone");
    let writer = dir.upload(&owners[1], digest, 0).expect("start part");
    assert_eq!(sizes_without(&owners[0]), [0, 0]);
    drop(writer);
    assert_eq!(sizes_without(&owners[1]).len(), 0);
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn follower_reads_an_upload_before_and_after_it_is_published() {
    let dir = dir("follow");
    let digest = Digest::of(b"bytes");
    let prefix = dir.follow("p3", &digest);
    let read = || prefix.read(0..*prefix.length.borrow()).expect("read prefix");
    let mut upload = dir.upload("p3", digest, 0).expect("start upload");
    upload.append(b"by").expect("append");
    assert_eq!(read(), "by");
    upload.append(b"tes").expect("append");
    upload.finish().expect("blob is intact");
    assert_eq!(read(), "bytes");
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn deleted_directory_is_recreated() {
    let dir = dir("anew");
    for uploads in [true, false] {
        fs::remove_dir_all(&dir.root).expect("disk I/O");
        let digest = Digest::of(b"bytes");
        if uploads {
            let mut upload = dir.upload("p3", digest, 0).expect("start upload");
            upload.append(b"bytes").expect("append");
            upload.finish().expect("blob is intact");
        } else {
            dir.store(&mut [Ok::<_, io::Error>(b"bytes".to_vec())].into_iter()).expect("store blob");
        }
        assert_eq!(dir.bytes(&digest).expect("disk I/O"), Some(5));
    }
    fs::remove_dir_all(&dir.root).expect("disk I/O");
    dir.remove_old_uploads(Timestamp(0)).expect("recreate directory");
    assert!(dir.list(Timestamp(0)).expect("disk I/O").is_empty());
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn upload_with_checksum_mismatch_is_discarded() {
    let dir = dir("wrong");
    let digest = Digest::of(b"right");
    let mut upload = dir.upload("p3", digest, 0).expect("start upload");
    upload.append(b"wrong").expect("append");
    assert!(matches!(upload.finish(), Err(UploadError::Mismatch { .. })));
    assert_eq!((dir.uploaded("p3", &digest), dir.bytes(&digest).expect("disk I/O")), (0, None));
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn corruption_is_detected_and_repaired() {
    let dir = dir("flip");
    let mut parts = [Ok::<_, io::Error>(b"some ".to_vec()), Ok(b"bytes".to_vec())].into_iter();
    let (digest, bytes) = dir.store(&mut parts).expect("store blob");
    assert_eq!((digest, bytes), (Digest::of(b"some bytes"), 10));
    fs::write(dir.path(&digest), b"some bites").expect("disk I/O");
    assert_eq!(dir.is_intact(&digest).expect("disk I/O"), Some(false));
    assert_eq!(dir.list(Timestamp(0)).expect("disk I/O"), [(digest, Duration::ZERO)]);
    dir.quarantine(&digest).expect("disk I/O");
    assert_eq!(dir.is_intact(&digest).expect("disk I/O"), None);
    assert_eq!(dir.damaged().expect("disk I/O"), [digest]);
    assert_eq!(fs::read(dir.quarantine_path(&digest)).expect("read quarantined file"), b"some bites");
    assert!(dir.mark_lost(digest) && dir.is_lost(&digest));
    dir.store(&mut [Ok::<_, io::Error>(b"some bytes".to_vec())].into_iter()).expect("store blob");
    assert_eq!((dir.is_intact(&digest).expect("disk I/O"), dir.is_lost(&digest)), (Some(true), false));
    assert!(dir.damaged().expect("disk I/O").is_empty(), "the intact copy replaces the quarantined one");
    dir.remove(&digest).expect("disk I/O");
    assert_eq!(dir.is_intact(&digest).expect("disk I/O"), None);
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn sweep_spares_files_that_may_be_about_to_be_recorded() {
    let dir = dir("sweep");
    let store = |byte: u8| dir.store(&mut [Ok(vec![byte])].into_iter()).expect("store blob").0;
    let sweep = |as_of| {
        let all: Vec<Digest> = dir.orphans(|_| false).expect("disk I/O").into_iter().collect();
        dir.remove_unpinned(&all, as_of).expect("disk I/O")
    };
    let idle = store(1);
    let pinned = store(2);
    fs::write(dir.index_path(&idle), [0; 32]).expect("disk I/O");
    let pin = dir.pin(pinned);
    let stored = tokio::time::Instant::now();
    assert_eq!(sweep(stored), 0, "both were just stored");
    assert_eq!(sweep(stored + SWEEP_GRACE), 1);
    assert_eq!(dir.orphans(|_| false).expect("disk I/O"), BTreeSet::from([pinned]), "an index goes with its blob");
    drop(pin);
    assert_eq!(sweep(stored + SWEEP_GRACE), 0, "the grace period starts when the pin is released");
    assert_eq!(sweep(tokio::time::Instant::now() + SWEEP_GRACE), 1);
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn sweep_spares_everything_during_and_just_after_a_backup() {
    let dir = Arc::new(dir("pause"));
    let (digest, _) = dir.store(&mut [Ok(vec![1])].into_iter()).expect("store blob");
    let sweep = || dir.remove_unpinned(&[digest], tokio::time::Instant::now() + SWEEP_GRACE).expect("disk I/O");
    let pause = dir.pause_sweeps();
    assert_eq!(sweep(), 0);
    drop(pause);
    assert_eq!(sweep(), 0, "the client may be about to request the next blob");
    let _ = fs::remove_dir_all(&dir.root);
}

/// Stores a blob of three blocks, in parts that end within pages.
fn store_large(dir: &BlobDir) -> (Digest, Vec<u8>) {
    let contents = Vec::from_iter((0..600_000u32).map(|n| (n % 251) as u8));
    let (digest, _) = dir.store(&mut contents.chunks(10_001).map(|part| Ok(part.to_vec()))).expect("store blob");
    (digest, contents)
}

#[test]
fn every_read_is_checked_and_only_by_its_own_pages() {
    let dir = Arc::new(dir("pages"));
    let (digest, mut contents) = store_large(&dir);
    let file = BlobFile::open(&dir, digest).expect("open blob");
    assert!(file.read(0..600_000).expect("blob is intact") == contents);
    contents[550_000] ^= 1;
    fs::write(dir.path(&digest), &contents).expect("disk I/O");
    assert!(file.read(560_000..600_000).expect("other pages of the block") == contents[560_000..]);
    assert_eq!(file.read(550_001..550_002).map_err(|error| error.kind()), Err(io::ErrorKind::NotFound));
    assert_eq!(dir.damaged().expect("disk I/O"), [digest]);
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn truncated_blob_is_quarantined() {
    let dir = Arc::new(dir("truncated"));
    for bytes in [599_999, 146 * 4096, 2 << 18, 0] {
        let (digest, contents) = store_large(&dir);
        fs::write(dir.path(&digest), &contents[..bytes]).expect("disk I/O");
        let read = BlobFile::open(&dir, digest).and_then(|file| file.read(599_999..600_000));
        assert_eq!(read.map_err(|error| error.kind()), Err(io::ErrorKind::NotFound), "{bytes} bytes");
    }
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn damaged_index_does_not_quarantine_its_blob() {
    let dir = Arc::new(dir("index"));
    let (digest, contents) = store_large(&dir);
    let intact = fs::read(dir.index_path(&digest)).expect("the index is saved");
    for (part, from) in [("the digest", 0), ("the hashes", 40), ("the checksums", 200)] {
        let mut index = intact.clone();
        index[from..].fill(0);
        fs::write(dir.index_path(&digest), index).expect("disk I/O");
        let read = BlobFile::open(&dir, digest).and_then(|file| file.read(5..600_000));
        assert!(read.expect(part) == contents[5..], "{part}");
    }
    let _ = fs::remove_dir_all(&dir.root);
}

#[test]
fn file_size_limit_is_an_incident_only_for_a_replica() {
    let dir = dir("too-large");
    let error = io::Error::from(rustix::io::Errno::FBIG);
    dir.report_new_blob_failure(&error);
    assert!(!dir.has_incidents());
    dir.report_failure(&error);
    assert!(dir.has_incidents());
}
