//! Dumps and imports the database of finished jobs. A dump is a sequence of checksummed frames: one that says how far
//! into the log the database is current, and then the entries of each table that is not an index. An empty frame ends
//! each table.
//!
//! Exporting checks every record against its checksum, its key and its index entries. Importing rebuilds the indexes.

use super::super::{Position, guarded};
use super::classes::{self, BY_CLASS};
use super::{
    ADDITIONS, ATTEMPTS, BLOBS, BY_END, BY_SEQUENCE, GARBAGE, JOBS, POSITION, ROWS, SOURCES, Tables, USERS, VERSION,
    addition_key, attempt_key, begin, commit, corrupt, decode, encode, end_key, failure, parse, payload, position_in,
};
use forge_event::codec::{FRAME_HEADER_BYTES, frame};
use forge_projections::jobs::Addition;
use forge_projections::{EndedAttempt, RetiredJob, TaskBlob, TaskRow};
use redb::{Database, Key, ReadTransaction, ReadableTable, TableDefinition, Value};
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};

/// A callback for each damaged record. It returns `Ok` to skip the record, or an error to abort the dump.
pub type OnDamage<'a> = &'a mut dyn FnMut(io::Error) -> io::Result<()>;

fn ensure(holds: bool) -> io::Result<()> {
    if holds { Ok(()) } else { Err(corrupt("a record does not match its key or an index")) }
}

/// Calls `visit` with each entry of a table, and reports corruption to `on_damage`. If that returns `Ok`, a corrupt
/// entry is skipped, but a damaged page still ends the walk.
fn walk<K: Key, V: Value>(
    transaction: &ReadTransaction,
    table: TableDefinition<K, V>,
    on_damage: OnDamage<'_>,
    mut visit: impl FnMut(K::SelfType<'_>, V::SelfType<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut handle_error =
        |error: io::Error| if error.kind() == io::ErrorKind::InvalidData { on_damage(error) } else { Err(error) };
    let walked = guarded(|| {
        let table = transaction.open_table(table).map_err(failure)?;
        for entry in table.iter().map_err(failure)? {
            let (key, value) = entry.map_err(failure)?;
            visit(key.value(), value.value()).or_else(&mut handle_error)?;
        }
        Ok(())
    });
    walked.or_else(handle_error)
}

/// Calls `visit` with the record of each blob that belongs to a task, in the order of the blobs' digests.
pub fn blobs(
    transaction: &ReadTransaction,
    on_damage: OnDamage<'_>,
    mut visit: impl FnMut(TaskBlob) -> io::Result<()>,
) -> io::Result<()> {
    walk(transaction, BLOBS, on_damage, |key, bytes| {
        let blob: TaskBlob = decode(bytes)?;
        visit(blob)?;
        ensure(key == super::blob_key(&blob))
    })
}

/// Writes a consistent dump of the database to `out`.
///
/// # Errors
/// On I/O errors, or with the first error that `on_damage` returns.
pub fn export(transaction: &ReadTransaction, out: &mut dyn Write, on_damage: OnDamage<'_>) -> io::Result<()> {
    // Each table is written entry by entry, and ends with an empty frame. Indexes are not written, but `ensure` checks
    // each entry against its key and its indexes, to detect damage.
    let end_of_table = frame(VERSION, &[]);
    out.write_all(&encode(&position_in(&transaction.open_table(POSITION).map_err(failure)?)?))?;
    let by_end = transaction.open_table(BY_END).map_err(failure)?;
    let by_class = transaction.open_table(BY_CLASS).map_err(failure)?;
    walk(transaction, JOBS, on_damage, |id, bytes| {
        let record: RetiredJob = decode(bytes)?;
        out.write_all(bytes)?;
        for class in classes::keys(&record) {
            ensure(by_class.get(class).map_err(failure)?.is_some_and(|sums| sums.value() == (1, record.job.charged)))?;
        }
        ensure(id == record.id.0 && by_end.get(end_key(&record)).map_err(failure)?.is_some())
    })?;
    out.write_all(&end_of_table)?;

    let sources = transaction.open_table(SOURCES).map_err(failure)?;
    walk(transaction, USERS, on_damage, |(source, job), ()| {
        out.write_all(&encode(&(source, job)))?;
        ensure(sources.get((job, source)).map_err(failure)?.is_some())
    })?;
    out.write_all(&end_of_table)?;

    let garbage = transaction.open_table(GARBAGE).map_err(failure)?;
    let is_garbage = |job: u64| garbage.get(job).map(|found| found.is_some()).map_err(failure);
    let by_sequence = transaction.open_table(BY_SEQUENCE).map_err(failure)?;
    walk(transaction, ROWS, on_damage, |(job, task), bytes| {
        if is_garbage(job)? {
            return Ok(());
        }
        let row: TaskRow = parse(bytes).map_err(|reason| corrupt(format!("task {task} of job j{job}: {reason}")))?;
        out.write_all(bytes)?;
        let indexed = by_sequence.get((job, row.sequence)).map_err(failure)?.map(|task| task.value());
        ensure((job, task) == (row.job.0, row.task.into()) && indexed == Some(task))
    })?;
    out.write_all(&end_of_table)?;

    walk(transaction, ATTEMPTS, on_damage, |key, bytes| {
        if is_garbage(key.0)? {
            return Ok(());
        }
        let attempt: EndedAttempt = decode(bytes)?;
        out.write_all(bytes)?;
        ensure(key == attempt_key(&attempt))
    })?;
    out.write_all(&end_of_table)?;

    walk(transaction, ADDITIONS, on_damage, |key, bytes| {
        if is_garbage(key.0)? {
            return Ok(());
        }
        let addition: Addition = decode(bytes)?;
        out.write_all(bytes)?;
        ensure(key == addition_key(&addition))
    })?;
    out.write_all(&end_of_table)?;

    blobs(transaction, on_damage, |blob| if is_garbage(blob.job.0)? { Ok(()) } else { out.write_all(&encode(&blob)) })?;
    out.write_all(&end_of_table)
}

/// Replaces the database's contents with a dump, unless the database is already at least as recent. Returns the point
/// in the log up to which the database is then current.
///
/// # Errors
/// If the dump is malformed, or on I/O errors.
pub fn import(database: &Database, dump: &mut dyn Read) -> io::Result<Position> {
    let position: Position = parse(&read_frame(dump)?).map_err(malformed)?;
    let (transaction, stored) = begin(database)?;
    if stored.cluster == position.cluster && stored.head.events >= position.head.events {
        // The dump is not needed, but is still read to its end.
        io::copy(dump, &mut io::sink())?;
        commit(transaction, stored)?;
        return Ok(stored);
    }
    for table in Vec::from_iter(transaction.list_tables().map_err(failure)?) {
        transaction.delete_table(table).map_err(failure)?;
    }
    let mut tables = Tables::open(&transaction)?;
    read_entries(dump, |record: RetiredJob, encoded| tables.add(&record, encoded))?;
    read_entries(dump, |(source, job): (u64, u64), _| tables.add_source(job, source))?;
    read_entries(dump, |row: TaskRow, encoded| tables.add_row(&row, encoded))?;
    read_entries(dump, |attempt: EndedAttempt, encoded| tables.add_attempt(&attempt, encoded))?;
    read_entries(dump, |addition: Addition, encoded| tables.add_addition(&addition, encoded))?;
    read_entries(dump, |blob: TaskBlob, encoded| tables.add_blob(&blob, encoded))?;
    drop(tables);
    commit(transaction, position)?;
    Ok(position)
}

fn malformed(reason: String) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("the dump of the database of finished jobs is malformed: {reason}"),
    )
}

/// Calls `each` with the value and the bytes of every frame up to the next empty one.
fn read_entries<T: DeserializeOwned>(
    dump: &mut dyn Read,
    mut each: impl FnMut(T, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    loop {
        let bytes = read_frame(dump)?;
        if payload(&bytes).map_err(malformed)?.is_empty() {
            return Ok(());
        }
        each(parse(&bytes).map_err(malformed)?, &bytes)?;
    }
}

/// Reads one frame without checking it.
fn read_frame(dump: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; FRAME_HEADER_BYTES];
    dump.read_exact(&mut bytes)?;
    // The payload's length follows the version byte.
    let length = u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]);
    dump.take(length.into()).read_to_end(&mut bytes)?;
    Ok(bytes)
}
