//! Builds a root directory that contains only what a task may see.

use super::{SHARED_MEMORY, devices};
use crate::runner::listing::if_reachable;
use crate::runner::message::{
    CommandProfile, Context, HOME, MOUNTED_BASE, MOUNTED_CACHE, Mount, NOBODY, Profile, TMP, USER, WORK,
};
use crate::runner::tree;
use forge_tasks::command::{ClientFolder, ClientPaths};
use rustix::fs::{CWD, StatVfsMountFlags, statvfs};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind_recursive, mount_change, mount_remount, unmount,
};
use rustix::process::{getegid, geteuid};
use std::ffi::{CString, OsString};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The mount point of the new root, in the base of the scratch directory.
const ROOT: &str = "root";
const RESTRICTED: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
const SHARED_MEMORY_FILES_MAX: u32 = 16_384;
const DEVICE_LINKS: [(&str, &str); 4] = [
    ("/dev/fd", "/proc/self/fd"),
    ("/dev/stdin", "/proc/self/fd/0"),
    ("/dev/stdout", "/proc/self/fd/1"),
    ("/dev/stderr", "/proc/self/fd/2"),
];

/// Builds the sandbox's own read-only root directory, and makes it the root of this mount namespace. The new root has
/// the profile's paths and devices at their usual places, and a private `/proc`. The current directory changes from the
/// scratch directory to [`MOUNTED_BASE`].
///
/// The parent directories of those paths are newly created, so a task can reach a program even if it lies in a home
/// directory that other users cannot enter.
///
/// # Errors
/// If the kernel refuses a step. The process must then run no task.
pub fn enter_private_root(profile: &Profile) -> io::Result<()> {
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).context("make mounts private")?;
    let mount_points = mount_points().context("list the mounts")?;
    fs::create_dir_all(ROOT).context("create the root directory")?;
    mount("tmpfs", ROOT, "tmpfs", RESTRICTED, c"mode=755,size=16m").context("mount the root directory")?;

    bind(WORK, &inside(MOUNTED_BASE).join(WORK)).context("mount the scratch directory")?;
    if let Some(commands) = &profile.commands {
        add_command_files(commands, profile.limits.memory_bytes)?;
    }
    for path in &profile.readable {
        bind_read_only(path, &inside(path), &mount_points).context(&format!("mount {path}"))?;
    }
    for Mount { source, target, is_writable } in profile.mounts() {
        let bound = if *is_writable {
            bind(source, &inside(target))
        } else {
            bind_read_only(source, &inside(target), &mount_points)
        };
        bound.context(&format!("mount {target}"))?;
    }
    cover(&profile.private)?;
    for path in devices(profile) {
        bind(path, &inside(path)).context(&format!("mount {path}"))?;
    }
    for (link, target) in DEVICE_LINKS {
        std::os::unix::fs::symlink(target, inside(link)).context(&format!("create {link}"))?;
    }
    fs::create_dir_all(inside("/proc"))?;
    mount("proc", inside("/proc"), "proc", RESTRICTED | MountFlags::NOEXEC, None).context("mount /proc")?;
    if let Some(image) = profile.commands.as_ref().and_then(|commands| commands.image.as_ref()) {
        add_image(image.as_ref(), ROOT.as_ref()).context("mount the image")?;
    }

    // This stacks the old root on top of the new one, from where it is detached; see pivot_root(2).
    std::env::set_current_dir(ROOT)?;
    rustix::process::pivot_root(".", ".").context("change the root directory")?;
    unmount(".", UnmountFlags::DETACH).context("detach the old root directory")?;
    std::env::set_current_dir(MOUNTED_BASE)?;
    make_read_only(Path::new("/")).context("make the root read-only")
}

/// Hides each of these paths in the sandbox's new root, by mounting an empty, read-only file or directory over it.
fn cover(paths: &[OsString]) -> io::Result<()> {
    let empty = inside(MOUNTED_BASE).join("empty");
    fs::write(&empty, "")?;
    for path in paths.iter().map(Path::new) {
        let target = Path::new(ROOT).join(path.strip_prefix("/").unwrap_or(path));
        let covered = target.metadata().and_then(|found| {
            if found.is_dir() {
                return Ok(mount("tmpfs", &target, "tmpfs", RESTRICTED | MountFlags::RDONLY, c"mode=755")?);
            }
            mount_bind_recursive(&empty, &target)?;
            make_read_only(&target)
        });
        match covered {
            // The path has been deleted, lies in a folder that is covered already, or is closed to tasks too.
            Err(_) if if_reachable(target.metadata())?.is_none() => {}
            covered => covered.context(&format!("hide {}", path.display()))?,
        }
    }
    fs::remove_file(empty)
}

/// Adds to the sandbox's new root what users' programs expect of a system: a home folder, `/tmp`, `/dev/shm` and some
/// files in `/etc`. Also mounts the job's shared inputs read-only.
fn add_command_files(commands: &CommandProfile, memory_bytes: Option<u64>) -> io::Result<()> {
    let base = inside(MOUNTED_BASE);
    bind(HOME, &base.join(HOME)).context("mount the home directory")?;
    bind(TMP, &inside(TMP)).context("mount /tmp")?;
    if let Some(cache) = &commands.home_cache {
        bind(&cache.source, &inside(MOUNTED_CACHE)).context("mount ~/.cache")?;
    }
    for (input, copy) in &commands.inputs {
        let path = base.join(WORK).join(input);
        let protect = || bind(copy, &path).and_then(|()| make_read_only(&path));
        protect().context(&format!("mount the input `{input}`"))?;
    }
    add_client_paths(&commands.client)?;

    // To tmpfs, a size of 0 means no limit.
    let options = format!("mode=1777,size={},nr_inodes={SHARED_MEMORY_FILES_MAX}", memory_bytes.unwrap_or(0));
    fs::create_dir_all(inside(SHARED_MEMORY))?;
    mount("tmpfs", inside(SHARED_MEMORY), "tmpfs", RESTRICTED, CString::new(options)?.as_c_str())
        .context("mount /dev/shm")?;

    // Write a minimal `/etc/passwd` and `/etc/group`, so that programs can look up their user. The machine's own files
    // may not list that user, who often comes from a directory service such as LDAP.
    let (user, group) = if geteuid().is_root() { (NOBODY, NOBODY) } else { (geteuid().as_raw(), getegid().as_raw()) };
    let home = commands.home();
    let users = format!("{USER}:x:{user}:{group}::{home}:/bin/sh\nroot:x:0:0::/root:/bin/sh\n");
    let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    fs::create_dir_all(inside("/etc"))?;
    fs::write(inside("/etc/passwd"), users)?;
    fs::write(inside("/etc/group"), format!("{USER}:x:{group}:\nroot:x:0:\n"))?;
    fs::write(inside("/etc/hosts"), format!("127.0.0.1 localhost {}\n::1 localhost\n", host.trim()))
}

/// Mounts the home folder and the inputs again, at the paths that they have on the client.
fn add_client_paths(client: &ClientPaths) -> io::Result<()> {
    if let Some(home) = &client.home {
        bind(HOME, &inside(home)).context(&format!("mount {home}"))?;
    }
    let work = inside(MOUNTED_BASE).join(WORK);
    for ClientFolder { path, input } in &client.folders {
        // A link could lead to a volume, which must keep its own restrictions.
        if tree::open_folders(tree::open_folder(CWD, &work)?.as_fd(), input).is_ok() {
            bind(work.join(input), &inside(path)).context(&format!("mount {path}"))?;
        }
    }
    Ok(())
}

/// Merges a container image into the sandbox's root: each entry of the image's `folder` is mounted in `into`, unless
/// something of that name is already there. Folders that exist in both are merged recursively.
///
/// Call this after all other mounts. It follows no symbolic link, because until the root directory has been switched,
/// an image's absolute links point to this machine's files.
fn add_image(folder: &Path, into: &Path) -> io::Result<()> {
    let device = into.metadata()?.dev();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let source = entry.path();
        let target = into.join(entry.file_name());
        let kind = entry.file_type()?;
        match target.symlink_metadata() {
            // Merge into a folder of the new root itself. Anything else that exists, such as a mount, takes precedence.
            Ok(existing) if existing.is_dir() && existing.dev() == device && kind.is_dir() => {
                add_image(&source, &target)?
            }
            Ok(_) => {}
            Err(_) if kind.is_symlink() => std::os::unix::fs::symlink(fs::read_link(source)?, target)?,
            Err(_) => bind(source, &target).and_then(|()| make_read_only(&target))?,
        }
    }
    Ok(())
}

/// Converts a path as tasks will see it to its current location, in the folder where the sandbox's new root is being
/// built.
fn inside(path: &str) -> PathBuf {
    Path::new(ROOT).join(path.trim_start_matches('/'))
}

/// Mounts a file or directory at `target`, which is created if necessary.
fn bind(source: impl AsRef<Path>, target: &Path) -> io::Result<()> {
    if source.as_ref().is_dir() {
        fs::create_dir_all(target)?;
    } else if !target.exists() {
        fs::create_dir_all(target.parent().expect("the target is below the root"))?;
        fs::File::create_new(target)?;
    }
    Ok(mount_bind_recursive(source.as_ref(), target)?)
}

/// Mounts `path` read-only at `target`, along with those of the `mount_points` that lie beneath it.
fn bind_read_only(path: &str, target: &Path, mount_points: &[PathBuf]) -> io::Result<()> {
    let source = match fs::canonicalize(path).and_then(|source| bind(&source, target).map(|()| source)) {
        // Skip a path that has been deleted since it was listed. That can easily happen where a folder with a hidden
        // subfolder is granted entry by entry.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        bound => bound?,
    };
    make_read_only(target)?;
    // A remount does not extend to the mounts beneath it.
    let beneath = mount_points.iter().filter(|point| **point != source);
    for point in beneath.filter_map(|point| point.strip_prefix(&source).ok()) {
        // These errors mean that the nested mount is covered by another one, or belongs to another user. They are safe
        // to ignore, because a task cannot reach that mount either.
        let unreachable = [io::ErrorKind::NotFound, io::ErrorKind::InvalidInput, io::ErrorKind::PermissionDenied];
        if let Err(error) = make_read_only(&target.join(point))
            && !unreachable.contains(&error.kind())
        {
            return Err(error);
        }
    }
    Ok(())
}

fn make_read_only(mount_point: &Path) -> io::Result<()> {
    let mut flags = MountFlags::BIND | MountFlags::RDONLY | RESTRICTED;
    // In a user namespace, a remount must keep the restrictions of the original mount.
    flags.set(MountFlags::NOEXEC, statvfs(mount_point)?.f_flag.contains(StatVfsMountFlags::NOEXEC));
    Ok(mount_remount(mount_point, flags, "")?)
}

/// Lists the mount points of this namespace. Source: proc_pid_mounts(5) and getmntent(3).
fn mount_points() -> io::Result<Vec<PathBuf>> {
    let table = fs::read("/proc/self/mounts")?;
    let unescape = |path: &str| {
        PathBuf::from(path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\"))
    };
    Ok(String::from_utf8_lossy(&table).lines().filter_map(|line| line.split(' ').nth(1)).map(unescape).collect())
}
