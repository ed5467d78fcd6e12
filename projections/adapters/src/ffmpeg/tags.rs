//! MP4 and MOV file metadata: tags such as title, date and location, and chapters.
//!
//! Source: QuickTime File Format, "User data atoms" and "Metadata". Chapters use Nero's `chpl` box, like ffmpeg.

use super::codec::Container;
use super::mp4_writer::BoxWriter;
use crate::cat_model::time;
use alloc::string::String;
use alloc::vec::Vec;
use forge_event::Timestamp;
use serde::{Deserialize, Serialize};

type Atom = &'static [u8; 4];

/// Each tag's ffmpeg name, its MOV atom, and its MP4 `ilst` atom (`None` to use the MOV form in MP4 too).
const TEXTS: [(&str, Atom, Option<Atom>); 17] = [
    ("title", b"\xa9nam", Some(b"\xa9nam")),
    ("artist", b"\xa9ART", Some(b"\xa9ART")),
    ("album", b"\xa9alb", Some(b"\xa9alb")),
    ("album_artist", b"\xa9aut", Some(b"aART")),
    ("composer", b"\xa9wrt", Some(b"\xa9wrt")),
    ("date", b"\xa9day", Some(b"\xa9day")),
    ("comment", b"\xa9cmt", Some(b"\xa9cmt")),
    ("genre", b"\xa9gen", Some(b"\xa9gen")),
    ("copyright", b"\xa9cpy", Some(b"cprt")),
    ("description", b"\xa9des", Some(b"desc")),
    ("synopsis", b"\xa9inf", Some(b"ldes")),
    ("show", b"\xa9snm", Some(b"tvsh")),
    ("episode_id", b"\xa9snn", Some(b"tven")),
    ("keywords", b"\xa9key", Some(b"keyw")),
    ("location", b"\xa9xyz", None),
    ("make", b"\xa9mak", None),
    ("model", b"\xa9mod", None),
];
/// QuickTime metadata keys written by phones, and the equivalent ffmpeg tags.
const ALIASES: [(&str, &str); 6] = [
    ("com.apple.quicktime.location.iso6709", "location"),
    ("com.apple.quicktime.make", "make"),
    ("com.apple.quicktime.model", "model"),
    ("com.apple.quicktime.creationdate", "date"),
    ("com.apple.quicktime.title", "title"),
    ("com.apple.quicktime.description", "description"),
];
const TEXT_BYTES_MAX: usize = 32_000;
/// The `chpl` chapter count is a single byte.
const CHAPTERS_MAX: usize = 255;
/// Seconds from the QuickTime epoch (1904) to the Unix epoch.
const EPOCH: u64 = 2_082_844_800;
/// Language code `und`, five bits per letter.
const UNDETERMINED: u16 = 0x55c4;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Chapter {
    /// Output time, in units of 100 ns.
    pub start: u64,
    /// At most 255 bytes.
    pub title: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Tags {
    /// Recording time.
    pub created: Option<Timestamp>,
    /// `(index into TEXTS, value)`, sorted by index.
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, { TEXTS.len() }>")]
    texts: Vec<(u8, String)>,
    #[serde(deserialize_with = "crate::encoding::at_most::<_, _, CHAPTERS_MAX>")]
    pub chapters: Vec<Chapter>,
}

impl Tags {
    /// Adds a tag if MP4 and MOV support it. The first value for each name wins.
    pub fn add(&mut self, name: &str, text: &str) {
        let name = name.to_ascii_lowercase();
        let name = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name.as_str(), |(_, known)| known);
        let Some(position) = TEXTS.iter().position(|(known, ..)| *known == name) else { return };
        if text.is_empty() {
            return;
        }
        if let Err(at) = self.texts.binary_search_by_key(&(position as u8), |(position, _)| *position) {
            self.texts.insert(at, (position as u8, text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()));
        }
    }

    /// Sets the recording time from an ffmpeg timestamp such as `2024-07-01T10:00:00.000000Z`, if it parses.
    pub fn set_created(&mut self, text: &str) {
        let seconds = text.split('.').next().and_then(time::iso);
        let seconds = seconds.and_then(|seconds| u64::try_from(seconds).ok());
        self.created = seconds.map(|seconds| Timestamp(seconds * 1000)).or(self.created);
    }

    /// Recording time in seconds since the QuickTime epoch, or 0 if unknown.
    pub(super) fn created_s(&self) -> u64 {
        self.created.map_or(0, |created| created.0 / 1000 + EPOCH)
    }

    pub fn is_empty(&self) -> bool {
        *self == Tags::default()
    }

    /// Adds a chapter. `start` is in units of 100 ns.
    pub fn add_chapter(&mut self, start: u64, title: &str) {
        if self.chapters.len() < CHAPTERS_MAX {
            self.chapters.push(Chapter { start, title: title[..title.floor_char_boundary(255)].into() });
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        let known =
            |(position, text): &(u8, String)| usize::from(*position) < TEXTS.len() && text.len() <= TEXT_BYTES_MAX;
        self.created.is_none_or(|created| created.0 < 1 << 50)
            && self.texts.is_sorted_by(|a, b| a.0 < b.0)
            && self.texts.iter().all(known)
            && self.chapters.len() <= CHAPTERS_MAX
            && self.chapters.iter().all(|chapter| chapter.title.len() <= 255)
    }

    /// Writes the movie's `udta` box unless it would be empty.
    pub(super) fn write(&self, w: &mut BoxWriter, container: Container) {
        if self.texts.is_empty() && self.chapters.is_empty() {
            return;
        }
        // MP4 players look for titles in `ilst`. Location and camera tags use the QuickTime form, as phones do.
        let listed = |position: u8| TEXTS[usize::from(position)].2.filter(|_| container != Container::Mov);
        w.boxed(b"udta", |w| {
            for (position, text) in self.texts.iter().filter(|(position, _)| listed(*position).is_none()) {
                w.boxed(TEXTS[usize::from(*position)].1, |w| {
                    w.u16s(&[text.len() as u16, UNDETERMINED]).raw(text.as_bytes());
                });
            }
            if !self.chapters.is_empty() {
                w.full(b"chpl", 1, 0, |w| {
                    w.u32s(&[0]).raw(&[self.chapters.len() as u8]);
                    for chapter in &self.chapters {
                        w.u64s(&[chapter.start]).raw(&[chapter.title.len() as u8]).raw(chapter.title.as_bytes());
                    }
                });
            }
            if self.texts.iter().any(|(position, _)| listed(*position).is_some()) {
                w.full(b"meta", 0, 0, |w| {
                    w.full(b"hdlr", 0, 0, |w| _ = w.u32s(&[0]).raw(b"mdirappl").u32s(&[0, 0]).raw(&[0]));
                    w.boxed(b"ilst", |w| {
                        for (name, text) in
                            self.texts.iter().filter_map(|(position, text)| Some((listed(*position)?, text)))
                        {
                            // Type 1: UTF-8.
                            w.boxed(name, |w| _ = w.boxed(b"data", |w| _ = w.u32s(&[1, 0]).raw(text.as_bytes())));
                        }
                    });
                });
            }
        });
    }
}
