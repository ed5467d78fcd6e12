//! A node's blob directory. It is a real one, because the blob store works on files. Nothing in it is lost in a crash.

use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;

const WRITABLE: &str = "the temporary directory is writable";

#[derive(Debug)]
pub struct BlobFolder {
    parent: TempDir,
    /// The directory's current name.
    number: u64,
}

impl Default for BlobFolder {
    fn default() -> BlobFolder {
        let folder = BlobFolder { parent: tempfile::tempdir().expect(WRITABLE), number: 0 };
        fs::create_dir(folder.path()).expect(WRITABLE);
        folder
    }
}

impl BlobFolder {
    fn path(&self) -> PathBuf {
        self.parent.path().join(self.number.to_string())
    }

    /// Renames the directory and returns its new path, so that the remains of a crashed node cannot reach it.
    pub fn relocate(&mut self) -> PathBuf {
        let before = self.path();
        self.number += 1;
        fs::rename(before, self.path()).expect(WRITABLE);
        self.path()
    }
}
