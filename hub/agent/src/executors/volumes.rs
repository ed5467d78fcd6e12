//! The folders that an agent's owner offers to tasks. The hub learns which are available, and where the writable
//! ones are.

use super::secrets::{offered, split_project};
use crate::attempt::{Attempt, VolumeFolders};
use crate::machine::Finding;
use crate::machine::mounts::{self, Location, Unavailable};
use crate::runner::writable::{can_be_redirected, exposed_software};
use crate::runner::{Mount, NOBODY, SandboxPolicy, readable};
use forge_contract::adapter::Fault;
use forge_event::limits::{NAME_BYTES_MAX, WORDS_MAX};
use forge_event::{CommandConsent, Digest, FailureCode, ProjectId};
use forge_kernels::host::Stop;
use forge_tasks::command::{WRITABLE, is_volume_name};
use rustix::fs::{Access, access};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The volumes of one agent. Clones share which of them are available.
#[derive(Clone, Debug, Default)]
pub struct Volumes {
    declared: Vec<Arc<Declared>>,
    available: Arc<Mutex<Available>>,
}

/// The available volumes, by project (as the owner wrote it) and requested name: `NAME` or `NAME:rw`.
type Available = BTreeMap<(String, String), Volume>;

#[derive(Debug)]
struct Declared {
    project: String,
    name: String,
    location: Location,
    is_writable: bool,
    /// Whether this volume's path has ever led through a writable volume, where a task could redirect it with a
    /// symbolic link. The flag is never cleared, because a task could fool a later check by swapping links.
    is_nested: AtomicBool,
}

/// A folder that the agent's owner offers to tasks, as the agent found it when it last checked.
#[derive(Clone, PartialEq, Debug)]
pub struct Volume {
    pub(crate) name: String,
    pub(crate) mount: Mount,
    /// The device and the inode, which change when the folder is unmounted or replaced.
    identity: (u64, u64),
}

/// Why a volume is not offered. The message continues a sentence that begins with the volume.
#[derive(Debug, thiserror::Error)]
enum Withheld {
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    #[error("overlaps {}, which tasks must not see", .0.display())]
    Hidden(PathBuf),
    #[error("would let tasks change {}, from which the agent runs programs outside the sandbox", .0.display())]
    Software(PathBuf),
    #[error("lies inside a writable volume, where a task could redirect it with a symbolic link")]
    Nested,
    #[error("is not a folder with a UTF-8 path")]
    NotAFolder,
}

const OTHER_FOLDER: &str = "offer another folder instead";

impl Volumes {
    /// Reads volumes that are given as `[PROJECT:]NAME=PATH[:rw]`, and checks them against `policy`.
    ///
    /// # Errors
    /// A message that names the volume. One that is merely unavailable is no error, because its mount may be late.
    pub fn read(given: &[String], projects: &[String], policy: &SandboxPolicy) -> Result<Volumes, String> {
        if given.len() > WORDS_MAX / 2 {
            return Err(format!("an agent can offer at most {} volumes", WORDS_MAX / 2));
        }
        let mut volumes = Volumes::default();
        for text in given {
            volumes.add(text, projects).map_err(|why| format!("volume `{text}`: {why}"))?;
        }
        for (text, found) in given.iter().zip(volumes.locate(policy)) {
            match found {
                Ok(_) | Err(Withheld::Unavailable(_)) => {}
                Err(why) => return Err(format!("volume `{text}` {why}; {OTHER_FOLDER}")),
            }
        }
        Ok(volumes)
    }

    /// Declares a volume that is given as `[PROJECT:]NAME=PATH[:rw]`.
    fn add(&mut self, text: &str, projects: &[String]) -> Result<(), String> {
        let (target, folder) =
            text.split_once('=').ok_or("expected NAME=PATH, or NAME=PATH:rw if tasks may change it")?;
        let (project, name) = split_project(target, projects)?;
        if !is_volume_name(name) {
            return Err("a volume's name must consist of up to 64 letters, digits, hyphens and underscores".into());
        }
        if self.declared.iter().any(|volume| volume.project == project && volume.name == name) {
            return Err("the name is used twice for this project; give each volume its own name".into());
        }
        let path = Path::new(folder.strip_suffix(WRITABLE).or(folder.strip_suffix(":ro")).unwrap_or(folder));
        self.declared.push(Arc::new(Declared {
            project: project.into(),
            name: name.into(),
            location: Location::new(path),
            is_writable: folder.ends_with(WRITABLE),
            is_nested: AtomicBool::new(false),
        }));
        Ok(())
    }

    /// Looks for each declared volume, and makes available those that it finds.
    fn locate(&self, policy: &SandboxPolicy) -> Vec<Result<Volume, Withheld>> {
        let sources = Vec::from_iter(self.declared.iter().map(|volume| volume.location.resolve()));
        // List the writable volumes, through which no other volume's path may lead. Include those that are inaccessible
        // right now, because a task could change a volume's permissions to evade that check.
        let writable = self.declared.iter().filter(|volume| volume.is_writable).map(|volume| &volume.location.path);
        let writable = Vec::from_iter(writable.filter(|path| mounts::responds(path)).flat_map(std::fs::canonicalize));
        let found = Vec::from_iter(
            self.declared.iter().zip(sources).map(|(volume, source)| volume.approve(source?, &writable, policy)),
        );

        // Each volume is offered read-only as `NAME`, and a writable one also as `NAME:rw`.
        let mut available = Available::new();
        for (declared, volume) in self.declared.iter().zip(&found) {
            let Ok(mut volume) = volume.as_ref().cloned() else { continue };
            available.insert((declared.project.clone(), declared.name.clone()), volume.clone());
            if declared.is_writable && volume.can_be_written() {
                volume.mount.is_writable = true;
                available.insert((declared.project.clone(), format!("{}{WRITABLE}", declared.name)), volume);
            }
        }
        *self.available() = available;
        found
    }

    /// Brings the available volumes up to date, and returns a finding for each declared one.
    pub(crate) fn refresh(&self, policy: &SandboxPolicy) -> Vec<Finding> {
        let is_empty =
            |volume: &Volume| std::fs::read_dir(&volume.mount.source).is_ok_and(|mut all| all.next().is_none());
        let findings = self.declared.iter().zip(self.locate(policy)).map(|(declared, found)| {
            let name = format!("volume `{}` at {}", declared.name, declared.location.path.display());
            match found {
                Ok(volume) if declared.is_writable && !volume.can_be_written() => Finding::error(
                    format!("{name} is offered read-only, because the agent cannot write to it"),
                    "check its permissions and its mount, or remove `:rw`",
                ),
                Ok(volume) if volume.seems_closed_to_nobody(declared.is_writable) => Finding::warning(
                    format!(
                        "{name} has a mode that denies `nobody`, the user that sandboxed tasks run as when the agent \
                         runs as root"
                    ),
                    "give the user `nobody` access to the volume, or start the agent as an ordinary user",
                ),
                Ok(volume) if !declared.is_writable && is_empty(&volume) => {
                    Finding::warning(format!("{name} is empty"), "if it is a mount point, mount its file system")
                }
                Ok(_) => Finding::ok(format!("{name} is available")),
                Err(Withheld::Unavailable(why)) => why.finding(&name),
                Err(why) => Finding::error(format!("{name} {why}"), OTHER_FOLDER),
            }
        });
        findings.collect()
    }

    fn available(&self) -> MutexGuard<'_, Available> {
        self.available.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the list of volumes that the agent advertises to the hub in
    /// [`CommandConsent::volumes`](forge_event::CommandConsent::volumes): a (project, name) pair for each available
    /// volume, and a (project, path) pair for each writable one. If the list would be too long, paths are dropped
    /// first.
    pub(crate) fn names(&self) -> Vec<(String, String)> {
        let available = self.available();
        let writable = available.iter().filter(|(_, volume)| volume.mount.is_writable);
        let paths = writable.map(|((project, _), volume)| (project.clone(), volume.mount.source.clone()));
        let all = available.keys().cloned().chain(paths).filter(|(_, name)| name.len() <= NAME_BYTES_MAX);
        Vec::from_iter(BTreeSet::from_iter(all.take(WORDS_MAX)))
    }

    /// Returns every available volume of an attempt's project, writable where that is allowed. A volume whose declared
    /// path contains links is listed twice, so that it is mounted both at that path and at its real path.
    pub(crate) fn all_for(&self, attempt: &Attempt) -> Vec<Volume> {
        let mut volumes = BTreeMap::new();
        for Declared { name, .. } in self.declared.iter().map(Arc::as_ref) {
            let find = |name: String| self.select(&[name], attempt).ok()?.pop();
            let Some(mut volume) = find(format!("{name}{WRITABLE}")).or_else(|| find(name.clone())) else { continue };
            volumes.insert(volume.mount.target.clone(), volume.clone());
            volume.mount.target.clone_from(&volume.mount.source);
            volumes.insert(volume.mount.target.clone(), volume);
        }
        volumes.into_values().collect()
    }

    /// Returns the paths of all volumes, available or not.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.declared.iter().map(|volume| volume.location.path.clone()).collect()
    }

    pub(crate) fn mounts(&self) -> Vec<Mount> {
        self.available().values().map(|volume| volume.mount.clone()).collect()
    }

    /// Returns the volumes that a job asks for. It fails if one is not available, or if its path has come to lead to a
    /// different folder since the agent last checked it.
    pub(crate) fn select(&self, wanted: &[String], attempt: &Attempt) -> Result<Vec<Volume>, Stop> {
        let find = |wanted: &String| {
            let volume = offered(&self.available(), wanted, attempt).cloned();
            volume.filter(Volume::is_unchanged).ok_or_else(|| not_provided(wanted).into())
        };
        wanted.iter().map(find).collect()
    }
}

impl VolumeFolders for Volumes {
    fn folder(&self, wanted: &str, project: ProjectId, project_name: &Digest) -> Option<String> {
        let is_offered = |(entry, name): &(String, String)| {
            let project_name = if Digest::of(entry.as_bytes()) == *project_name { entry } else { "" };
            name == wanted && CommandConsent::is_entry_for(entry, project, project_name)
        };
        let volume = self.available().iter().find(|(key, _)| is_offered(key)).map(|(_, volume)| volume.clone());
        volume.filter(Volume::is_unchanged).map(|volume| volume.mount.source)
    }
}

pub(super) fn not_provided(volume: &str) -> Fault {
    Fault::new(FailureCode::VolumeNotProvided, format!("the volume `{volume}` is not available on this agent"))
}

impl Volume {
    /// Returns whether tasks can change a folder through this volume.
    pub(crate) fn can_change(&self, folder: &Path) -> bool {
        let is_inside = |path: &Path| path.starts_with(&self.mount.source);
        self.mount.is_writable && is_inside(folder) && folder.canonicalize().map_or(true, |real| is_inside(&real))
    }

    fn can_be_written(&self) -> bool {
        access(self.mount.source.as_str(), Access::WRITE_OK).is_ok()
    }

    /// Returns whether the folder's mode denies access to `nobody`, as whom a root agent runs tasks. An access control
    /// list may still grant it.
    fn seems_closed_to_nobody(&self, is_writable: bool) -> bool {
        // These are the bits for other users: write and search, or search alone.
        let needed = if is_writable { 0o3 } else { 0o1 };
        let is_closed = |folder: std::fs::Metadata| {
            folder.uid() != NOBODY && folder.gid() != NOBODY && folder.mode() & needed != needed
        };
        rustix::process::geteuid().is_root() && std::fs::metadata(&self.mount.source).is_ok_and(is_closed)
    }

    /// Returns whether the volume's path still leads to the folder that was last found there.
    fn is_unchanged(&self) -> bool {
        let source = Path::new(&self.mount.source);
        mounts::responds(source) && source.metadata().is_ok_and(|folder| (folder.dev(), folder.ino()) == self.identity)
    }
}

impl Declared {
    /// Checks that this volume, whose real path is `source`, is safe to offer, and returns it as read-only. `writable`
    /// has the real paths of all writable volumes.
    fn approve(&self, source: PathBuf, writable: &[PathBuf], policy: &SandboxPolicy) -> Result<Volume, Withheld> {
        let path = &self.location.path;
        let folder = source.metadata().map_err(Unavailable::Io)?;
        if !folder.is_dir() {
            return Err(Withheld::NotAFolder);
        }
        if let Some(hidden) = readable::overlapping_hidden(policy, &source) {
            return Err(Withheld::Hidden(hidden));
        }
        if self.is_writable
            && let Some(software) = exposed_software(policy, &source)
        {
            return Err(Withheld::Software(software));
        }

        // Once its path has led through a writable volume, this one stays withheld: a task may have redirected it
        // since.
        if self.is_nested.load(Ordering::Relaxed) || can_be_redirected(path, writable) {
            self.is_nested.store(true, Ordering::Relaxed);
            return Err(Withheld::Nested);
        }
        // Tasks see a folder under the path that its users know, which may contain links.
        let is_plain = !path.components().any(|part| part == Component::ParentDir);
        let target: PathBuf = if is_plain { path.components().collect() } else { source.clone() };
        let text = |path: PathBuf| path.into_os_string().into_string().map_err(|_| Withheld::NotAFolder);
        let mount = Mount { source: text(source)?, target: text(target)?, is_writable: false };
        Ok(Volume { name: self.name.clone(), mount, identity: (folder.dev(), folder.ino()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_volume_is_checked_like_one_that_was_there() {
        let root = tempfile::tempdir().expect("create a directory");
        let given =
            ["inner=@/out/a/link", "out=@/out:rw"].map(|text| text.replace('@', &root.path().to_string_lossy()));
        let policy = SandboxPolicy::default();
        let volumes = Volumes::read(&given, &["p".into()], &policy).expect("a volume may be late");
        assert_eq!(volumes.names(), []);
        std::fs::create_dir_all(root.path().join("out/a")).expect("create a directory");
        std::os::unix::fs::symlink("/etc", root.path().join("out/a/link")).expect("create a link");
        let findings = volumes.refresh(&policy);
        assert!(
            findings[0]
                .summary
                .ends_with("inside a writable volume, where a task could redirect it with a symbolic link"),
            "{findings:?}"
        );
        assert_eq!(Vec::from_iter(volumes.names().into_iter().map(|(_, name)| name))[1..], ["out", "out:rw"]);
    }
}
