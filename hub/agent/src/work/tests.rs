//! Tests that a task is either handed back or started, and never both.

use super::Work;
use super::pool::Pool;
use crate::attempt::Attempt;
use crate::blobs::Blobs;
use crate::data_dir::running_file::RunningFile;
use crate::executors::{Executor, Registry};
use crate::session::ShardEvent;
use forge_event::{FailureCode, JobId, LeaseId, ProjectId, Resources};
use forge_kernels::host::{Host, Stop};
use forge_protocol::{Assign, AttemptOutcome, TaskTerms};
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

    fn run(&self, _: &[u8], host: &mut dyn Host) -> Result<Vec<u8>, Stop> {
        let attempt = Attempt::of(host).expect("the task runs on an agent");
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
    let registry = Registry::default().with(executor.clone());
    let (running_file, _) = RunningFile::open(folder.path());
    let blobs = Arc::new(Blobs::new(folder.path(), 1 << 20));
    let capacity = Resources::one_cpu(1 << 30);
    let mut work = Work::new(
        registry,
        Default::default(),
        Vec::new(),
        Duration::ZERO,
        capacity,
        running_file,
        Pool::default(),
        blobs,
    );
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
