//! Limits a project's concurrent uploads to this node. Further ones wait in line, because turning them away would cost a
//! busy node a request and often a connection for every retry.
//!
//! A user can take only half of the project's slots and of its line, which leaves room for their colleagues.

use forge_api::{Code, Problem};
use forge_event::{ProjectId, UserId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Maximum length of a queue. A waiting upload counts against the node's limit on transfers, which must leave room for
/// downloads and for other projects.
const WAITING_MAX: usize = 1024;
/// The longest wait in a queue. It is shorter than an upload's idle timeout, because a waiting upload's unread body can
/// stall other uploads on the same HTTP/2 connection.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Who is uploading. Clients and tasks have separate queues, so that a job's outputs do not delay a colleague's
/// submission.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Uploader {
    Client,
    Task,
}

/// Identifies the queue of a whole project, or one user's share of it.
type QueueId = (ProjectId, Uploader, Option<UserId>);

/// The upload queues of all projects on this node.
#[derive(Default)]
pub struct UploadQueues(Mutex<HashMap<QueueId, Arc<Queue>>>);

/// The right to upload, which ends when it is dropped.
#[derive(Debug)]
pub struct Slot {
    _permits: Vec<OwnedSemaphorePermit>,
}

struct Queue {
    slot_count: u32,
    slots: Arc<Semaphore>,
    places: Semaphore,
}

impl Queue {
    fn new(slot_count: u32, waiting_max: usize) -> Arc<Queue> {
        let slots = Arc::new(Semaphore::new(slot_count as usize));
        let places = Semaphore::new(if slot_count == 0 { 0 } else { waiting_max });
        Arc::new(Queue { slot_count, slots, places })
    }
}

impl UploadQueues {
    /// Waits for one of `slot_count` slots, in order of arrival.
    ///
    /// # Errors
    /// 429 if the queue is full, or if no slot becomes free in time.
    pub async fn acquire(
        &self,
        project: ProjectId,
        uploader: Uploader,
        user: Option<UserId>,
        slot_count: u32,
    ) -> Result<Slot, Problem> {
        let refusal = || {
            let limit = format!("the project is limited to {slot_count} concurrent uploads per node");
            Problem::new(Code::RateLimited, format!("{limit}, and each user to half of them; try again"))
        };
        // A user first passes their own queue, which has half the project's limits, and then the project's.
        let mut queues = Vec::new();
        if user.is_some() {
            queues.push(self.queue((project, uploader, user), slot_count.div_ceil(2), WAITING_MAX / 2));
        }
        queues.push(self.queue((project, uploader, None), slot_count, WAITING_MAX));

        // Hold a waiting place in each queue until this function returns, which bounds the number of waiting uploads.
        let places: Result<Vec<_>, _> = queues.iter().map(|queue| queue.places.try_acquire()).collect();
        let _places = places.map_err(|_| refusal())?;

        let deadline = Instant::now() + WAIT_MAX;
        let mut permits = Vec::new();
        for queue in &queues {
            let permit = timeout_at(deadline, queue.slots.clone().acquire_owned()).await.map_err(|_| refusal())?;
            permits.push(permit.expect("the semaphore is never closed"));
        }
        Ok(Slot { _permits: permits })
    }

    /// Returns an upload queue. A changed quota starts a new queue, while earlier uploads finish in the old one.
    fn queue(&self, id: QueueId, slot_count: u32, waiting_max: usize) -> Arc<Queue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = queues.entry(id).or_insert_with(|| Queue::new(slot_count, waiting_max));
        if queue.slot_count != slot_count {
            *queue = Queue::new(slot_count, waiting_max);
        }
        queue.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::task::unconstrained;

    #[tokio::test(start_paused = true)]
    async fn one_user_cannot_lock_out_a_colleague() {
        let queues = UploadQueues::default();
        let join =
            |user| Box::pin(unconstrained(queues.acquire(ProjectId(1), Uploader::Client, Some(UserId(user)), 2)));
        let mut flood = Vec::from_iter((0..2 * WAITING_MAX).map(|_| join(5)));
        let held = Vec::from_iter(flood.iter_mut().filter_map(|upload| upload.now_or_never()?.ok()));
        assert_eq!(held.len(), 1);
        let _second = join(6).await.expect("the other half is free");
        assert!(join(7).now_or_never().is_none(), "the project's limit still applies");
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_wait_in_a_bounded_queue_that_delays_nobody_else() {
        let queues = UploadQueues::default();
        let join = |project, uploader| Box::pin(unconstrained(queues.acquire(ProjectId(project), uploader, None, 1)));
        let first = join(1, Uploader::Task).await.expect("a free slot");
        let mut waiting = Vec::from_iter((0..WAITING_MAX).map(|_| join(1, Uploader::Task)));
        assert!(waiting.iter_mut().all(|upload| upload.now_or_never().is_none()));

        assert!(matches!(join(1, Uploader::Task).now_or_never(), Some(Err(_))), "the queue is full");
        assert!(matches!(join(1, Uploader::Client).now_or_never(), Some(Ok(_))));
        assert!(matches!(join(2, Uploader::Task).now_or_never(), Some(Ok(_))));

        drop(first);
        let _second = waiting.remove(0).await.expect("the slot goes to the head of the queue");
        assert_eq!(waiting.remove(0).await.expect_err("the wait is limited").code, Code::RateLimited);
    }
}
