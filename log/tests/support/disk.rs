//! A virtual disk that can lose power, after which each unsynced sector is kept, lost or torn.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redb::{BackendError, StorageBackend};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const SECTOR: usize = 512;

/// Clones share the same disk.
#[derive(Clone, Debug)]
pub struct VirtualDisk(Arc<Mutex<DiskState>>);

#[derive(Debug)]
struct DiskState {
    synced: Vec<u8>,
    /// Sectors written since the last sync.
    pending: BTreeMap<usize, Vec<u8>>,
    length: usize,
    rng: StdRng,
    /// Number of writes or syncs left before the power fails.
    operations_left: Option<u64>,
    dead: bool,
}

impl DiskState {
    /// Copies synced bytes starting at `at`, padding with zeros past the end.
    fn copy_synced(&self, at: usize, out: &mut [u8]) {
        let there = self.synced.len().saturating_sub(at).min(out.len());
        out.fill(0);
        if there > 0 {
            out[..there].copy_from_slice(&self.synced[at..at + there]);
        }
    }
}

impl VirtualDisk {
    pub fn new(seed: u64) -> VirtualDisk {
        let rng = StdRng::seed_from_u64(seed);
        let synced = Vec::new();
        let pending = BTreeMap::new();
        VirtualDisk(Arc::new(Mutex::new(DiskState {
            synced,
            pending,
            length: 0,
            rng,
            operations_left: None,
            dead: false,
        })))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Schedules a power failure after `operations` more writes or syncs.
    pub fn cut_after(&self, operations: u64) {
        self.state().operations_left = Some(operations);
    }

    pub fn is_dead(&self) -> bool {
        self.state().dead
    }

    /// Restores power. Each unsynced sector is randomly kept, lost or torn.
    pub fn restart(&self) {
        let mut state = self.state();
        let state = &mut *state;
        for (sector, bytes) in std::mem::take(&mut state.pending) {
            let at = sector * SECTOR;
            let keep = match state.rng.random_range(0..5) {
                0 | 1 => SECTOR,
                2 | 3 => 0,
                _ => state.rng.random_range(1..SECTOR),
            };
            if state.synced.len() < at + SECTOR {
                state.synced.resize(at + SECTOR, 0);
            }
            state.synced[at..at + keep].copy_from_slice(&bytes[..keep]);
        }
        state.length = state.synced.len();
        state.operations_left = None;
        state.dead = false;
    }

    /// Flips one bit. Offsets past the end wrap around.
    pub fn flip(&self, bit: u64) {
        let mut state = self.state();
        let bits = state.synced.len() as u64 * 8;
        if bits > 0 {
            let bit = bit % bits;
            state.synced[(bit / 8) as usize] ^= 1 << (bit % 8);
        }
    }

    /// Returns a new disk containing only the synced bytes.
    pub fn image(&self) -> VirtualDisk {
        let state = self.state();
        let copy = VirtualDisk::new(0);
        {
            let mut to = copy.state();
            to.synced = state.synced.clone();
            to.length = state.length;
        }
        copy
    }

    fn operate(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.state();
        if let Some(operations_left) = &mut state.operations_left {
            if *operations_left == 0 {
                state.dead = true;
            } else {
                *operations_left -= 1;
            }
        }
        if state.dead { Err(io::Error::other("the power is off")) } else { Ok(state) }
    }
}

impl StorageBackend for VirtualDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.state().length as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let state = self.state();
        if state.dead {
            return Err(io::Error::other("the power is off").into());
        }
        let mut at = offset as usize;
        let mut rest = out;
        while !rest.is_empty() {
            let sector = at / SECTOR;
            let within = at % SECTOR;
            let step = rest.len().min(SECTOR - within);
            let (now, later) = rest.split_at_mut(step);
            match state.pending.get(&sector) {
                Some(bytes) => now.copy_from_slice(&bytes[within..within + step]),
                None => state.copy_synced(at, now),
            }
            at += step;
            rest = later;
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let mut state = self.operate()?;
        let length = length as usize;
        if length < state.length {
            let first = length.div_ceil(SECTOR);
            state.pending.split_off(&first);
            state.synced.truncate(length);
        }
        state.length = length;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.operate()?;
        let state = &mut *state;
        for (sector, bytes) in std::mem::take(&mut state.pending) {
            let at = sector * SECTOR;
            if state.synced.len() < at + SECTOR {
                state.synced.resize(at + SECTOR, 0);
            }
            state.synced[at..at + SECTOR].copy_from_slice(&bytes);
        }
        let length = state.length;
        state.synced.resize(length.max(state.synced.len()), 0);
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut state = self.operate()?;
        let mut at = offset as usize;
        let mut rest = data;
        while !rest.is_empty() {
            let sector = at / SECTOR;
            let within = at % SECTOR;
            let step = rest.len().min(SECTOR - within);
            let (now, later) = rest.split_at(step);
            if !state.pending.contains_key(&sector) {
                let mut bytes = vec![0; SECTOR];
                state.copy_synced(sector * SECTOR, &mut bytes);
                state.pending.insert(sector, bytes);
            }
            if let Some(bytes) = state.pending.get_mut(&sector) {
                bytes[within..within + step].copy_from_slice(now);
            }
            at += step;
            rest = later;
        }
        Ok(())
    }
}
