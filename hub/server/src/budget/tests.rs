//! Tests of the queue and of running work within the budget.

use super::*;
use forge_event::{ProjectId, UserId};
use forge_projections::adapter::{Blobs, NoBlobs};
use futures::FutureExt;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::sync::mpsc;
use tokio::task::coop::unconstrained;

const CAUSE: MemoryCause = MemoryCause { pointer: "/spec/tile", fix: "use smaller tiles" };
const SHARED_BYTES: u64 = 640 * MIB;
const CLASSES: [Class; 4] = [Class::Request, Class::Effect, Class::Check, Class::Replay];

fn lane(project: u64, class: Class) -> Lane {
    Lane { project: Some(ProjectId(project)), user: None, class }
}

/// Polls a future once.
fn poll<T>(future: impl Future<Output = T>) -> Option<T> {
    unconstrained(future).now_or_never()
}

fn admitted(queue: &Queue, lane: Lane, bytes: u64) -> Option<Permit> {
    poll(queue.admit(lane, bytes)).flatten()
}

#[test]
fn small_work_starts_whatever_another_project_is_running() {
    let queue = Queue::new(SHARED_BYTES);
    let mut held = vec![admitted(&queue, lane(1, Class::Effect), SHARED_BYTES).expect("the queue is empty")];
    for class in CLASSES {
        let bytes = if class == Class::Replay { UNRESERVED_BYTES_MAX } else { 32 * MIB };
        held.extend(std::iter::from_fn(|| admitted(&queue, lane(1, class), bytes)));
    }
    assert_eq!(held.len(), 5, "one in the shared memory, and one of each class in the express memory");
    assert!(admitted(&queue, lane(2, Class::Request), UNRESERVED_BYTES_MAX).is_some());
    assert!(admitted(&queue, lane(2, Class::Request), 33 * MIB).is_none(), "large work has to wait");
}

#[test]
fn grants_never_exceed_the_budget() {
    let memory = WorkMemory::default();
    for bytes in [MIB, 20 * MIB, 100 * MIB, 400 * MIB] {
        let queue = &Queue::new(memory.shared_bytes());
        let all = (1..=20)
            .flat_map(|project| std::iter::from_fn(move || admitted(queue, lane(project, Class::Check), bytes)));
        let granted: u64 = all.collect::<Vec<_>>().iter().map(Permit::bytes).sum();
        assert!(granted >= bytes && granted + memory.past_bytes() <= 1 << 30, "{granted} for work of {bytes}");
    }
}

#[test]
fn projects_take_turns_at_large_work() {
    let queue = Queue::new(SHARED_BYTES);
    let mut running = admitted(&queue, lane(1, Class::Check), SHARED_BYTES);
    let wait = |project| (project, Box::pin(queue.admit(lane(project, Class::Check), SHARED_BYTES)));
    let mut waiting: Vec<_> = [1, 1, 1, 2, 2].into_iter().map(wait).collect();
    let mut order = Vec::new();
    while !waiting.is_empty() {
        assert!(waiting.iter_mut().all(|(_, admit)| poll(admit).is_none()), "the memory is in use");
        drop(running.take());
        let next = waiting.iter_mut().enumerate().find_map(|(at, (_, admit))| Some((at, poll(admit)?)));
        let (at, permit) = next.expect("the memory is free");
        order.push(waiting.remove(at).0);
        running = permit;
    }
    assert_eq!(order, [1, 2, 1, 2, 1]);
}

#[test]
fn colleague_passes_the_backlog_of_a_user() {
    let budget = Budget::new(WorkMemory::default());
    let greedy = Lane { user: Some(UserId(2)), ..lane(1, Class::Replay) };
    let running = poll(budget.admit(greedy)).expect("the queue is empty");
    let mut waiting: Vec<_> = (0..Class::Replay.waiting_max()).map(|_| Box::pin(budget.admit(greedy))).collect();
    assert!(waiting.iter_mut().all(|admit| poll(admit).is_none()));
    assert_eq!(poll(budget.admit(greedy)).and_then(Result::err), Some(WorkError::QueueFull));

    let mut colleague = Box::pin(budget.admit(Lane { user: Some(UserId(3)), ..greedy }));
    assert!(poll(&mut colleague).is_none());
    drop(running);
    assert!(waiting.iter_mut().all(|admit| poll(admit).is_none()));
    assert!(poll(&mut colleague).is_some_and(|permit| permit.is_ok()));
}

#[test]
fn only_the_project_with_a_full_lane_is_turned_away() {
    let budget = Budget::new(WorkMemory::default());
    let full = lane(1, Class::Replay);
    let _running = poll(budget.admit(full)).expect("the queue is empty");
    let mut waiting: Vec<_> = (0..Class::Replay.waiting_max()).map(|_| Box::pin(budget.admit(full))).collect();
    assert!(waiting.iter_mut().all(|admit| poll(admit).is_none()));
    assert_eq!(poll(budget.admit(full)).and_then(Result::err), Some(WorkError::QueueFull));
    assert!(poll(budget.admit(lane(2, Class::Replay))).is_some_and(|permit| permit.is_ok()));
}

#[tokio::test(start_paused = true)]
async fn work_runs_again_once_its_reservation_is_free() {
    let budget = Budget::new(WorkMemory::default());
    let other = admitted(&budget.queue, lane(1, Class::Effect), SHARED_BYTES);
    let runs = Arc::new(AtomicU32::new(0));
    let counted = runs.clone();
    let mut work = pin!(budget.run(lane(2, Class::Check), move |meter| {
        counted.fetch_add(1, Ordering::Relaxed);
        meter.watch(&NoBlobs).reserve(100 * MIB, CAUSE).is_ok()
    }));
    // Tokio's paused clock advances only while no blocking work is running. The timeout therefore fires only once the
    // first run has ended and the work is waiting for more memory.
    let outcome = tokio::time::timeout(Duration::from_secs(1), &mut work).await.ok();
    assert_eq!((outcome, runs.load(Ordering::Relaxed)), (None, 1));
    drop(other);
    assert_eq!((work.await, runs.load(Ordering::Relaxed)), (Ok(true), 2));
}

#[tokio::test]
async fn work_that_can_never_fit_names_the_field() {
    let budget = Budget::new(WorkMemory::default());
    let work = budget.run(lane(1, Class::Effect), |meter| {
        meter.hold(300 * MIB, MemoryCause { pointer: "/shard_cells", fix: "use larger shards" })?;
        meter.watch(&NoBlobs).reserve(400 * MIB, CAUSE)
    });
    let failure = EffectFailure::from(work.await.expect_err("the sum is too large"));
    assert_eq!(failure, EffectFailure::Memory { pointer: "/spec/tile".into(), bytes: 708 * MIB, limit: 640 * MIB });
}

#[tokio::test]
async fn abandoned_work_stops_and_frees_its_memory() {
    let budget = Budget::new(WorkMemory::default());
    let (started, mut has_started) = mpsc::channel(1);
    let endless = budget.run(lane(1, Class::Request), move |meter| {
        let blobs = meter.watch(&NoBlobs);
        if blobs.reserve(SHARED_BYTES - UNRESERVED_BYTES_MAX, CAUSE).is_ok() {
            started.try_send(()).expect("the work gets this far once");
            while blobs.ensure_wanted().is_ok() {
                std::thread::yield_now();
            }
        }
    });
    let mut endless = Box::pin(endless);
    tokio::select! { biased;
        outcome = &mut endless => panic!("the work ended by itself: {outcome:?}"),
        _ = has_started.recv() => assert!(admitted(&budget.queue, lane(2, Class::Check), 100 * MIB).is_none()),
    }
    drop(endless);
    assert!(budget.queue.admit(lane(2, Class::Check), SHARED_BYTES).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn time_for_which_a_disk_hangs_does_not_count() {
    let disks = Disks::default();
    let is_waiting = AtomicBool::new(false);
    let mut timed_out = pin!(run_out_of_time(&is_waiting, &disks));
    let probe = disks.probe(crate::disks::Directory::Blobs);
    let write = probe.start();
    assert!(tokio::time::timeout(10 * RUN_TIMEOUT, &mut timed_out).await.is_err());
    drop(write);
    drop(probe.start());
    assert!(tokio::time::timeout(RUN_TIMEOUT, timed_out).await.is_ok());
}
