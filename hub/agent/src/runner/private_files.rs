//! Finds the credentials and data directories within the paths that a sandbox is given, so that it can hide them.

use super::launch::Sandbox;
use super::listing::{if_reachable, list};
use super::message::Mount;
use super::process::unavailable;
use super::readable;
use super::request::Isolation;
use forge_api::private::{CREDENTIALS, holds_credentials, is_version_control};
use forge_kernels::host::Stop;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use std::{fs, io};

/// The most files and folders that are examined when a volume, or a path that the agent's owner has made readable, is
/// searched for credentials to hide from tasks.
const GRANTED_ENTRIES_MAX: usize = 20_000;
/// The most files and folders that are examined when a software folder, such as one on the `PATH`, is searched for
/// credentials to hide from tasks. The limit is low because every sandbox has dozens of such folders.
const SOFTWARE_ENTRIES_MAX: usize = 500;
/// The result of searching a folder for credentials is cached for this many times as long as the search took. Results
/// for small folders are therefore nearly always fresh.
const REUSE_FACTOR: u32 = 100;
/// The most distinct messages about hidden credentials that one process logs. Each is remembered so that it is logged
/// only once, and this limits the memory for that.
const MESSAGES_MAX: usize = 1024;

/// The cached results of recent searches for credentials. The key is the folder, and whether the agent's owner has
/// shared it explicitly.
static SEARCHES: Mutex<BTreeMap<(PathBuf, bool), Search>> = Mutex::new(BTreeMap::new());
static LOGGED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

#[derive(Clone)]
struct Search {
    found: Vec<PathBuf>,
    is_complete: bool,
    expires: Instant,
}

/// Returns the paths of the credentials to hide from a task, for
/// [`Profile::private`](super::message::Profile::private). Logs each finding once.
///
/// # Errors
/// If a path cannot be searched, so that tasks must not be given it.
pub fn find(
    sandbox: &Sandbox,
    readable: &[String],
    mounts: &[Mount],
    job_software: Option<&Path>,
) -> Result<Vec<OsString>, Stop> {
    let isolation = sandbox.isolation();
    if isolation == Isolation::Host {
        return Ok(Vec::new());
    }
    let granted = Vec::from_iter(sandbox.policy().granted().iter().filter_map(|path| path.canonicalize().ok()));
    // The owner's own credentials are found however large a folder is, and wherever their links lead.
    let in_home = Vec::from_iter(std::env::home_dir().iter().flat_map(|home| listed_in(home)));
    // Each path to search is paired with whether it is a volume.
    let software = readable.iter().map(|path| (Mount::read_only(path.clone()), false));
    let mut private = BTreeSet::new();
    for (mount, is_volume) in software.chain(mounts.iter().map(|mount| (mount.clone(), true))) {
        let unsearchable =
            |error: io::Error| unavailable(format!("cannot search {} for credentials: {error}", mount.source));
        let Some(root) = if_reachable(fs::canonicalize(&mount.source)).map_err(unsearchable)? else { continue };
        if readable::is_public(sandbox.policy(), &root, job_software) {
            continue;
        }
        let is_granted = is_volume || granted.iter().any(|path| root.starts_with(path));
        for path in find_below(&root, is_granted, &in_home).map_err(unsearchable)? {
            report(&path, isolation, mount.is_writable);
            let mut path_in_sandbox =
                if isolation.has_namespaces() { PathBuf::from(&mount.target) } else { root.clone() };
            path_in_sandbox.extend(path.components().skip(root.components().count()));
            private.insert(path_in_sandbox.into_os_string());
        }
    }
    Ok(private.into_iter().collect())
}

/// Logs, at the agent's start, which private files are hidden from tasks and which cannot be hidden.
pub fn log_findings(sandbox: &Sandbox, volumes: &[Mount]) {
    let isolation = sandbox.isolation();
    if !isolation.confines_files() {
        let level = isolation.name();
        warn_once(format!(
            "the isolation level {level} cannot hide credentials or a hub's data: tasks can read all that their user \
             can"
        ));
    }
    if !isolation.has_seccomp() {
        warn_once(format!(
            "the isolation level {} cannot keep tasks from leaving setuid files, with which others could act as the \
             tasks' user",
            isolation.name()
        ));
    }
    let readable = readable::resolve(sandbox.policy(), readable::for_commands(sandbox.policy()), None);
    if let Err(Stop::Failed { detail, .. }) = find(sandbox, &readable, volumes, None) {
        tracing::warn!("{detail}");
    }
}

/// Returns the real paths of the credentials and other private files in `root`, or `root` itself if it lies inside a
/// private folder. `in_home` lists the known credentials in the owner's home folder. `is_granted` says whether the
/// owner has shared `root` explicitly, in which case it is searched more thoroughly.
fn find_below(root: &Path, is_granted: bool, in_home: &[PathBuf]) -> io::Result<Vec<PathBuf>> {
    let is_private =
        |ancestor: &Path| in_home.iter().any(|own| own == ancestor) || holds_credentials(ancestor, ancestor.is_dir());
    if root.ancestors().any(is_private) {
        return Ok(vec![root.into()]);
    }
    let search = recent_search(root, is_granted)?;
    if is_granted && !search.is_complete {
        warn_once(format!(
            "only the first {GRANTED_ENTRIES_MAX} entries of {} are searched for credentials; tasks can read any beyond them",
            root.display()
        ));
    }
    Ok(search.found.iter().chain(in_home).filter(|path| path.starts_with(root)).cloned().collect())
}

/// Returns the real paths of the well-known credentials directly in a folder, without listing it.
fn listed_in(folder: &Path) -> Vec<PathBuf> {
    let existing = |name: &&str| {
        let path = folder.join(name);
        // A name with a trailing slash must be a folder, and any other must not.
        path.metadata().ok().filter(|found| found.is_dir() == name.ends_with('/'))?;
        path.canonicalize().ok()
    };
    CREDENTIALS.iter().filter_map(existing).collect()
}

/// Like [`search`], but reuses a result that has not expired.
fn recent_search(root: &Path, is_granted: bool) -> io::Result<Search> {
    let searches = || SEARCHES.lock().unwrap_or_else(PoisonError::into_inner);
    let key = (root.to_owned(), is_granted);
    let now = Instant::now();
    searches().retain(|_, search| now < search.expires);
    let recent = searches().get(&key).cloned();
    // Search again if a file from the cached result is gone, because its folder may have been renamed.
    if let Some(recent) = recent.filter(|search| search.found.iter().all(|path| path.exists())) {
        return Ok(recent);
    }
    let entries_max = if is_granted { GRANTED_ENTRIES_MAX } else { SOFTWARE_ENTRIES_MAX };
    let fresh = search(root, is_granted, entries_max)?;
    searches().insert(key, fresh.clone());
    Ok(fresh)
}

/// Searches a folder for private files. The search is breadth first, because credentials are usually near the top.
fn search(root: &Path, is_granted: bool, entries_max: usize) -> io::Result<Search> {
    let started = Instant::now();
    let mut found = Vec::new();
    let mut folders = VecDeque::from([root.to_owned()]);
    let mut entries_left = entries_max;
    while entries_left > 0
        && let Some(folder) = folders.pop_front()
    {
        // Settings files and version control folders are at the top of a software folder. List more entries there, so
        // that they are found even among many other files.
        let listed_max = if !is_granted && folder == root { GRANTED_ENTRIES_MAX } else { entries_left };
        let Some(entries) = list(&folder, listed_max)? else {
            // A task could open files by name in a folder that it can enter but not list, so all of it is hidden.
            if if_reachable(folder.join(".").metadata())?.is_some() {
                found.push(folder);
            }
            continue;
        };
        for entry in entries {
            entries_left = entries_left.saturating_sub(1);
            let Some(kind) = if_reachable(entry.file_type())? else { continue };
            let path = entry.path();
            if holds_credentials(&path, kind.is_dir() || kind.is_symlink() && path.is_dir()) {
                found.extend(if_reachable(path.canonicalize())?);
            } else if !is_granted && if_reachable(is_private_in_software(root, &folder, &entry))? == Some(true) {
                found.push(path);
            } else if kind.is_dir() {
                folders.push_back(path);
            }
        }

        // The listing may have been cut short, so at least look up the well-known credentials in this folder by name.
        if entries_left == 0 {
            found.extend(listed_in(&folder));
        }
    }

    // The longer the search took, the longer its result is reused.
    Ok(Search { found, is_complete: entries_left > 0, expires: started + started.elapsed() * REUSE_FACTOR })
}

/// Returns whether an entry of `folder`, within the software folder `root`, looks like the owner's private data rather
/// than software. That applies to version control folders, settings files such as `.condarc`, and anything whose
/// permissions exclude all other users.
fn is_private_in_software(root: &Path, folder: &Path, entry: &fs::DirEntry) -> io::Result<bool> {
    let metadata = entry.metadata()?;
    if metadata.is_symlink() {
        return Ok(false);
    }
    let name = entry.file_name().to_string_lossy().into_owned();
    // Other dotfiles can be software, such as `.venv`, `.libs` and the programs that Nix has wrapped.
    let is_executable = metadata.mode() & 0o111 != 0;
    let is_setting = folder == root && name.starts_with('.') && metadata.is_file() && !is_executable;
    if is_setting || is_version_control(&name) {
        return Ok(true);
    }
    // Tasks never run as root, so the kernel already keeps them out of root's files.
    if metadata.uid() == 0 {
        return Ok(false);
    }
    // Restrictive permissions suggest a private file only if its folder is more open. After an installation with a
    // umask of 077, everything is closed to other users.
    let is_closed = |mode: u32| mode & 0o077 == 0;
    Ok(is_closed(metadata.mode()) && !is_closed(folder.metadata()?.mode()))
}

/// Logs once that a private path is hidden from tasks, or warns that it cannot be hidden reliably.
fn report(path: &Path, isolation: Isolation, is_writable: bool) {
    let path = path.display();
    let level = isolation.name();
    if !isolation.confines_files() {
        warn_once(format!(
            "the isolation level {level} cannot hide {path} from tasks, although it may hold credentials"
        ));
    } else if is_writable && !isolation.has_namespaces() {
        warn_once(format!(
            "the isolation level {level} cannot hide {path} from tasks, although it may hold credentials; move it out \
             of the writable volume"
        ));
    } else if is_writable {
        warn_once(format!(
            "hiding {path}, which may hold credentials, but tasks can rearrange a writable volume to uncover it; move \
             it elsewhere"
        ));
    } else if is_new(path.to_string()) {
        tracing::info!("hiding {path} from tasks, because it may hold credentials or other private data");
    }
}

fn warn_once(message: String) {
    if is_new(message.clone()) {
        tracing::warn!("{message}");
    }
}

/// Remembers a message, and returns whether to log it: only the first time, and not beyond [`MESSAGES_MAX`].
fn is_new(message: String) -> bool {
    let mut logged = LOGGED.lock().unwrap_or_else(PoisonError::into_inner);
    logged.len() < MESSAGES_MAX && logged.insert(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_that_fails_to_be_listed_fails_the_search() {
        assert!(search(Path::new("/invalid\0name"), true, 10).is_err());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn folder_that_can_be_entered_but_not_listed_is_hidden() {
        use rustix::fs::{Mode, chmod, mkdir};
        use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

        let folder = tempfile::tempdir().expect("create a directory");
        let root = folder.path();
        mkdir(root.join("closed"), Mode::empty()).expect("create a directory");
        mkdir(root.join("unlisted"), Mode::XUSR).expect("create a directory");
        // Without its capabilities, a thread of root has to obey the modes too.
        let own = capabilities(None).expect("read the capabilities");
        set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..own }).expect("drop them");
        let searched = search(root, true, 10);
        set_capabilities(None, own).expect("restore them");
        for name in ["closed", "unlisted"] {
            chmod(root.join(name), Mode::RWXU).expect("allow the cleanup");
        }
        assert_eq!(searched.expect("search the directory").found, [root.join("unlisted")]);
    }

    #[test]
    fn software_folder_hides_what_is_private_unless_it_is_granted() {
        use std::os::unix::fs::{PermissionsExt, chown};

        let folder = tempfile::tempdir().expect("create a directory");
        let root = folder.path().canonicalize().expect("the directory exists");
        let set_mode = |path: &Path, mode: u32| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("set the mode");
        };
        for name in [".git", ".venv"] {
            fs::create_dir(root.join(name)).expect("create a directory");
            set_mode(&root.join(name), 0o755);
        }
        let files = [(".condarc", 0o644), (".wrapped", 0o755), (".venv/.data", 0o644), ("a.py", 0o644), ("key", 0o600)];
        for (name, mode) in files {
            fs::write(root.join(name), "").expect("write a file");
            set_mode(&root.join(name), mode);
        }
        if rustix::process::geteuid().is_root() {
            chown(root.join("key"), Some(65534), None).expect("give the file to an ordinary user");
        }
        for (root_mode, is_granted, expected) in
            [(0o755, false, ".condarc .git key"), (0o700, false, ".condarc .git"), (0o755, true, "")]
        {
            set_mode(&root, root_mode);
            let mut found = search(&root, is_granted, 100).expect("search the directory").found;
            found.sort();
            assert_eq!(found, Vec::from_iter(expected.split_whitespace().map(|name| root.join(name))));
        }
        let found = search(&root, false, 1).expect("search the directory").found;
        assert_eq!(found.len(), 3, "the top is searched beyond the limit: {found:?}");
    }

    #[test]
    fn search_that_is_cut_short_still_finds_the_credentials_at_the_top() {
        let folder = tempfile::tempdir().expect("create a directory");
        let root = folder.path().canonicalize().expect("the directory exists");
        for name in ["a", "b", ".env", "c", "d"] {
            fs::write(root.join(name), "").expect("write a file");
        }
        let Search { found, is_complete, .. } = search(&root, true, 1).expect("search the directory");
        assert!(!is_complete && found.contains(&root.join(".env")), "{found:?}");
    }
}
