//! Keeps the folders that tasks can write to apart from the paths that the agent relies on.
//!
//! The agent runs its owner's interpreters and tools outside the sandbox whenever they have changed, so a task that could
//! change one would act as the owner.

use super::{SandboxPolicy, listing, readable};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// How many symbolic links are followed for one path, as in Linux.
const LINKS_MAX: usize = 40;

/// Checks whether letting tasks write to `folder` would let them change a program or library that the agent uses.
/// Returns the path of one such program or library, or `None` if `folder` is safe. `folder` must be a path without
/// symbolic links.
///
/// A folder of programs that cannot be listed is returned too, because the links in it could lead anywhere.
pub fn exposed_software(policy: &SandboxPolicy, folder: &Path) -> Option<PathBuf> {
    let listed = |variable| Vec::from_iter(std::env::split_paths(&std::env::var_os(variable).unwrap_or_default()));
    let programs = Vec::from_iter(policy.protected_programs().cloned());

    // Collect the folders that programs are run from, including those that their links lead to.
    let mut bins = Vec::from_iter(listed("PATH").into_iter().flat_map(std::path::absolute));
    bins.extend(programs.iter().filter_map(|program| program.parent().map(Path::to_owned)));
    let mut links = Vec::new();
    for bin in BTreeSet::from_iter(bins.iter().flat_map(std::fs::canonicalize)) {
        let Ok(entries) = listing::list(&bin, usize::MAX) else { return Some(bin) };
        links.extend(linked_programs(entries.into_iter().flatten()));
    }
    bins.extend(BTreeSet::from_iter(links.iter().flat_map(|link| bins_behind(link))));

    // The folder must not lie within one of these installations.
    let libraries =
        Vec::from_iter(bins.iter().flat_map(|bin| readable::installation(bin)).filter(|part| !part.ends_with("share")));
    if let Some(around) = libraries.iter().find(|part| part.canonicalize().is_ok_and(|real| folder.starts_with(real))) {
        return Some(around.clone());
    }

    // Nor may the path of any program or library lead to it or through it.
    // A service restarts the agent by the path in its first argument, which may be a link.
    let own_paths = std::env::args_os().take(1).map(PathBuf::from).chain(std::env::current_exe());
    let others = listed("LD_LIBRARY_PATH").into_iter().chain(own_paths).filter(|path| path.is_absolute());
    let writable = [folder.to_owned()];
    let mut software = bins.into_iter().chain(libraries).chain(programs).chain(links).chain(others);
    software.find(|path| path.canonicalize().is_ok_and(|real| real == folder) || can_be_redirected(path, &writable))
}

/// Returns the symbolic links among `entries` that lead to a file in another folder. A broken link is included, because
/// a task could create its target.
fn linked_programs(entries: impl Iterator<Item = std::fs::DirEntry>) -> Vec<PathBuf> {
    let links = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_symlink())).map(|entry| entry.path());
    links
        .filter(|link| link.read_link().is_ok_and(|target| target.components().count() > 1) && !link.is_dir())
        .collect()
}

/// Follows a chain of symbolic links, and returns each folder named `bin` that contains one of the links' targets.
fn bins_behind(link: &Path) -> Vec<PathBuf> {
    let folders = readable::link_targets(link.into()).filter_map(|target| target.parent().map(Path::to_owned));
    folders.filter(|folder| folder.ends_with("bin")).collect()
}

/// Returns whether a path passes through one of the `writable` folders, where a task could put a link to anywhere.
pub fn can_be_redirected(path: &Path, writable: &[PathBuf]) -> bool {
    let mut paths = vec![path.to_owned()];
    let mut followed_links = BTreeSet::new();
    while let Some(path) = paths.pop() {
        // Check each component of the path by its real parent folder. If it is a link, its target is checked later.
        let steps = path.ancestors().filter_map(|step| Some((step.parent()?.canonicalize().ok()?, step.file_name()?)));
        for (folder, name) in steps {
            if writable.iter().any(|writable| folder.starts_with(writable)) {
                return true;
            }
            let link = folder.join(name);
            if let Ok(target) = link.read_link()
                && followed_links.len() < LINKS_MAX
                && followed_links.insert(link)
            {
                paths.push(folder.join(target));
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folder_exposes_the_interpreter_in_it_around_it_or_behind_a_link() {
        let root = tempfile::tempdir().expect("create a directory");
        let path = |name: &str| root.path().canonicalize().expect("the directory exists").join(name);
        for folder in ["project/venv/bin", "project/venv/lib/site-packages", "project/results", "base"] {
            std::fs::create_dir_all(path(folder)).expect("create a directory");
        }
        std::os::unix::fs::symlink(path("base/python"), path("project/venv/bin/python")).expect("create a link");
        let mut policy = SandboxPolicy::default();
        policy.protect(&path("project/venv/bin/python"));
        for folder in ["project", "project/venv/bin", "project/venv/lib/site-packages", "base"] {
            assert!(exposed_software(&policy, &path(folder)).is_some(), "{folder}");
        }
        assert_eq!(exposed_software(&policy, &path("project/results")), None);
    }

    #[test]
    fn links_in_a_folder_of_programs_are_followed() {
        let root = tempfile::tempdir().expect("create a directory");
        let path = |name: &str| root.path().canonicalize().expect("the directory exists").join(name);
        for folder in ["home/bin", "tools", "python/bin", "python/lib", "results"] {
            std::fs::create_dir_all(path(folder)).expect("create a directory");
        }
        for (link, target) in [("uv", "tools/uv"), ("python3", "python/bin/python3"), ("shortcut", "results")] {
            std::os::unix::fs::symlink(path(target), path("home/bin").join(link)).expect("create a link");
        }
        let mut policy = SandboxPolicy::default();
        policy.protect(&path("home/bin/other"));
        let exposed = ["tools", "python/lib", "results"].map(|folder| exposed_software(&policy, &path(folder)));
        assert_eq!(exposed, [Some(path("home/bin/uv")), Some(path("python/lib")), None]);
    }
}
