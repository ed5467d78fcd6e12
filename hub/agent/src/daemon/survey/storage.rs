//! The probes of an agent's data directory, which has its identity, its caches and the scratch space of its tasks.

use crate::data_dir::location::is_on_local_disk;
use crate::data_dir::{KEY_FILE, StoreError, Stored};
use crate::machine::mounts::Location;
use crate::machine::{Finding, disk};
use crate::work::activity::with_causes;
use forge_network::Identity;
use rustix::fs::{Access, access};
use std::error::Error;
use std::path::Path;

const FREE_BYTES_MIN: u64 = 1 << 30;

/// Reports on the disk of a data directory, which need not exist yet. It writes nothing, so an idle disk can sleep.
pub fn examine(data: &Location) -> Vec<Finding> {
    let directory = format!("the data directory {}", data.path.display());
    let file_system = match data.file_system() {
        Ok(file_system) => file_system,
        Err(why) => return vec![why.finding(&directory)],
    };
    let kind = file_system.kind.as_str();
    let on_disk = match kind {
        "" => directory.clone(),
        _ => format!("the scratch space on {} ({kind})", file_system.point.display()),
    };
    let existing = data.path.ancestors().find(|step| step.exists()).unwrap_or(&data.path);
    let mut findings = Vec::new();
    if let Err(error) = access(existing, Access::WRITE_OK | Access::EXEC_OK) {
        let remedy = "run as the user who owns it, or pass --data with another folder";
        findings.push(Finding::error(format!("{directory} is not writable: {error}"), remedy));
    }
    let make_room = "free some space, or pass --data with a folder on a larger disk";
    if disk::is_full(existing) {
        findings.push(Finding::error(format!("{on_disk} is full"), make_room));
    } else if disk::free_bytes(existing).is_some_and(|free| free < FREE_BYTES_MIN) {
        findings.push(Finding::warning(format!("{on_disk} has less than 1 GiB free"), make_room));
    }
    if file_system.has_option("noexec") {
        let summary = format!("{on_disk} is mounted noexec, so a job's own programs and packages cannot run");
        findings.push(Finding::error(summary, "pass --data with a folder on another file system"));
    }
    if !is_on_local_disk(existing) {
        let summary = format!("{on_disk} is not on a local disk, which costs tasks memory or time");
        findings.push(Finding::warning(summary, "pass --data with a folder on a local disk"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("{on_disk} is writable, and has room")));
    }
    findings
}

/// Writes a running agent's key and state again if they have been deleted. Its other files are created on demand.
pub fn restore_identity(data: &Location, key: &Identity, stored: &Stored) -> Option<Finding> {
    data.file_system().ok()?;
    let folder = &data.path;
    let lacks_key = !folder.join(KEY_FILE).try_exists().ok()?;
    let lacks_state = matches!(Stored::load(folder), Err(StoreError::NotEnrolled { .. }));
    if !lacks_key && !lacks_state {
        return None;
    }
    let summary = format!("the agent's identity was deleted from {}", folder.display());
    if !folder.parent().is_some_and(Path::exists) {
        return Some(Finding::error(summary, "create that directory again, and the agent will restore it"));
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
        Ok(()) => Finding::warning(format!("{summary}, and has been restored"), "keep cleaners out of that directory"),
        Err(error) => Finding::error(
            format!("{summary}, and cannot be restored: {}", with_causes(&*error)),
            "make that directory writable before the agent restarts",
        ),
    })
}
