//! Finds the files in a saved output folder that are not from this job, such as the surplus parts of an earlier run.
//!
//! They are only reported, because they may be the user's own.

use forge_adapters::command::Pattern;
use forge_api::task::TaskOutput;
use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// Returns the saved path of the outermost folder around a file that is itself a declared output.
pub fn output_folder(declared: &[Pattern], output: &TaskOutput) -> Option<String> {
    let path = output.entry.path.as_str();
    let mut ends = path.match_indices('/').map(|(end, _)| end);
    let end = ends.find(|end| declared.iter().any(|pattern| pattern.matches(&path[..*end])))?;
    output.saved_path.strip_suffix(&path[end..]).map(str::to_owned)
}

/// Returns a file below `folders` whose device and inode are not among the `saved` ones.
pub fn find(mut folders: Vec<PathBuf>, saved: &HashSet<(u64, u64)>) -> Option<PathBuf> {
    while let Some(folder) = folders.pop() {
        let Ok(entries) = folder.read_dir() else { continue };
        for entry in entries.flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            if metadata.is_dir() {
                folders.push(entry.path());
            } else if metadata.is_file() && !saved.contains(&(metadata.dev(), metadata.ino())) {
                return Some(entry.path());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use forge_api::tree::FileEntry;

    #[test]
    fn only_a_declared_folder_is_searched() {
        let entry = FileEntry { path: "out/parts/a/b".into(), ..FileEntry::default() };
        let output = TaskOutput { entry, saved_path: "n-1/out/parts/a/b".into() };
        assert_eq!(output_folder(&[Pattern::new("out/parts")], &output).as_deref(), Some("n-1/out/parts"));
        assert_eq!(output_folder(&[Pattern::new("out/parts/a/b")], &output), None);
    }

    #[test]
    fn file_that_was_not_saved_is_found() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = directory.path().join("inner/a");
        std::fs::create_dir(directory.path().join("inner")).expect("a folder");
        std::fs::write(&file, "").expect("a file");
        let metadata = file.metadata().expect("a file");
        let saved = HashSet::from([(metadata.dev(), metadata.ino())]);
        assert_eq!(find(vec![directory.path().into()], &saved), None);
        assert_eq!(find(vec![directory.path().into()], &HashSet::new()), Some(file));
    }
}
