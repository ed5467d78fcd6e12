//! Tests that a task is either handed back or started, and never both, and of when its result is sent.

use super::pool::Pool;
use super::{Work, linger};
use crate::attempt::AgentHost;
use crate::blobs::Blobs;
use crate::data_dir::running_file::RunningFile;
use crate::executors::{Executor, Registry};
use crate::session::ShardEvent;
use forge_event::{EventIndex, FailureCode, JobId, LeaseId, ProjectId, Resources};
use forge_kernels::host::Stop;
use forge_protocol::{Assign, AttemptOutcome, TaskTerms};
use forge_tasks::command::TaskOptions;
use futures::FutureExt;
use std::path::Path;
use std::sync::{Arc, Barrier, Mutex};
use std::time::Duration;

/// An executor that meets the test at a barrier twice before it tries to start a program, and twice afterwards.
#[derive(Clone)]
struct Stepped {
    barrier: Arc<Barrier>,
    started: Arc<Mutex<Vec<LeaseId>>>,
}

impl Stepped {
    /// Runs `action` while the other thread is in this function too.
    fn meet(&self, action: impl FnOnce()) {
        self.barrier.wait();
        action();
        self.barrier.wait();
    }
}

impl Executor for Stepped {
    fn kind(&self) -> &str {
        "stepped"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, _: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        let attempt = host.attempt().expect("the task runs on an agent");
        self.meet(|| ());
        if attempt.commit_to_start().is_ok() {
            self.started.lock().expect("no thread has panicked").push(attempt.lease());
        }
        self.meet(|| ());
        Err(Stop::BadPayload)
    }
}

fn task(lease: LeaseId) -> Assign {
    Assign {
        lease,
        project: ProjectId(1),
        kind: "stepped".into(),
        adapter_version: 1,
        resources: Resources::one_cpu(0),
        hand_back_after: None,
        payload: Vec::new(),
        blobs: None,
        task: Some(TaskTerms::default()),
    }
}

fn one_cpu(executor: impl Executor, folder: &Path) -> Work {
    let registry = Registry::default().with(executor);
    let (running_file, _) = RunningFile::open(folder);
    let blobs = Arc::new(Blobs::new(folder, 1 << 20));
    let capacity = Resources::one_cpu(1 << 30);
    Work::new(registry, Default::default(), Vec::new(), Duration::ZERO, capacity, running_file, Pool::default(), blobs)
}

async fn next_failure(work: &mut Work) -> (LeaseId, FailureCode) {
    match work.next().await {
        ShardEvent::Ended(lease, AttemptOutcome::Failed { code, .. }) => (lease, code),
        other => panic!("expected a failure, got {other:?}"),
    }
}

#[tokio::test]
async fn only_tasks_that_have_not_started_are_handed_back() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let executor = Stepped { barrier: Arc::new(Barrier::new(2)), started: Arc::default() };
    let mut work = one_cpu(executor.clone(), folder.path());
    let [running, queued, fetching] = [0, 1, 2].map(|shard| LeaseId { job: JobId(1), shard, attempt: 1 });
    for lease in [running, queued, fetching] {
        assert_eq!(work.start(task(lease)), None);
    }

    work.hand_back(queued, "test");
    assert_eq!(next_failure(&mut work).await, (queued, FailureCode::NotStartedInTime));

    executor.meet(|| ());
    executor.meet(|| work.hand_back(running, "test"));
    assert_eq!(next_failure(&mut work).await, (running, FailureCode::BadPayload));

    executor.meet(|| work.hand_back(fetching, "test"));
    assert_eq!(next_failure(&mut work).await, (fetching, FailureCode::NotStartedInTime));
    executor.meet(|| work.hand_back(fetching, "test"));
    assert!(work.events.is_empty(), "a repeated request was answered: {:?}", work.events);
    assert_eq!(*executor.started.lock().expect("no thread has panicked"), [running]);
}

#[tokio::test]
async fn task_keeps_built_in_shards_off_its_gpu_while_it_runs() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let executor = Stepped { barrier: Arc::new(Barrier::new(2)), started: Arc::default() };
    let mut work = one_cpu(executor.clone(), folder.path());
    let gpu = |index: usize| crate::accelerators::Offered {
        index,
        uuid: None,
        device: index.to_string().into(),
        model: "h200".into(),
        is_nvidia: true,
        worker_program: Err("no shard runs"),
    };
    work.equipment.accelerators.replace((0..2).map(gpu), &Default::default());
    let lease = LeaseId { job: JobId(1), shard: 0, attempt: 1 };
    let terms = TaskTerms { gpus: forge_event::GpuSet(0b10), ..TaskTerms::default() };
    assert_eq!(work.start(Assign { task: Some(terms), ..task(lease) }), None);

    let mut claimed = Vec::new();
    executor.meet(|| claimed = work.equipment.accelerators.claimed());
    executor.meet(|| ());
    next_failure(&mut work).await;
    assert_eq!([claimed, work.equipment.accelerators.claimed()], [[false, true], [false, false]]);
}

/// An executor that starts its program in place if the payload is not empty, and then fails with a full disk.
struct InPlace;

impl Executor for InPlace {
    fn kind(&self) -> &str {
        "stepped"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, payload: &[u8], host: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        if !payload.is_empty() {
            let in_place = serde_json::json!({"folder": "/users/ada", "marker": "", "user": "u1", "umask": 0});
            let in_place = Some(serde_json::from_value(in_place).expect("a folder"));
            host.attempt().expect("a task").record_launch(&TaskOptions { in_place, ..TaskOptions::default() });
        }
        Err(Stop::failed(FailureCode::AgentDisk, "the disk is full"))
    }
}

#[tokio::test]
async fn only_a_task_that_has_not_started_is_promised_and_can_be_sent_again() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let mut work = one_cpu(InPlace, folder.path());
    let lease = LeaseId { job: JobId(1), shard: 0, attempt: 1 };
    let starting = Assign { payload: vec![1], ..task(lease) };
    let failure_of = |outcome| match outcome {
        AttemptOutcome::Failed { code, never_started, .. } => (code, never_started),
        other => panic!("expected a failure, got {other:?}"),
    };
    let runs = [(task(lease), (FailureCode::AgentDisk, true)), (starting.clone(), (FailureCode::Lost, false))];
    for (assign, expected) in runs {
        assert_eq!(work.start(assign), None);
        let ShardEvent::Ended(_, outcome) = work.next().await else { panic!("expected an outcome") };
        assert_eq!(failure_of(outcome), expected);
    }
    assert_eq!(work.start(starting.clone()).map(failure_of), Some((FailureCode::Lost, false)));

    // A recovered cluster can grant the same lease for other work.
    work.incarnation = EventIndex(7);
    assert_eq!(work.start(starting), None);
}

#[tokio::test]
async fn task_in_place_that_was_cancelled_does_not_start_again() {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let mut work = one_cpu(InPlace, folder.path());
    let lease = LeaseId { job: JobId(1), shard: 0, attempt: 1 };
    let starting = Assign { payload: vec![1], ..task(lease) };
    assert_eq!(work.start(starting.clone()), None);
    let ended = work.reports.recv().await.expect("the executor reports");
    // The stream is reset before the outcome is sent, and the next session brings the lease again.
    work.cancel(lease);
    assert_eq!(work.start(starting), None);
    work.handle(ended);
    assert_eq!(next_failure(&mut work).await, (lease, FailureCode::Lost));
    assert!(work.running.is_empty(), "the task has started again");
}

/// An executor whose tasks succeed at once.
struct Immediate;

impl Executor for Immediate {
    fn kind(&self) -> &str {
        "stepped"
    }

    fn version(&self) -> u16 {
        1
    }

    fn run(&self, _: &[u8], _: &mut dyn AgentHost) -> Result<Vec<u8>, Stop> {
        Ok(Vec::new())
    }
}

/// Runs a task for each of `jobs` on one CPU, and returns how many results are sent in the `pause` after each.
async fn sent_counts(jobs: &[u64], pause: Duration) -> Vec<usize> {
    let folder = tempfile::tempdir().expect("create a temporary directory");
    let mut work = one_cpu(Immediate, folder.path());
    // The test passes the reports on itself, so that tasks end one at a time.
    let (relay, relayed) = tokio::sync::mpsc::channel(1);
    let mut reports = std::mem::replace(&mut work.reports, relayed);
    for (shard, job) in (0..).zip(jobs) {
        assert_eq!(work.start(task(LeaseId { job: JobId(*job), shard, attempt: 1 })), None);
    }
    let mut counts = Vec::new();
    for _ in jobs {
        relay.try_send(reports.recv().await.expect("the task ends")).expect("the last report was handled");
        let mut count_sent = || std::iter::from_fn(|| work.next().now_or_never()).count();
        let sent_at_once = count_sent();
        tokio::time::advance(pause).await;
        counts.push(sent_at_once + count_sent());
    }
    counts
}

#[tokio::test(start_paused = true)]
async fn results_wait_only_briefly_and_while_their_job_has_a_backlog() {
    assert_eq!(sent_counts(&[1; 7], Duration::ZERO).await, [0, 0, 3, 0, 2, 1, 1]);
    assert_eq!(sent_counts(&[2, 1, 1, 1], Duration::ZERO).await, [1; 4]);
    assert_eq!(sent_counts(&[1; 7], linger::TIME_MAX).await, [1; 7]);
}
