//! Hands a log over from one cluster format to the next during an upgrade. The cluster format is the version of the
//! events and the state that all nodes must share.
//!
//! A build cannot apply the batches of another format. It can therefore take a log over only at a *handover point*: a
//! snapshot that no batch of the previous format follows. The previous build marks such a snapshot after the *barrier*,
//! the batch that starts an upgrade and ends the format. It also does so when the only member of a cluster shuts down
//! cleanly. After a crash, [`catch_up`](crate::catch_up) makes the point.

use crate::encoding::{from_bytes, to_bytes};
use crate::files::Files;
use crate::snapshot::{self, SnapshotFile};
use forge_event::codec::{frame, unframe};
use forge_event::{EventIndex, Head, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;

/// The file that holds the [`Version`] of the last build that ran the log in its own cluster format.
const VERSION_FILE: &str = "version";
/// The file that marks the newest snapshot as one from which the next cluster format may take over. It holds a
/// [`Handover`].
const MARKER_FILE: &str = "handover";
/// The file for a snapshot that came from a leader with a newer cluster format, including the state machine's on-disk
/// data. It is installed once this node has been upgraded.
pub(crate) const PENDING_FILE: &str = "handovers/pending.snapshot";
const RECOVERY_ADVICE: &str =
    ". If all nodes have stopped, `forge hub recover --force-i-understand` can instead continue from this one alone";
const RECORD_VERSION: u8 = 1;
const RECORD_BYTES_MAX: usize = 256;

/// The point in the log at which an upgrade ends one cluster format, so that a build with the next format can take
/// over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Handover {
    /// The chain head after the format's last batch.
    pub head: Head,
    /// The build that wrote the snapshot at that point.
    pub version: Version,
}

impl Handover {
    /// Returns the index of the format's last event.
    pub fn last(&self) -> EventIndex {
        EventIndex(self.head.events)
    }

    /// Returns the file with the snapshot of the state at this point. The file is kept until the log is pruned past
    /// this point.
    pub(crate) fn file(&self, files: &Arc<dyn Files>) -> SnapshotFile {
        let Version { format, release } = self.version;
        // A format has two handovers if a later release has rebuilt its last state.
        let is_first_release = (release.major, release.minor) == (0, format.into());
        let suffix = if is_first_release { String::new() } else { format!("-{release}") };
        SnapshotFile { files: files.clone(), name: format!("handovers/{format:03}{suffix}.snapshot") }
    }

    /// Durably records that a build with the next cluster format may take over from the snapshot at this point.
    pub(crate) fn mark(&self, files: &dyn Files) -> io::Result<()> {
        write_record(files, MARKER_FILE, self)
    }
}

/// Why a build cannot open a log. The log's files are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum VersionError {
    #[error("the data directory needs release {found} or later, but this build is {own}; install {}", .found.release)]
    Newer { found: Version, own: Version },
    #[error(
        "the data directory was last used by release {found}, which has not handed it over to this build, {own}; \
         nothing was changed. Run {} once more: shut a single node down cleanly, or keep the node running while its \
         cluster is upgraded{}",
        .found.release,
        if forge_event::applies_format(.own.format, .found.format) { RECOVERY_ADVICE } else { "" }
    )]
    NotHandedOver { found: Version, own: Version },
    #[error("this build cannot take over from release {found}, and has changed nothing: {reason}")]
    CannotImport { found: Version, reason: String },
    #[error("cannot read the version of the data directory")]
    Io(#[from] io::Error),
}

/// Checks, without writing anything, that a build with the cluster format `format` can open the log in `files`.
///
/// If the log has the previous cluster format, so that this build has to convert its state, returns the version that
/// wrote it.
///
/// # Errors
/// [`VersionError`]
pub fn check_version(files: &Arc<dyn Files>, format: u8) -> Result<Option<Version>, VersionError> {
    let own = Version::with_format(format);
    let newest = match pending(files)? {
        Some(file) => Some(file.open()?.header),
        None => snapshot::newest_header(files)?,
    };
    let last_run: Option<Version> = read_record(&**files, VERSION_FILE)?;
    // The newest snapshot determines the format. Within that format, the last build to run names the release.
    let found = match (&newest, last_run) {
        (Some(newest), Some(last_run)) if newest.version.format == last_run.format => last_run,
        (Some(newest), _) => newest.version,
        (None, Some(last_run)) => last_run,
        (None, None) => own,
    };
    let formats_ahead = format.checked_sub(found.format);
    match formats_ahead {
        None => Err(VersionError::Newer { found, own }),
        Some(0) => Ok(None),
        Some(_) => {
            // The previous format can be imported only if its build marked the newest snapshot as the handover point.
            let marker: Option<Handover> = read_record(&**files, MARKER_FILE)?;
            let is_marked = marker.zip(newest).is_some_and(|(marker, newest)| marker.head == newest.head);
            if is_marked { Ok(Some(found)) } else { Err(VersionError::NotHandedOver { found, own }) }
        }
    }
}

/// Returns the bytes of the newest snapshot in `files`. Just before an upgrade converts the state, that is the snapshot
/// to convert.
///
/// # Errors
/// If the snapshots cannot be listed.
pub fn newest_snapshot(files: &Arc<dyn Files>) -> io::Result<Option<impl io::Read + use<>>> {
    Ok(snapshot::newest(files)?.map(|file| file.bytes()))
}

/// Returns the snapshot that the previous build received but could not install, if there is one.
pub(crate) fn pending(files: &Arc<dyn Files>) -> io::Result<Option<SnapshotFile>> {
    match files.length(PENDING_FILE) {
        Ok(_) => Ok(Some(SnapshotFile { files: files.clone(), name: PENDING_FILE.into() })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Records that the build `own` is about to append batches. Its newest snapshot will then no longer be the end of the
/// log, so the mark that lets the next cluster format take over from that snapshot is removed.
pub(crate) fn resume(files: &dyn Files, own: Version) -> io::Result<()> {
    let marker: Option<Handover> = read_record(files, MARKER_FILE)?;
    // The previous format's marker stays, in case a corrupt snapshot makes the node fall back to that point.
    if marker.is_some_and(|marker| marker.version.format == own.format) {
        files.remove(MARKER_FILE)?;
    }
    // A node must be able to start on a full disk.
    if let Err(error) = write_record(files, VERSION_FILE, &own) {
        tracing::warn!(%error, "failed to record this build's version in the data directory");
    }
    Ok(())
}

/// Reads a small file. Returns `None` if it is missing or corrupt.
fn read_record<T: DeserializeOwned>(files: &dyn Files, name: &'static str) -> io::Result<Option<T>> {
    let bytes = match files.read_at(name, 0, RECORD_BYTES_MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    Ok(unframe(&bytes, RECORD_BYTES_MAX).ok().and_then(|(_, payload, _)| from_bytes(payload, name).ok()))
}

/// Durably writes a small file, unless it already has this content.
fn write_record(files: &dyn Files, name: &str, record: &impl Serialize) -> io::Result<()> {
    let bytes = frame(RECORD_VERSION, &to_bytes(record));
    if files.read_at(name, 0, RECORD_BYTES_MAX).is_ok_and(|stored| stored == bytes) {
        return Ok(());
    }
    let mut file = files.create(name)?;
    file.write(&bytes)?;
    file.finish()
}
