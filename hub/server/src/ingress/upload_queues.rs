//! Limits a project's concurrent uploads to this node. Further ones wait in line, because turning them away would cost a
//! busy node a request and often a connection for every retry.
//!
//! A user, an agent or a provider can take only a share of the project's slots and of its line, which leaves room for
//! the others.

use crate::storage::blobs::UPLOADS_MAX;
use forge_api::{Code, Problem};
use forge_event::{AgentId, ProjectId, ProviderId, UserId};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Maximum length of a queue. A waiting upload counts against the node's limit on transfers, which must leave room for
/// downloads and for other projects.
const WAITING_MAX: usize = 1024;
/// Maximum number of one provider's concurrent uploads to this node, for all projects together.
const PROVIDER_UPLOADS_MAX: u32 = UPLOADS_MAX / 4 * 3;
/// The longest wait in a queue. It is shorter than an upload's idle timeout, because a waiting upload's unread body can
/// stall other uploads on the same HTTP/2 connection.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Who is uploading. Clients and tasks have separate queues, so that a job's outputs do not delay a colleague's
/// submission.
#[derive(Clone, Copy)]
pub enum Uploader {
    Client(Option<UserId>),
    Task(ProviderId, AgentId),
}

/// Whose uploads a queue limits.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum QueueId {
    Clients(ProjectId),
    User(ProjectId, UserId),
    Tasks(ProjectId),
    Agent(ProjectId, AgentId),
    Provider(ProjectId, ProviderId),
    ProviderInAllProjects(ProviderId),
}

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
    pub async fn acquire(&self, project: ProjectId, uploader: Uploader, slot_count: u32) -> Result<Slot, Problem> {
        let refusal = || {
            let limit = format!("the project is limited to {slot_count} concurrent uploads per node");
            Problem::new(
                Code::RateLimited,
                format!("{limit}, and each user, agent and provider may use only a share of those uploads; try again"),
            )
        };
        let half = |id| self.queue(id, slot_count.div_ceil(2), WAITING_MAX / 2);
        // A provider's share is larger, because many clusters have only one.
        let three_quarters = |id| self.queue(id, slot_count - slot_count / 4, WAITING_MAX - WAITING_MAX / 4);
        let whole = |id| self.queue(id, slot_count, WAITING_MAX);
        // An upload passes the narrowest queue first, so that it holds nobody else's slot while it waits for its share.
        let queues = match uploader {
            Uploader::Client(None) => vec![whole(QueueId::Clients(project))],
            Uploader::Client(Some(user)) => vec![half(QueueId::User(project, user)), whole(QueueId::Clients(project))],
            Uploader::Task(provider, agent) => vec![
                half(QueueId::Agent(project, agent)),
                three_quarters(QueueId::Provider(project, provider)),
                self.queue(QueueId::ProviderInAllProjects(provider), PROVIDER_UPLOADS_MAX, 2 * WAITING_MAX),
                whole(QueueId::Tasks(project)),
            ],
        };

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

    /// Returns the upload queue `id`, creating it if necessary. If the project's quota, and so `slot_count`, has
    /// changed, a new queue replaces the old one, in which the earlier uploads finish.
    fn queue(&self, id: QueueId, slot_count: u32, waiting_max: usize) -> Arc<Queue> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !queues.contains_key(&id) {
            // Agents come and go, so forget the queues in which nobody waits or holds a slot.
            queues.retain(|_, queue| Arc::strong_count(queue) > 1 || Arc::strong_count(&queue.slots) > 1);
        }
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
            |user| Box::pin(unconstrained(queues.acquire(ProjectId(1), Uploader::Client(Some(UserId(user))), 2)));
        let mut flood = Vec::from_iter((0..2 * WAITING_MAX).map(|_| join(5)));
        let held = Vec::from_iter(flood.iter_mut().filter_map(|upload| upload.now_or_never()?.ok()));
        assert_eq!(held.len(), 1);
        let _second = join(6).await.expect("the other half is free");
        assert!(join(7).now_or_never().is_none(), "the project's limit still applies");
    }

    #[tokio::test(start_paused = true)]
    async fn agents_and_providers_get_only_a_share_of_the_uploads() {
        let queues = UploadQueues::default();
        let flood = |project, provider, agent| {
            let uploader = Uploader::Task(ProviderId(provider), AgentId(agent));
            let join = || unconstrained(queues.acquire(ProjectId(project), uploader, 64));
            Vec::from_iter((0..100).filter_map(|_| join().now_or_never()?.ok()))
        };
        let in_one_project = [flood(1, 1, 1), flood(1, 1, 2), flood(1, 1, 3), flood(1, 2, 4)];
        assert_eq!(in_one_project.map(|slots| slots.len()), [32, 16, 0, 16]);

        let in_many_projects = Vec::from_iter((1..10).flat_map(|project| flood(project, 1, 1)));
        assert_eq!(in_many_projects.len(), 192);
        drop(in_many_projects);

        let _held = flood(1, 3, 5);
        assert_eq!(queues.0.lock().expect("not poisoned").len(), 4, "unused queues are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn uploads_wait_in_a_bounded_queue_that_delays_nobody_else() {
        let queues = UploadQueues::default();
        let join = |project, uploader| Box::pin(unconstrained(queues.acquire(ProjectId(project), uploader, 1)));
        let first = join(1, Uploader::Client(None)).await.expect("a free slot");
        let mut waiting = Vec::from_iter((0..WAITING_MAX).map(|_| join(1, Uploader::Client(None))));
        assert!(waiting.iter_mut().all(|upload| upload.now_or_never().is_none()));

        assert!(matches!(join(1, Uploader::Client(None)).now_or_never(), Some(Err(_))), "the queue is full");
        assert!(matches!(join(1, Uploader::Task(ProviderId(1), AgentId(1))).now_or_never(), Some(Ok(_))));
        assert!(matches!(join(2, Uploader::Client(None)).now_or_never(), Some(Ok(_))));

        drop(first);
        let _second = waiting.remove(0).await.expect("the slot goes to the head of the queue");
        assert_eq!(waiting.remove(0).await.expect_err("the wait is limited").code, Code::RateLimited);
    }
}
