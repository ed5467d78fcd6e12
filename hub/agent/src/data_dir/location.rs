//! Where an agent keeps its files if its owner names no directory.

use rustix::fs::Access;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

const VAR_TMP: &str = "/var/tmp";
/// The environment variables that Slurm, PBS, LSF, Grid Engine, HTCondor, Flux and OAR set inside a batch job.
const BATCH_VARIABLES: &str = "SLURM_JOB_ID PBS_JOBID LSB_JOBID SGE_TASK_ID _CONDOR_SCRATCH_DIR FLUX_JOB_ID OAR_JOB_ID";
/// The environment variables with which HPC sites tell a batch job where its scratch space is, the most specific first.
const SCRATCH_VARIABLES: &str = "SLURM_TMPDIR PBS_JOBFS _CONDOR_SCRATCH_DIR LOCAL_SCRATCH TMPDIR";
/// The file systems that are in memory or on a network. Source: `statfs(2)`, and the vendors' headers.
const NOT_LOCAL_DISKS: [u32; 14] = [
    0x0102_1994, // tmpfs
    0x8584_58f6, // ramfs
    0x0000_6969, // NFS
    0xff53_4d42, // CIFS
    0xfe53_4d42, // SMB 2
    0x5346_414f, // AFS
    0x00c3_6400, // CephFS
    0x0bd0_0bd0, // Lustre
    0x4750_4653, // GPFS
    0x1983_0326, // BeeGFS
    0xaad7_aaea, // PanFS
    0x1803_1977, // Weka
    0x0102_1997, // 9P
    0x6573_5546, // FUSE, which GlusterFS and SSHFS use
];

/// Returns whether this process runs in an allocation of a batch scheduler.
pub fn is_batch_allocation() -> bool {
    BATCH_VARIABLES.split(' ').any(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()))
}

/// Returns the folder for persistent data directories, which may not exist yet.
///
/// It is under `XDG_STATE_HOME` if that is set. Otherwise it is in the home directory, unless only `/var/tmp` is on a
/// local disk.
pub fn state_root() -> PathBuf {
    if let Some(chosen) = path_in("XDG_STATE_HOME") {
        return chosen.join("forge/agents");
    }
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    let in_home = home.map(|home| home.join(".local/state/forge/agents"));
    best_of(in_home.into_iter().chain([var_tmp_root()])).unwrap_or_else(var_tmp_root)
}

/// Returns whether `root` is this user's folder in `/var/tmp`, which is used for agents' data when the home directory
/// is not writable or not on a local disk.
pub(crate) fn replaces_home(root: &Path) -> bool {
    root == var_tmp_root()
}

/// Returns the folder for ephemeral data directories.
pub fn scratch_root() -> PathBuf {
    let named = SCRATCH_VARIABLES.split(' ').filter_map(path_in);
    let candidates = named.chain(["/tmp", VAR_TMP].map(PathBuf::from));
    best_of(candidates.filter(|folder| folder.is_dir())).unwrap_or_else(std::env::temp_dir)
}

fn var_tmp_root() -> PathBuf {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| own_root_in(Path::new(VAR_TMP)));
    ROOT.clone()
}

/// Returns this user's folder within the world-writable folder `shared`. If the usual name is taken, the folder gets a
/// random extension.
fn own_root_in(shared: &Path) -> PathBuf {
    let usual = shared.join(root_name());
    let entries = std::fs::read_dir(shared).into_iter().flatten().flatten().map(|entry| entry.path());
    let candidates = entries.filter(|path| path.with_extension("") == usual).chain([usual.clone()]);
    match candidates.filter(|path| is_own_folder(path)).min() {
        Some(existing) => existing,
        // Nothing exists under the usual name, so it is free.
        None if usual.symlink_metadata().is_err() => usual,
        None => usual.with_extension(format!("{:016x}", rand::random::<u64>())),
    }
}

fn root_name() -> String {
    format!("forge-agents-{}", rustix::process::geteuid().as_raw())
}

/// If `path` is in this user's folder in `/var/tmp`, creates that folder, and checks that no other user created it
/// first.
pub(crate) fn secure_root_of(path: &Path) -> io::Result<()> {
    let plain = Path::new(VAR_TMP).join(root_name());
    let Some(root) = path.ancestors().find(|folder| folder.with_extension("") == plain) else { return Ok(()) };
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(root)?;
    if is_own_folder(root) {
        Ok(())
    } else {
        Err(io::Error::other(format!(
            "{} is not this user's own directory: it belongs to another user or is a link; choose another directory",
            root.display()
        )))
    }
}

/// Returns whether a path is a directory of this user, and not a link to one.
pub(crate) fn is_own_folder(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw())
}

/// Returns the value of an environment variable, if it is an absolute path.
fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

pub(crate) fn is_on_local_disk(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|found| !NOT_LOCAL_DISKS.contains(&(found.f_type as u32)))
}

/// Returns the first candidate that can be written and is on a local disk, or else the first that can be written.
fn best_of(candidates: impl Iterator<Item = PathBuf>) -> Option<PathBuf> {
    let writable = candidates.filter_map(|path| {
        let existing = path.ancestors().find(|folder| folder.exists())?;
        rustix::fs::access(existing, Access::WRITE_OK).ok()?;
        Some((!is_on_local_disk(existing), path))
    });
    // `false` sorts before `true`, and `min_by_key` returns the first of equal candidates.
    writable.min_by_key(|(is_unsuitable, _)| *is_unsuitable).map(|(_, path)| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taken_name_is_skipped_and_its_replacement_is_found_again() {
        let shared = tempfile::tempdir().expect("create a temporary directory");
        let plain = own_root_in(shared.path());
        std::os::unix::fs::symlink(shared.path(), &plain).expect("take the name");
        let replacement = own_root_in(shared.path());
        std::fs::create_dir(&replacement).expect("the replacement is free");
        assert_eq!(own_root_in(shared.path()), replacement);
    }
}
