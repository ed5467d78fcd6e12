//! Decoders never panic on arbitrary input, and never accept invalid input.

use crate::samples;
use forge_event::archive::{Header, Reader, Trailer, encode_header, encode_trailer};
use forge_event::codec::{DecodeError, decode_batch, decode_with_spans, encode_batch, frame, unframe};
use forge_event::limits::BATCH_BYTES_MAX;
use forge_event::{
    CLUSTER_FORMAT, Credits, Digest, Event, EventBatch, Fact, Head, JobId, LeaseId, RequeueReason, Run, Runs, ShardId,
    ShardRequeued, Timestamp, archive, codec,
};
use proptest::prelude::*;

fn is_valid_archive(bytes: &[u8]) -> bool {
    Reader::new(bytes).is_ok_and(|mut reader| std::iter::from_fn(|| reader.next()).all(|batch| batch.is_ok()))
}

fn small_archive() -> Vec<u8> {
    let mut batch = samples::batch();
    batch.expected = Head::default();
    let frame = encode_batch(&batch);
    let head = Head::default().after(&frame, batch.len());
    let header = Header { magic: archive::MAGIC, cluster: Digest::of(&frame), before: Head::default() };
    let trailer = Trailer { batches: 1, events: batch.len(), head };
    [encode_header(&header), frame, encode_trailer(&trailer)].concat()
}

/// Encodes a batch as `README.md` specifies, even if it is invalid.
fn payload(batch: &EventBatch) -> Vec<u8> {
    let header = (batch.version.release, batch.expected, batch.at, batch.rules_version, batch.len());
    postcard::to_vec(&(header, batch.elapsed, batch.salt, &batch.facts, &batch.decisions)).expect("serialize")
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic_a_decoder(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
        let _ = unframe(&bytes, BATCH_BYTES_MAX);
        let _ = postcard::from_bytes::<Event>(&bytes);
        prop_assert!(decode_batch(&bytes).is_err());
        prop_assert!(!is_valid_archive(&bytes));
        // Wrap the random bytes in a valid frame, so that they pass the checksum and reach the batch decoder.
        let framed = frame(CLUSTER_FORMAT, &bytes);
        if let Ok((batch, length)) = decode_batch(&framed) {
            prop_assert_eq!(length, framed.len());
            prop_assert!(batch.last().0 >= batch.expected.events);
        }
        let mut archive = small_archive();
        archive.truncate(archive.len() - bytes.len().min(90));
        archive.extend_from_slice(&framed);
        prop_assert!(!is_valid_archive(&archive));
    }

    #[test]
    fn mutated_payload_never_decodes_to_the_same_batch(at in any::<usize>(), to in any::<u8>()) {
        let batch = samples::batch();
        let mut payload = payload(&batch);
        let at = at % payload.len();
        prop_assume!(payload[at] != to);
        payload[at] = to;
        let framed = frame(CLUSTER_FORMAT, &payload);
        if let Ok((other, _)) = decode_batch(&framed) {
            prop_assert!(other != batch, "two encodings decoded to the same batch");
            prop_assert_eq!(encode_batch(&other), framed);
        }
    }

    #[test]
    fn parsers_never_panic(text in ".{0,40}") {
        let _ = (text.parse::<LeaseId>(), text.parse::<ShardId>(), text.parse::<Digest>());
        if let Ok(id) = text.parse::<JobId>() {
            prop_assert_eq!(id.to_string(), text.clone());
        }
        if let Ok(amount) = text.parse::<Credits>() {
            prop_assert_eq!(amount.to_string().parse::<Credits>(), Ok(amount));
        }
    }

    #[test]
    fn every_timestamp_can_be_displayed(ms in any::<u64>()) {
        prop_assert!(Timestamp(ms).to_string().ends_with('Z'));
    }
}

#[test]
fn event_in_the_wrong_list_is_rejected() {
    let good = samples::batch();
    let decision = good.decisions[0].clone();
    let fact = good.facts[0].event.clone();
    let invalid = [
        EventBatch { facts: vec![Fact { origin: None, event: decision }], ..good.clone() },
        EventBatch { decisions: vec![fact], ..good },
    ];
    for batch in invalid {
        let framed = frame(CLUSTER_FORMAT, &payload(&batch));
        assert_eq!(decode_batch(&framed).err(), Some(DecodeError::WrongList));
    }
}

#[test]
fn unknown_event_and_unsupported_version_are_rejected() {
    let good = samples::batch();
    let empty = EventBatch { facts: Vec::new(), decisions: Vec::new(), ..good.clone() };
    let mut bytes = payload(&empty);
    // Append one decision with an out-of-range type number, which takes two bytes as a varint.
    let last = bytes.len() - 1;
    bytes[last] = 1;
    bytes.extend_from_slice(&[Event::TYPES.len() as u8, 1, 0, 0, 0]);
    assert_eq!(decode_batch(&frame(CLUSTER_FORMAT, &bytes)).err(), Some(DecodeError::Malformed));
    let unsupported = codec::UnsupportedFormat { found: 99, supported: CLUSTER_FORMAT };
    assert_eq!(decode_batch(&frame(99, &payload(&good))).err(), Some(DecodeError::Format(unsupported)));
    let mut longer = payload(&good);
    longer.push(0);
    assert_eq!(decode_batch(&frame(CLUSTER_FORMAT, &longer)).err(), Some(DecodeError::Malformed));
}

#[test]
fn overlong_integer_is_rejected() {
    let empty = EventBatch { facts: Vec::new(), decisions: Vec::new(), ..samples::batch() };
    let mut bytes = payload(&empty);
    // Encode the decision count, zero, in two bytes.
    *bytes.last_mut().expect("not empty") = 0x80;
    bytes.push(0);
    assert_eq!(decode_batch(&frame(CLUSTER_FORMAT, &bytes)).err(), Some(DecodeError::NotCanonical));
}

#[test]
fn spans_match_the_encoded_events() {
    let batch = samples::batch();
    let bytes = encode_batch(&batch);
    let (read, places, _) = decode_with_spans(&bytes).expect("decode");
    assert_eq!(read, batch);
    let written: Vec<Vec<u8>> = batch.events().map(|(_, event)| postcard::to_vec(event).expect("serialize")).collect();
    assert!(places.events(&bytes).eq(written));
}

#[test]
fn non_canonical_shard_set_is_rejected() {
    let mut batch = samples::batch();
    batch.facts.clear();
    let shards = Runs(vec![Run { first: 1, last: 2 }, Run { first: 3, last: 4 }]);
    let requeued = ShardRequeued { job: JobId(1), shards, reason: RequeueReason::Failed, attempt: 1 };
    batch.decisions = vec![requeued.into()];
    let framed = frame(CLUSTER_FORMAT, &payload(&batch));
    assert_eq!(decode_batch(&framed).err(), Some(DecodeError::NotCanonical));
}

#[test]
fn truncated_or_extended_archive_is_rejected() {
    let good = small_archive();
    assert!(is_valid_archive(&good));
    assert!((0..good.len()).all(|at| !is_valid_archive(&good[..at])));
    assert!(!is_valid_archive(&[&good[..], &[0]].concat()));
    assert!(!is_valid_archive(&[&good[..], &good[..]].concat()));
}

#[test]
fn header_of_an_unknown_format_is_readable() {
    // The release, the expected head, the date, the rules version and the number of events precede the body.
    let framed = frame(99, &[&[4, 5, 6, 7, 8][..], &[9; 32], &[10, 11, 12], b"unknown events"].concat());
    let (header, length) = codec::decode_header(&framed).expect("decode");
    assert_eq!(header.version.to_string(), "4.5.6 (cluster format 99)");
    assert_eq!((header.expected.batches, header.expected.events, header.expected.digest.0), (7, 8, [9; 32]));
    assert_eq!((header.at.0, header.rules_version.0, header.len, length), (10, 11, 12, framed.len()));
}
