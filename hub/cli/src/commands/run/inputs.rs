//! Finds the local files that become a job's inputs, and decides where tasks see them.

use super::workdir;
use crate::arguments::each;
use crate::arguments::input_filter::{self, InputFilter, Reason};
use crate::remote::url::{self, is_url};
use crate::terminal::fail::Failure;
use crate::terminal::output::{list_paths, shell_word, warn};
use bytes::Bytes;
use forge_tasks::command::{Pattern, TREE_ENTRIES_MAX, WRITABLE};
use forge_tasks::command::{TreeEntry, resolve_link};
use std::collections::{BTreeMap, BTreeSet};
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
    /// A file on a server, or a prefix in a bucket.
    Url(String),
    /// An empty folder.
    Folder,
    /// A symbolic link with this target.
    Link(String),
    /// A file of this size that the user cannot read. It is not uploaded: tasks see it in listings, but cannot read it
    /// either.
    Placeholder(u64),
}

pub struct Input {
    pub source: Source,
    pub bytes: u64,
    pub is_executable: bool,
    pub mtime_ns: Option<i64>,
    pub role: Role,
}

/// How tasks get an input.
#[derive(Clone, Copy)]
pub struct Role {
    /// Whether every task gets it, as opposed to those whose parameters name it.
    pub is_shared: bool,
    pub is_writable: bool,
}

impl Role {
    pub const SHARED: Role = Role { is_shared: true, is_writable: false };

    /// Splits the value of an `--input` from its `:rw`, if it has that.
    pub fn split(text: &str) -> (String, Role) {
        match text.strip_suffix(WRITABLE) {
            Some(path) => (path.into(), Role { is_writable: true, ..Role::SHARED }),
            None => (text.into(), Role::SHARED),
        }
    }
}

impl Input {
    pub fn url(&self) -> Option<&str> {
        if let Source::Url(url) = &self.source { Some(url) } else { None }
    }

    pub fn new(source: Source, role: Role) -> Input {
        let bytes = if let Source::Memory(contents) = &source { contents.len() as u64 } else { 0 };
        Input { source, bytes, is_executable: false, mtime_ns: None, role }
    }
}

/// A job's inputs by their path in a task's folder.
#[derive(Default)]
pub struct Inputs {
    pub files: BTreeMap<String, Input>,
    /// The outputs that are plain paths. An input inside one of them is writable, as it would be in a local run.
    outputs: Vec<String>,
    filter: InputFilter,
    /// The files and folders inside input folders that are not uploaded, each with the reason and the path that tasks
    /// would have seen.
    left_out: Vec<(Reason, String)>,
    /// The local folders whose contents go to the top of a task's folder, as with `--input .`.
    top_folders: Vec<PathBuf>,
    /// The value of `--workdir`. An input in that folder has the same place in a task's folder.
    pub workdir: Option<PathBuf>,
    /// The files and folders that the user has named, by their paths in a task's folder.
    named: BTreeSet<String>,
}

impl Inputs {
    pub fn new(outputs: &[String]) -> Inputs {
        let outputs = outputs.iter().filter(|text| !Pattern::new(text).is_glob()).filter_map(|text| relative(text));
        Inputs { outputs: outputs.collect(), ..Inputs::default() }
    }

    /// Adds the value of one `--input`: `PATH`, `PATH=NAME` or a pattern.
    pub fn add_option(&mut self, text: &str, role: Role) -> Result<(), Failure> {
        let exists = |path: &str| Path::new(path).symlink_metadata().is_ok();
        // The name of an existing file is taken literally, even if it contains `=`.
        let path_and_name = if is_url(text) {
            rename_url(text)
        } else if exists(text) {
            None
        } else {
            text.rsplit_once('=')
        };
        match path_and_name {
            Some((path, name)) => {
                let invalid = || Failure::usage(format!("`--input {text}`: `{name}` is outside the task's folder"));
                let name = relative(name).ok_or_else(|| invalid().with_fix("use a relative name without `..`"))?;
                let name = if name.is_empty() && !Path::new(path).is_dir() { last_component(path) } else { name };
                self.add(path, &name, role)
            }
            None if !exists(text) && !is_url(text) && text.contains(['*', '?', '[']) => {
                let paths = each::matches(Path::new(text));
                let paths = paths.map_err(|detail| Failure::usage(format!("`--input {text}`: {detail}")))?;
                paths.iter().try_for_each(|path| self.add(path, &self.name_for(path), role))
            }
            None => self.add(text, &self.name_for(text), role),
        }
    }

    /// Returns the path at which tasks see a local path that the user has not renamed.
    fn name_for(&self, path: &str) -> String {
        workdir::locate(self.workdir.as_deref(), path).unwrap_or_else(|| default_name(path))
    }

    /// Adds the contents of the working directory, if there is one. Call it after the named inputs, which take
    /// precedence and do not count towards its limits.
    pub fn add_workdir(&mut self) -> Result<(), Failure> {
        let Some(folder) = self.workdir.clone() else { return Ok(()) };
        if !folder.is_dir() {
            return Err(Failure::usage(format!("`--workdir {}` is not a folder", folder.display())));
        }
        let mut found = Inputs::default();
        let walked = found.walk(&folder, "", "", Role::SHARED, &folder);
        // The walk fails in a huge folder, for which the check of the size has the better message.
        let unnamed = found.files.iter().filter(|(name, _)| !self.contains(name));
        workdir::check_size(&Vec::from_iter(unnamed.map(|(name, input)| (name.as_str(), input.bytes))))?;
        walked?;

        for (name, input) in found.files {
            if let Some(named) = self.files.get_mut(&name) {
                named.role.is_shared = true;
            } else if !self.contains(&name) {
                self.insert(&name, input)?;
            }
        }
        self.left_out.extend(found.left_out);
        self.top_folders.push(folder);
        Ok(())
    }

    /// Adds a file, a pipe, or a folder without its private files, so that tasks see it at `name`. An empty `name` puts
    /// a folder's contents directly into the task's folder.
    ///
    /// A relative symbolic link that stays inside the added folder is sent as a link. Any other link is followed.
    pub fn add(&mut self, path: &str, name: &str, role: Role) -> Result<(), Failure> {
        if is_url(path) {
            return url::check(path).and_then(|()| self.insert(name, Input::new(Source::Url(path.into()), role)));
        }
        let local = Path::new(path);
        let metadata = fs::metadata(local).map_err(|error| unreadable(local, &error))?;
        if !metadata.is_file() && !metadata.is_dir() {
            return self.add_pipe(fs::File::open(local).map_err(|error| unreadable(local, &error))?, path, name);
        }
        if name.is_empty() && !self.top_folders.iter().any(|folder| folder == local) {
            self.top_folders.push(local.into());
        }
        fs::File::open(local).map_err(|error| unreadable(local, &error))?;
        self.named.insert(name.into());
        self.walk(local, name, name, role, local)
    }

    /// Returns the local inputs in groups. Small files are uploaded together in one blob (a pack), but only with files
    /// of the same group.
    ///
    /// A task should not have to download other tasks' files to get the shared ones, and a project's folder should not
    /// be uploaded again because each job adds a small file to it.
    pub fn pack_groups(&self) -> Vec<Vec<(&String, &Input)>> {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (name, input) in self.files.iter().filter(|(_, input)| input.url().is_none()) {
            let top_folder = match &input.source {
                Source::File(path) => self.top_folders.iter().position(|folder| path.starts_with(folder)),
                _ => None,
            };
            // The flag is negated so that the groups of shared files sort first.
            groups.entry((!input.role.is_shared, top_folder)).or_default().push((name, input));
        }
        groups.into_values().collect()
    }

    /// Returns the paths inside input folders that are not uploaded, each with the reason. A path that the user has
    /// also named as an input is uploaded, and so is not listed.
    pub fn left_out(&self) -> BTreeMap<String, &'static str> {
        let absent = self.left_out.iter().filter(|(_, name)| !self.contains(name));
        absent.map(|(reason, name)| (name.clone(), reason.name())).collect()
    }

    /// Fails if an input folder contains files that may hold a secret, and warns about files that cannot be sent.
    /// Call it after adding the last input.
    pub fn check_left_out(&self) -> Result<(), Failure> {
        let left_out_as = |wanted: Reason| {
            let unnamed = self.left_out.iter().filter(|(reason, name)| *reason == wanted && !self.named.contains(name));
            BTreeSet::from_iter(unnamed.map(|(_, name)| name.clone()))
        };
        let suspicious = left_out_as(Reason::Suspicious);
        if !suspicious.is_empty() {
            return Err(Failure::usage(format!("these files may hold secrets: {}", list_paths(&suspicious, 0)))
                .with_fix(input_filter::NAME_OR_IGNORE)
                .with_fix("or name a file with `--input` to send it this time"));
        }
        let unsupported = left_out_as(Reason::Unsupported);
        if !unsupported.is_empty() {
            warn(&format!("not sending {} ({})", list_paths(&unsupported, 0), Reason::Unsupported.name()));
        }
        Ok(())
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
        self.insert(name, Input::new(Source::Memory(contents.into()), Role::SHARED))
    }

    /// Adds the local `path` recursively, so that tasks see it at `name`.
    ///
    /// `root` is the name of the folder that the user has given or that a link has led to; only links that stay inside
    /// it are sent as links. `named` is the local path that the user has given.
    fn walk(&mut self, path: &Path, name: &str, root: &str, role: Role, named: &Path) -> Result<(), Failure> {
        let metadata = fs::metadata(path).map_err(|error| unreadable(path, &error))?;
        if metadata.is_file() {
            let bytes = metadata.len();
            let is_executable = metadata.mode() & 0o111 != 0;
            let mtime_ns = TreeEntry::mtime_ns_of(metadata.mtime(), metadata.mtime_nsec());
            // A file without any permissions counts as unreadable even for root.
            if metadata.mode() & 0o777 == 0 || !input_filter::is_readable(path) {
                return self.insert(name, Input { mtime_ns, ..Input::new(Source::Placeholder(bytes), role) });
            }
            return self
                .insert(name, Input { source: Source::File(path.into()), bytes, is_executable, mtime_ns, role });
        }
        for entry in fs::read_dir(path).map_err(|error| unreadable(path, &error))? {
            let entry = entry.map_err(|error| unreadable(path, &error))?;
            let child = entry.file_name().to_string_lossy().into_owned();
            let child = if name.is_empty() { child } else { format!("{name}/{child}") };
            let path_in_root = child[root.len()..].trim_start_matches('/');
            let target = fs::read_link(entry.path()).ok().and_then(|target| target.to_str().map(String::from));
            // A link that stays inside the root remains a link, unless it stands for a git-annex file.
            let is_inside = target.as_ref().is_some_and(|target| resolve_link(path_in_root, target).is_some());
            let stays_link = is_inside && !input_filter::is_annexed(&entry.path());

            let mut reason = self.filter.check(&entry.path(), named).map_err(Failure::usage)?;
            if reason.is_none() && !input_filter::is_supported_entry(&entry.path(), stays_link) {
                reason = Some(Reason::Unsupported);
            }
            if let Some(reason) = reason {
                self.left_out.push((reason, child));
                continue;
            }
            match target {
                Some(target) if stays_link => self.insert(&child, Input::new(Source::Link(target), role))?,
                // Any other link is followed, and becomes the root of what is below it.
                _ if entry.path().is_symlink() => self.walk(&entry.path(), &child, &child, role, named)?,
                _ => self.walk(&entry.path(), &child, root, role, named)?,
            }
        }
        // Only an empty folder needs an entry of its own.
        if name.is_empty() || self.contains(name) {
            Ok(())
        } else {
            self.insert(name, Input::new(Source::Folder, role))
        }
    }

    pub fn is_output(&self, name: &str) -> bool {
        self.outputs.iter().any(|output| Path::new(name).starts_with(output))
    }

    /// Adds one input. If the same file is added twice under one name, it is shared or writable if either addition says
    /// so. Fails if a different input already has that name.
    fn insert(&mut self, name: &str, mut input: Input) -> Result<(), Failure> {
        input.role.is_writable |= self.is_output(name);
        // A parent folder was recorded as empty if all its contents were left out. It is no longer empty.
        for (end, _) in name.match_indices('/') {
            if self.files.get(&name[..end]).is_some_and(|folder| folder.source == Source::Folder) {
                self.files.remove(&name[..end]);
            }
        }
        match self.files.get_mut(name) {
            Some(existing) if is_same(&existing.source, &input.source) => {
                existing.role.is_shared |= input.role.is_shared;
                existing.role.is_writable |= input.role.is_writable;
            }
            Some(_) => {
                let failure = Failure::usage(format!("two different inputs would be named `{name}`"));
                return Err(failure.with_fix("rename one with `--input PATH=NAME`"));
            }
            None => drop(self.files.insert(name.into(), input)),
        }
        if self.files.len() > TREE_ENTRIES_MAX {
            let failure = Failure::usage(format!("the inputs have more than {TREE_ENTRIES_MAX} files"));
            return Err(failure.with_fix("put small files into an archive, and unpack it in the task"));
        }
        Ok(())
    }

    /// Returns whether tasks have a file or folder with this normalized path.
    pub fn contains(&self, name: &str) -> bool {
        let folder = format!("{name}/");
        let is_link = |end| self.files.get(&name[..end]).is_some_and(|input| matches!(input.source, Source::Link(_)));
        let is_behind_link = name.match_indices('/').any(|(end, _)| is_link(end));
        let is_folder = self.files.range(folder.clone()..).next().is_some_and(|(path, _)| path.starts_with(&folder));
        self.files.contains_key(name) || is_behind_link || is_folder
    }
}

/// Returns whether the value of an `--input` names a local file as it is, with or without `=NAME`.
pub fn exists(text: &str) -> bool {
    Path::new(text).exists()
        || text.rsplit_once('=').is_some_and(|(path, name)| !name.contains('{') && Path::new(path).exists())
}

/// Splits `URL#NAME`. An `=` is too common in URLs to introduce the name.
pub fn rename_url(text: &str) -> Option<(&str, &str)> {
    text.rsplit_once('#')
}

/// Returns whether two sources are equal, or are paths to the same file.
fn is_same(one: &Source, other: &Source) -> bool {
    match (one, other) {
        (Source::File(one), Source::File(other)) => {
            one == other || one.canonicalize().ok() == other.canonicalize().ok()
        }
        _ => one == other,
    }
}

fn unreadable(path: &Path, error: &std::io::Error) -> Failure {
    let is_link = path.is_symlink();
    let path = path.to_string_lossy();
    let failure = Failure::usage(format!("cannot read the input {}: {error}", shell_word(&path)));
    match error.kind() {
        std::io::ErrorKind::NotFound if is_link => {
            failure.with_fix("it is a broken symbolic link; remove or repair it")
        }
        std::io::ErrorKind::NotFound => failure.with_fix("check the path, which is relative to the current folder"),
        _ => failure,
    }
}

fn components(path: &str) -> impl DoubleEndedIterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}

/// Normalizes a path that stays inside the current folder, which itself becomes the empty string.
pub fn relative(path: &str) -> Option<String> {
    if path.starts_with('/') || is_url(path) || components(path).any(|name| name == "..") {
        return None;
    }
    Some(components(path).collect::<Vec<_>>().join("/"))
}

fn last_component(path: &str) -> String {
    components(if is_url(path) { url::location(path) } else { path })
        .next_back()
        .filter(|name| *name != "..")
        .unwrap_or_default()
        .into()
}

/// Returns the path at which tasks see an input. A path inside the current folder is kept, so that the same command
/// works locally. Any other is reduced to its last component.
pub fn default_name(path: &str) -> String {
    relative(path).unwrap_or_else(|| last_component(path))
}

/// Returns the paths at which tasks see the files that one pattern has matched. For files outside the current folder,
/// the leading folders that all matches have in common are removed.
pub fn names_of_matches(workdir: Option<&Path>, paths: &[String]) -> Vec<String> {
    let Some(first) = paths.first() else { return Vec::new() };
    let shared_with_first = |path: &String| components(path).zip(components(first)).take_while(|(a, b)| a == b).count();
    let folder_count = components(first).count().saturating_sub(1);
    let common_count = paths.iter().map(shared_with_first).fold(folder_count, usize::min);
    let without_common_folders = |path| components(path).skip(common_count).collect::<Vec<_>>().join("/");
    paths
        .iter()
        .map(|path| workdir::locate(workdir, path).unwrap_or_else(|| without_common_folders(path.as_str())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn paths_outside_the_current_folder_are_shortened() {
        assert_eq!(["./a//b/", "../a/b", "/x/b", ".", ".."].map(default_name), ["a/b", "b", "b", "", ""]);
        let names = |paths: &[&str]| names_of_matches(None, &paths.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(names(&["/d/1/x.tif", "/d/2/x.tif"]), ["1/x.tif", "2/x.tif"]);
        assert_eq!(names(&["../d/x.tif"]), ["x.tif"]);
        assert_eq!(names(&["./d/x.tif"]), ["d/x.tif"]);
    }

    #[test]
    fn folder_keeps_executable_bits_and_earlier_outputs_are_writable() {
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
        inputs.add_option(&option, Role::SHARED).expect("a readable folder");
        let found: Vec<_> = inputs.files.iter().map(|(name, input)| (name.as_str(), input.is_executable)).collect();
        assert_eq!(found, [("bin/sim", true), ("data", false), ("link", false), ("plot.png", false)]);
        assert!(inputs.files["plot.png"].role.is_writable && !inputs.files["data"].role.is_writable);
        assert!(inputs.contains("bin") && !inputs.contains("bi"));

        let clash = inputs
            .add_option(&format!("{}/plot.png=data", root.display()), Role::SHARED)
            .expect_err("the name is taken");
        assert!(clash.to_string().contains("two different inputs"), "{clash}");
        symlink(root, root.join("bin/up")).expect("a link");
        inputs.add_option(&option, Role::SHARED).expect("a readable folder");
        assert_eq!(inputs.left_out, [(Reason::Unsupported, "bin/up".into())]);
    }
}
