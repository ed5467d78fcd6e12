//! Validates a job's files, and writes the one blob from which agents and the REST API learn about its tasks.
//!
//! The blob has each table's text followed by the offsets of its rows, then any [bundles], and last the encoded
//! `Program`, which is the data that all of the job's tasks share.

use super::fields::TASKS_MAX;
use super::manifest::{self, FILES, InputFile};
use super::program::Stored;
use super::spec::{Axis, Spec};
use super::table::{TABLE_BYTES_MAX, Table};
use super::tasks::{Layout, PlanBody, PlanHead};
use super::tree::{TREE_BYTES_MAX, TREE_FACTOR};
use super::{Slice, TreeEntry, bundles, grid};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use alloc::{format, vec};
use forge_contract::adapter::{Blobs, Fault, NoBlobs, Plan, SpecFault};
use forge_event::{Digest, FailureCode};
use forge_spec::canonical::{canonical, parse_checked};
use forge_spec::encoding::encode;
use forge_spec::faults::{Faults, FileFault};

const INPUTS: &str = "/spec/inputs";
/// Size of the parts in which a table is written.
const PART_BYTES: usize = 1 << 20;

/// Runs all of the hub's checks on a spec whose files have not been uploaded yet, and returns its number of tasks.
///
/// `tables` has the contents of each of [`Spec::tables`], and `files` the entries of the manifest. No digest is looked
/// at.
///
/// # Errors
/// The faults that a submission would be rejected with.
///
/// # Panics
/// If there are fewer `tables` than the spec has.
///
/// # Examples
/// ```
/// use forge_tasks::command::{Axis, Spec, validate};
///
/// let each = vec![Axis::Range { name: "rate".into(), from: 1, to: 9, step: 2 }];
/// let spec = |argument: &str| Spec { argv: vec!["echo".into(), argument.into()], each: each.clone(), ..Spec::default() };
/// assert_eq!(validate(&spec("{rate}"), &[], &[]), Ok(5));
///
/// let faults = validate(&spec("{rat}"), &[], &[]).expect_err("a misspelled placeholder");
/// assert_eq!(faults[0].fix.as_deref(), Some("did you mean `rate`?"));
/// ```
pub fn validate(spec: &Spec, tables: &[&[u8]], files: &[InputFile]) -> Result<u64, Vec<SpecFault>> {
    let mut faults = Faults::default();
    // Going through JSON subjects the spec to the same validation as a submitted one.
    let read = Spec::read(&serde_json::to_value(spec).expect("specs serialize to JSON"), &mut faults);
    let spec = faults.finish(read)?;
    check_table_bytes(tables.iter().map(|table| table.len() as u64).sum())?;
    let tables = tables.iter().map(|table| Table::parse(table));
    Ok(Checked::new(&spec, tables, Ok(files.to_vec()), Vec::new(), &NoBlobs)?.task_count())
}

/// A job's files, which have passed all checks.
struct Checked {
    tables: Vec<Table>,
    files: Vec<InputFile>,
    layout: Layout,
}

impl Checked {
    /// Checks a spec against its tables, its own `files` and those `provided` by earlier jobs.
    fn new(
        spec: &Spec,
        tables: impl Iterator<Item = Result<Table, FileFault>>,
        files: Result<Vec<InputFile>, FileFault>,
        provided: Vec<Vec<TreeEntry>>,
        blobs: &dyn Blobs,
    ) -> Result<Checked, Vec<SpecFault>> {
        let mut faults = Faults::default();
        let table_axes = spec.each.iter().enumerate().filter(|(_, axis)| matches!(axis, Axis::Table { .. }));
        let tables: Vec<Table> = table_axes
            .zip(tables)
            .filter_map(|((axis_index, _), table)| {
                table.map_err(|fault| faults.add_file(&format!("/spec/each/{axis_index}/table"), fault)).ok()
            })
            .collect();
        let files = files.and_then(|mut files| {
            // Selecting among the provided files needs every table, so it is skipped if one was invalid.
            if faults.is_empty() {
                let selected = grid::select_provided(spec, &tables, provided, blobs)?;
                // A working directory often has an earlier run's version of a file that a dependency provides.
                if spec.workdir {
                    let paths = BTreeSet::from_iter(selected.iter().map(InputFile::path));
                    files.retain(|file| !paths.contains(file.path()));
                }
                files.extend(selected);
            }
            manifest::check_placeholders(&files, spec.placeholders)?;
            manifest::sorted(files)
        });
        let files = files.map_err(|fault| faults.add_file(INPUTS, fault)).ok();
        let files = faults.finish(files)?;
        let layout = grid::check(spec, &tables, &files, blobs)?;
        Ok(Checked { tables, files, layout })
    }

    /// Reads the spec's tables and manifest, and adds `provided` to the latter.
    fn read(spec: &Spec, provided: Vec<Vec<TreeEntry>>, blobs: &dyn Blobs) -> Result<Checked, Vec<SpecFault>> {
        // A missing blob counts as empty here. The error is reported below, when the blob is read.
        let size = |digest: Digest| blobs.bytes(&digest).unwrap_or(0);
        let table_bytes = spec.tables().map(size).fold(0, u64::saturating_add);
        check_table_bytes(table_bytes)?;
        let listed_bytes = spec.inputs.map_or(0, size).min(TREE_BYTES_MAX);
        let provided_bytes: usize =
            provided.iter().flatten().map(|file| size_of::<InputFile>() + file.path().len()).sum();
        // The first two terms cover the tables: two copies of their text, and an offset and a hash for each row. A row
        // has at least 2 bytes, which bounds the number of rows. The last term covers the list of input files.
        let bytes = 4 * table_bytes
            + 12 * (table_bytes / 2).min(TASKS_MAX)
            + TREE_FACTOR * (listed_bytes + provided_bytes as u64);
        blobs.reserve(bytes, FILES).map_err(|fault| vec![FileFault::from(fault).at("/spec")])?;

        let files = spec.inputs.map_or(Ok(Vec::new()), |digest| manifest::read(&digest, blobs)).and_then(|files| {
            for file in files.iter() {
                file.check_blob(blobs)?;
            }
            Ok(files)
        });
        let tables = spec.tables().map(|digest| Table::parse(&blobs.whole(&digest, TABLE_BYTES_MAX)?));
        Checked::new(spec, tables, files, provided, blobs)
    }

    fn task_count(&self) -> u64 {
        self.layout.extents.iter().map(|extent| extent.rows).product()
    }
}

fn check_table_bytes(bytes: u64) -> Result<(), Vec<SpecFault>> {
    if bytes <= TABLE_BYTES_MAX {
        return Ok(());
    }
    let detail =
        format!("the parameter tables have {bytes} bytes, which exceeds the limit of {} MiB", TABLE_BYTES_MAX >> 20);
    Err(vec![
        FileFault::new(FailureCode::BlobTooLarge, detail, "remove unused columns, or split the job").at("/spec/each"),
    ])
}

pub(super) fn check_tasks(spec: &Spec, blobs: &dyn Blobs) -> Result<u64, Vec<SpecFault>> {
    Ok(Checked::read(spec, Vec::new(), blobs)?.task_count())
}

/// Returns the blobs that a manifest refers to, in ascending order.
pub(super) fn listed_inputs(digest: &Digest, blobs: &dyn Blobs) -> Result<Vec<Digest>, Fault> {
    manifest::reserve(digest, blobs)?;
    let files = manifest::read(digest, blobs)?;
    let digests: BTreeSet<Digest> = files.iter().filter_map(|file| Some(file.entry.stored()?.digest)).collect();
    Ok(digests.into_iter().collect())
}

/// Plans a job from its canonical spec. `provided` is added to its manifest: the outputs of its dependencies,
/// whose blobs the job must already hold.
///
/// # Errors
/// The first fault in the spec's files or in `provided`, such as `path_collision` or `too_many_inputs`, or any from
/// `blobs`.
pub fn plan(spec: &[u8], provided: Vec<Vec<TreeEntry>>, blobs: &dyn Blobs) -> Result<Plan, Fault> {
    let spec: Spec = parse_checked(spec);
    let checked = Checked::read(&spec, provided, blobs).map_err(|mut faults| {
        let SpecFault { code, detail, fix, .. } = faults.swap_remove(0);
        match fix {
            Some(fix) => Fault::new(code, [detail, fix].join("; ")),
            None => Fault::new(code, detail),
        }
    })?;
    let tasks = checked.task_count();
    let Checked { tables, mut files, mut layout } = checked;
    let named = grid::named_paths(&spec, &tables, &files, blobs)?.into_keys().collect();
    let bundles: Vec<u8> =
        bundles::split(&mut files, &named, blobs)?.iter().flat_map(|bundle| encode(&bundle)).collect();

    let mut offset = 0;
    let extents = layout.extents.iter_mut().zip(&spec.each).filter(|(_, axis)| matches!(axis, Axis::Table { .. }));
    for ((extent, _), table) in extents.zip(&tables) {
        extent.text = offset;
        extent.starts = offset + table.text.len() as u64;
        offset = extent.starts + 4 * table.starts.len() as u64;
    }
    offset += bundles.len() as u64;
    let program = encode(&Stored { spec: canonical(&spec), layout: layout.clone(), files });
    let bytes = program.len() as u64;
    let parts = tables.iter().flat_map(|table| {
        let starts = table
            .starts
            .chunks(PART_BYTES / 4)
            .map(|part| part.iter().flat_map(|start| start.to_le_bytes()).collect::<Vec<u8>>());
        table.text.as_bytes().chunks(PART_BYTES).map(<[u8]>::to_vec).chain(starts)
    });
    let (digest, _) = blobs.put(&mut parts.chain([bundles, program]).map(Ok))?;

    let program = Slice { digest, offset, bytes };
    let head = PlanHead {
        program,
        tasks,
        log_limit_bytes: spec.options.log_limit_bytes,
        first: 0,
        has_outputs: spec.has_outputs() || !spec.checkpoint.is_empty(),
        has_checkpoint: !spec.checkpoint.is_empty(),
    };
    Ok(Plan { shard_count: tasks, body: encode(&PlanBody { head, layout }), last: true })
}
