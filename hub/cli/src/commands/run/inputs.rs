//! Finds the local files that become a job's inputs, and decides where tasks see them.

use crate::arguments::each;
use crate::terminal::fail::Failure;
use crate::terminal::output::{self, shell_word};
use bytes::Bytes;
use forge_adapters::command::{INPUTS_MAX, Pattern};
use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum size of an input that is read from a pipe, because it is kept in memory.
const PIPE_BYTES_MAX: u64 = 256 << 20;

/// Where the contents of an input are.
#[derive(Clone, PartialEq, Debug)]
pub enum Source {
    File(PathBuf),
    Memory(Bytes),
}

pub struct Input {
    pub source: Source,
    pub bytes: u64,
    pub is_executable: bool,
    /// Whether every task gets it, as opposed to those whose parameters name it.
    pub is_shared: bool,
}

/// A job's inputs by their path in a task's folder.
#[derive(Default)]
pub struct Inputs {
    pub files: BTreeMap<String, Input>,
    /// The outputs that are plain paths. An input folder often has those of the previous run, which are left out.
    outputs: Vec<String>,
}

impl Inputs {
    pub fn new(outputs: &[String]) -> Inputs {
        let outputs = outputs.iter().filter(|text| !Pattern::new(text).is_glob()).filter_map(|text| relative(text));
        Inputs { files: BTreeMap::new(), outputs: outputs.collect() }
    }

    /// Adds the value of one `--input`: `PATH`, `PATH=NAME` or a pattern.
    pub fn add_option(&mut self, text: &str) -> Result<(), Failure> {
        let exists = |path: &str| Path::new(path).symlink_metadata().is_ok();
        match text.rsplit_once('=').filter(|_| !exists(text)) {
            Some((path, name)) => {
                let invalid = || Failure::usage(format!("`--input {text}`: `{name}` is outside the task's folder"));
                let name = relative(name).ok_or_else(|| invalid().with_fix("use a relative name without `..`"))?;
                let name = if name.is_empty() && !Path::new(path).is_dir() { last_component(path) } else { name };
                self.add(path, &name, true)
            }
            None if !exists(text) && text.contains(['*', '?', '[']) => {
                let paths = each::matches(Path::new(text));
                let paths = paths.map_err(|detail| Failure::usage(format!("`--input {text}`: {detail}")))?;
                paths.iter().try_for_each(|path| self.add(path, &default_name(path), true))
            }
            None => self.add(text, &default_name(text), true),
        }
    }

    /// Adds a file or a pipe, or all files in a folder, following symbolic links. An empty `name` is the task's folder.
    pub fn add(&mut self, path: &str, name: &str, is_shared: bool) -> Result<(), Failure> {
        let local = Path::new(path);
        let metadata = fs::metadata(local).map_err(|error| unreadable(local, &error))?;
        if !metadata.is_file() && !metadata.is_dir() {
            return self.add_pipe(fs::File::open(local).map_err(|error| unreadable(local, &error))?, path, name);
        }
        match self.walk(local, name, is_shared, &mut Vec::new())? {
            0 => Err(Failure::usage(format!("the input folder `{path}` has no files"))
                .with_fix("leave it out, and have the program create it")),
            _ => Ok(()),
        }
    }

    /// Adds what can be read from `pipe` as a shared file.
    pub fn add_pipe(&mut self, pipe: impl Read, label: &str, name: &str) -> Result<(), Failure> {
        let mut contents = Vec::new();
        let read = pipe.take(PIPE_BYTES_MAX + 1).read_to_end(&mut contents);
        let bytes = read.map_err(|error| unreadable(Path::new(label), &error))? as u64;
        if bytes > PIPE_BYTES_MAX {
            let failure = Failure::usage(format!("{label} exceeds {} MiB", PIPE_BYTES_MAX >> 20));
            return Err(failure.with_fix("write it to a file, and pass that with `--input`"));
        }
        self.insert(
            name,
            Input { source: Source::Memory(contents.into()), bytes, is_executable: false, is_shared: true },
        )
    }

    /// Returns the number of files found. `ancestors` has the device and inode of the folders above `path`.
    fn walk(
        &mut self,
        path: &Path,
        name: &str,
        is_shared: bool,
        ancestors: &mut Vec<(u64, u64)>,
    ) -> Result<usize, Failure> {
        let metadata = fs::metadata(path).map_err(|error| unreadable(path, &error))?;
        if metadata.is_file() {
            let (bytes, is_executable) = (metadata.len(), metadata.mode() & 0o111 != 0);
            self.insert(name, Input { source: Source::File(path.into()), bytes, is_executable, is_shared })?;
            return Ok(1);
        }
        let invalid = |why: &str| {
            let fix = "remove it, or name only the files and folders that the program needs";
            Failure::usage(format!("input `{}` {why}", path.display())).with_fix(fix)
        };
        let identity = (metadata.dev(), metadata.ino());
        if !metadata.is_dir() {
            return Err(invalid("is neither a file nor a folder"));
        } else if ancestors.contains(&identity) {
            return Err(invalid("links to a folder that contains it"));
        }
        ancestors.push(identity);
        let mut count = 0;
        for entry in fs::read_dir(path).map_err(|error| unreadable(path, &error))? {
            let entry = entry.map_err(|error| unreadable(path, &error))?;
            let child = entry.file_name().into_string().map_err(|_| invalid("has a file whose name is not UTF-8"))?;
            let child = if name.is_empty() { child } else { format!("{name}/{child}") };
            match self.outputs.contains(&child) {
                true => output::warn(&format!("`{child}` is not uploaded, because it is an output")),
                false => count += self.walk(&entry.path(), &child, is_shared, ancestors)?,
            }
        }
        ancestors.pop();
        Ok(count)
    }

    fn insert(&mut self, name: &str, input: Input) -> Result<(), Failure> {
        match self.files.get_mut(name) {
            Some(known) if is_same(&known.source, &input.source) => known.is_shared |= input.is_shared,
            Some(_) => {
                let failure = Failure::usage(format!("two different inputs would be named `{name}`"));
                return Err(failure.with_fix("rename one with `--input PATH=NAME`"));
            }
            None => drop(self.files.insert(name.into(), input)),
        }
        if self.files.len() > INPUTS_MAX {
            let failure = Failure::usage(format!("the inputs have more than {INPUTS_MAX} files"));
            return Err(failure.with_fix("put small files into an archive, and unpack it in the task"));
        }
        Ok(())
    }

    /// Returns whether tasks have a file or folder with this normalized path.
    pub fn contains(&self, name: &str) -> bool {
        let folder = format!("{name}/");
        self.files.contains_key(name)
            || self.files.range(folder.clone()..).next().is_some_and(|(path, _)| path.starts_with(&folder))
    }

    /// Returns the name under which tasks see a local file, if it is an input.
    pub fn name_of(&self, local: &Path) -> Option<&str> {
        let is_it = |input: &Input| matches!(&input.source, Source::File(path) if path == local);
        self.files.iter().find(|(_, input)| is_it(input)).map(|(name, _)| name.as_str())
    }
}

fn is_same(one: &Source, other: &Source) -> bool {
    match (one, other) {
        (Source::File(one), Source::File(other)) => {
            one == other || one.canonicalize().ok() == other.canonicalize().ok()
        }
        _ => one == other,
    }
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    let path = path.to_string_lossy();
    let failure = Failure::usage(format!("cannot read the input {}: {error}", shell_word(&path)));
    match error.kind() {
        std::io::ErrorKind::NotFound => failure.with_fix("check the path, which is relative to the current folder"),
        _ => failure,
    }
}

fn components(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}

/// Normalizes a path that stays inside the current folder, which itself becomes the empty string.
pub fn relative(path: &str) -> Option<String> {
    let is_inside = !path.starts_with('/') && components(path).all(|name| name != "..");
    is_inside.then(|| components(path).collect::<Vec<_>>().join("/"))
}

fn last_component(path: &str) -> String {
    components(path).next_back().filter(|name| *name != "..").unwrap_or_default().into()
}

/// A path inside the current folder stays as it is, so that the same command works locally. Others lose their folder.
pub fn default_name(path: &str) -> String {
    relative(path).unwrap_or_else(|| last_component(path))
}

/// Names the paths that one pattern matches. Those outside the current folder lose the folders that all of them share.
pub fn names_of_matches(paths: &[String]) -> Vec<String> {
    let Some(first) = paths.first() else { return Vec::new() };
    let shared = |path: &String| components(path).zip(components(first)).take_while(|(a, b)| a == b).count();
    let common = paths.iter().map(shared).min().unwrap_or(0).min(components(first).count().saturating_sub(1));
    let outside = |path| components(path).skip(common).collect::<Vec<_>>().join("/");
    paths.iter().map(|path| relative(path).unwrap_or_else(|| outside(path.as_str()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn paths_outside_the_current_folder_are_shortened() {
        assert_eq!(["./a//b/", "../a/b", "/x/b", ".", ".."].map(default_name), ["a/b", "b", "b", "", ""]);
        let names = |paths: &[&str]| names_of_matches(&paths.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(names(&["/d/1/x.tif", "/d/2/x.tif"]), ["1/x.tif", "2/x.tif"]);
        assert_eq!(names(&["../d/x.tif"]), ["x.tif"]);
        assert_eq!(names(&["./d/x.tif"]), ["d/x.tif"]);
    }

    #[test]
    fn folder_keeps_executable_bits_and_omits_earlier_outputs() {
        let directory = tempfile::tempdir().expect("a directory");
        let root = directory.path();
        fs::create_dir(root.join("bin")).expect("a folder");
        for name in ["bin/sim", "data", "plot.png"] {
            fs::write(root.join(name), name).expect("a file");
        }
        fs::set_permissions(root.join("bin/sim"), fs::Permissions::from_mode(0o700)).expect("a mode");
        symlink("data", root.join("link")).expect("a link");
        let option = format!("{}=.", root.display());
        let mut inputs = Inputs::new(&["./plot.png".into()]);
        inputs.add_option(&option).expect("a readable folder");
        let found: Vec<_> = inputs.files.iter().map(|(name, input)| (name.as_str(), input.is_executable)).collect();
        assert_eq!(found, [("bin/sim", true), ("data", false), ("link", false)]);
        assert!(inputs.contains("bin") && !inputs.contains("bi"));

        let clash = inputs.add_option(&format!("{}/plot.png=data", root.display())).expect_err("the name is taken");
        assert!(clash.to_string().contains("two different inputs"), "{clash}");
        symlink("..", root.join("bin/up")).expect("a link");
        let cycle = Inputs::default().add_option(&option).expect_err("a cycle");
        assert!(cycle.to_string().contains("bin/up"), "{cycle}");
    }
}
