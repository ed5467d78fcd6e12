//! Splits a download that contains several files, one after another, into those files. Each is written under a
//! temporary name, and renamed only once its digest has been verified.

use super::folder::{OnConflict, Staged};
use super::history::version_of;
use super::tally::Effect;
use super::{Save, has_digest};
use forge_api::task::TaskOutput;
use forge_client::Error;
use std::fs::File;
use std::io::{self, Write};
use std::time::{Duration, SystemTime};

/// A check that returns an error, with the reason, if an output must not be saved.
pub type Admit<'a> = dyn Fn(&TaskOutput) -> io::Result<()> + Sync + 'a;

pub struct Unpacker<'a> {
    save: &'a Save,
    admit: &'a Admit<'a>,
    rest: &'a [&'a TaskOutput],
    /// The file being written, which is the first of `rest`, or the error for which its bytes are being discarded.
    staged: Option<io::Result<Staged>>,
    hasher: blake3::Hasher,
    has_retried: bool,
}

impl<'a> Unpacker<'a> {
    pub fn new(save: &'a Save, files: &'a [&'a TaskOutput], admit: &'a Admit<'a>) -> Unpacker<'a> {
        Unpacker { save, admit, rest: files, staged: None, hasher: blake3::Hasher::new(), has_retried: false }
    }

    /// Returns the files that are not complete yet.
    pub fn rest(&self) -> &[&TaskOutput] {
        self.rest
    }

    /// Writes the next bytes of the download to the files that they belong to, and saves each file that is complete.
    /// The first time that a file has the wrong digest, this returns [`Error::DigestMismatch`], and the caller has to
    /// send that file again from its start.
    pub fn write(&mut self, mut chunk: &[u8]) -> Result<(), Error> {
        while let [file, rest @ ..] = self.rest {
            let stage = || (self.admit)(file).and_then(|()| self.save.stage(file));
            let missing_bytes = file.entry.bytes - self.hasher.count();
            let (part, rest_of_chunk) = chunk.split_at(missing_bytes.min(chunk.len() as u64) as usize);
            // An error is kept until the file's last byte, so that the files after it can still be saved.
            let mut staged = self.staged.take().unwrap_or_else(stage);
            if let Ok(open) = &mut staged
                && let Err(error) = open.file.write_all(part)
            {
                staged = Err(error);
            }
            self.hasher.update(part);
            if self.hasher.count() < file.entry.bytes {
                self.staged = Some(staged);
                return Ok(());
            }

            let hash = self.hasher.finalize();
            if !has_digest(&file.entry, hash) && !part.is_empty() && !self.has_retried {
                self.has_retried = true;
                self.hasher.reset();
                return Err(Error::DigestMismatch(forge_event::Digest(hash.into())));
            }
            self.save.note(&file.saved_path, staged.and_then(|staged| self.commit(file, staged)));
            self.hasher.reset();
            self.rest = rest;
            chunk = rest_of_chunk;
        }
        if chunk.is_empty() {
            Ok(())
        } else {
            Err(Error::InvalidResponse("a download is longer than its files".into()))
        }
    }

    /// Checks a complete file's digest, restores its modification time, and moves it into place.
    fn commit(&self, file: &TaskOutput, staged: Staged) -> io::Result<()> {
        if !has_digest(&file.entry, self.hasher.finalize()) {
            return Err(io::Error::other("checksum mismatch"));
        }
        if let Some(ns) = file.entry.mtime_ns {
            let epoch = SystemTime::UNIX_EPOCH;
            let distance = Duration::from_nanos(ns.unsigned_abs());
            // Cap the time at the present, because the agent's clock may be ahead. `make` would consider a file from
            // the future up to date even after its sources have been edited.
            let modified = if ns < 0 { epoch - distance } else { SystemTime::now().min(epoch + distance) };
            staged.file.set_modified(modified)?;
        }
        let may_replace = self.save.may_replace(file);
        let is_change = self.save.changes.is_some();
        let replaces_link = may_replace && is_change && self.save.local_path().join(&file.saved_path).is_symlink();
        if replaces_link {
            staged.remove_link()?;
        }
        // An output that is older than this save is an input that the task did not change. It must not replace a local
        // file that the user has edited since the save began.
        let is_recent =
            |file: &File| file.metadata().and_then(|found| found.modified()).is_ok_and(|time| time > self.save.started);
        let is_stale =
            !is_change && !is_recent(&staged.file) && staged.existing()?.is_some_and(|local| is_recent(&local));
        let on_conflict = OnConflict::replace_if(may_replace && !is_stale);
        let effect = self.save.commit(staged, &file.saved_path, version_of(&file.entry), on_conflict)?;
        self.save.tally().record(file, if replaces_link { Effect::Replaced } else { effect });
        Ok(())
    }
}
