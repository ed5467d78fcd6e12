//! Decides which folders of the client can appear in a task's sandbox at the same absolute paths as on the client's
//! machine, so that programs that use those paths still work.
//!
//! A client can name any path, so a folder is provided only if it would not hide anything that the sandbox or the job's
//! software needs.

use super::message::Mount;
use super::parents;
use forge_tasks::command::{ClientPaths, check_path};
use std::path::Path;

/// The top-level folders of the system and of the sandbox itself.
const RESERVED: [&str; 12] =
    ["bin", "dev", "etc", "lib", "lib32", "lib64", "libx32", "proc", "sbin", "sys", "task", "usr"];
/// Maximum number of components in a path.
const DEPTH_MAX: usize = 64;

/// Returns those of the client's `wanted` paths that can be created in a sandbox without conflicting with its
/// `readable` paths, its `mounts` or the contents of its `image`.
///
/// The client's home folder is accepted even if other mounts lie inside it. If it lies inside one of the client's other
/// folders, it is accepted only if those are writable (`is_writable`).
pub(super) fn select(
    wanted: &ClientPaths,
    readable: &[String],
    mounts: &[Mount],
    image: Option<&str>,
    is_writable: bool,
) -> ClientPaths {
    let mut taken = Vec::from_iter(readable.iter().chain(mounts.iter().map(|mount| &mount.target)).map(Path::new));
    let is_available = |path: &str, taken: &[&Path]| {
        is_allowed(path, image) && !taken.iter().any(|other| Path::new(path).starts_with(other))
    };
    let home = wanted.home.clone().filter(|home| is_available(home, &taken));
    let mut selected = ClientPaths { home, ..ClientPaths::default() };
    for folder in &wanted.folders {
        let is_input = folder.input == "." || check_path(&folder.input).is_ok();
        let covers_other = taken.iter().any(|other| other.starts_with(&folder.path));
        if is_input && is_available(&folder.path, &taken) && !covers_other {
            taken.push(Path::new(&folder.path));
            selected.folders.push(folder.clone());
            selected.home.take_if(|home| !is_writable && Path::new(home).starts_with(&folder.path));
        }
    }
    selected
}

/// Returns whether a client's folder may be mounted at `path`. The path must be absolute and normalized, and must not
/// hide a system folder or anything in the job's container `image`.
fn is_allowed(path: &str, image: Option<&str>) -> bool {
    let Some(relative) = path.strip_prefix('/').filter(|relative| check_path(relative).is_ok()) else { return false };
    let names = Vec::from_iter(relative.split('/'));
    if RESERVED.contains(&names[0]) || relative == super::message::TMP || names.len() > DEPTH_MAX {
        return false;
    }
    let Some(image) = image.map(Path::new) else { return true };
    let is_in_the_way = |part| image.join(part).symlink_metadata().is_ok_and(|found| !found.is_dir());
    !parents(relative).chain([relative]).any(is_in_the_way)
        && !image.join(relative).read_dir().is_ok_and(|mut entries| entries.next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_tasks::command::ClientFolder;

    #[test]
    fn client_path_covers_nothing_that_the_sandbox_has() {
        let image = tempfile::tempdir().expect("create a directory");
        std::fs::create_dir_all(image.path().join("app/bin")).expect("create a directory");
        std::os::unix::fs::symlink("/", image.path().join("link")).expect("create a link");
        let refused =
            r"/ /tmp /etc/a /task/work /a/../proc //proc C:\a /opt /opt/conda/a /data/a /app /link/a /users/a/b/c";
        let paths = "/users/a/b /tmp/a".split(' ').chain(refused.split(' '));
        let folders = paths.map(|path| ClientFolder { path: path.into(), input: ".".into() }).collect();
        let wanted = ClientPaths { home: Some("/users/a".into()), folders, ..ClientPaths::default() };
        let volume = Mount::read_only("/data".into());
        let selected = select(&wanted, &["/opt/conda".into()], &[volume], image.path().to_str(), false);
        assert_eq!(selected, ClientPaths { folders: wanted.folders[..2].to_vec(), ..wanted });
    }
}
