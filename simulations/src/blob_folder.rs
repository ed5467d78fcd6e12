//! A node's blob directory. It is a real one, because the blob store works on files. Nothing in it is lost in a crash.

use forge_event::{Digest, digest};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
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

    /// Returns the blobs that have a file.
    pub fn digests(&self) -> BTreeSet<Digest> {
        let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
        let files = list(self.path()).filter(|dir| dir.file_name().len() == 2).flat_map(|dir| list(dir.path()));
        files.filter_map(|file| digest::unhex(file.file_name().to_str()?).map(Digest)).collect()
    }

    /// Returns the path of a blob's file, whether or not it exists.
    pub fn file(&self, digest: &Digest) -> PathBuf {
        self.path().join(&digest.hex()[..2]).join(digest.hex())
    }

    /// Flips one bit in the file of a blob. `random` chooses which.
    pub fn rot(&self, digest: &Digest, random: u64) {
        let path = self.file(digest);
        let mut bytes = fs::read(&path).expect("the node has the blob");
        if let Some(at) = (random as usize).checked_rem(bytes.len()) {
            bytes[at] ^= 1 << (random % 8);
        }
        fs::write(path, bytes).expect(WRITABLE);
    }

    pub fn copy(&self) -> BlobFolder {
        let copy = BlobFolder::default();
        copy_files(&self.path(), &copy.path()).expect(WRITABLE);
        copy
    }
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &to)?;
        } else {
            fs::copy(entry.path(), &to)?;
        }
    }
    Ok(())
}
