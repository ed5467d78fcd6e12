//! Builds a root directory that contains only what a task may see.

use super::DEVICES;
use crate::runner::request::Context;
use crate::runner::scratch::WORK;
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind_recursive, mount_change, mount_remount, unmount,
};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The mount point of the new root, in the base of the scratch directory.
const ROOT: &str = "root";

/// Replaces the root of this mount namespace with a read-only one, and moves there from the base of the scratch
/// directory. It has `readable` and the devices at their usual paths, a private `/proc`, and the writable [`WORK`].
///
/// The directories above those paths are new, so a task reaches a program even in a home directory that is private.
pub fn enter_private_root(readable: &[&Path]) -> io::Result<()> {
    let restricted = MountFlags::NOSUID | MountFlags::NODEV;
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).context("make mounts private")?;
    fs::create_dir_all(ROOT).context("create the root directory")?;
    mount("tmpfs", ROOT, "tmpfs", restricted, c"mode=755,size=1m").context("mount the root directory")?;

    // Sorting puts each directory before its contents, which then need no mount of their own.
    let mut paths = readable.to_vec();
    paths.sort();
    paths.dedup_by(|path, earlier| path.starts_with(earlier));
    for path in paths {
        bind_read_only(path, restricted).context(&format!("mount {}", path.display()))?;
    }
    for path in DEVICES.into_iter().chain([WORK]) {
        bind(Path::new(path)).context(&format!("mount {path}"))?;
    }
    let proc = Path::new(ROOT).join("proc");
    fs::create_dir_all(&proc)?;
    mount("proc", &proc, "proc", restricted | MountFlags::NOEXEC, None).context("mount /proc")?;

    // This stacks the old root on top of the new one, from where it is detached; see pivot_root(2).
    std::env::set_current_dir(ROOT)?;
    rustix::process::pivot_root(".", ".").context("change the root directory")?;
    unmount(".", UnmountFlags::DETACH).context("detach the old root directory")?;
    std::env::set_current_dir("/")?;
    mount_remount("/", MountFlags::BIND | MountFlags::RDONLY | restricted, "").context("make the root read-only")
}

/// Mounts a file or directory at the same path below [`ROOT`], and returns the mount point.
fn bind(path: &Path) -> io::Result<PathBuf> {
    let target = Path::new(ROOT).join(path.strip_prefix("/").unwrap_or(path));
    if path.is_dir() {
        fs::create_dir_all(&target)?;
    } else if !target.exists() {
        fs::create_dir_all(target.parent().expect("the target is below the root"))?;
        fs::File::create_new(&target)?;
    }
    mount_bind_recursive(path, &target)?;
    Ok(target)
}

fn bind_read_only(path: &Path, mut flags: MountFlags) -> io::Result<()> {
    let target = bind(path)?;
    // In a user namespace, a remount must keep the restrictions of the original mount.
    flags.set(MountFlags::NOEXEC, statvfs(&target)?.f_flag.contains(StatVfsMountFlags::NOEXEC));
    Ok(mount_remount(&target, MountFlags::BIND | MountFlags::RDONLY | flags, "")?)
}
