//! Plans the stages of a job that reads volumes, and shows the kind itself a job whose files are blobs.

use super::OnVolumes;
use super::hashes::{self, BLOCK_BYTES, File, Tables};
use super::reference::{Reference, resolve};
use super::stage::{Hashed, Marked, Observation, SHARD_FILES, Stage};
use crate::shard_results::ShardResults;
use crate::shard_size::{EqualShards, cells_per_shard};
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault, FinishedStage, JobProgress, MemoryCause, Plan, PlanHints};
use forge_event::{Digest, FailureCode, JobId, Runs, ShardIndex};
use forge_spec::encoding::{decode, encode};

/// The number of stages before the kind's own.
pub const PRELIMINARY_STAGES: usize = 2;
/// The time to read and hash one block.
pub const BLOCK_NS: u64 = BLOCK_BYTES / 2;
/// Maximum number of shards that hash the files. Every later plan lists their results.
const HASH_SHARDS_MAX: u64 = 64;
/// Maximum total size of a job's files on volumes. The hub stores a hash for every block.
const BYTES_MAX: u64 = 256 << 30;

fn observations(done: &FinishedStage<'_>) -> Vec<Observation> {
    ShardResults::of(done).parts().map(|part| decode(part).expect("stored results passed their checks")).collect()
}

/// The blobs of a job, and what the hub knows of its files on volumes: their sizes and their first blocks.
struct Known<'a> {
    blobs: &'a dyn Blobs,
    files: Vec<File>,
    /// For each file, the blob that has its first block, and the offset in that blob.
    heads: Vec<(Digest, u64)>,
    digests: Vec<Digest>,
}

impl<'a> Known<'a> {
    /// Collects the results of the stage that `opened` the files, which get their placeholders as digests.
    fn new(references: Vec<Reference>, opened: &FinishedStage<'_>, blobs: &'a dyn Blobs) -> Result<Known<'a>, Fault> {
        let opened = observations(opened);
        let sizes = || opened.iter().flat_map(|observation| observation.sizes.iter().copied());
        let total = sizes().fold(0, u64::saturating_add);
        if total > BYTES_MAX {
            let detail = format!("the input files on volumes have {total} bytes in total; the limit is {BYTES_MAX}");
            return Err(Fault::new(FailureCode::TooLarge, detail));
        }
        let digests = references.iter().map(Reference::placeholder).collect();
        let mut files: Vec<File> = Vec::new();
        for (reference, bytes) in references.into_iter().zip(sizes()) {
            files.push(File { reference, bytes, first_block: files.last().map_or(0, |file| file.blocks().end) });
        }
        let mut heads = Vec::new();
        for observation in &opened {
            let starts = observation.head_sizes().scan(0, |end, bytes| Some(core::mem::replace(end, *end + bytes)));
            heads.extend(starts.map(|start| (observation.blob, start)));
        }
        Ok(Known { blobs, files, heads, digests })
    }

    fn index_of(&self, digest: &Digest) -> Option<usize> {
        self.digests.iter().position(|known| known == digest)
    }

    /// Returns the files' real digests, after checking that their first blocks are still the ones that were seen.
    fn hash(&self, tables: &Tables) -> Result<Vec<Digest>, Fault> {
        let mut digests = Vec::new();
        for (file, (blob, start)) in self.files.iter().zip(&self.heads) {
            let mut head = vec![0; file.bytes.min(BLOCK_BYTES) as usize];
            self.blobs.read(blob, *start, &mut head)?;
            if tables.read(file.first_block..file.first_block + 1, self.blobs)? != [file.hash(0, &head)] {
                return Err(file.changed());
            }
            digests.push(tables.digest(file, self.blobs)?);
        }
        Ok(digests)
    }
}

impl Blobs for Known<'_> {
    fn bytes(&self, digest: &Digest) -> Result<u64, Fault> {
        self.index_of(digest).map_or_else(|| self.blobs.bytes(digest), |index| Ok(self.files[index].bytes))
    }

    fn read(&self, digest: &Digest, first: u64, buffer: &mut [u8]) -> Result<(), Fault> {
        let Some(index) = self.index_of(digest) else { return self.blobs.read(digest, first, buffer) };
        let file = &self.files[index];
        if first.saturating_add(buffer.len() as u64) > file.bytes.min(BLOCK_BYTES) {
            // The job's own output may happen to equal the file, in which case the hub has it.
            return self.blobs.read(digest, first, buffer).map_err(|_| {
                let detail = format!("the header of `{}` exceeds the limit of {BLOCK_BYTES} bytes", file.reference);
                Fault::new(FailureCode::VolumeFileUnreadable, detail)
            });
        }
        let (blob, start) = &self.heads[index];
        self.blobs.read(blob, start + first, buffer)
    }

    fn put(&self, parts: &mut dyn Iterator<Item = Result<Vec<u8>, Fault>>) -> Result<(Digest, u64), Fault> {
        self.blobs.put(parts)
    }

    fn reserve(&self, bytes: u64, cause: MemoryCause) -> Result<(), Fault> {
        self.blobs.reserve(bytes, cause)
    }

    fn ensure_wanted(&self) -> Result<(), Fault> {
        self.blobs.ensure_wanted()
    }

    fn hold(&self, source: JobId, digests: &[Digest]) -> Result<(), Fault> {
        self.blobs.hold(source, digests)
    }

    fn keep_as(&self, digest: &Digest, name: &str) -> Result<(), Fault> {
        self.blobs.keep_as(digest, name)
    }
}

impl OnVolumes {
    /// Plans the next stage of a job that has these `references`.
    pub(super) fn plan_with(
        &self,
        references: Vec<Reference>,
        past: &JobProgress<'_>,
        hints: PlanHints,
        blobs: &dyn Blobs,
    ) -> Result<Plan, Fault> {
        let plan = |shard_count, last, work| Plan {
            shard_count,
            body: Marked { project_name: hints.project_name, work }.encode(),
            last,
        };
        let Some(last) = past.stages.last() else {
            let file_count = references.len() as u64;
            return Ok(plan(file_count.div_ceil(SHARD_FILES as u64), false, Stage::Open { file_count }));
        };
        let mut known = Known::new(references, &past.stages[0], blobs)?;
        let hints = PlanHints { reads_volumes: true, ..hints };
        let files = match Marked::decode(last.plan).expect("the job's plans are marked").work {
            Stage::Open { .. } => {
                // The headers may already show that the job must fail, so that hashing the files would be in vain.
                self.as_kind(past, &known, |past| self.kind.plan(past, hints, &known))?;
                let cells = known.files.last().map_or(0, |file| file.blocks().end);
                let wanted = cells_per_shard(cells, BLOCK_NS, PlanHints { shard_cells: None, ..hints });
                let blocks = EqualShards { cells, cells_per_shard: wanted.max(cells.div_ceil(HASH_SHARDS_MAX)) };
                let (listing, _) = blobs.put(&mut core::iter::once(Ok(encode(&known.files))))?;
                return Ok(plan(blocks.count(), false, Stage::Hash { listing, blocks }));
            }
            Stage::Hash { listing, blocks } => {
                let table_blobs = observations(last).into_iter().map(|observation| observation.blob).collect();
                let tables = Tables { blobs: table_blobs, length: blocks.cells_per_shard };
                Hashed { listing, digests: known.hash(&tables)?, tables }
            }
            Stage::Compute { files, .. } => files,
        };
        known.digests.clone_from(&files.digests);
        let own = self.as_kind(past, &known, |past| self.kind.plan(past, hints, &known))?;
        Ok(plan(own.shard_count, own.last, Stage::Compute { files, plan: own.body }))
    }

    /// Builds the result document of a job that has these `references`.
    pub(super) fn reduce_with(
        &self,
        references: Vec<Reference>,
        past: &JobProgress<'_>,
        blobs: &dyn Blobs,
    ) -> Result<Vec<u8>, Fault> {
        let mut known = Known::new(references, &past.stages[0], blobs)?;
        if let Some(Marked { work: Stage::Compute { files, .. }, .. }) =
            Marked::decode(past.stages[PRELIMINARY_STAGES].plan)
        {
            known.digests = files.digests;
        }
        self.as_kind(past, &known, |past| self.kind.reduce(past, &known))
    }

    /// Calls `work` with the job as the kind itself sees it: with digests in its spec, and only its own stages.
    fn as_kind<T>(
        &self,
        past: &JobProgress<'_>,
        known: &Known<'_>,
        work: impl FnOnce(&JobProgress<'_>) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let (preliminary, own) = past.stages.split_at(PRELIMINARY_STAGES.min(past.stages.len()));
        let plans = Vec::from_iter(own.iter().filter_map(|done| super::own_plan(done.plan)));
        let stages = Vec::from_iter(own.iter().zip(&plans).map(|(done, plan)| FinishedStage { plan, ..*done }));
        let spec = resolve(past.spec, self.fields, &known.digests);
        work(&JobProgress { spec: &spec, stages: &stages }).map_err(|fault| {
            let offset = preliminary.iter().map(|done| done.shard_count).sum::<u64>() as ShardIndex;
            Fault { suspects: Runs::ascending(fault.suspects.iter().map(|shard| shard + offset)), ..fault }
        })
    }
}

/// Returns the size of the blob in which a shard returns the hashes of this many blocks.
pub fn table_bytes(block_count: u64) -> u64 {
    block_count * size_of::<hashes::Hash>() as u64
}
