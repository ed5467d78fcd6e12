//! Targets for agent messages and event batches. An input is a frame's payload, because a fuzzer cannot guess checksums.

use crate::Sample;
use crate::input::Input;
use forge_event::codec::{self, FRAME_HEADER_BYTES};
use forge_event::{Digest, EventBatch, archive};
use forge_protocol::{AgentToHub, Assembler, Greeting, HubToAgent, frame};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// A message survives a round trip, and decodes the same however the stream is split.
pub fn agent_message(input: &Input<'_>) -> bool {
    let framed = codec::frame(frame::FRAME_VERSION, input.bytes);
    message::<AgentToHub>(input.bytes)
        | message::<AgentToHub>(&framed)
        | message::<HubToAgent>(&framed)
        | message::<Greeting>(&framed)
}

fn message<T: Serialize + DeserializeOwned + PartialEq + Debug>(stream: &[u8]) -> bool {
    let decode = |bytes: &[u8]| frame::decode::<T>(bytes).map(|found| found.map(|(message, _)| message)).transpose();
    let whole = decode(stream);
    let mut assembler = Assembler::new();
    let assembled = stream.chunks(stream.len() / 3 + 1).find_map(|chunk| {
        assembler.push(chunk);
        assembler.next().transpose()
    });
    assert_eq!(assembled, whole);
    let Some(Ok(message)) = &whole else { return false };
    assert_eq!(decode(&frame::encode(message)), whole);
    true
}

/// A batch has exactly one encoding, on which the hash chain depends.
pub fn event_batch(input: &Input<'_>) -> bool {
    let framed = codec::frame(forge_event::CLUSTER_FORMAT, input.bytes);
    let Ok((batch, spans, length)) = codec::decode_with_spans(&framed) else { return false };
    assert_eq!(length, framed.len());
    assert_eq!(codec::encode_batch(&batch), framed, "{batch:?}");
    assert_eq!(codec::assemble_batch(&batch, spans.events(&framed)), framed, "{batch:?}");

    // The header of an export is untrusted too, and can claim any start of the hash chain. Give it the one that this
    // batch expects, so that the reader gets as far as the batch.
    let header = archive::Header { magic: archive::MAGIC, cluster: Digest::default(), before: batch.expected };
    let export = [archive::encode_header(&header), framed].concat();
    let read = archive::Reader::new(&export).expect("a valid header").next().expect("a frame").expect("a valid batch");
    assert!(read.batch.events().eq(batch.events()), "{read:?}");
    true
}

const MESSAGE_FRAMES: &str = include_str!("../../../hub/interfaces/protocol/tests/golden/frames.txt");
const EVENT_FRAMES: &str = include_str!("../../../log/event/tests/golden/frames.txt");

/// Parses the lines `NAME HEX` that start with `prefix`.
fn golden(text: &str, prefix: &str) -> impl Iterator<Item = Sample> {
    text.lines().filter(move |line| line.starts_with(prefix)).map(|line| {
        let (name, hex) = line.rsplit_once(' ').expect("a name and a frame");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits");
        (name.replace(' ', "-"), (0..hex.len()).step_by(2).map(byte).collect())
    })
}

/// Returns a message of each type.
pub fn golden_messages() -> Vec<Sample> {
    let frames = golden(MESSAGE_FRAMES, "agent_to_hub").chain(golden(MESSAGE_FRAMES, "hub_to_agent"));
    frames.map(|(name, frame)| (name, frame[FRAME_HEADER_BYTES..].to_vec())).collect()
}

/// Returns a batch for each type of event.
pub fn golden_batches() -> Vec<Sample> {
    let (_, frame) = golden(EVENT_FRAMES, "batch ").next().expect("a golden batch");
    let (all, _) = codec::decode_batch(&frame).expect("a valid batch");
    let sample = |name: &str, facts, decisions| {
        (name.to_owned(), codec::encode_batch(&EventBatch { facts, decisions, ..all }).split_off(FRAME_HEADER_BYTES))
    };
    let facts = all.facts.iter().map(|fact| sample(fact.event.name(), vec![fact.clone()], vec![]));
    facts.chain(all.decisions.iter().map(|event| sample(event.name(), vec![], vec![event.clone()]))).collect()
}
