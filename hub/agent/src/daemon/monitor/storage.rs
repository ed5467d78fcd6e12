//! Checks an agent's data directory, which holds its identity, its caches and the scratch space of its tasks.

use crate::data_dir::location::is_on_local_disk;
use crate::data_dir::{KEY_FILE, StoreError, Stored};
use crate::machine::mounts::{FileSystem, Location};
use crate::machine::{Finding, disk};
use crate::work::activity::with_causes;
use forge_api::readable::shell_word;
use forge_network::Identity;
use rustix::fs::{Access, access};
use std::error::Error;
use std::path::Path;
use tokio::sync::watch;

const FREE_BYTES_MIN: u64 = 1 << 30;
const MAKE_ROOM: &str = "free some space, or pass --data with a folder on a larger disk";
/// The subfolders of the data directory that tasks need. Some may not exist yet.
const FOLDERS: [&str; 3] = [disk::SCRATCH_FOLDER, crate::blobs::FOLDER, crate::executors::environments::FOLDER];

/// An agent's data directory, which need not exist yet. While it is unusable, the agent takes no work.
pub struct Storage {
    data: Location,
    pub is_usable: watch::Sender<bool>,
}

impl Storage {
    /// Returns the monitor of a data directory, which counts as usable until it is examined.
    pub fn new(data: &Path) -> Storage {
        Storage { data: Location::new(data), is_usable: watch::Sender::new(true) }
    }

    /// Reports on the directory and its disk, and publishes whether it is usable. It writes nothing, so an idle disk
    /// can sleep.
    pub fn examine(&self) -> Vec<Finding> {
        let examined = match self.data.file_system() {
            Ok(file_system) => match obstacle(&self.data) {
                None => Ok(file_system),
                Some(finding) => Err(finding),
            },
            Err(why) => Err(why.finding(&name_of(&self.data))),
        };
        let is_usable = examined.is_ok();
        self.is_usable.send_if_modified(|was_usable| std::mem::replace(was_usable, is_usable) != is_usable);
        match examined {
            Ok(file_system) => describe(&self.data, &file_system),
            Err(finding) => vec![Finding { summary: format!("no work is accepted: {}", finding.summary), ..finding }],
        }
    }

    /// Returns whether the data directory can be written right now. The check takes microseconds unless it finds a
    /// problem.
    pub fn check(&self) -> bool {
        let is_usable = || *self.is_usable.borrow();
        // Run the slower, full examination only if a quick test finds a problem. A missing key file counts as one,
        // because it suggests that the disk has been unmounted.
        if is_usable() && (!self.data.path.join(KEY_FILE).exists() || obstacle(&self.data).is_some()) {
            self.examine();
        }
        is_usable()
    }
}

fn name_of(data: &Location) -> String {
    format!("the data directory {}", data.path.display())
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|step| step.exists()).unwrap_or(path)
}

/// Returns what keeps the agent from writing to a data directory whose disk is mounted.
fn obstacle(data: &Location) -> Option<Finding> {
    for folder in FOLDERS.map(|name| data.path.join(name)) {
        let folder = nearest_existing(&folder);
        if let Err(error) = access(folder.join("."), Access::WRITE_OK | Access::EXEC_OK) {
            let quoted = shell_word(&folder.to_string_lossy()).into_owned();
            let remedy = match error {
                rustix::io::Errno::ACCESS => format!("run as the user who owns it, or run `chmod u+rwx {quoted}`"),
                _ => "make it a folder on a writable disk, or pass --data with another one".into(),
            };
            return Some(Finding::error(format!("{} is not writable: {error}", folder.display()), remedy));
        }
        if disk::is_full(folder) {
            return Some(Finding::error(format!("the disk of {} is full", name_of(data)), MAKE_ROOM));
        }
    }
    None
}

/// Reports whether a writable data directory is short of space, is mounted `noexec` or is not on a local disk.
fn describe(data: &Location, file_system: &FileSystem) -> Vec<Finding> {
    let kind = file_system.kind.as_str();
    let subject = match kind {
        "" => name_of(data),
        _ => format!("the scratch space on {} ({kind})", file_system.point.display()),
    };
    let existing = nearest_existing(&data.path);
    let mut findings = Vec::new();
    if disk::free_bytes(existing).is_some_and(|free| free < FREE_BYTES_MIN) {
        findings.push(Finding::warning(format!("{subject} has less than 1 GiB free"), MAKE_ROOM));
    }
    if file_system.has_option("noexec") {
        let summary = format!("{subject} is mounted noexec, so a job's own programs and packages cannot run");
        findings.push(Finding::error(summary, "pass --data with a folder on another file system"));
    }
    if !is_on_local_disk(existing) {
        let summary = format!("{subject} is not on a local disk, which costs tasks memory or time");
        findings.push(Finding::warning(summary, "pass --data with a folder on a local disk"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("{subject} is writable, and has room")));
    }
    findings
}

/// Writes a running agent's key and state again if they have been deleted. Its other files are created on demand.
pub fn restore_identity(data: &Location, key: &Identity, stored: &Stored) -> Option<Finding> {
    // Write nothing while the directory's disk is unavailable.
    data.file_system().ok()?;
    let folder = &data.path;
    let lacks_key = !folder.join(KEY_FILE).try_exists().ok()?;
    let lacks_state = matches!(Stored::load(folder), Err(StoreError::NotEnrolled { .. }));
    if !lacks_key && !lacks_state {
        return None;
    }
    let summary = format!("the agent's identity was deleted from {}", folder.display());
    if !folder.parent().is_some_and(Path::exists) {
        return Some(Finding::error(
            summary,
            "create the data directory again, and the agent will restore its key and state there",
        ));
    }
    let restore = || -> Result<(), Box<dyn Error>> {
        disk::private_folder(folder)?;
        if lacks_key {
            key.save(&folder.join(KEY_FILE))?;
        }
        if lacks_state {
            stored.save(folder)?;
        }
        Ok(())
    };
    Some(match restore() {
        Ok(()) => Finding::warning(
            format!("{summary}, and has been restored"),
            "exclude the agent's data directory from cleanup tools such as systemd-tmpfiles",
        ),
        Err(error) => Finding::error(
            format!("{summary}, and cannot be restored: {}", with_causes(&*error)),
            "make the data directory writable before the agent restarts",
        ),
    })
}
