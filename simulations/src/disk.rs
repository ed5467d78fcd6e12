//! A simulated disk for redb, with 512-byte sectors that become durable only on sync.

use crate::rng::SimRng;
use crate::storage::Powered;
use crate::trace::Trace;
use redb::{BackendError, StorageBackend};
use std::collections::BTreeMap;
use std::io;

const SECTOR: usize = 512;

/// The contents of a disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sectors {
    /// Data that survives a power cut.
    synced: Vec<u8>,
    synced_length: usize,
    /// Sectors written since the last sync.
    pending: BTreeMap<usize, Box<[u8; SECTOR]>>,
    length: usize,
}

impl Sectors {
    /// Keeps, loses or tears each unsynced sector.
    pub fn cut_power(&mut self, rng: &mut SimRng, trace: &Trace) {
        let grown = rng.chance(500);
        let length = if self.length > self.synced_length && !grown { self.synced_length } else { self.length };
        for (sector, bytes) in std::mem::take(&mut self.pending) {
            let at = sector * SECTOR;
            if at >= length {
                continue;
            }
            let kept = match rng.below(8) {
                0..=2 => SECTOR,
                3..=5 => 0,
                _ => rng.between(1, SECTOR as u64 - 1) as usize,
            };
            if kept == 0 {
                trace.count_fault("sector lost");
            } else if kept < SECTOR {
                trace.count_fault("sector torn");
            }
            if self.synced.len() < at + SECTOR {
                self.synced.resize(at + SECTOR, 0);
            }
            self.synced[at..at + kept].copy_from_slice(&bytes[..kept]);
        }
        self.synced.resize(length, 0);
        self.length = length;
        self.synced_length = length;
    }
}

/// A handle to the disk, valid until the node loses power.
#[derive(Debug)]
pub struct VirtualDisk(pub Powered);

impl StorageBackend for VirtualDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.read()?.disk.length as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let inner = &self.0.read()?.disk;
        let start = offset as usize;
        if start + out.len() > inner.length {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let there = inner.synced.len().saturating_sub(start).min(out.len());
        out[..there].copy_from_slice(&inner.synced[start..start + there]);
        out[there..].fill(0);
        let first = start / SECTOR;
        let end = (start + out.len()).div_ceil(SECTOR);
        for (sector, bytes) in inner.pending.range(first..end) {
            let at = sector * SECTOR;
            let from = at.max(start);
            let to = (at + SECTOR).min(start + out.len());
            out[from - start..to - start].copy_from_slice(&bytes[from - at..to - at]);
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        let inner = &mut self.0.write()?.disk;
        let length = length as usize;
        if length < inner.length {
            // redb only shrinks a file after a sync, so treat this as immediately durable.
            inner.pending.split_off(&length.div_ceil(SECTOR));
            inner.synced.truncate(length);
            inner.synced_length = inner.synced_length.min(length);
        }
        inner.length = length;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let inner = &mut self.0.write()?.disk;
        for (sector, bytes) in std::mem::take(&mut inner.pending) {
            let at = sector * SECTOR;
            if inner.synced.len() < at + SECTOR {
                inner.synced.resize(at + SECTOR, 0);
            }
            inner.synced[at..at + SECTOR].copy_from_slice(&bytes[..]);
        }
        inner.synced.resize(inner.length, 0);
        inner.synced_length = inner.length;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let inner = &mut self.0.write()?.disk;
        let mut at = offset as usize;
        let mut rest = data;
        while !rest.is_empty() {
            let sector = at / SECTOR;
            let within = at % SECTOR;
            let step = rest.len().min(SECTOR - within);
            let (now, later) = rest.split_at(step);
            let synced = &inner.synced;
            let bytes = inner.pending.entry(sector).or_insert_with(|| {
                let mut bytes = Box::new([0; SECTOR]);
                let from = (sector * SECTOR).min(synced.len());
                let to = (from + SECTOR).min(synced.len());
                bytes[..to - from].copy_from_slice(&synced[from..to]);
                bytes
            });
            bytes[within..within + step].copy_from_slice(now);
            at += step;
            rest = later;
        }
        Ok(())
    }
}
