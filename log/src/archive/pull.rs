//! Fetches missing segments from other nodes, and serves them to others.

use super::read::History;
use super::segment::{SegmentFile, SegmentWriter, partial_name, segment_name, verify};
use super::{Archive, ArchiveTask};
use crate::apply::AppliedPosition;
use crate::encoding::to_bytes;
use crate::log::{ReadBatch, SealedSegment};
use crate::rpc::client::within;
use crate::rpc::wire::{decode_message, invalid_data, recv_message, send_message};
use bytes::Bytes;
use forge_event::codec::decode_with_spans;
use forge_event::{Digest, EventIndex, Head, NodeId};
use forge_network::{FrameReceiver, FrameSender, Link, LinkKind};
use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Deadline of each message.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(10);
/// Pause before the other nodes are asked again.
const PAUSE: Duration = Duration::from_millis(250);
/// Bytes of a file in one message.
const CHUNK_BYTES: usize = 256 * 1024;
/// Segments listed in one response.
const LIST_MAX: usize = 1024;

/// A request to another node's archive.
#[derive(Serialize, Deserialize)]
enum PullRequest {
    /// The notes of all segments that end after this event.
    List { after: u64 },
    /// The segment that starts with this event.
    Segment { first: u64 },
    /// The accepted turns after `after`, up to Raft entry `upto`.
    Batches { after: Head, upto: u64 },
}

#[derive(Serialize, Deserialize)]
enum PullResponse<'a> {
    List(Vec<SealedSegment>),
    /// Part of a segment, or the frame of a turn.
    Part(#[serde(borrow)] &'a [u8]),
    /// After the last part.
    End,
    Refused(String),
}

impl ArchiveTask {
    /// The other members, the leader first.
    fn peers(&self) -> Vec<NodeId> {
        let metrics = self.raft.borrow_watched();
        let mut ids: Vec<u64> = metrics.membership_config.membership().nodes().map(|(id, _)| *id).collect();
        ids.sort_by_key(|id| Some(*id) != metrics.current_leader);
        ids.into_iter().map(NodeId).filter(|id| *id != self.node).collect()
    }

    /// Replaces damaged segments, from the Raft log if it still holds their turns, else from other nodes.
    pub(super) async fn repair(&self) {
        if let Err(error) = self.archive.reseal(*self.progress.applied.borrow()) {
            tracing::info!(%error, "a damaged segment could not be written again from the Raft log");
        }
        for peer in self.peers() {
            if self.archive.damaged().is_empty() {
                return;
            }
            if let Err(error) = self.repair_from(peer).await {
                tracing::info!(%peer, %error, "this node gave no intact copy of a damaged segment");
            }
        }
    }

    async fn repair_from(&self, peer: NodeId) -> io::Result<()> {
        let archive = &self.archive;
        let mut link = within(MESSAGE_DEADLINE, self.transport.open(peer, LinkKind::Archive)).await?;
        let mut after = None;
        loop {
            let lost = archive.held().damaged_segments().find(|lost| Some(lost.sealed.first()) > after).cloned();
            let Some(lost) = lost else { return Ok(()) };
            after = Some(lost.sealed.first());
            let notes = list(&mut link, lost.sealed.before.events).await?;
            let fits =
                |note: &SealedSegment| note.before == lost.sealed.before && note.head.events <= lost.sealed.head.events;
            if let Some(note) = notes.into_iter().find(fits) {
                let intact = fetch(&mut link, archive, note).await?;
                intact.write_note(&archive.files)?;
                archive.replace_damaged(intact);
            }
        }
    }

    /// Fetches history from the other members, one after the other, until nothing is missing.
    pub(super) async fn pull(&mut self) {
        let peers = self.peers();
        let applied = *self.progress.applied.borrow();
        // Before Raft has published the members, the list is empty.
        let is_alone =
            peers.is_empty() && self.raft.borrow_watched().membership_config.membership().nodes().count() == 1;
        if is_alone && let Err(error) = self.archive.accept_loss(applied) {
            tracing::error!(%error, "the beginning of the Raft log cannot be read");
        }
        for peer in peers {
            match self.pull_from(peer).await {
                Ok(()) if !self.archive.is_incomplete() => return,
                Ok(()) => {}
                Err(error) => tracing::info!(%peer, %error, "history could not be pulled from this peer"),
            }
        }
        sleep(PAUSE).await;
    }

    async fn pull_from(&self, peer: NodeId) -> io::Result<()> {
        let mut link = within(MESSAGE_DEADLINE, self.transport.open(peer, LinkKind::Archive)).await?;
        let archive = &self.archive;
        loop {
            let end = archive.sealed_end();
            let notes = list(&mut link, end.head.events).await?;
            if notes.is_empty() {
                break;
            }
            for note in notes {
                if note.before != archive.sealed_end().head {
                    return Err(invalid_data("segments that do not continue ours"));
                }
                let segment = fetch(&mut link, archive, note).await?;
                segment.write_note(&archive.files)?;
                archive.add(segment);
                if let Some(partial) = archive.set_partial(None) {
                    partial.discard(&archive.files)?;
                }
            }
        }
        if archive.is_incomplete() {
            self.pull_partial(&mut link).await?;
        }
        Ok(())
    }

    /// Fetches the partial segment: the turns between the last segment and the start of this node's Raft log.
    async fn pull_partial(&self, link: &mut Link) -> io::Result<()> {
        let archive = &self.archive;
        let (after, applied) = (archive.sealed_end(), *self.progress.applied.borrow());
        let Some(purged) = archive.store.purged() else { return Ok(()) };
        let (sender, receiver) = link.halves();
        within(
            MESSAGE_DEADLINE,
            send_message(sender, &to_bytes(&PullRequest::Batches { after: after.head, upto: purged })),
        )
        .await?;
        let mut head = after.head;
        let mut writer: Option<SegmentWriter> = None;
        loop {
            let message = receive(receiver).await?;
            let frame = match decode_message(&message, "a turn")? {
                PullResponse::Part(frame) => message.slice_ref(frame),
                PullResponse::End => break,
                PullResponse::Refused(why) => return Err(io::Error::other(why)),
                PullResponse::List(_) => return Err(invalid_data("an unexpected list of segments")),
            };
            let (batch, spans, _) = decode_with_spans(&frame).map_err(io::Error::other)?;
            if batch.expected != head {
                return Err(invalid_data("a turn that does not continue the hash chain"));
            }
            head = head.after(&frame, batch.len());
            let writer = match &mut writer {
                Some(writer) => writer,
                None => {
                    let cluster = archive.held().segments.first().map(|first| first.sealed.cluster);
                    let cluster = cluster.unwrap_or_else(|| Digest::of(&frame));
                    let name = partial_name(EventIndex(after.head.events + 1));
                    writer.insert(SegmentWriter::create(&archive.files, name, cluster, after.head)?)
                }
            };
            writer.push(&ReadBatch { batch, frame, spans, head })?;
        }
        let Some(writer) = writer else { return Err(invalid_data("no turns where some are missing")) };
        let partial = writer.finish(&archive.files, purged).map_err(io::Error::other)?;
        archive.set_partial(Some(partial.clone()));
        // The other node may have left turns out: together with the Raft log they must lead to this node's head.
        if let Err(error) = self.reaches(applied).await {
            archive.set_partial(None);
            return Err(error);
        }
        partial.write_note(&archive.files)
    }

    async fn reaches(&self, applied: AppliedPosition) -> io::Result<()> {
        let from = EventIndex(self.archive.end().head.events + 1);
        let mut history = History::new(self.archive.clone(), from, applied);
        while history.next().map_err(io::Error::other)?.is_some() {
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

async fn list(link: &mut Link, after: u64) -> io::Result<Vec<SealedSegment>> {
    let (sender, receiver) = link.halves();
    within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&PullRequest::List { after }))).await?;
    let message = receive(receiver).await?;
    match decode_message(&message, "a list of segments")? {
        PullResponse::List(notes) => Ok(notes),
        PullResponse::Refused(why) => Err(io::Error::other(why)),
        PullResponse::Part(_) | PullResponse::End => Err(invalid_data("no list of segments")),
    }
}

/// Fetches and verifies a segment. The caller writes its note.
async fn fetch(link: &mut Link, archive: &Archive, note: SealedSegment) -> io::Result<SegmentFile> {
    let (sender, receiver) = link.halves();
    within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&PullRequest::Segment { first: note.first().0 }))).await?;
    let name = segment_name(note.first());
    let mut file = archive.files.create(&name)?;
    let mut received = 0;
    loop {
        let message = receive(receiver).await?;
        match decode_message(&message, "a part of a segment")? {
            PullResponse::Part(part) => {
                received += part.len() as u64;
                if received > note.bytes {
                    return Err(invalid_data("a segment longer than its note says"));
                }
                file.write(part)?;
            }
            PullResponse::End => break,
            PullResponse::Refused(why) => return Err(io::Error::other(why)),
            PullResponse::List(_) => return Err(invalid_data("an unexpected list of segments")),
        }
    }
    file.finish()?;
    let segment = SegmentFile { name, sealed: note };
    verify(&archive.files, &segment).map_err(io::Error::other)?;
    Ok(segment)
}

async fn receive(receiver: &mut dyn FrameReceiver) -> io::Result<Bytes> {
    within(MESSAGE_DEADLINE, recv_message(receiver)).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

async fn respond(sender: &mut dyn FrameSender, response: &PullResponse<'_>) -> io::Result<()> {
    // This runs on the thread of the log, and reading the next part blocks for a moment: other tasks may run in between.
    tokio::task::yield_now().await;
    within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(response))).await
}

impl Archive {
    /// Answers the requests of another node until it closes the link.
    pub(crate) async fn serve(
        self: Arc<Self>,
        mut link: Link,
        applied: watch::Receiver<AppliedPosition>,
    ) -> io::Result<()> {
        let (sender, receiver) = link.halves();
        while let Some(message) = recv_message(receiver).await? {
            match decode_message(&message, "a request to the archive")? {
                PullRequest::List { after } => {
                    let held: Vec<SealedSegment> = {
                        let held = self.held();
                        let behind = held.intact_segments().filter(|s| s.sealed.last().0 > after);
                        behind.take(LIST_MAX).map(|file| file.sealed).collect()
                    };
                    respond(sender, &PullResponse::List(held)).await?;
                }
                PullRequest::Segment { first } => self.send_segment(sender, first).await?,
                PullRequest::Batches { after, upto } => {
                    let applied = *applied.borrow();
                    if let Err(error) = self.send_batches(sender, after, upto, applied).await {
                        respond(sender, &PullResponse::Refused(error.to_string())).await?;
                    }
                }
            }
        }
        Ok(())
    }

    async fn send_segment(&self, sender: &mut dyn FrameSender, first: u64) -> io::Result<()> {
        let found = self.held().intact_segments().find(|s| s.sealed.first().0 == first).cloned();
        let Some(segment) = found else {
            return respond(sender, &PullResponse::Refused("this segment is not here".into())).await;
        };
        let mut at = 0;
        while at < segment.sealed.bytes {
            let part = self.files.read_at(&segment.name, at, CHUNK_BYTES)?;
            if part.is_empty() {
                return Err(invalid_data("a segment shorter than its note says"));
            }
            at += part.len() as u64;
            respond(sender, &PullResponse::Part(&part)).await?;
        }
        respond(sender, &PullResponse::End).await
    }

    async fn send_batches(
        self: &Arc<Self>,
        sender: &mut dyn FrameSender,
        after: Head,
        upto: u64,
        applied: AppliedPosition,
    ) -> io::Result<()> {
        if applied.log_id.is_none_or(|id| id.index < upto) {
            return Err(io::Error::other("this node has not applied that far"));
        }
        let partial_end = self.held().partial.as_ref().map(|partial| partial.sealed.raft_index);
        if partial_end > Some(upto) {
            return Err(io::Error::other("this node installed a later snapshot; ask another"));
        }
        let mut history = History::new(self.clone(), EventIndex(after.events + 1), applied);
        while let Some((batch, index)) = history.next().map_err(io::Error::other)? {
            if index.is_some_and(|index| index > upto) {
                break;
            }
            respond(sender, &PullResponse::Part(&batch.frame)).await?;
        }
        respond(sender, &PullResponse::End).await
    }
}
