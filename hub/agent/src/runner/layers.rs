//! Unpacks the layers of a container image into a folder, one on top of the other. This code runs inside the sandbox.
//!
//! Tasks have a single user, so ownership is dropped, everything becomes readable, and devices are left out.
//!
//! Source: `layer.md` of the OCI Image Format Specification.

use super::tree;
use rustix::fs::CWD;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use tar::EntryType;

/// The folder in the working directory that receives the image.
pub const ROOT: &str = "image";
/// The file name prefix that marks a whiteout: an entry in an image layer that deletes a file of the layers below.
const WHITEOUT: &[u8] = b".wh.";
/// If the rest of a whiteout's name, after the prefix `WHITEOUT`, is this, the entry deletes everything that lower
/// layers of the image have put in its folder.
const OPAQUE: &[u8] = b".wh..opq";
/// Maximum number of symbolic links that are followed for one path, as in Linux.
const LINKS_MAX: usize = 40;
const BUFFER_BYTES: usize = 256 << 10;

/// Returns the path, relative to the sandbox's working directory, at which the archive of an image's layer number
/// `layer` must be placed for unpacking.
pub fn path(layer: usize) -> String {
    format!("layers/{layer}")
}

/// Unpacks the layers in order, and returns the exit code of the task.
pub(super) fn main(layer_count: usize) -> i32 {
    for layer in 0..layer_count {
        let applied =
            File::open(path(layer)).and_then(|file| apply(BufReader::with_capacity(BUFFER_BYTES, file), ROOT.as_ref()));
        if let Err(error) = applied {
            eprintln!("cannot unpack the image's layer {}: {error}", layer + 1);
            return 1;
        }
    }
    0
}

/// Resolves `path` as a process whose root directory is `root` would, so that symbolic links cannot lead outside
/// `root`. Returns the real path, which contains no links below `root`.
pub fn resolve(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::new();
    let mut rest = path.to_owned();
    let mut link_count = 0;
    while let Some(first) = rest.components().next() {
        let mut next_rest = PathBuf::new();
        match first {
            Component::RootDir => resolved.clear(),
            Component::ParentDir => _ = resolved.pop(),
            Component::Normal(name) => match fs::read_link(root.join(&resolved).join(name)) {
                Ok(_) if link_count == LINKS_MAX => return Err(rustix::io::Errno::LOOP.into()),
                // A link's target takes its place at the front of what is left to resolve.
                Ok(target) => {
                    next_rest = target;
                    link_count += 1;
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidFilename => return Err(error),
                // The name is not a link, or does not exist yet.
                Err(_) => resolved.push(name),
            },
            _ => {}
        }
        next_rest.extend(rest.components().skip(1));
        rest = next_rest;
    }
    Ok(root.join(resolved))
}

/// Like [`resolve`], but does not follow the path's last component if that is a link. Returns the resolved parent
/// folder and the last component, or `None` if the path does not end in a file name.
fn locate<'p>(root: &Path, path: &'p Path) -> io::Result<Option<(PathBuf, &'p OsStr)>> {
    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    Ok(Some((resolve(root, folder)?, name)))
}

/// Unpacks one layer onto `root`. It is a tar archive, and its first bytes tell whether gzip or Zstandard has
/// compressed it.
fn apply(mut layer: impl BufRead, root: &Path) -> io::Result<()> {
    let tar: Box<dyn Read> = match layer.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(layer)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Box::new(Zstandard { source: layer, frame: FrameDecoder::new() }),
        _ => Box::new(layer),
    };
    fs::create_dir_all(root)?;
    // A whiteout is an entry that deletes files of lower layers. It must spare the files of its own layer, even those
    // that come before it in the archive, so keep track of them.
    let mut added = BTreeSet::new();
    for entry in tar::Archive::new(BufReader::with_capacity(BUFFER_BYTES, tar)).entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let mut add = || {
            let Some((folder, name)) = locate(root, &path)? else { return Ok(()) };
            fs::create_dir_all(&folder)?;
            match name.as_bytes().strip_prefix(WHITEOUT) {
                Some(OPAQUE) => clear(&folder, &added),
                Some(b"" | b"." | b"..") => {
                    Err(io::Error::other("invalid whiteout (an entry of an image layer that marks a file as deleted)"))
                }
                Some(name) => white_out(&folder.join(OsStr::from_bytes(name)), &added),
                None => create(&mut entry, &folder.join(name), root).map(|()| _ = added.insert(folder.join(name))),
            }
        };
        add().map_err(|error| io::Error::other(format!("{:.200}: {error}", path.to_string_lossy())))?;
    }
    Ok(())
}

/// Removes what earlier layers have put in `folder`, and keeps what the current layer has `added`.
fn clear(folder: &Path, added: &BTreeSet<PathBuf>) -> io::Result<()> {
    fs::read_dir(folder)?.try_for_each(|entry| white_out(&entry?.path(), added))
}

/// Removes what earlier layers have put at `path`, and keeps what the current layer has `added` there.
fn white_out(path: &Path, added: &BTreeSet<PathBuf>) -> io::Result<()> {
    // In sorted order, `path` is directly followed by whatever lies below it.
    let has_additions = added.range(path.to_owned()..).next().is_some_and(|next| next.starts_with(path));
    if !has_additions {
        tree::remove(CWD, path)
    } else if is_folder(path) {
        clear(path, added)
    } else {
        Ok(())
    }
}

fn is_folder(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

/// Creates an archive's entry at `path`. It replaces what is there, unless both are folders.
fn create(entry: &mut tar::Entry<'_, impl Read>, path: &Path, root: &Path) -> io::Result<()> {
    let kind = entry.header().entry_type();
    let target = entry.link_name()?.unwrap_or_default().into_owned();
    if kind.is_dir() && is_folder(path) {
        return Ok(());
    }
    tree::remove(CWD, path)?;
    match kind {
        EntryType::Directory => fs::create_dir(path),
        EntryType::Symlink => symlink(target, path),
        EntryType::Link => {
            fs::hard_link(locate(root, &target)?.map(|(folder, name)| folder.join(name)).unwrap_or_default(), path)
        }
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
            let mode = if entry.header().mode()? & 0o111 == 0 { 0o644 } else { 0o755 };
            let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
            if io::copy(entry, &mut file)? < entry.size() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            // Keep the archived modification time. Python ignores a cached `.pyc` file if the time of its source has
            // changed.
            file.set_modified(
                UNIX_EPOCH + Duration::from_secs(entry.header().mtime().unwrap_or(0).min(u32::MAX.into())),
            )
        }

        // Other entries, such as devices and named pipes, are left out.
        _ => Ok(()),
    }
}

/// A Zstandard decompressor that reads all frames of a stream. Podman's `zstd:chunked` layers have one frame for each
/// file, and the library's own reader stops after the first.
struct Zstandard<R> {
    source: R,
    frame: FrameDecoder,
}

impl<R: BufRead> Read for Zstandard<R> {
    /// Decompresses the next bytes. The stream may have several frames, and the skippable ones among them are
    /// discarded.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Zstandard { source, frame } = self;
        while frame.can_collect() == 0 {
            let step = if !frame.is_finished() {
                frame.decode_blocks(&mut *source, BlockDecodingStrategy::UptoBlocks(1)).map(drop)
            } else if source.fill_buf()?.is_empty() {
                return Ok(0);
            } else {
                // Start the next frame.
                frame.reset(&mut *source)
            };
            match step {
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    io::copy(&mut source.take(length.into()), &mut io::sink())?;
                }
                step => step.map_err(io::Error::other)?,
            }
        }
        frame.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    /// Each word is a file, a symbolic link `PATH>TARGET`, or a hard link `PATH=TARGET`.
    fn layer(entries: &str) -> Vec<u8> {
        let header = |entry: &str| {
            let (path, target) = entry.split_once(['>', '=']).unwrap_or((entry, ""));
            let mut header = tar::Header::new_old();
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(target).expect("a short name");
            header.set_entry_type(match entry.as_bytes().get(path.len()) {
                Some(b'>') => EntryType::Symlink,
                Some(_) => EntryType::Link,
                None => EntryType::Regular,
            });
            header.set_mode(0o4700);
            header.set_size(0);
            header.set_cksum();
            *header.as_bytes()
        };
        entries.split(' ').flat_map(header).collect()
    }

    fn files(folder: &Path) -> String {
        let listed = std::process::Command::new("find")
            .arg(folder)
            .args(["-type", "f", "-printf", "%P\n"])
            .output()
            .expect("run find");
        Vec::from_iter(BTreeSet::from_iter(String::from_utf8_lossy(&listed.stdout).lines())).join(" ")
    }

    #[test]
    fn whiteouts_delete_only_from_lower_layers() {
        let root = tempfile::tempdir().expect("a directory");
        apply(&layer("a/old a/b/old gone/x usr/lib/c lib>/usr/lib was/folder")[..], root.path())
            .expect("a valid layer");
        let upper = layer("a/b/new a/.wh..wh..opq .wh.gone lib/d lib/e=lib/c lib/.wh.c was");
        let frames =
            Vec::from_iter(upper.chunks(700).flat_map(|part| compress_to_vec(part, CompressionLevel::Fastest)));
        apply(&frames[..], root.path()).expect("a valid layer");
        assert_eq!(files(root.path()), "a/b/new usr/lib/d usr/lib/e was");
    }

    #[test]
    fn nothing_outside_the_root_is_touched_even_without_a_sandbox() {
        let base = tempfile::tempdir().expect("a directory");
        let root = base.path().join("root");
        let outside = base.path().join("outside");
        apply(&layer("secret")[..], &outside).expect("a valid layer");
        let unpack = |entries: &str| apply(&layer(&entries.replace('@', &outside.to_string_lossy()))[..], &root);
        unpack("../outside/a @/b up>../outside up/c abs>@ abs/d file>@/e file up/.wh.secret abs/.wh..wh..opq")
            .expect("these stay inside");
        for entries in ["stolen=../outside/secret", "stolen=abs/secret", ".wh...", "loop>loop loop/x"] {
            assert!(unpack(entries).is_err(), "{entries}");
        }
        assert_eq!(files(&outside), "secret");
    }
}
