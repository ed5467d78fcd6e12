//! A log, an output file or a value on its way into a blob.

use crate::attempt::{Contents, Log};
use crate::machine::disk::split;
use forge_contract::adapter::Fault;
use forge_event::{Digest, FailureCode};
use forge_tasks::command::Slice;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

type Part = Result<Vec<u8>, Fault>;

/// Where the bytes of a piece come from.
#[derive(Clone, Copy)]
pub enum Source<'a> {
    Log(&'a Log),
    Contents(&'a Contents),
}

/// One log, output file or value that is uploaded as a slice of a blob.
pub struct Piece<'a> {
    pub source: Source<'a>,
    /// The digest of this piece alone, not of its blob. [`concatenate`] sets it and the slice's offset.
    pub digest: Digest,
    pub slice: Slice,
}

impl Piece<'_> {
    /// Returns a piece whose digest and offset are not known yet.
    pub fn new(source: Source<'_>) -> Piece<'_> {
        let bytes = match source {
            Source::Log(log) => log.written() - (log.omitted().end - log.omitted().start),
            Source::Contents(contents) => contents.bytes(),
        };
        Piece { source, digest: Digest::of(&[]), slice: Slice { bytes, ..Slice::default() } }
    }

    /// Returns the size of the piece.
    pub fn bytes(&self) -> u64 {
        self.slice.bytes
    }

    /// Records that the piece is stored in the blob `digest`. An empty piece refers to no blob.
    pub fn place_in(&mut self, digest: Digest) {
        self.slice = if self.bytes() == 0 { Slice::default() } else { Slice { digest, ..self.slice } };
    }
}

fn unreadable(error: io::Error) -> Fault {
    Fault::new(FailureCode::ScratchUnreadable, format!("cannot read an output: {error}"))
}

impl<'a> Source<'a> {
    /// Returns the file that has the contents, if there is one.
    pub fn open(self) -> Result<Option<File>, Fault> {
        match self {
            Source::Contents(Contents::File { file, .. }) => file.try_clone().map(Some).map_err(unreadable),
            Source::Contents(Contents::Closed { folder, path, .. }) => folder.open(path).map(Some).map_err(unreadable),
            _ => Ok(None),
        }
    }

    /// Returns the contents in parts. A file that cannot be opened yields only that error.
    fn parts(self) -> Box<dyn Iterator<Item = Part> + 'a> {
        match (self, self.open()) {
            (Source::Log(log), _) => Box::new(log.parts()),
            (Source::Contents(Contents::Bytes(bytes)), _) => Box::new([Ok(bytes.clone())].into_iter()),
            (Source::Contents(contents), Ok(Some(file))) => Box::new(split(0..contents.bytes()).map(move |range| {
                let mut part = vec![0; (range.end - range.start) as usize];
                file.read_exact_at(&mut part, range.start).map(|()| part).map_err(unreadable)
            })),
            (_, opened) => Box::new(opened.err().map(Err).into_iter()),
        }
    }
}

/// Returns the contents of the pieces one after another. Reading them sets each piece's offset and digest.
pub fn concatenate<'p, 'a: 'p>(pieces: impl Iterator<Item = &'p mut Piece<'a>>) -> impl Iterator<Item = Part> {
    let mut end = 0;
    pieces.flat_map(move |piece| {
        piece.slice.offset = end;
        end += piece.bytes();
        let mut hasher = blake3::Hasher::new();
        piece.source.parts().inspect(move |part| {
            hasher.update(part.as_deref().unwrap_or_default());
            if hasher.count() == piece.bytes() {
                piece.digest = Digest(hasher.finalize().into());
            }
        })
    })
}
