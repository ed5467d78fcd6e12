//! Which blobs each task of a plan reads. This must cover all that an agent fetches for a [`Program`](super::Program).

use super::bundles::Bundles;
use super::manifest::{FILES, InputFile};
use super::program::{Stored, not_a_program};
use super::spec::Spec;
use super::task_input::TaskInput;
use super::tasks::Tasks;
use super::tree::TREE_FACTOR;
use super::{EntryKind, Slice, TreeEntry};
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use forge_contract::adapter::{Blobs, Fault};
use forge_event::Digest;

/// The blobs that the tasks of one plan read, apart from their program and their checkpoints.
#[derive(Debug)]
pub struct InputAccess {
    tasks: Tasks,
    task_inputs: Vec<TaskInput>,
    /// The blobs that the spec names, and those of the shared files.
    shared: BTreeSet<Digest>,
    /// The other files, sorted by path.
    unshared: Vec<InputFile>,
    bundles: Bundles,
    memory_bytes: u64,
}

impl InputAccess {
    /// Loads the data that all tasks of a job share, which is at `program` in a [`Payload`](super::Payload), and works
    /// out from it which blobs each task reads.
    ///
    /// # Errors
    /// Any error from `blobs`, or `bad_payload`.
    pub fn load(program: &Slice, blobs: &dyn Blobs) -> Result<InputAccess, Fault> {
        blobs.reserve(TREE_FACTOR * program.bytes, FILES)?;
        let invalid = || not_a_program(program);
        let Stored { spec, layout, mut files } = Stored::load(program, blobs)?;
        let memory_bytes = program.bytes + TREE_FACTOR * spec.len() as u64 + size_of_val(files.as_slice()) as u64;
        let spec: Spec = serde_json::from_slice(&spec).map_err(|_| invalid())?;

        let mut shared = named_blobs(&spec);
        shared.extend(files.iter().filter(|file| file.is_shared).filter_map(blob_of));
        files.retain(|file| !file.is_shared);
        files.shrink_to_fit();

        let tasks = Tasks::new(spec, layout, program.digest).ok_or_else(invalid)?;
        let names = tasks.names();
        let parse = |text: &String| TaskInput::parse(text, &names).map_err(|_| invalid());
        let task_inputs = tasks.spec().task_inputs.iter().map(parse).collect::<Result<Vec<_>, Fault>>()?;

        let mut encoded = alloc::vec![0; program.offset.saturating_sub(tasks.table_bytes()) as usize];
        if !encoded.is_empty() {
            blobs.read(&program.digest, tasks.table_bytes(), &mut encoded)?;
        }
        let mut bundles = Bundles::new();
        let mut rest = &encoded[..];
        while let Ok(((digest, range), after)) = postcard::take_from_bytes(rest) {
            bundles.insert(digest, range);
            rest = after;
        }
        let memory_bytes = memory_bytes + 2 * encoded.len() as u64;
        Ok(InputAccess { tasks, task_inputs, shared, unshared: files, bundles, memory_bytes })
    }

    /// Returns where a bundle is stored, or `None` if `digest` is not that of a bundle. A bundle is a range of a larger
    /// blob that tasks download as a blob of its own, so that they cannot read other tasks' files.
    pub fn bundle(&self, digest: &Digest) -> Option<Slice> {
        self.bundles.get(digest).copied()
    }

    /// If an input file refers to a bundle (a range of a larger blob that has its own digest), makes the file refer to
    /// that larger blob instead.
    pub fn locate(&self, entry: &mut TreeEntry) {
        if let EntryKind::File { stored, .. } = &mut entry.kind
            && let Some(bundle) = self.bundle(&stored.digest)
        {
            *stored = Slice { digest: bundle.digest, offset: bundle.offset + stored.offset, bytes: stored.bytes };
        }
    }

    /// Returns an estimate of the memory that this value holds.
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Returns whether the task at `position` in the plan reads any part of a blob.
    ///
    /// # Errors
    /// If the answer depends on a row of a table, which cannot be read.
    pub fn allows(&self, position: u32, digest: &Digest, blobs: &dyn Blobs) -> Result<bool, Fault> {
        if self.is_shared(digest) {
            return Ok(true);
        }
        let values = self.tasks.values(position, blobs)?;
        for input in &self.task_inputs {
            let files = input.path(values.clone()).select(&self.unshared);
            if files.iter().any(|file| blob_of(file) == Some(*digest)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether every task of the plan may read a blob.
    pub fn is_shared(&self, digest: &Digest) -> bool {
        self.shared.contains(digest)
    }
}

/// Returns the blobs that a spec names: its tables, manifest, variables and software.
pub(super) fn named_blobs(spec: &Spec) -> BTreeSet<Digest> {
    spec.tables().chain(spec.inputs).chain(spec.env_values).chain(spec.options.software_blobs()).collect()
}

fn blob_of(file: &InputFile) -> Option<Digest> {
    Some(file.entry.stored()?.digest)
}
