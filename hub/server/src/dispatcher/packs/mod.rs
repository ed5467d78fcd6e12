//! Stores attachments, the small logs and files that arrive with task results. The attachments of many results of one
//! job are stored as one blob, called a *pack*.
//!
//! A result is submitted only once its pack is stored on a quorum of nodes and recorded in the log, so the record of a
//! finished task never refers to bytes that may be lost.
//!
//! Attachments wait in memory meanwhile, and each project has a limit on that memory. If a project is at its limit, its
//! further attachments wait in their agents' sessions. Those sessions keep handling other messages, because their
//! agents may also work for other projects.

mod machine;

use super::lazy_timer::LazyTimer;
use crate::handle::Hub;
use crate::storage::blobs::{BlobError, BlobStore, LimitError, Writer};
use bytes::Bytes;
use forge_event::{BlobRecorded, Digest, JobId, Place, ProjectId};
use forge_projections::{CommandError, Rejection};
use forge_protocol::limits::{ATTACHMENT_BYTES_MAX, ATTACHMENTS_IN_FLIGHT_BYTES};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use machine::Packs;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;

/// Maximum total size of the attachments that a node holds in memory.
const WAITING_BYTES_MAX: usize = 512 << 20;
/// Maximum total size of one project's attachments that a node holds in memory. It leaves room for other projects,
/// since storing a project's attachments may be held up by its own uploads.
const PROJECT_WAITING_BYTES_MAX: usize = WAITING_BYTES_MAX / 2;
/// Maximum total size of the attachments that wait in one agent session because their project is at its limit. An agent
/// that follows the protocol never reaches it.
const SESSION_WAITING_BYTES_MAX: usize = 2 * ATTACHMENTS_IN_FLIGHT_BYTES;
const RETRY_DELAY: Duration = Duration::from_millis(500);

const _: () = assert!((machine::FULL_BYTES + ATTACHMENT_BYTES_MAX) as u64 <= forge_tasks::command::PACK_BYTES_MAX);

/// Why the attachment of a result, its small logs and files, could not be stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PackError {
    JobEnded,
    /// This node cannot store the attachment, so the agent should send it to another node.
    Unavailable,
}

/// Collects the small logs and files that arrive with results in all of a node's sessions, and stores those of each job
/// in combined blobs, called packs.
pub(super) struct Packer {
    packs: Mutex<Packs<Member>>,
    changed: Notify,
    /// The memory that is left for waiting attachments: one permit for each free byte of [`WAITING_BYTES_MAX`].
    room: Arc<Semaphore>,
    project_rooms: Mutex<BTreeMap<ProjectId, Arc<Semaphore>>>,
}

struct Member {
    contents: Bytes,
    /// Tells the session where the attachment was stored. The channel is closed if the session has ended, and the agent
    /// then sends its result again.
    reply: oneshot::Sender<Result<Place, PackError>>,
    _room: [OwnedSemaphorePermit; 2],
}

impl Default for Packer {
    fn default() -> Packer {
        let room = Arc::new(Semaphore::new(WAITING_BYTES_MAX));
        Packer { packs: Mutex::default(), changed: Notify::new(), room, project_rooms: Mutex::default() }
    }
}

/// Returns a semaphore with one permit for each byte of attachments that may wait in one agent session.
pub(super) fn waiting_room() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(SESSION_WAITING_BYTES_MAX))
}

impl Packer {
    /// Queues the attachment of a task that ran for `duration`. The future resolves to the blob and offset at which the
    /// attachment was stored.
    ///
    /// Call [`Packer::flush`] once the other results that have arrived with it are queued too. `session_room` is
    /// the session's [`waiting_room`].
    pub fn add(
        self: &Arc<Self>,
        hub: &Hub,
        job: JobId,
        contents: Bytes,
        duration: Duration,
        session_room: &Arc<Semaphore>,
    ) -> BoxFuture<'static, Result<Place, PackError>> {
        match hub.read(|world| world.jobs.get(job).map(|job| (job.project(), job.running_count()))) {
            Some((project, running_count)) => {
                let wait = machine::wait_for_others(duration, running_count);
                self.add_of_project((project, job), contents, wait, session_room)
            }
            None => std::future::ready(Err(PackError::JobEnded)).boxed(),
        }
    }

    /// Queues an attachment as soon as its project is below its memory limit. The attachment then waits up to `wait`
    /// for others to be stored in the same blob.
    fn add_of_project(
        self: &Arc<Self>,
        (project, job): (ProjectId, JobId),
        contents: Bytes,
        wait: Duration,
        session_room: &Arc<Semaphore>,
    ) -> BoxFuture<'static, Result<Place, PackError>> {
        let bytes = contents.len() as u32;
        let project_room = self.room_of(project);
        if let Ok(permit) = project_room.clone().try_acquire_many_owned(bytes) {
            return self.queue(job, contents, wait, permit).boxed();
        }
        let waiting = session_room.clone().try_acquire_many_owned(bytes);
        let packer = self.clone();
        Box::pin(async move {
            let waiting = waiting.map_err(|_| PackError::Unavailable)?;
            let permit = project_room.acquire_many_owned(bytes).await.expect("the semaphore is never closed");
            drop(waiting);
            let place = packer.queue(job, contents, wait, permit);
            packer.flush();
            place.await
        })
    }

    fn room_of(&self, project: ProjectId) -> Arc<Semaphore> {
        let mut rooms = self.project_rooms.lock().unwrap_or_else(PoisonError::into_inner);
        rooms.entry(project).or_insert_with(|| Arc::new(Semaphore::new(PROJECT_WAITING_BYTES_MAX))).clone()
    }

    /// Adds an attachment to the next blob that is written for its job. The future fails with `PackError::Unavailable`
    /// if the node's memory for attachments is full.
    fn queue(
        &self,
        job: JobId,
        contents: Bytes,
        wait: Duration,
        of_project: OwnedSemaphorePermit,
    ) -> impl Future<Output = Result<Place, PackError>> + use<> {
        let (reply, place) = oneshot::channel();
        let bytes = contents.len();
        if let Ok(of_node) = self.room.clone().try_acquire_many_owned(bytes as u32) {
            self.packs().add(
                job,
                Member { contents, reply, _room: [of_project, of_node] },
                bytes,
                wait,
                Instant::now(),
            );
        }
        async { place.await.unwrap_or(Err(PackError::Unavailable)) }
    }

    /// Wakes the background task, so that it writes the queued attachments that are due.
    pub fn flush(&self) {
        self.changed.notify_one();
    }

    /// Writes the queued attachments as combined blobs when they are due, until the future is dropped.
    pub async fn run(self: Arc<Packer>, hub: Hub, store: BlobStore) {
        let mut writes = FuturesUnordered::new();
        let mut timer = LazyTimer::default();
        loop {
            while let Some((job, members)) = self.take_ready() {
                let writer = PackWriter { hub: &hub, store: &store, job };
                writes.push(async move {
                    writer.write(members).await;
                    job
                });
            }
            let due = self.packs().next_due();
            tokio::select! { biased;
                Some(job) = writes.next() => self.packs().written(job),
                () = self.changed.notified() => {}
                () = timer.wait_until(due), if due.is_some() => {}
            }
        }
    }

    fn take_ready(&self) -> Option<(JobId, Vec<Member>)> {
        self.packs().take_ready(Instant::now())
    }

    fn packs(&self) -> MutexGuard<'_, Packs<Member>> {
        self.packs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Why one attempt to store a blob of combined attachments has failed.
enum WriteError {
    OverQuota,
    Transient,
    Final(PackError),
}

struct PackWriter<'a> {
    hub: &'a Hub,
    store: &'a BlobStore,
    job: JobId,
}

impl PackWriter<'_> {
    /// Stores attachments as one blob, and tells each one's session where in the blob it is. Keeps retrying for as long
    /// as any of the sessions is still waiting.
    async fn write(&self, members: Vec<Member>) {
        let mut packs = vec![members];
        while let Some(mut members) = packs.pop() {
            members.retain(|member| !member.reply.is_closed());
            if members.is_empty() {
                continue;
            }
            let contents = Vec::from_iter(members.iter().map(|member| &member.contents[..])).concat();
            match self.store(contents).await {
                Ok(pack) => reply(members, |offset| Ok(Place::Packed { pack, offset })),
                // Try each member alone, so that no task is refused because another's files are too large.
                Err(WriteError::OverQuota) if members.len() > 1 => {
                    packs.extend(members.into_iter().rev().map(|member| vec![member]));
                }
                Err(WriteError::OverQuota) => reply(members, |_| Ok(Place::Refused)),
                Err(WriteError::Final(error)) => reply(members, |_| Err(error)),
                Err(WriteError::Transient) => {
                    tokio::time::sleep(RETRY_DELAY).await;
                    packs.push(members);
                }
            }
        }
    }

    /// Writes and replicates a blob of combined attachments, and records in the log that it belongs to the job.
    async fn store(&self, contents: Vec<u8>) -> Result<Digest, WriteError> {
        let job = self.job;
        let project = self.hub.read(|world| Some(world.jobs.unfinished(job)?.project()));
        let project = project.ok_or(WriteError::Final(PackError::JobEnded))?;
        let bytes = contents.len() as u64;
        let mut reservation = self.store.reserve(project, Writer::Hub(Some(job)));
        match reservation.grow_to(bytes) {
            Ok(()) => {}
            Err(LimitError::Quota { .. }) => return Err(WriteError::OverQuota),
            Err(_) => return Err(WriteError::Transient),
        }
        let digest = self.store.write(contents).await.map_err(|error| self.classify(error))?;
        let pack = BlobRecorded { project, digest, bytes, job: Some(job), is_pack: true, ..BlobRecorded::default() };
        self.store.record(None, pack).await.map_err(|error| self.classify(error))?;
        Ok(digest)
    }

    fn classify(&self, error: BlobError) -> WriteError {
        let others_have_storage =
            || self.hub.read(|world| world.cluster.members().count() > 1 && world.cluster.storage_fault().is_none());
        match error {
            BlobError::Record(CommandError::Rejected(Rejection::QuotaExceeded { .. })) => WriteError::OverQuota,
            BlobError::Io(_) | BlobError::NoStorage if others_have_storage() => {
                WriteError::Final(PackError::Unavailable)
            }
            error => {
                tracing::debug!(job = %self.job, %error, "failed to store the small logs and files that arrived with \
                    task results; will retry");
                WriteError::Transient
            }
        }
    }
}

/// Sends each attachment's session the outcome of the write. `answer` computes it from the attachment's offset in the
/// combined blob.
fn reply(members: Vec<Member>, answer: impl Fn(u64) -> Result<Place, PackError>) {
    let mut offset = 0;
    for member in members {
        // The session may have ended, and then its agent sends the result again.
        let _ = member.reply.send(answer(offset));
        offset += member.contents.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_without_room_waits_and_holds_up_neither_its_session_nor_other_projects() {
        let packer = Arc::new(Packer::default());
        let session_room = waiting_room();
        let contents = Bytes::from(vec![0; ATTACHMENT_BYTES_MAX]);
        let add =
            |id| packer.add_of_project((ProjectId(id), JobId(id)), contents.clone(), Duration::ZERO, &session_room);
        let held_bytes = || WAITING_BYTES_MAX - packer.room.available_permits();
        let _held = Vec::from_iter((0..PROJECT_WAITING_BYTES_MAX / ATTACHMENT_BYTES_MAX).map(|_| add(1)));

        // `Unavailable` would close the session.
        let mut waiting = Vec::from_iter((0..SESSION_WAITING_BYTES_MAX / ATTACHMENT_BYTES_MAX).map(|_| add(1)));
        assert!(waiting.iter_mut().all(|place| place.now_or_never().is_none()));
        assert_eq!(held_bytes(), PROJECT_WAITING_BYTES_MAX);
        assert_eq!(add(1).now_or_never(), Some(Err(PackError::Unavailable)), "a session's room is bounded");
        let _other = add(2);
        assert_eq!(held_bytes(), PROJECT_WAITING_BYTES_MAX + ATTACHMENT_BYTES_MAX, "another project is turned away");

        let (_, written) = packer.take_ready().expect("a pack is full");
        drop(written);
        let before = held_bytes();
        assert!((&mut waiting[0]).now_or_never().is_none());
        assert_eq!(held_bytes(), before + ATTACHMENT_BYTES_MAX, "the waiting attachment has not moved up");
    }
}
