//! `forge backup …`. Only `create` talks to a hub.

use super::local::{block, run_command};
use crate::arguments::global::Global;
use crate::local::hub::InitFlags;
use crate::session::Session;
use crate::terminal::fail::{CONFLICT, CommandResult, Failure, OTHER, UNAVAILABLE, VERIFICATION};
use crate::terminal::logging::init_logging;
use crate::terminal::output::{self, Format};
use anyhow::Context as _;
use clap::Subcommand;
use forge_api::Code;
use forge_api::readable::{bytes, counted};
use forge_event::Digest;
use forge_event::digest::hex;
use forge_hub::node::init::{InitError, Settings};
use forge_hub::node::restore::{self, RestoreError};
use forge_hub::storage::backup::{Backup, BackupError, BackupFolder, Manifest, Object};
use futures::StreamExt;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Idle timeout of a backup. It is long because the node is silent while it verifies its snapshot and hashes its state.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of concurrent downloads.
const DOWNLOADS_MAX: usize = 8;
/// How often a backup starts over because something that it lists was deleted before it could be downloaded.
const ROUNDS_MAX: usize = 8;

#[derive(Subcommand)]
pub enum Verb {
    /// Back up the running cluster to a directory (requires cluster:admin)
    #[command(after_help = "\
The directory holds any number of backups. They share blobs and history, so each one downloads
only what is new. A backup contains every project's data and the cluster's private keys; protect it
like an admin key.

Examples:
  forge backup create backups
  forge backup create backups --keep 7")]
    Create {
        /// Directory of backups; created if necessary
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Once the backup is complete, delete all but this many of the newest backups [default: keep all]
        #[arg(long, value_name = "N")]
        keep: Option<NonZeroUsize>,
        /// Back up a single node's copy, which works without a leader
        #[arg(long)]
        local: bool,
    },
    /// Check offline that a backup is intact and can be restored
    #[command(after_help = "Examples:\n  forge backup verify backups")]
    Verify {
        /// Path to a backup, or to a directory of backups to use the newest one
        backup: PathBuf,
    },
    /// Restore the cluster from a backup, by creating its first node
    #[command(after_help = "\
Everything that happened after the backup is lost. Stop the old nodes first, unless this is only a
drill. Retention periods start again, so no job or upload expires until a full period after
the restore.

Examples:
  forge backup restore backups --data DIR --listen 0.0.0.0:7400 --advertise hub4.example.org
  forge hub start --data DIR
  forge agent run --data AGENT_DIR --hub hub4.example.org:7401    on each agent, for a new address")]
    Restore {
        /// Path to a backup, or to a directory of backups to use the newest one
        backup: PathBuf,
        /// Data directory of the new node
        #[arg(long, value_name = "DIR")]
        data: PathBuf,
        /// Leave out blobs and segments of the archived log that are missing or corrupt, instead of failing
        #[arg(long)]
        allow_incomplete: bool,
        #[command(flatten)]
        flags: InitFlags,
    },
}

/// Prints a summary of a backup. JSON output also gets `extra_fields`, and text output gets `extra_lines`.
fn report(
    global: &Global,
    backup: &Backup,
    extra_fields: Value,
    extra_lines: &[(&str, String)],
) -> Result<(), Failure> {
    let mut blobs = 0;
    let mut blob_bytes = 0;
    for object in backup.objects()? {
        if let Object { is_blob: true, bytes, .. } = object? {
            blobs += 1;
            blob_bytes += bytes;
        }
    }
    let Manifest { cluster, node, time, last_index, head, damaged, .. } = &backup.manifest;
    let path = backup.dir.display().to_string();
    if global.format.is_json() {
        let mut document = json!({
            "backup": path, "cluster": cluster, "node": node, "time": time, "last_index": last_index, "head": head,
            "blobs": blobs, "blob_bytes": blob_bytes,
        });
        for (name, value) in extra_fields.as_object().into_iter().flatten() {
            document[name] = value.clone();
        }
        output::json(&document);
    } else if global.format == Format::Id {
        output::out(&format!("{path}\n"));
    } else {
        let summary = [
            ("backup", path),
            ("cluster", cluster.clone()),
            ("taken", format!("{time} from {node}")),
            ("last event", last_index.to_string()),
            ("head", head.clone()),
            ("blobs", format!("{blobs} ({})", bytes(blob_bytes))),
        ];
        output::lines(&[&summary[..], extra_lines].concat());
    }
    if let Some(damage) = &backup.manifest.damaged_records {
        output::warn(&format!("the backup lacks records of finished jobs that {node} had lost: {damage}"));
    }
    for (first, last) in damaged {
        output::warn(&format!("the backup lacks events {first} to {last}, which {node} had lost"));
    }
    Ok(())
}

/// The number and total size of the objects (blobs and segments of the archived log) that a backup has downloaded so
/// far.
#[derive(Default)]
struct Downloads {
    count: u64,
    bytes: u64,
}

/// Adds a backup to `dir` and, if it is complete, deletes all but `keep` backups.
pub async fn create(session: &Session, dir: &Path, keep: Option<NonZeroUsize>, local: bool) -> CommandResult {
    let folder = BackupFolder::lock(dir)?;
    let mut downloads = Downloads::default();
    let outcome = take(session, &folder, local, &mut downloads).await;
    let (backup, lost_blobs) = outcome.inspect_err(|_| drop(folder.discard()))?;
    let backup = folder.publish(backup)?;
    let is_complete = lost_blobs.is_empty() && backup.manifest.is_intact();
    let mut deleted = 0;
    let mut lines =
        vec![("downloaded", format!("{} ({})", counted(downloads.count, "object"), bytes(downloads.bytes)))];
    // Delete no earlier backup if this one is incomplete: they may have what it lacks.
    if is_complete && let Some(count) = keep {
        deleted = folder.keep(&backup, count.get())?;
        lines.push(("deleted", counted(deleted as u64, "older backup")));
    }
    let fields = json!({
        "downloaded": downloads.count, "downloaded_bytes": downloads.bytes, "backups_deleted": deleted,
    });
    report(&session.global, &backup, fields, &lines)?;
    let Some(first_lost) = lost_blobs.first() else {
        return Ok(if backup.manifest.is_intact() { 0 } else { VERIFICATION });
    };
    let detail = format!(
        "the backup lacks {} that the cluster has lost, among them {first_lost}",
        counted(lost_blobs.len() as u64, "blob")
    );
    Err(Failure::new(VERIFICATION, "backup_incomplete", detail)
        .with_fix("upload the lost files again or delete them, then repeat this command"))
}

/// Takes a backup, and starts over if objects were deleted before they could be downloaded. Returns the backup and the
/// objects that it lacks because the cluster has lost them.
async fn take(
    session: &Session,
    folder: &BackupFolder,
    local: bool,
    downloads: &mut Downloads,
) -> Result<(Backup, BTreeSet<Digest>), Failure> {
    let query = if local { "?consistency=local" } else { "" };
    // Looking for corrupt objects can take long, so do it before requesting the backup. The node keeps deleted blobs
    // only while it serves a backup, and a pause before the downloads could let them disappear.
    let corrupt = folder.corrupt_objects()?;
    if !corrupt.is_empty() {
        let found = counted(corrupt.len() as u64, "corrupt object");
        output::warn(&format!("earlier backups have {found}; any that this backup needs will be downloaded again"));
    }
    let mut gone_before = BTreeSet::new();
    for _ in 0..ROUNDS_MAX {
        let mut receiver = folder.receive()?;
        let mut chunks = session.client.stream(&format!("/v1/backup{query}"), &[], IDLE_TIMEOUT).await?;
        while let Some(chunk) = chunks.next().await {
            receiver.push(&chunk?)?;
        }
        let backup = folder.check(receiver)?;
        let gone = download(session, &backup, &corrupt, query, downloads).await?;
        // An object can be deleted between being listed and being downloaded, but then the next round no longer lists
        // it. One that is missing in two consecutive rounds has been lost, so further rounds would not help.
        if gone.is_subset(&gone_before) {
            return Ok((backup, gone));
        }
        gone_before = gone;
    }
    let detail = format!(
        "the backup failed {ROUNDS_MAX} times in a row, because files were deleted before they could be downloaded"
    );
    Err(Failure::new(UNAVAILABLE, "backup_failed", detail)
        .with_fix("repeat this command; it keeps the files that it has already downloaded"))
}

/// Downloads the objects that are missing or `corrupt`. Returns those that the cluster no longer has.
async fn download(
    session: &Session,
    backup: &Backup,
    corrupt: &BTreeSet<Digest>,
    query: &str,
    totals: &mut Downloads,
) -> Result<BTreeSet<Digest>, Failure> {
    let is_stored = |object: &Object| backup.has(object) && !corrupt.contains(&object.digest);
    let wanted = backup.objects()?.filter(|object| !object.as_ref().is_ok_and(is_stored));
    // Returns the object's digest and size, or no size if the cluster no longer has the object.
    let fetch = async |object: Result<Object, BackupError>| {
        let digest = object?.digest;
        let file = backup.object_path(&digest);
        let dir = file.parent().unwrap_or(&file);
        std::fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
        match session
            .client
            .download(&format!("/v1/backup/objects/{digest}{query}"), &digest, &file)
            .await
            .map_err(Failure::from)
        {
            Err(failure) if [Code::NotFound.name(), Code::BlobLost.name()].contains(&failure.code()) => {
                Ok((digest, None))
            }
            downloaded => downloaded.map(|bytes| (digest, Some(bytes))),
        }
    };
    let mut downloads = std::pin::pin!(futures::stream::iter(wanted).map(fetch).buffer_unordered(DOWNLOADS_MAX));
    let mut gone = BTreeSet::new();
    while let Some(downloaded) = downloads.next().await {
        match downloaded? {
            (_, Some(bytes)) => {
                totals.count += 1;
                totals.bytes += bytes;
            }
            (digest, None) => {
                gone.insert(digest);
            }
        }
    }
    Ok(gone)
}

/// Checks a backup by restoring it into a temporary directory.
pub fn verify(global: &Global, path: &Path) -> CommandResult {
    init_logging("error", global.verbose);
    let backup = Backup::open(path)?;
    let scratch = tempfile::tempdir().context("creating a temporary directory")?;
    forge_log::files::private_folder(scratch.path()).context("restricting the temporary directory")?;
    let fix = "run `forge backup create` again, which fetches whatever the cluster still has";
    block(restore::verify(&backup, scratch.path()))?.map_err(|error| restore_failure(error, fix))?;
    let (status, exit) = if backup.manifest.is_intact() {
        ("✓ intact, and restores to the recorded state", 0)
    } else {
        ("✗ incomplete, but restores to the recorded state", VERIFICATION)
    };
    report(global, &backup, json!({"ok": exit == 0}), &[("status", status.into())]).map(|()| exit)
}

pub fn restore(global: &Global, path: &Path, data: &Path, settings: Settings, allow_incomplete: bool) -> CommandResult {
    init_logging("warn", global.verbose);
    let backup = Backup::open(path)?;
    let restored = block(restore::restore(&backup, data, settings, allow_incomplete))?;
    let fix = "restore another backup, or pass --allow-incomplete to go on without the missing or corrupt files";
    let restored = restored.map_err(|error| restore_failure(error, fix))?;
    let removed: Vec<String> = restored.removed.iter().map(ToString::to_string).collect();
    let hub = format!("{}/{}", restored.hub.address, hex(&restored.hub.public_key));
    let fields = json!({
        "data": data.display().to_string(), "removed": removed, "incarnation": restored.incarnation, "hub": hub,
        "objects_missing": restored.objects_missing,
    });
    let mut lines = vec![
        ("restored as", format!("{} in {}; anything after the backup is lost", restored.node, data.display())),
        ("removed", output::text(&removed)),
        ("next event", restored.incarnation.to_string()),
        (
            "retention",
            "any retention periods start again now, so nothing expires until a full period has passed".into(),
        ),
    ];
    if restored.objects_missing > 0 {
        lines.push(("missing objects", restored.objects_missing.to_string()));
    }
    report(global, &backup, fields, &lines)?;
    if restored.had_object_store {
        output::warn("blobs are now on this node's disk; add `[blobs]` to node.toml once the old cluster is gone");
    }
    let agents_heading = "then, on each agent, if the address has changed:".into();
    output::next_steps(
        global.format,
        &[run_command(data), agents_heading, format!("forge agent run --data DIR --hub {hub}")],
    );
    Ok(0)
}

/// Converts a restore error to a CLI failure. `fix` is the advice for missing or corrupt objects.
fn restore_failure(error: RestoreError, fix: &str) -> Failure {
    match error {
        RestoreError::Backup(error) => error.into(),
        RestoreError::Init(InitError::Taken(_)) => Failure::usage(error.to_string()),
        RestoreError::Incomplete { .. } => {
            Failure::new(VERIFICATION, "backup_incomplete", error.to_string()).with_fix(fix)
        }
        RestoreError::StateDiffers(_) | RestoreError::History => {
            Failure::new(VERIFICATION, "backup_corrupt", error.to_string())
        }
        other => anyhow::Error::from(other).into(),
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Failure {
        let (exit, code) = match &error {
            BackupError::NoBackup(_) => return Failure::not_found(error.to_string()),
            BackupError::Busy(_) | BackupError::OtherCluster { .. } => (CONFLICT, "backup_conflict"),
            BackupError::Corrupt { .. } => (VERIFICATION, "backup_corrupt"),
            BackupError::Node(_) | BackupError::Malformed => (UNAVAILABLE, "backup_failed"),
            BackupError::File { .. } => (OTHER, "file"),
        };
        Failure::new(exit, code, format!("{:#}", anyhow::Error::from(error)))
    }
}
