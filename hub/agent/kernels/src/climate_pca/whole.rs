//! Runs all steps of a small job in one shard. They are the usual steps, but their results stay in memory.

use super::{Netcdf, compute};
use crate::host::{Host, Kept, Stop};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cell::RefCell;
use forge_adapters::climate_pca::blocks::Split;
use forge_adapters::climate_pca::findings::Findings;
use forge_adapters::climate_pca::map::Outline;
use forge_adapters::climate_pca::stage::{Matrix, Step};
use forge_adapters::climate_pca::trailer;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

/// Computes the modes, and returns the blobs of the solution and of the means.
///
/// # Errors
/// As the steps.
pub fn run(matrix: &Matrix, host: &mut dyn Host, netcdf: &dyn Netcdf) -> Result<Vec<Digest>, Stop> {
    let mut local = Local { host, blobs: RefCell::default(), kept: RefCell::default() };
    let mut matrix = matrix.clone();
    let surveyed = compute(&matrix, &Step::Survey, 0, &mut local, netcdf)?;
    matrix.means.clone_from(&surveyed);
    if matrix.blocks.split == Split::Samples {
        matrix.means = compute(&matrix, &Step::Means { parts: surveyed.clone() }, 0, &mut local, netcdf)?;
    }
    let parts = compute(&matrix, &Step::Gram, 0, &mut local, netcdf)?;
    let eigenvectors = compute(&matrix, &Step::Solve { parts }, 0, &mut local, netcdf)?[0];
    let modes = local.bytes(&eigenvectors)? / (8 * matrix.blocks.order) - 2;
    let parts = compute(&matrix, &Step::Project { eigenvectors, modes }, 0, &mut local, netcdf)?;
    let finish = Step::Finish { eigenvectors, modes, parts, outline: Outline::default() };
    let solution = compute(&matrix, &finish, 0, &mut local, netcdf)?[0];

    // The blob of the means gets the survey's findings too.
    let mut means = local.whole(&matrix.means[0], u64::MAX)?;
    means.truncate((8 * matrix.size.coefficients() * matrix.size.points) as usize);
    trailer::append(&mut means, &Findings::of_job(&matrix, &surveyed, &local)?);
    [local.whole(&solution, u64::MAX)?, means].into_iter().map(|blob| local.host.store(blob)).collect()
}

/// A host that holds on to what the steps store or keep, instead of passing it to the agent.
struct Local<'a> {
    host: &'a mut dyn Host,
    blobs: RefCell<BTreeMap<Digest, Vec<u8>>>,
    kept: RefCell<BTreeMap<Digest, Kept>>,
}

impl Blobs for Local<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.blobs.borrow().get(digest).map_or_else(|| self.host.blobs().bytes(digest), |blob| Ok(blob.len() as u64))
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let blobs = self.blobs.borrow();
        let Some(blob) = blobs.get(digest) else { return self.host.blobs().read(digest, first, buffer) };
        buffer.copy_from_slice(&blob[first as usize..][..buffer.len()]);
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        let blob = parts.collect::<Result<Vec<_>, _>>()?.concat();
        let stored = (Digest::of(&blob), blob.len() as u64);
        self.blobs.borrow_mut().insert(stored.0, blob);
        Ok(stored)
    }
}

impl Host for Local<'_> {
    fn progress(&mut self, _: u64, _: u64) -> Result<(), Stop> {
        self.host.progress(0, 1)
    }

    fn blobs(&self) -> &dyn Blobs {
        self
    }

    fn kept(&self, key: &Digest) -> Option<Kept> {
        self.kept.borrow().get(key).cloned()
    }

    fn keep(&self, key: Digest, _: Digest, value: Kept, _: u64) {
        self.kept.borrow_mut().insert(key, value);
    }
}
