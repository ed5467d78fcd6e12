//! Fetches missing segments from peers, and serves segments to them.

use super::format::{SegmentWriter, read_back, verify};
use super::read::History;
use super::segment::{SegmentFile, base_name, partial_name, segment_name};
use super::{Archive, ArchiveTask};
use crate::apply::AppliedPosition;
use crate::encoding::to_bytes;
use crate::files::FileWriter;
use crate::log::{ReadFrame, SealedSegment};
use crate::rpc::client::within;
use crate::rpc::wire::{decode_message, invalid_data, recv_message, send_message};
use crate::snapshot::{SNAPSHOT_BYTES_MAX, SnapshotFile};
use bytes::Bytes;
use forge_event::{Digest, EventIndex, Head, NodeId};
use forge_network::{FrameReceiver, FrameSender, Link, LinkKind};
use openraft::async_runtime::WatchReceiver;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Timeout for each message.
const MESSAGE_DEADLINE: Duration = Duration::from_secs(60);
/// Delay before asking the peers again.
const PAUSE: Duration = Duration::from_millis(250);
/// Bytes of file data per message.
const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum number of segments listed per response.
const LIST_MAX: usize = 1024;

/// A request to another node's archive.
#[derive(Serialize, Deserialize)]
enum PullRequest {
    /// Lists the segments that end after this event.
    List { after: u64 },
    /// Fetches the segment that starts with this event, or the snapshot that replaces the pruned events from there.
    Segment { first: u64 },
    /// Fetches the accepted batches after `after`, up to Raft entry `upto`.
    Batches { after: Head, upto: u64 },
    /// Fetches the snapshot that was kept when an upgrade ended this cluster format.
    Handover { format: u8 },
}

#[derive(Serialize, Deserialize)]
enum PullResponse<'a> {
    List(Listing),
    /// A chunk of a segment, or the frame of one batch.
    Part(#[serde(borrow)] &'a [u8]),
    /// Follows the last part.
    End,
    Rejected(String),
}

/// The intact files of a peer that end after a given event.
#[derive(Serialize, Deserialize)]
struct Listing {
    base: Option<SealedSegment>,
    segments: Vec<SealedSegment>,
}

impl ArchiveTask {
    /// The other members, leader first.
    fn peers(&self) -> Vec<NodeId> {
        let metrics = self.raft.borrow_watched();
        let mut ids: Vec<u64> = metrics.membership_config.membership().nodes().map(|(id, _)| *id).collect();
        ids.sort_by_key(|id| Some(*id) != metrics.current_leader);
        ids.into_iter().map(NodeId).filter(|id| *id != self.node).collect()
    }

    /// Repairs damaged segments, from the Raft log if possible and otherwise from peers.
    pub(super) async fn repair(&self) {
        if let Err(error) = self.archive.reseal(*self.progress.applied.borrow()) {
            tracing::info!(%error, "failed to rebuild a damaged archive segment from the Raft log");
        }
        for peer in self.peers() {
            if self.archive.damaged().is_empty() {
                return;
            }
            if let Err(error) = self.repair_from(peer).await {
                tracing::info!(%peer, %error, "failed to repair a damaged archive segment from peer");
            }
        }
    }

    /// Replaces each damaged segment of which `peer` has a copy, then fetches any damaged or missing snapshots from
    /// upgrades.
    async fn repair_from(&self, peer: NodeId) -> io::Result<()> {
        let archive = &self.archive;
        let mut link = within(MESSAGE_DEADLINE, self.transport.open(peer, LinkKind::Archive)).await?;
        let mut last_attempted = None;
        loop {
            // Try each damaged segment once, in order. `None` is less than any index, so the search starts at the
            // first.
            let lost =
                archive.local().damaged_segments().find(|lost| Some(lost.sealed.first()) > last_attempted).cloned();
            let Some(lost) = lost else { return fetch_handovers(&mut link, archive).await };
            last_attempted = Some(lost.sealed.first());
            let listing = list(&mut link, lost.sealed.before.events).await?;
            let starts_the_gap = |metadata: &SealedSegment| {
                metadata.before == lost.sealed.before && metadata.head.events <= lost.sealed.head.events
            };
            // A peer that has pruned these events offers the snapshot that replaces them (its base) instead.
            if let Some(base) = listing.base {
                self.pull_base(&mut link, base).await?;
            } else if !lost.is_base()
                && let Some(metadata) = listing.segments.into_iter().find(starts_the_gap)
            {
                let intact = fetch(&mut link, archive, metadata).await?;
                intact.write_sidecar(&archive.files)?;
                archive.replace_damaged(intact);
            }
        }
    }

    /// Fetches the snapshot at the start of a peer's pruned archive. It replaces all local segments up to its end.
    async fn pull_base(&self, link: &mut Link, sealed: SealedSegment) -> io::Result<()> {
        let archive = &self.archive;
        let _permit = archive.begin_pruning()?;
        // A base that ends at the same event as this node's is useful only if the local one is damaged.
        if sealed.last() < archive.pruned() || archive.base().is_some_and(|(_, last)| last == sealed.last()) {
            return Err(io::Error::other("the peer has not pruned its archive further than this node"));
        }
        if sealed.head.events > self.progress.applied.borrow().head.events {
            return Err(io::Error::other("the peer has pruned events that this node has not applied yet"));
        }
        let base = SegmentFile { name: base_name(sealed.last()), sealed };
        download(link, archive, &base).await?;
        read_back(&archive.files, &base).map_err(io::Error::other)?;
        let header = SnapshotFile { files: archive.files.clone(), name: base.name.clone() }.verify()?;
        if header.head != sealed.head || sealed.before != Head::default() {
            return Err(invalid_data("the peer's snapshot of its pruned events does not match its metadata"));
        }
        archive.set_base(base)
    }

    /// Asks each peer in turn for the history that this node lacks, until there is no gap between its archive and its
    /// Raft log.
    pub(super) async fn pull(&mut self) {
        let peers = self.peers();
        let applied = *self.progress.applied.borrow();
        // A node without peers can never fill the gap, so it records the events as lost. An empty `peers` does not
        // prove that it is alone, because the list is also empty until Raft has published the membership.
        let is_alone =
            peers.is_empty() && self.raft.borrow_watched().membership_config.membership().nodes().count() == 1;
        if is_alone && let Err(error) = self.archive.accept_loss(applied) {
            tracing::error!(%error, "failed to read the start of the Raft log");
        }
        for peer in peers {
            match self.pull_from(peer).await {
                Ok(()) if !self.archive.is_incomplete() => return,
                Ok(()) => {}
                Err(error) => tracing::info!(%peer, %error, "failed to fetch the log's history from peer"),
            }
        }
        sleep(PAUSE).await;
    }

    /// Fetches the segments that `peer` has beyond this archive, then any batches missing before the Raft log.
    async fn pull_from(&self, peer: NodeId) -> io::Result<()> {
        let mut link = within(MESSAGE_DEADLINE, self.transport.open(peer, LinkKind::Archive)).await?;
        let archive = &self.archive;
        loop {
            let end = archive.sealed_end();
            let listing = list(&mut link, end.head.events).await?;
            match listing.base {
                Some(base) => self.pull_base(&mut link, base).await?,
                None if listing.segments.is_empty() => break,
                None => {}
            }
            for metadata in listing.segments {
                if metadata.before != archive.sealed_end().head {
                    return Err(invalid_data("the peer's segments do not extend the local archive"));
                }
                let segment = fetch(&mut link, archive, metadata).await?;
                segment.write_sidecar(&archive.files)?;
                archive.add(segment);
                // The complete segment supersedes any partial one.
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

    /// Fetches the partial segment: the batches between the last segment and the start of this node's Raft log.
    async fn pull_partial(&self, link: &mut Link) -> io::Result<()> {
        let archive = &self.archive;
        let after = archive.sealed_end();
        let applied = *self.progress.applied.borrow();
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
            let frame = match decode_message(&message, "a batch")? {
                PullResponse::Part(frame) => message.slice_ref(frame),
                PullResponse::End => break,
                PullResponse::Rejected(reason) => return Err(io::Error::other(reason)),
                PullResponse::List(_) => return Err(invalid_data("unexpected list of segments")),
            };
            let read = ReadFrame::first_in(&frame).map_err(io::Error::other)?;
            if read.header.expected != head {
                return Err(invalid_data("batch does not extend the hash chain"));
            }
            head = read.head;
            // Give up if the batches complete a segment. This node could not seal it, because that needs the Raft index
            // of its last batch, which is not sent. A later attempt fetches the peer's sealed segment instead.
            if head.events / archive.segment_events > after.head.events / archive.segment_events {
                return Err(io::Error::other("the peer has not finished writing its next archive segment yet"));
            }
            let writer = match &mut writer {
                Some(writer) => writer,
                None => {
                    // The cluster's ID is the digest of its first batch. Without any segment, this is that batch.
                    let cluster = archive.local().segments.first().map(|first| first.sealed.cluster);
                    let cluster = cluster.unwrap_or_else(|| Digest::of(&frame));
                    let name = partial_name(EventIndex(after.head.events + 1));
                    writer.insert(SegmentWriter::create(&archive.files, name, cluster, after.head)?)
                }
            };
            writer.push(&read)?;
        }

        let Some(writer) = writer else {
            return Err(invalid_data("the peer returned no batches for the gap in this node's history"));
        };
        let partial = writer.finish(&archive.files, purged).map_err(io::Error::other)?;
        archive.set_partial(Some(partial.clone()));
        // The peer may have omitted batches, so check that they chain through the Raft log to this node's head.
        if let Err(error) = self.check_chain_reaches(applied).await {
            archive.set_partial(None);
            return Err(error);
        }
        partial.write_sidecar(&archive.files)
    }

    /// Checks that the hash chain leads from the end of the archive to `applied`.
    async fn check_chain_reaches(&self, applied: AppliedPosition) -> io::Result<()> {
        let from = EventIndex(self.archive.end().head.events + 1);
        let mut history = History::new(self.archive.clone(), from, applied);
        while history.next().map_err(io::Error::other)?.is_some() {
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Asks the peer for its intact files that end after event `after`.
async fn list(link: &mut Link, after: u64) -> io::Result<Listing> {
    let (sender, receiver) = link.halves();
    within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&PullRequest::List { after }))).await?;
    let message = receive(receiver).await?;
    match decode_message(&message, "a list of segments")? {
        PullResponse::List(listing) => Ok(listing),
        PullResponse::Rejected(reason) => Err(io::Error::other(reason)),
        PullResponse::Part(_) | PullResponse::End => Err(invalid_data("expected a list of segments")),
    }
}

/// Fetches and verifies a segment. The caller then writes the sidecar file with the segment's metadata.
async fn fetch(link: &mut Link, archive: &Archive, metadata: SealedSegment) -> io::Result<SegmentFile> {
    let segment = SegmentFile { name: segment_name(metadata.first()), sealed: metadata };
    download(link, archive, &segment).await?;
    verify(&archive.files, &segment).map_err(io::Error::other)?;
    Ok(segment)
}

async fn download(link: &mut Link, archive: &Archive, segment: &SegmentFile) -> io::Result<()> {
    let request = PullRequest::Segment { first: segment.sealed.first().0 };
    receive_file(link, request, archive.files.create(&segment.name)?, segment.sealed.bytes).await
}

/// Fetches and verifies the snapshots from earlier upgrades that are damaged or missing on this node.
async fn fetch_handovers(link: &mut Link, archive: &Archive) -> io::Result<()> {
    for handover in archive.lost_handovers() {
        let file = archive.files.create(&handover.file(&archive.files).name)?;
        let request = PullRequest::Handover { format: handover.version.format };
        receive_file(link, request, file, SNAPSHOT_BYTES_MAX).await?;
        archive
            .check_handover(&handover)
            .ok_or_else(|| invalid_data("the peer's snapshot from an earlier upgrade is damaged"))?;
    }
    Ok(())
}

/// Sends `request` and stores the response in `file`. Fails if it exceeds `bytes_max`.
async fn receive_file(
    link: &mut Link,
    request: PullRequest,
    mut file: Box<dyn FileWriter>,
    bytes_max: u64,
) -> io::Result<()> {
    let (sender, receiver) = link.halves();
    within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(&request))).await?;
    let mut received = 0;
    loop {
        let message = receive(receiver).await?;
        match decode_message(&message, "a segment chunk")? {
            PullResponse::Part(part) => {
                received += part.len() as u64;
                if received > bytes_max {
                    return Err(invalid_data("segment exceeds its advertised size"));
                }
                file.write(part)?;
            }
            PullResponse::End => break,
            PullResponse::Rejected(reason) => return Err(io::Error::other(reason)),
            PullResponse::List(_) => return Err(invalid_data("unexpected list of segments")),
        }
    }
    file.finish()
}

async fn receive(receiver: &mut dyn FrameReceiver) -> io::Result<Bytes> {
    within(MESSAGE_DEADLINE, recv_message(receiver)).await?.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}

async fn respond(sender: &mut dyn FrameSender, response: &PullResponse<'_>) -> io::Result<()> {
    // Reading the next part briefly blocks the log's thread, so yield between parts.
    tokio::task::yield_now().await;
    within(MESSAGE_DEADLINE, send_message(sender, &to_bytes(response))).await
}

impl Archive {
    /// Serves a peer's requests until it closes the link.
    pub(crate) async fn serve(
        self: Arc<Self>,
        mut link: Link,
        applied: watch::Receiver<AppliedPosition>,
    ) -> io::Result<()> {
        let (sender, receiver) = link.halves();
        while let Some(message) = recv_message(receiver).await? {
            match decode_message(&message, "an archive request")? {
                PullRequest::List { after } => {
                    let listing = {
                        let local = self.local();
                        let mut later_files =
                            local.intact_segments().filter(|segment| segment.sealed.last().0 > after).peekable();
                        let base = later_files.next_if(|first| first.is_base()).map(|base| base.sealed);
                        Listing { base, segments: later_files.take(LIST_MAX).map(|file| file.sealed).collect() }
                    };
                    respond(sender, &PullResponse::List(listing)).await?;
                }
                PullRequest::Segment { first } => {
                    let found =
                        self.local().intact_segments().find(|segment| segment.sealed.first().0 == first).cloned();
                    self.send_segment(sender, found).await?;
                }
                PullRequest::Handover { format } => {
                    let handover = self.handovers().into_iter().find(|handover| handover.version.format == format);
                    let found = handover.and_then(|handover| self.local().handovers.get(&handover.last()).cloned());
                    self.send_segment(sender, found.flatten()).await?;
                }
                PullRequest::Batches { after, upto } => {
                    let applied = *applied.borrow();
                    if let Err(error) = self.send_batches(sender, after, upto, applied).await {
                        respond(sender, &PullResponse::Rejected(error.to_string())).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Sends a segment's file in chunks, or a rejection if none was found.
    async fn send_segment(&self, sender: &mut dyn FrameSender, found: Option<SegmentFile>) -> io::Result<()> {
        let Some(segment) = found else {
            return respond(sender, &PullResponse::Rejected("segment not found".into())).await;
        };
        let mut offset = 0;
        while offset < segment.sealed.bytes {
            let part = self.files.read_at(&segment.name, offset, CHUNK_BYTES)?;
            if part.is_empty() {
                return Err(invalid_data("segment file is truncated"));
            }
            offset += part.len() as u64;
            respond(sender, &PullResponse::Part(&part)).await?;
        }
        respond(sender, &PullResponse::End).await
    }

    /// Sends the accepted batches that follow the head `after`, up to and including Raft entry `upto`.
    async fn send_batches(
        self: &Arc<Self>,
        sender: &mut dyn FrameSender,
        after: Head,
        upto: u64,
        applied: AppliedPosition,
    ) -> io::Result<()> {
        if applied.log_id.is_none_or(|id| id.index < upto) {
            return Err(io::Error::other("the requested entries have not been applied yet"));
        }
        // A partial segment does not record the Raft index of each batch, so sending cannot stop in the middle of one.
        let partial_end = self.local().partial.as_ref().map(|partial| partial.sealed.raft_index);
        if partial_end > Some(upto) {
            return Err(io::Error::other("the requested entries precede this node's snapshot; try another peer"));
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

#[cfg(test)]
mod tests {
    use super::{Listing, PullRequest, PullResponse};
    use crate::encoding::to_bytes;
    use crate::golden::assert_golden;
    use crate::log::SealedSegment;
    use forge_event::{Digest, Head};

    #[test]
    fn pull_messages_match_the_golden_file() {
        let before = Head { batches: 5, events: 9, digest: Digest([1; 32]) };
        let head = Head { batches: 6, events: 11, digest: Digest([2; 32]) };
        let segment = SealedSegment {
            cluster: Digest([3; 32]),
            before,
            head,
            raft_index: 200,
            digest: Digest([4; 32]),
            bytes: 300,
        };
        let listing = Listing { base: Some(SealedSegment { bytes: 400, ..segment }), segments: vec![segment] };
        let messages = [
            ("request list", to_bytes(&PullRequest::List { after: 9 })),
            ("request segment", to_bytes(&PullRequest::Segment { first: 10 })),
            ("request batches", to_bytes(&PullRequest::Batches { after: before, upto: 200 })),
            ("request handover", to_bytes(&PullRequest::Handover { format: 7 })),
            ("response list", to_bytes(&PullResponse::List(listing))),
            ("response part", to_bytes(&PullResponse::Part(b"part"))),
            ("response end", to_bytes(&PullResponse::End)),
            ("response rejected", to_bytes(&PullResponse::Rejected("why".into()))),
        ];
        assert_golden("pull.txt", &messages);
    }
}
