//! Opens the input files of built-in kinds on the agent's volumes.
//!
//! The agent reads them itself, so it has to enforce what the sandbox enforces for a command: the volume must be offered
//! to the job's project, no path leads out of it, and an agent that runs as root has only the rights of `nobody`.

use super::volumes::not_provided;
use crate::attempt::{AgentHost, VolumeFolders};
use forge_adapters::volumes::reference::Reference;
use forge_adapters::volumes::stage::Marked;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode, ProjectId};
use forge_kernels::host::Stop;
use forge_kernels::volumes::{self, Kernel, Status};
use forge_spec::encoding::encode;
use rustix::fs::{Mode, OFlags, openat};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

/// Maximum number of files that a shard keeps open.
const OPEN_MAX: usize = 16;
/// Opens a folder only to look up names in it, for which Linux needs no permission to list it.
#[cfg(target_os = "linux")]
const LOOKUP: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const LOOKUP: OFlags = OFlags::RDONLY;

/// Runs a shard of a kind whose input files may be on volumes.
///
/// # Errors
/// If such a file cannot be read or has changed, or as `kernel`.
pub fn run(payload: &[u8], host: &mut dyn AgentHost, kernel: Kernel<'_>) -> Result<Vec<u8>, Stop> {
    let Some(Marked { project_name, work }) = Marked::decode(payload) else { return kernel(payload, host) };
    let (offered, project) =
        host.attempt().map(|attempt| (attempt.volumes(), attempt.placement().project)).unwrap_or_default();
    volumes::run(work, &Files { offered, project, project_name, open: RefCell::default() }, host, kernel)
}

/// The files that one shard may read.
struct Files {
    offered: Option<Arc<dyn VolumeFolders>>,
    project: ProjectId,
    project_name: Digest,
    open: RefCell<VecDeque<(Reference, File)>>,
}

impl Files {
    fn with_file<T>(&self, reference: &Reference, work: impl FnOnce(&File) -> io::Result<T>) -> Result<T, Fault> {
        let unreadable =
            |error| Fault::new(FailureCode::VolumeFileUnreadable, format!("cannot read `{reference}`: {error}"));
        let mut open = self.open.borrow_mut();
        if let Some((_, file)) = open.iter().find(|(known, _)| known == reference) {
            return work(file).map_err(unreadable);
        }
        let Files { offered, project, project_name, .. } = self;
        let folder = offered.as_ref().and_then(|offered| offered.folder(&reference.volume, *project, project_name));
        let folder = folder.ok_or_else(|| not_provided(&reference.volume))?;
        let file = open_within(Path::new(&folder), &reference.path).map_err(unreadable)?;
        open.truncate(OPEN_MAX - 1);
        open.push_front((reference.clone(), file));
        work(&open[0].1).map_err(unreadable)
    }
}

impl volumes::Volumes for Files {
    fn status(&self, file: &Reference) -> Result<Status, Fault> {
        let found = self.with_file(file, File::metadata)?;
        let version = (found.dev(), found.ino(), found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec());
        Ok(Status { bytes: found.len(), version: Digest::of(&encode(&version)) })
    }

    fn read(&self, file: &Reference, first: u64, buffer: &mut [u8]) -> Result<bool, Fault> {
        self.with_file(file, |file| match file.read_exact_at(buffer, first) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
            other => other.map(|()| true),
        })
    }
}

/// Opens the regular file at `path` in a volume, whose real path is `folder`. Links are followed while they stay inside.
fn open_within(folder: &Path, path: &str) -> io::Result<File> {
    let real = folder.join(path).canonicalize()?;
    let inside = real.strip_prefix(folder).map_err(|_| io::Error::other("a symbolic link leads out of the volume"))?;
    let name = inside.file_name().ok_or_else(|| io::Error::other("it is not a regular file"))?;
    let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let root = rustix::fs::open(folder, LOOKUP | OFlags::DIRECTORY | flags, Mode::empty())?;
    // The real path has no links. A task may have made one since, so none is followed now.
    let file = as_task_user(|| {
        let mut parent = root;
        for step in inside.parent().into_iter().flatten() {
            parent = openat(&parent, step, LOOKUP | OFlags::DIRECTORY | flags, Mode::empty())?;
        }
        // Without `NONBLOCK`, opening a FIFO would block forever.
        Ok(File::from(openat(
            &parent,
            name,
            OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | flags,
            Mode::empty(),
        )?))
    })?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("it is not a regular file")) }
}

/// Calls `open` with the rights that tasks have. Linux lets a single thread give up root's.
fn as_task_user(open: impl FnOnce() -> io::Result<File> + Send) -> io::Result<File> {
    if !rustix::process::geteuid().is_root() {
        return open();
    }
    let open = || crate::runner::become_nobody().map_err(io::Error::from).and_then(|()| open());
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, open)?.join().expect("opening a file does not panic")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, Permissions};
    use std::io::Read;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn only_regular_files_inside_the_volume_are_opened() {
        let root = tempfile::tempdir().expect("create a directory");
        let outside = root.path().canonicalize().expect("the directory exists");
        let volume = outside.join("volume");
        fs::create_dir_all(volume.join("v1")).expect("create a directory");
        for (path, mode) in [("secret", 0o644), ("volume/v1/a", 0o644), ("volume/private", 0o000)] {
            fs::write(outside.join(path), path).expect("write a file");
            fs::set_permissions(outside.join(path), Permissions::from_mode(mode)).expect("set the mode");
        }
        for (target, link) in [(volume.join("v1"), "latest"), ("../secret".into(), "up"), (outside.clone(), "out")] {
            symlink(target, volume.join(link)).expect("create a link");
        }
        let read = |path: &str| {
            let mut text = String::new();
            open_within(&volume, path)
                .and_then(|mut file| file.read_to_string(&mut text))
                .map(|_| text)
                .map_err(|error| error.to_string())
        };
        assert_eq!(read("latest/a").as_deref(), Ok("volume/v1/a"));
        for path in ["up", "out/secret", "../secret", &outside.join("secret").to_string_lossy()] {
            assert_eq!(read(path), Err("a symbolic link leads out of the volume".into()), "{path}");
        }
        assert_eq!(read("v1"), Err("it is not a regular file".into()));
        assert!(read("private").is_err_and(|error| error.contains("Permission denied")));
    }
}
