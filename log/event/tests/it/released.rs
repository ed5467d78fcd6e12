//! The events of every released format can be read. `released/` has each format's samples, and never changes.

use crate::samples;
use forge_event::earlier::decode_event;
use forge_event::{Event, PostReason, RequeueReason, Verify};

const FORMATS: [&str; 4] = [
    include_str!("../released/format-1.txt"),
    include_str!("../released/format-2.txt"),
    include_str!("../released/format-3.txt"),
    include_str!("../released/format-4.txt"),
];

/// Returns a format's encoded samples, each with the name that it was recorded under.
fn recorded(format: u8) -> impl Iterator<Item = (&'static str, Vec<u8>)> {
    FORMATS[usize::from(format) - 1].lines().map(|line| {
        let (name, hex) = line.split_once(' ').expect("a name and its bytes");
        let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal digits");
        (name, (0..hex.len()).step_by(2).map(byte).collect())
    })
}

fn read(format: u8) -> impl Iterator<Item = (&'static str, Event)> {
    recorded(format).map(move |(name, bytes)| {
        (name, decode_event(format, &bytes).unwrap_or_else(|| panic!("{name} of format {format} is unreadable")))
    })
}

#[test]
fn every_event_keeps_its_type() {
    for format in 1..=4 {
        read(format).for_each(|(name, event)| assert_eq!(event.name(), name, "in format {format}"));
    }
}

#[test]
fn format_4_has_todays_encoding() {
    let today = samples::events();
    read(4).zip(&today).for_each(|((_, event), sample)| assert_eq!(&event, sample));
}

#[test]
fn renumbered_values_keep_their_meaning() {
    let posted = |reason| match decode_event(3, &[84, 1, 2, 3, reason]) {
        Some(Event::CreditPosted(e)) => e.reason,
        other => panic!("{other:?}"),
    };
    assert_eq!([0, 1, 2].map(posted), [PostReason::Verified, PostReason::Expired, PostReason::Forgotten]);

    let number = Event::TYPES.iter().position(|(name, _)| *name == "shard.requeued").expect("a known type") as u8;
    let requeued = |reason| match decode_event(2, &[number, 1, 1, 0, 0, reason, 1]) {
        Some(Event::ShardRequeued(e)) => e.reason,
        other => panic!("{other:?}"),
    };
    assert_eq!([21, 22, 23].map(requeued), [RequeueReason::Probed, RequeueReason::Probed, RequeueReason::Compared]);

    // The sample has `Some(Standard)` somewhere, which is encoded as 1, 1. This is a quorum of 2 among 3 copies.
    let (_, sample) = recorded(2).find(|(name, _)| *name == "job.submitted").expect("a submission");
    let mut places = (0..sample.len()).filter(|at| sample[*at..].starts_with(&[1, 1]));
    assert!(places.any(|at| {
        let event = decode_event(2, &[&sample[..at], &[1, 5, 3, 2], &sample[at + 2..]].concat());
        matches!(event, Some(Event::JobSubmitted(e)) if e.verify == Some(Verify::Quorum { agree: 2 }))
    }));
}
