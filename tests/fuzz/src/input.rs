//! Presents the fuzzer's bytes to the adapters as a blob.

use forge_adapters::Registry;
use forge_contract::adapter::{Adapters, Blobs, Fault, JobProgress, MemoryCause, PlanHints};
use forge_event::{Digest, FailureCode};
use serde_json::Value;
use std::cell::Cell;

/// The blob with the fuzzer's bytes. Digests are made up, so that the fuzzer can write them in a manifest.
pub const FUZZED: Digest = Digest([0x11; 32]);
/// Valid files, for jobs that need more than one.
pub const TRACKS: Digest = Digest([0x22; 32]);
pub const EXPOSURE: Digest = Digest([0x33; 32]);
const FIELD: Digest = Digest([0x44; 32]);

/// Larger reservations are rejected, as by a hub with a small budget.
const RESERVED_BYTES_MAX: u64 = 256 << 20;

/// One input, and a blob store that contains it. What is written to the store is discarded.
pub struct Input<'a> {
    pub bytes: &'a [u8],
    reserved_bytes: Cell<u64>,
}

impl Input<'_> {
    pub fn new(bytes: &[u8]) -> Input<'_> {
        Input { bytes, reserved_bytes: Cell::new(0) }
    }

    /// Returns the largest reservation so far.
    pub fn reserved_bytes(&self) -> u64 {
        self.reserved_bytes.get()
    }

    /// Validates, plans and prices a job as the hub does, and returns whether it could start.
    pub fn submit(&self, kind: &str, spec: &Value) -> bool {
        let adapter = Registry.newest(kind).expect("a built-in kind");
        let spec = &adapter.check_spec(spec, None).expect("a valid spec").spec;
        let is_listed = adapter.manifest(spec).is_none_or(|manifest| adapter.listed_inputs(&manifest, self).is_ok());
        if let Err(faults) = adapter.check_inputs(spec, self) {
            assert!(!faults.is_empty(), "a job was rejected without a reason");
            return false;
        }
        assert!(is_listed, "the inputs of a valid manifest cannot be listed");
        let hints = PlanHints { shard_cells: None, cpus: 4, ..PlanHints::default() };
        let Ok(plan) = adapter.plan(&JobProgress::new(spec), hints, self) else { return false };
        assert!(plan.shard_count > 0, "a plan has no shards");
        adapter.shard_costs(spec, &plan);
        adapter.shard_resources(spec, &plan);
        adapter.payload(spec, &plan.body, (plan.shard_count - 1).try_into().expect("a shard index fits 32 bits"));
        true
    }

    fn blob(&self, digest: &Digest) -> Result<&[u8], Fault> {
        match *digest {
            FUZZED => Ok(self.bytes),
            TRACKS => Ok(include_bytes!("../corpus/cat_model_tables/tracks.csv")),
            EXPOSURE => Ok(include_bytes!("../corpus/cat_model_tables/exposure.csv")),
            FIELD => Ok(include_bytes!("../corpus/array_headers/field.npy")),
            _ => Err(Fault::new(FailureCode::BlobMissing, "no such blob")),
        }
    }
}

impl Blobs for Input<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        Ok(self.blob(digest)?.len() as u64)
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let part = self.blob(digest)?.get(first as usize..).and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(part.ok_or_else(|| Fault::new(FailureCode::BlobUnreadable, "read past the end"))?);
        Ok(())
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        Ok((Digest::default(), parts.map(|part| Ok(part?.len() as u64)).sum::<Result<u64, Fault>>()?))
    }

    fn reserve(&self, bytes: u64, _: MemoryCause) -> Result<(), Fault> {
        if bytes > RESERVED_BYTES_MAX {
            return Err(Fault::new(FailureCode::OutOfMemory, "the reservation exceeds the budget"));
        }
        self.reserved_bytes.update(|reserved| reserved.max(bytes));
        Ok(())
    }
}
