//! Tests of the projection of retired jobs.

use super::tables::classes::BUCKET_IDS;
use super::*;
use forge_event::{
    ClusterRecovered, Elapsed, EventBatch, EventIndex, JobChange, JobSubmitted, NodeId, ProjectId, ReusedRange,
    RowOrigin, Run, Timestamp,
};
use forge_projections::jobs::{Job, JobState};
use forge_projections::{RULES_VERSION, RecordedBatch, Relabelling};
use redb::{ReadableDatabase, ReadableTableMetadata};

/// Returns a job that cost `id` micro-credits. Every third one failed, and later ones ended earlier.
fn job(id: u64, project: u64) -> RetiredChange {
    let mut job = Job::default();
    job.submitted = Arc::new(JobSubmitted { project: ProjectId(project), kind: "null".into(), ..Default::default() });
    job.state = if id.is_multiple_of(3) { JobState::Failed } else { JobState::Succeeded };
    job.created_at = Timestamp(id);
    job.ended_at = Some(Timestamp(u64::from(u32::MAX) - id));
    job.charged = id.into();
    RetiredChange::Add(Arc::new(RetiredJob { id: JobId(id), retired: EventIndex(id), job, checks: Default::default() }))
}

/// Queues a batch of one event.
fn queue(jobs: &RetiredJobs, changes: impl IntoIterator<Item = RetiredChange>) {
    let mut queue = lock(&jobs.0.queue);
    queue.position.head.events += 1;
    let events = queue.position.head.events;
    changes.into_iter().for_each(|change| queue.push(events, change));
}

fn ids(jobs: &RetiredJobs, project: Option<u64>) -> Vec<u64> {
    let all = |reader: &Reader| {
        let classes = reader.classes(project.map(ProjectId))?;
        merge(reader.ids(&classes, 0..u64::MAX, false)?, false).map(|id| Ok(id?.0)).collect()
    };
    jobs.scan(all).expect("read")
}

fn dump(jobs: &RetiredJobs) -> Vec<u8> {
    let mut bytes = Vec::new();
    jobs.export(Head::default(), &mut bytes).expect("export");
    bytes
}

/// Queues a batch in which these tasks of a job finish in this order, each with whether it succeeded.
fn finish(jobs: &RetiredJobs, job: u64, tasks: impl IntoIterator<Item = (u32, bool)>) {
    let event = jobs.event_count() + 1;
    let rows = (event << 16..).zip(tasks).map(|(sequence, (task, has_succeeded))| TaskRow {
        job: JobId(job),
        task,
        batch: Run { first: task, last: task },
        sequence,
        recorded: EventIndex(event),
        at: Timestamp(event),
        agent: forge_event::AgentId(1),
        attempt: 1,
        number: 1,
        start: None,
        resumed: forge_projections::adapter::TaskUsage::NONE,
        has_succeeded,
        outcome: RowOutcome::Result([7].into()),
        origin: None,
        program: None,
        confirmed_by: Vec::new(),
        resumed_from: Vec::new(),
    });
    queue(jobs, [RetiredChange::AddRows(rows.collect())]);
}

/// Queues a batch in which a job reuses ranges of tasks, each with the job that ran them and their first number there.
fn reuse(jobs: &RetiredJobs, job: u64, ranges: &[(std::ops::Range<u32>, u64, u32)]) {
    let event = jobs.event_count() + 1;
    let rows = ranges.iter().map(|(tasks, from, task)| {
        let origin = RowOrigin { job: JobId(*from), task: *task, described_by: JobId(*from) };
        let range = ReusedRange { tasks: Run { first: tasks.start, last: tasks.end - 1 }, origin };
        TaskRow::reference(JobId(job), range, (event << 16) + u64::from(tasks.start), EventIndex(event))
    });
    queue(jobs, [RetiredChange::AddRows(rows.collect())]);
}

/// Returns the rows that `query` finds, each as its task and the job that ran it.
fn rows(jobs: &RetiredJobs, query: impl FnOnce(&Reader) -> io::Result<Rows>) -> Vec<(u32, u64)> {
    jobs.scan(|reader| query(reader)?.map(|row| row.map(|row| (row.task, row.ran_as().0.0))).collect()).expect("read")
}

fn table(jobs: &RetiredJobs, job: u64) -> Vec<(u32, u64)> {
    rows(jobs, |reader| reader.rows(JobId(job), 0..u64::MAX, false))
}

fn stored_row_count(jobs: &RetiredJobs) -> u64 {
    jobs.write_durably().expect("write");
    let transaction = jobs.database().expect("open").begin_read().expect("begin");
    let count = transaction.open_table(tables::ROWS).expect("open").len().expect("count");
    assert_eq!(transaction.open_table(tables::BY_SEQUENCE).expect("open").len().expect("count"), count);
    count
}

/// Returns a projection in which job 2 retries job 1, and job 3 retries job 2.
fn two_retries() -> RetiredJobs {
    let jobs = RetiredJobs::default();
    finish(&jobs, 1, [(3, true), (1, false), (0, true), (2, false)]);
    reuse(&jobs, 2, &[(0..1, 1, 0), (3..4, 1, 3)]);
    finish(&jobs, 2, [(4, false), (2, true)]);
    reuse(&jobs, 3, &[(0..1, 1, 0), (2..3, 2, 2), (3..4, 1, 3)]);
    finish(&jobs, 3, [(4, true), (1, false)]);
    jobs
}

#[test]
fn retry_has_its_own_rows_and_those_that_succeeded_earlier() {
    let jobs = two_retries();
    assert_eq!(table(&jobs, 1), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert_eq!(table(&jobs, 2), [(0, 1), (2, 2), (3, 1), (4, 2)]);
    assert_eq!(table(&jobs, 3), [(0, 1), (1, 3), (2, 2), (3, 1), (4, 3)]);
    assert_eq!(rows(&jobs, |reader| reader.rows(JobId(3), 1..4, true)), [(3, 1), (2, 2), (1, 3)]);
    assert_eq!(jobs.scan(|reader| reader.row(JobId(2), 1)).expect("read"), None);

    let completed = |sequences, descending| rows(&jobs, |r| r.rows_by_completion(JobId(3), sequences, descending));
    assert_eq!(completed(0..u64::MAX, false), [(0, 1), (2, 2), (3, 1), (4, 3), (1, 3)]);
    let cursor = jobs.scan(|reader| reader.row(JobId(3), 2)).expect("read").expect("a row").sequence;
    assert_eq!(completed(cursor + 1..u64::MAX, false), [(3, 1), (4, 3), (1, 3)]);
    assert_eq!(completed(0..cursor, true), [(0, 1)]);
}

#[test]
fn answers_do_not_depend_on_how_much_has_been_written() {
    let blob = |job, event| TaskBlob {
        digest: Digest([job as u8 % 2; 32]),
        bytes: 1,
        job: JobId(job),
        recorded: EventIndex(event),
        is_private: false,
        is_from_agent: true,
        task: None,
        agent: None,
    };
    let steps: [&dyn Fn(&RetiredJobs); 8] = [
        &|jobs| finish(jobs, 1, [(3, true), (0, true)]),
        &|jobs| finish(jobs, 1, [(4, false), (1, true), (2, true)]),
        &|jobs| reuse(jobs, 2, &[(1..4, 1, 0)]),
        &|jobs| finish(jobs, 2, [(4, true), (0, false)]),
        &|jobs| queue(jobs, [job(1, 7), job(4, 7), RetiredChange::AddBlob(blob(1, 9))]),
        &|jobs| queue(jobs, [job(3, 7), job(5, 8), RetiredChange::AddBlob(blob(3, 9))]),
        &|jobs| queue(jobs, [job(2, 7), RetiredChange::RemoveJob(JobId(1)), RetiredChange::AddBlob(blob(2, 9))]),
        &|jobs| queue(jobs, [RetiredChange::RemoveBlob(JobId(3), Digest([1; 32]), EventIndex(9))]),
    ];
    let answers = |written_count: usize| {
        let jobs = RetiredJobs::default();
        steps[..written_count].iter().for_each(|step| step(&jobs));
        jobs.write_durably().expect("write");
        steps[written_count..].iter().for_each(|step| step(&jobs));

        let tasks = [
            table(&jobs, 1),
            table(&jobs, 2),
            rows(&jobs, |reader| reader.rows(JobId(2), 2..5, true)),
            rows(&jobs, |reader| reader.rows_by_completion(JobId(2), (3 << 16) + 2..u64::MAX, false)),
        ];
        let mut blobs = Vec::from_iter(jobs.find_blob(&Digest([1; 32]), |_| true).expect("read"));
        let collect = |blob| {
            blobs.push(blob);
            Ok(())
        };
        jobs.visit_blobs(collect).expect("read");
        let mut world = World::default();
        world.head.events = 9;
        let indexed = jobs.scan(|reader| {
            let totals = reader.totals(&world, reader.classes(None)?, 0..u64::MAX)?;
            Ok((totals, reader.ended_by(ProjectId(7), Timestamp(u64::MAX), 2)?, reader.first_id_since(Timestamp(4))?))
        });
        let answers = (tasks, blobs, ids(&jobs, Some(7)), indexed.expect("read"));
        assert_eq!(jobs.after_crash().expect("open").event_count(), written_count as u64, "a read has written");
        answers
    };
    for written_count in 0..steps.len() {
        assert_eq!(answers(written_count), answers(steps.len()), "with {written_count} batches written");
    }
}

#[test]
fn later_row_of_a_task_replaces_the_earlier_one() {
    let results = [(0, false), (1, true), (0, false), (2, true), (0, true)];
    for written_count in 0..=results.len() {
        let jobs = RetiredJobs::default();
        finish(&jobs, 1, results[..written_count].iter().copied());
        jobs.write_durably().expect("write");
        finish(&jobs, 1, results[written_count..].iter().copied());

        let completed = rows(&jobs, |reader| reader.rows_by_completion(JobId(1), 0..u64::MAX, false));
        assert_eq!(completed, [(1, 1), (2, 1), (0, 1)], "with {written_count} rows written");
        assert!(jobs.scan(|reader| reader.row(JobId(1), 0)).expect("read").expect("a row").has_succeeded);
        assert_eq!(stored_row_count(&jobs), 3);
    }
}

#[test]
fn any_part_of_a_renumbered_range_is_read_from_its_origin() {
    let jobs = RetiredJobs::default();
    finish(&jobs, 1, (0..9).map(|task| (task, true)));
    reuse(&jobs, 2, &[(1..4, 1, 5), (5..7, 1, 0)]);
    queue(&jobs, [RetiredChange::RemoveJob(JobId(1))]);
    let all = [(1, 5), (2, 6), (3, 7), (5, 0), (6, 1)];
    let numbers = |rows: Rows| Vec::from_iter(rows.map(|row| row.map(|row| (row.task, row.ran_as().1)).expect("read")));
    for tasks in (0..9u64).flat_map(|start| (start..9).map(move |end| start..end)) {
        let mut expected = Vec::from_iter(all.into_iter().filter(|(task, _)| tasks.contains(&u64::from(*task))));
        let by_task = jobs.scan(|reader| reader.rows(JobId(2), tasks.clone(), false).map(numbers));
        assert_eq!(by_task.expect("read"), expected, "{tasks:?}");
        expected.reverse();
        let sequences = (2 << 16) + tasks.start..(2 << 16) + tasks.end;
        let latest_first = jobs.scan(|reader| reader.rows_by_completion(JobId(2), sequences, true).map(numbers));
        assert_eq!(latest_first.expect("read"), expected, "{tasks:?}");
    }
}

#[test]
fn rows_are_purged_gradually_once_no_job_has_them() {
    let jobs = two_retries();
    let purge = |count_max| tables::purge(&jobs.database().expect("open"), count_max).expect("purge");
    let before = table(&jobs, 3);
    queue(&jobs, [RetiredChange::RemoveJob(JobId(1)), RetiredChange::RemoveJob(JobId(2))]);
    jobs.write_durably().expect("write");
    assert_eq!((table(&jobs, 1), table(&jobs, 2), purge(100)), (vec![], vec![], false));
    assert_eq!(table(&jobs, 3), before);

    queue(&jobs, [RetiredChange::RemoveJob(JobId(3))]);
    assert_eq!((table(&jobs, 3), stored_row_count(&jobs)), (vec![], 13));
    assert_eq!((purge(3), stored_row_count(&jobs)), (true, 10));
    assert_eq!((purge(100), stored_row_count(&jobs), purge(100)), (true, 0, false));
}

#[test]
fn dump_has_the_rows_that_some_job_still_has() {
    let source = two_retries();
    let target = RetiredJobs::default();
    finish(&source, 9, [(0, true)]);
    queue(&source, [RetiredChange::RemoveJob(JobId(1)), RetiredChange::RemoveJob(JobId(9))]);
    finish(&target, 8, [(0, true)]);
    target.import(&mut dump(&source).as_slice()).expect("import");
    for job in [1, 2, 3, 8, 9] {
        let completed = |jobs| rows(jobs, |reader| reader.rows_by_completion(JobId(job), 0..u64::MAX, false));
        assert_eq!((table(&target, job), completed(&target)), (table(&source, job), completed(&source)), "job {job}");
    }
    assert_eq!((stored_row_count(&source), stored_row_count(&target)), (14, 13));
}

#[test]
fn rewinding_removes_the_later_rows_and_jobs() {
    let jobs = two_retries();
    let mut position = Position::default();
    position.head.events = 2;
    jobs.rewind(position).expect("rewind");
    assert_eq!((table(&jobs, 1).len(), table(&jobs, 2), table(&jobs, 3)), (4, vec![(0, 1), (3, 1)], vec![]));
}

#[test]
fn totals_of_any_range_match_its_jobs() {
    let jobs = RetiredJobs::default();
    let all = (1..40).map(|n| n * BUCKET_IDS / 8 + n % 2);
    queue(&jobs, all.clone().map(|id| job(id, 1)).chain([job(5, 2)]));
    let bounds = [0, 1, BUCKET_IDS - 1, BUCKET_IDS, BUCKET_IDS + 1, 3 * BUCKET_IDS + 9_000, 9 * BUCKET_IDS];
    for (first, last) in bounds.into_iter().flat_map(|first| bounds.map(|last| (first, last))) {
        let mut world = World::default();
        world.head.events = last;
        let totals = |reader: &Reader| reader.totals(&world, reader.classes(Some(ProjectId(1)))?, first..u64::MAX);
        let totals = jobs.scan(totals).expect("read");
        let found = totals.values().fold((0, 0), |sum, one| (sum.0 + one.count, sum.1 + one.charged.0));
        let wanted = all.clone().filter(|id| (first..=last).contains(id));
        assert_eq!(found, (wanted.clone().count() as u64, wanted.map(u128::from).sum()), "{first}..={last}");
    }
    let first = jobs.scan(|reader| reader.first_id_since(Timestamp(BUCKET_IDS))).expect("read");
    assert_eq!(all.clone().find(|id| *id >= first), Some(BUCKET_IDS));
}

#[test]
fn removals_are_visible_at_once_and_leave_nothing_behind() {
    let jobs = RetiredJobs::default();
    queue(&jobs, [job(1, 7), job(2, 7), job(3, 8), job(4, 7)]);
    let by_end = jobs.scan(|reader| reader.ended_by(ProjectId(7), Timestamp(u64::from(u32::MAX) - 2), 9));
    assert_eq!(by_end.expect("read").into_iter().map(|(_, id)| id.0).collect::<Vec<_>>(), [4, 2]);
    queue(&jobs, [job(5, 7), RetiredChange::RemoveJob(JobId(2)), RetiredChange::RemoveJob(JobId(3))]);
    let found: Vec<u64> = (1..=5).filter(|id| jobs.get(JobId(*id)).expect("read").is_some()).collect();
    assert_eq!((found, ids(&jobs, None)), (vec![1, 4, 5], vec![1, 4, 5]));
    jobs.write_durably().expect("write");
    assert_eq!(jobs.scan(|reader| reader.classes(Some(ProjectId(8)))).expect("read"), []);
}

#[test]
fn recovery_removes_the_jobs_that_retired_in_the_lost_events() {
    let jobs = RetiredJobs::default();
    (1..=3).for_each(|id| queue(&jobs, [job(id, 7)]));
    // The projection has events 1 to 3, but only event 1 survives in the log. The recovery's batch skips the indices up
    // to 99, so that the new incarnation starts at 100.
    let mut world = World::default();
    world.head.batches = 1;
    world.head.events = 1;
    let before = world.head;
    let recovered = ClusterRecovered { node: NodeId(1), wall: Timestamp(1), incarnation: EventIndex(100) };
    let facts = vec![recovered.into()];
    let rules_version = RULES_VERSION;
    let batch = EventBatch {
        version: forge_event::Version::CURRENT,
        expected: before,
        at: Timestamp(1),
        elapsed: Elapsed(1),
        salt: [0; 32],
        rules_version,
        facts,
        decisions: vec![],
    };
    let frame = forge_event::codec::encode_batch(&batch);
    world.fold(RecordedBatch::new(&batch, &frame), &forge_adapters::Registry).expect("fold");
    jobs.record(before, &world).expect("record");
    assert_eq!((ids(&jobs, None), jobs.event_count()), (vec![1], 99));
}

#[test]
fn changes_are_applied_once_however_often_they_are_written() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let jobs = RetiredJobs::open(dir.path()).expect("open");
    queue(&jobs, [job(1, 7)]);
    assert_eq!((ids(&jobs, Some(7)), ids(&jobs, Some(7))), (vec![1], vec![1]));
    assert_eq!(RetiredJobs::open(dir.path()).expect_err("it is locked").kind(), ErrorKind::ResourceBusy);
    jobs.close();
    let jobs = RetiredJobs::open(dir.path()).expect("reopen");
    assert_eq!((jobs.event_count(), ids(&jobs, Some(7))), (1, vec![1]));
    queue(&jobs, [RetiredChange::RemoveJob(JobId(1))]);
    jobs.write_durably().expect("write");
    assert_eq!(jobs.scan(|reader| reader.classes(None)).expect("read"), []);
}

#[test]
fn import_is_atomic_and_never_goes_back() {
    let source = RetiredJobs::default();
    let target = RetiredJobs::default();
    queue(&source, [job(1, 7)]);
    queue(&target, [job(1, 7)]);
    let old = dump(&source);
    queue(&source, [RetiredChange::RemoveJob(JobId(1)), job(2, 7), job(3, 8)]);
    let new = dump(&source);
    let mut flipped = new.clone();
    flipped[new.len() - 20] ^= 1;
    for bad in [&new[..new.len() - 1], &flipped] {
        assert_eq!(ids(&target, None), [1]);
        target.import(&mut &*bad).expect_err("the dump is damaged");
    }
    for good in [new, old] {
        target.import(&mut good.as_slice()).expect("import");
        assert_eq!((target.event_count(), ids(&target, None)), (2, vec![2, 3]));
    }
}

#[test]
fn projection_of_a_different_log_is_rejected() {
    let jobs = RetiredJobs::default();
    let mut world = World::default();
    world.head.events = 5;
    jobs.record(Head::default(), &world).expect("the first batch");
    jobs.record(Head::default(), &world).expect("the same batch, after a restart");
    for (events, genesis) in [(5, world.genesis), (6, world.genesis), (3, Digest([1; 32]))] {
        world.head = Head { events, batches: 1, digest: Digest([2; 32]) };
        world.genesis = genesis;
        let error = jobs.record(Head::default(), &world).expect_err("another history").to_string();
        assert!(error.contains("different log"), "{error}");
    }
}

#[test]
fn removing_an_upload_leaves_the_other_records_of_its_blob() {
    let jobs = RetiredJobs::default();
    let digest = Digest::of(b"output");
    let add = |job, event, is_from_agent| {
        let recorded = EventIndex(event);
        RetiredChange::AddBlob(TaskBlob {
            digest,
            bytes: 6,
            job: JobId(job),
            recorded,
            is_private: false,
            is_from_agent,
            task: None,
            agent: None,
        })
    };
    let remove = |job, event| RetiredChange::RemoveBlob(JobId(job), digest, EventIndex(event));
    queue(&jobs, [add(1, 10, true), add(1, 11, true), remove(1, 11)]);
    queue(&jobs, [add(2, 20, true), add(2, 21, false), remove(2, 20)]);
    queue(&jobs, [add(3, 30, true), remove(3, 30)]);
    let left: Vec<TaskBlob> = jobs.scan(|reader| reader.blobs(&digest)?.collect()).expect("read");
    assert_eq!(Vec::from_iter(left.iter().map(|blob| blob.recorded.0)), [21, 10]);
}

#[test]
fn frozen_dump_ends_at_its_head_whatever_follows() {
    let head = |events| Head { events, ..Head::default() };
    let jobs = RetiredJobs::default();
    queue(&jobs, [job(1, 1)]);
    queue(&jobs, [job(2, 1), RetiredChange::RemoveJob(JobId(1))]);
    assert!(jobs.freeze_at(head(3)).expect("freeze").is_none());
    let frozen = jobs.freeze_at(head(1)).expect("freeze").expect("the second batch is only queued");
    jobs.write_durably().expect("write");
    assert!(jobs.freeze_at(head(1)).expect("freeze").is_none());

    let mut bytes: Vec<u8> = Vec::new();
    frozen(&mut bytes).expect("dump");
    let restored = RetiredJobs::default();
    restored.import(&mut bytes.as_slice()).expect("import");
    assert_eq!((restored.event_count(), ids(&restored, None)), (1, vec![1]));
}

#[test]
fn unrepaired_damage_is_left_out_of_a_backup_but_never_of_a_snapshot() {
    let jobs = RetiredJobs::default();
    let head = Head { events: 1, ..Head::default() };
    queue(&jobs, [job(1, 7), job(2, 7)]);
    jobs.sync(head).expect("write");
    let transaction = jobs.database().expect("open").begin_write().expect("begin");
    transaction.open_table(tables::JOBS).expect("open").insert(1, b"rotten".as_slice()).expect("insert");
    transaction.commit().expect("commit");
    jobs.set_condition(Condition::Unrepaired("rotten".into()));

    let error = jobs.export(head, &mut io::sink()).expect_err("the receiver would lose a job");
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    let backup = jobs.freeze_at(head).expect("freeze").expect("the database is at the head");
    backup(&mut io::sink()).expect("dump the other job");

    queue(&jobs, [RetiredChange::RemoveJob(JobId(1))]);
    let receiver = RetiredJobs::default();
    receiver.import(&mut dump(&jobs).as_slice()).expect("import");
    assert_eq!(ids(&receiver, None), [2]);
}

#[test]
fn index_follows_renames() {
    let rename = |id, name: &str, index| {
        let changes = Arc::from([JobChange::Name(Some(name.into()))]);
        RetiredChange::Relabel(Relabelling { job: JobId(id), changes, index: EventIndex(index), at: Timestamp(0) })
    };
    let jobs = RetiredJobs::default();
    let mut world = World::default();
    world.head.events = 100;
    // Returns the jobs of project 1 that have a name, and their total cost.
    let named = |name: &str| {
        let query = |reader: &Reader| {
            let classes = reader.classes_with(&[Term::name(name)], Some(ProjectId(1)))?;
            let ids = merge(reader.ids(&classes, 0..u64::MAX, false)?, false).collect::<io::Result<Vec<JobId>>>()?;
            let totals = reader.totals(&world, classes, 0..u64::MAX)?;
            Ok((ids, totals.values().map(|totals| totals.charged.0).sum::<u128>()))
        };
        jobs.scan(query).expect("read")
    };
    queue(&jobs, [job(2, 1), job(3, 1), job(4, 1), job(5, 1), job(6, 2)]);
    queue(&jobs, (2..=6).map(|id| rename(id, "a", 10)));
    jobs.write_durably().expect("write");
    queue(&jobs, [rename(4, "b", 11), RetiredChange::RemoveJob(JobId(5))]);
    let expected = [(vec![JobId(2), JobId(3)], 5), (vec![JobId(4)], 4)];
    assert_eq!([named("a"), named("b")], expected, "queued");
    jobs.write_durably().expect("write");
    assert_eq!([named("a"), named("b")], expected, "stored");
}
