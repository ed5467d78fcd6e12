//! An installed software environment on disk. Its folder holds its files, a manifest that lists them, and a record of
//! what the environment was built from.
//!
//! The record is written last, so a folder without one is an interrupted build. Nothing is synced, because the contents
//! are hashed before their first use after a restart.

use super::Key;
use super::manifest::{self, Depth};
use crate::runner::{Isolation, tree};
use forge_spec::encoding::{decode, encode};
use rustix::fs::CWD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

const PREFIX: &str = "env";
const RECORD: &str = "record";
/// A software environment is built again after this long. Packages without a pinned version are then updated, and a
/// project's files do not stay on the machine for ever.
const AGE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// After an environment's files have been checked for damage, the check is skipped for this many times as long as it
/// took. Checks therefore use at most 1% of a CPU.
const REUSE_FACTOR: u32 = 100;

/// A software environment that is installed on this agent, such as an unpacked image or a set of Python packages. Its
/// files are deleted when this value is dropped, unless it has been saved for reuse and not discarded since.
#[derive(Debug)]
pub struct Installed {
    prefix: PathBuf,
    /// The private folder that contains `prefix`, the installation directory. Its permissions keep the machine's other
    /// users out.
    folder: PathBuf,
    /// A lock on the folder, which keeps systemd-tmpfiles from cleaning it.
    _lock: Option<File>,
    bytes: AtomicU64,
    /// For a folder that tasks use as `~/.cache`: whether any task has had access to it since its size was last
    /// measured.
    pub(super) may_have_grown: AtomicBool,
    /// Whether the environment is a container image, which its tasks see as their root directory.
    pub is_image: bool,
    /// An image's `ENV`, or what activating a conda environment sets.
    pub variables: BTreeMap<String, String>,
    pub built_at: SystemTime,
    is_saved: AtomicBool,
    is_discarded: AtomicBool,
    condition: Mutex<Condition>,
}

#[derive(Clone, Copy, Debug)]
enum Condition {
    /// An earlier run of the agent built the environment, and its files have not been checked for damage since the
    /// restart.
    Unverified,
    IntactUntil(Instant),
    Damaged,
}

#[derive(Serialize, Deserialize)]
struct Record {
    origin: Origin,
    key: Key,
    bytes: u64,
    is_image: bool,
    variables: BTreeMap<String, String>,
    built_at: SystemTime,
}

/// The circumstances in which a software environment was built. A saved environment is reused after a restart only if
/// they are still the same.
#[derive(PartialEq, Serialize, Deserialize)]
struct Origin {
    agent_version: String,
    /// The isolation level decides the owners and modes of the files, and whether a task could have changed them.
    isolation: Isolation,
    /// The environment's location, which matters because packages record their absolute path.
    folder: OsString,
}

impl Installed {
    /// Creates an environment that owns `folder`, and deletes it on drop unless it is saved. The path must be absolute
    /// and contain no links.
    pub(super) fn new(folder: PathBuf) -> Installed {
        Installed {
            prefix: folder.join(PREFIX),
            _lock: File::open(&folder).ok().filter(|folder| folder.try_lock_shared().is_ok()),
            folder,
            bytes: AtomicU64::new(0),
            may_have_grown: AtomicBool::new(true),
            is_image: false,
            variables: BTreeMap::new(),
            built_at: SystemTime::now(),
            is_saved: AtomicBool::new(false),
            is_discarded: AtomicBool::new(false),
            condition: Mutex::new(Condition::IntactUntil(Instant::now())),
        }
    }

    /// Returns the environment that an earlier process has saved in `folder`. Deletes one that is incomplete or stale.
    pub(super) fn load(folder: PathBuf, isolation: Isolation) -> Option<(Key, Installed)> {
        // Until `is_saved` is set, dropping `installed` deletes the folder, as each early return does.
        let mut installed = Installed::new(folder);
        let record = decode::<Record>(&fs::read(installed.folder.join(RECORD)).ok()?)?;
        if record.origin != installed.origin(isolation) {
            return None;
        }
        installed.bytes = AtomicU64::new(record.bytes);
        installed.is_image = record.is_image;
        installed.variables = record.variables;
        installed.built_at = record.built_at;
        installed.is_saved = AtomicBool::new(true);
        installed.condition = Mutex::new(Condition::Unverified);
        Some((record.key, installed))
    }

    /// Writes the record that lets the agent reuse this finished environment after a restart. Its files are then not
    /// deleted on drop.
    pub(super) fn save(&self, key: Key, isolation: Isolation) -> io::Result<()> {
        let Installed { is_image, built_at, .. } = *self;
        let bytes = self.bytes();
        let variables = self.variables.clone();
        let record = Record { origin: self.origin(isolation), key, bytes, is_image, variables, built_at };
        fs::write(self.folder.join(RECORD), encode(&record))?;
        self.is_saved.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Marks the environment as discarded, so that its files are deleted once the last task that uses it has ended.
    pub(super) fn discard(&self) {
        self.is_discarded.store(true, Ordering::Relaxed);
        self.is_saved.store(false, Ordering::Relaxed);
        let _ = fs::remove_file(self.folder.join(RECORD));
    }

    /// Returns whether the environment has been discarded, which means that new tasks must not use it.
    pub fn is_discarded(&self) -> bool {
        self.is_discarded.load(Ordering::Relaxed)
    }

    fn origin(&self, isolation: Isolation) -> Origin {
        Origin { agent_version: forge_event::RELEASE.into(), isolation, folder: self.folder.clone().into() }
    }

    /// Returns the absolute path at which the software is installed.
    pub fn prefix(&self) -> &Path {
        &self.prefix
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the disk space that was last measured.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn measure(&self) {
        self.bytes.store(super::tree_bytes(&self.prefix), Ordering::Relaxed);
    }

    pub(super) fn has_expired(&self) -> bool {
        self.built_at.elapsed().is_ok_and(|age| age > AGE_MAX)
    }

    /// Returns whether the environment's files are as they were built. Logs damage when it is first found.
    pub fn is_intact(&self) -> bool {
        let mut condition = self.condition.lock().unwrap_or_else(PoisonError::into_inner);
        let began = Instant::now();
        let (depth, reuse_factor) = match *condition {
            Condition::Damaged => return false,
            Condition::IntactUntil(until) if began < until => return true,
            Condition::IntactUntil(_) => (Depth::Stamps, REUSE_FACTOR),
            Condition::Unverified => (Depth::Contents, 0),
        };
        if let Err(damage) = manifest::verify(self.prefix(), depth) {
            tracing::warn!("a cached environment is damaged, and will be built again: {damage}");
            *condition = Condition::Damaged;
            return false;
        }

        // Trust the result for a multiple of the time that the check took, which bounds the share of time spent on
        // checks.
        *condition = Condition::IntactUntil(began + began.elapsed() * reuse_factor);
        true
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        if !*self.is_saved.get_mut() {
            // Unlike `remove_dir_all`, `tree::remove` can delete folders that a package has made read-only.
            let _ = tree::remove(CWD, &self.folder);
        }
    }
}
