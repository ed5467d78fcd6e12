//! The JSON file that `forge audit verify --write-json` writes.

use crate::terminal::fail::Failure;
use anyhow::Context as _;
use forge_event::EventIndex;
use forge_projections::export::Exporter;
use serde::Serialize;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// A JSON export of the log that is being written to a temporary file. The file is renamed to `path` only when it is
/// complete, and only its owner can read it.
pub struct JsonFile {
    path: PathBuf,
    pub exporter: Exporter,
    pub lines: Lines,
}

/// A writer of JSON lines. After a write has failed, it holds that error instead, and ignores further lines.
pub struct Lines(io::Result<BufWriter<NamedTempFile>>);

impl Lines {
    pub fn push(&mut self, line: &impl Serialize) {
        let Ok(file) = &mut self.0 else { return };
        let written = serde_json::to_writer(&mut *file, line).map_err(io::Error::from).and_then(|()| writeln!(file));
        if let Err(error) = written {
            self.0 = Err(error);
        }
    }
}

impl JsonFile {
    /// Starts a temporary file beside `path`.
    ///
    /// # Errors
    /// Fails if the folder is not writable, or if `path` has contents other than JSON. That keeps swapped arguments
    /// from overwriting an archive.
    pub fn create(path: &Path) -> Result<JsonFile, Failure> {
        if path.metadata().is_ok_and(|file| file.len() > 0) && !super::export_file::is_json(path) {
            return Err(Failure::usage(format!("`--write-json` would replace {}, which is not JSON", path.display())));
        }
        let folder = path.parent().unwrap_or(path);
        let file = NamedTempFile::new_in(folder).with_context(|| format!("creating {}", path.display()))?;
        let exporter = Exporter::new(EventIndex(1), EventIndex(u64::MAX));
        Ok(JsonFile { path: path.into(), exporter, lines: Lines(Ok(BufWriter::new(file))) })
    }

    /// Writes the export's closing line (the trailer), and renames the temporary file to its final path.
    ///
    /// # Errors
    /// If any line could not be written.
    pub fn finish(mut self) -> Result<(), Failure> {
        self.lines.push(&self.exporter.trailer());
        let saved = self.lines.0.and_then(|lines| {
            let file = lines.into_inner()?;
            file.as_file().sync_all()?;
            Ok(file.persist(&self.path)?)
        });
        saved.with_context(|| format!("writing {}", self.path.display()))?;
        Ok(())
    }
}
