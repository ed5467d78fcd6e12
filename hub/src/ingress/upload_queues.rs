//! Limits a project's concurrent uploads to this node. Further ones wait in line, because turning them away would cost a
//! busy node a request and often a connection for every retry.

use forge_api::{Code, Problem};
use forge_event::ProjectId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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

/// The upload queues of all projects on this node.
#[derive(Default)]
pub struct UploadQueues(Mutex<HashMap<(ProjectId, Uploader), Arc<Queue>>>);

struct Queue {
    slot_count: u32,
    slots: Arc<Semaphore>,
    places: Semaphore,
}

impl Queue {
    fn new(slot_count: u32) -> Arc<Queue> {
        let slots = Arc::new(Semaphore::new(slot_count as usize));
        let places = Semaphore::new(if slot_count == 0 { 0 } else { WAITING_MAX });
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
        slot_count: u32,
    ) -> Result<OwnedSemaphorePermit, Problem> {
        let refusal = || {
            let detail =
                format!("the project has reached its limit of {slot_count} concurrent uploads per node; try again");
            Problem::new(Code::RateLimited, detail)
        };
        let queue = self.queue(project, uploader, slot_count);
        let _place = queue.places.try_acquire().map_err(|_| refusal())?;
        let slot = tokio::time::timeout(WAIT_MAX, queue.slots.clone().acquire_owned()).await.map_err(|_| refusal())?;
        Ok(slot.expect("the semaphore is never closed"))
    }

    /// Returns a project's upload queue. A changed quota starts a new queue, while earlier uploads finish in the old
    /// one.
    fn queue(&self, project: ProjectId, uploader: Uploader, slot_count: u32) -> Arc<Queue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = queues.entry((project, uploader)).or_insert_with(|| Queue::new(slot_count));
        if queue.slot_count != slot_count {
            *queue = Queue::new(slot_count);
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
    async fn uploads_wait_in_a_bounded_queue_that_delays_nobody_else() {
        let queues = UploadQueues::default();
        let join = |project, uploader| Box::pin(unconstrained(queues.acquire(ProjectId(project), uploader, 1)));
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
