//! A node's storage: a disk and a set of files that lose power together.

use crate::disk::Sectors;
use crate::lock;
use crate::rng::SimRng;
use crate::trace::Trace;
use forge_hub::disks::Directory;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// How often an operation on a disk that hangs checks whether it still does.
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Which of a node's disks hang. The log and the blobs may be on different ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hang {
    Both,
    Log,
    Blobs,
}

impl Hang {
    pub const ALL: [Hang; 3] = [Hang::Both, Hang::Log, Hang::Blobs];

    fn affects(self, directory: Directory) -> bool {
        self == Hang::Both || (self == Hang::Blobs) == (directory == Directory::Blobs)
    }
}

/// A node's storage, which survives its crashes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Storage(Arc<Mutex<Inner>>);

#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) disk: Sectors,
    pub(crate) files: BTreeMap<String, Arc<[u8]>>,
    /// Incremented on every start and power cut, which invalidates existing handles.
    start_number: u64,
    /// Number of operations left before the power fails.
    fuse: Option<u64>,
    sync_ms: (u64, u64),
    hang: Option<Hang>,
    pub(crate) rng: SimRng,
    trace: Trace,
}

/// A copy of a node's storage.
#[derive(Debug)]
pub struct Image {
    disk: Sectors,
    files: BTreeMap<String, Arc<[u8]>>,
}

/// A handle to the storage, valid until the power fails.
#[derive(Clone, Debug)]
pub struct Powered {
    storage: Storage,
    start_number: u64,
}

impl Storage {
    pub fn new(rng: SimRng, trace: Trace) -> Storage {
        Storage(Arc::new(Mutex::new(Inner {
            disk: Sectors::default(),
            files: BTreeMap::new(),
            start_number: 0,
            fuse: None,
            sync_ms: (1, 4),
            hang: None,
            rng,
            trace,
        })))
    }

    /// Powers the storage on when the node starts.
    pub fn power_on(&self) -> Powered {
        let mut inner = lock(&self.0);
        inner.start_number += 1;
        Powered { storage: self.clone(), start_number: inner.start_number }
    }

    /// Cuts the power. Each unsynced sector is kept, lost or torn.
    pub fn cut_power(&self) {
        let mut inner = lock(&self.0);
        inner.fuse = None;
        inner.hang = None;
        inner.start_number += 1;
        let inner = &mut *inner;
        inner.disk.cut_power(&mut inner.rng, &inner.trace);
    }

    /// Returns what a snapshot of the node's virtual machine would contain.
    pub fn image(&self) -> Image {
        let inner = lock(&self.0);
        Image { disk: inner.disk.clone(), files: inner.files.clone() }
    }

    /// Replaces the contents while the node is down. The image's unsynced data fares as in a power cut.
    pub fn roll_back(&self, image: Image) {
        let mut inner = lock(&self.0);
        inner.disk = image.disk;
        inner.files = image.files;
        drop(inner);
        self.cut_power();
    }

    /// Schedules a power cut after `operations` writes or syncs.
    pub fn cut_power_after(&self, operations: u64) {
        lock(&self.0).fuse = Some(operations);
    }

    /// Cancels a planned power cut that has not happened yet.
    pub fn cancel_power_cut(&self) {
        let fuse = &mut lock(&self.0).fuse;
        *fuse = fuse.filter(|left| *left == 0);
    }

    /// Returns whether a scheduled power cut has happened, in which case the node counts as crashed.
    pub fn has_lost_power(&self) -> bool {
        lock(&self.0).fuse == Some(0)
    }

    /// Sets the minimum and maximum sync latency.
    pub fn set_sync(&self, sync_ms: (u64, u64)) {
        lock(&self.0).sync_ms = sync_ms;
    }

    /// Makes disks hang, or respond again. A power cut ends a hang too.
    pub fn set_hang(&self, hang: Option<Hang>) {
        lock(&self.0).hang = hang;
    }

    /// Waits for as long as the disk of a directory hangs.
    pub async fn wait_while_hanging(&self, directory: Directory) {
        while lock(&self.0).hang.is_some_and(|hang| hang.affects(directory)) {
            tokio::time::sleep(HANG_POLL_INTERVAL).await;
        }
    }

    /// Takes as long as a sync in a directory does.
    pub async fn sync(self, directory: Directory) {
        let latency = {
            let mut inner = lock(&self.0);
            let (least, most) = inner.sync_ms;
            inner.rng.ms(least, most)
        };
        tokio::time::sleep(latency).await;
        self.wait_while_hanging(directory).await;
    }
}

impl Powered {
    /// Locks the storage for a mutating operation, which counts towards a scheduled power cut.
    pub(crate) fn write(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let mut inner = self.read()?;
        match inner.fuse {
            Some(0) => Err(power_off()),
            Some(1) => {
                inner.fuse = Some(0);
                Err(power_off())
            }
            Some(left) => {
                inner.fuse = Some(left - 1);
                Ok(inner)
            }
            None => Ok(inner),
        }
    }

    /// Undoes a rename that was not synced before the power cut.
    pub(crate) fn undo(&self, name: &str, before: Option<Arc<[u8]>>) {
        let mut inner = lock(&self.storage.0);
        match before {
            Some(bytes) => inner.files.insert(name.to_owned(), bytes),
            None => inner.files.remove(name),
        };
    }

    pub(crate) fn read(&self) -> io::Result<MutexGuard<'_, Inner>> {
        let inner = lock(&self.storage.0);
        if inner.start_number != self.start_number || inner.fuse == Some(0) { Err(power_off()) } else { Ok(inner) }
    }
}

fn power_off() -> io::Error {
    io::Error::other("simulated power loss")
}
