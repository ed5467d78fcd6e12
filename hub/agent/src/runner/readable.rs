//! Decides which of the machine's files a task may read.

use super::policy::{READABLE_VARIABLE, SandboxPolicy, listed_in};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

/// The system paths that dynamically linked programs and shell scripts need. Every sandbox may read those that exist on
/// the machine.
const SYSTEM: &str = "/bin /etc/alternatives /etc/ld.so.cache /gnu/store /lib /lib32 /lib64 /nix/store /sbin \
    /sys/devices/system/cpu /sys/devices/system/node /usr/bin /usr/lib /usr/lib32 /usr/lib64 /usr/libexec \
    /usr/local/bin /usr/local/lib /usr/local/lib64 /usr/sbin /usr/share";
/// Further system paths that users' commands may read, because compilers, TLS libraries and font libraries need them.
const COMMANDS: &str = "/etc/crypto-policies /etc/pki/ca-trust /etc/pki/tls/cert.pem /etc/pki/tls/certs \
    /etc/pki/tls/openssl.cnf /etc/ssl/ca-bundle.pem /etc/ssl/cert.pem /etc/ssl/certs /etc/ssl/openssl.cnf \
    /usr/include /var/cache/fontconfig /var/lib/ca-certificates /var/lib/ghostscript /var/lib/texmf";
/// Name prefixes of the entries of `/etc` that configure languages and libraries. Other entries may hold secrets.
const SETTINGS: &str = "ImageMagick OpenCL R ca-certificates debian_version fonts ghostscript java ld.so locale \
    localtime magic matplotlibrc mime.types nsswitch.conf octave openmpi os-release papersize perl protocols python \
    services terminfo texmf timezone";
/// The files that host name resolution needs.
pub const NETWORK: [&str; 4] = ["/etc/gai.conf", "/etc/host.conf", "/etc/hosts", "/etc/resolv.conf"];
/// The files that a task needs in order to look up its user and group. They are made readable in a sandbox without a
/// mount namespace, which cannot have its own versions.
pub const USERS: [&str; 2] = ["/etc/group", "/etc/passwd"];
/// The entries next to a `bin` folder that belong to the same software installation, and that tasks may therefore read
/// too. The CUDA toolkit keeps its compiler in `nvvm`, and its headers and libraries in `targets`.
const INSTALLATION: [&str; 8] = ["include", "lib", "lib64", "libexec", "nvvm", "pyvenv.cfg", "share", "targets"];
/// The variables that list where languages and compilers look for libraries.
const SEARCH_PATHS: &str = "CLASSPATH CPATH CPLUS_INCLUDE_PATH C_INCLUDE_PATH LD_LIBRARY_PATH LIBRARY_PATH NODE_PATH \
    OCTAVE_PATH PERL5LIB PKG_CONFIG_PATH PYTHONPATH RUBYLIB R_LIBS R_LIBS_SITE R_LIBS_USER";
/// Paths that are never granted, because a sandbox has its own versions of them.
const REPLACED: [&str; 3] = ["/dev", "/proc", super::message::MOUNTED_BASE];
const LINKS_MAX: usize = 16;

/// Returns the paths that a sandbox is never given: those that the policy hides, and those that it replaces.
fn excluded(policy: &SandboxPolicy) -> Vec<PathBuf> {
    policy.hidden().cloned().chain(REPLACED.map(PathBuf::from)).collect()
}

/// Returns a path that must be hidden from tasks and that either contains `folder` or lies inside it, if there is one.
/// `folder` must contain no symbolic links.
pub fn overlapping_hidden(policy: &SandboxPolicy, folder: &Path) -> Option<PathBuf> {
    let mut hidden = excluded(policy);
    if folder == "/tmp" {
        hidden.push(folder.into());
    }
    hidden.into_iter().find(|hidden| hidden.starts_with(folder) || folder.starts_with(hidden))
}

/// Returns whether `path`, which contains no links, belongs to the system or to a job's own software. Such a path holds
/// no private files of the agent's owner, so it need not be searched for credentials.
pub fn is_public(policy: &SandboxPolicy, path: &Path, job_software: Option<&Path>) -> bool {
    // A path in a hidden directory, such as the agent's data directory, counts as public too. The only such paths that
    // a sandbox is ever given are software that the agent has installed for a job.
    SYSTEM.split(' ').chain(COMMANDS.split(' ')).any(|system| path == Path::new(system))
        || job_software.is_some_and(|prefix| path.starts_with(prefix))
        || policy.hidden().any(|hidden| path.starts_with(hidden))
}

/// Returns what every command may read besides the system's programs: their settings, and the software that the agent's
/// `PATH` and other search paths lead to.
pub fn for_commands(policy: &SandboxPolicy) -> Vec<PathBuf> {
    let is_setting = |name: &str| SETTINGS.split(' ').any(|start| name.starts_with(start));
    let mut paths = Vec::from_iter(COMMANDS.split(' ').map(PathBuf::from));
    if let Ok(entries) = fs::read_dir("/etc") {
        let settings = entries.flatten().filter(|entry| entry.file_name().to_str().is_some_and(is_setting));
        paths.extend(settings.map(|entry| entry.path()));
    }
    for bin in listed_in("PATH") {
        paths.extend(installation(&bin));
    }
    for folder in SEARCH_PATHS.split(' ').flat_map(listed_in) {
        if !is_personal(&folder) && !is_checkout(&folder) {
            paths.push(folder);
        }
    }
    if let Some(base) = python_user_base() {
        paths.push(base.join("lib"));
    }
    paths.extend(policy.granted());
    paths
}

/// Returns the environment variables of this process that tell programs where software is installed, so that tasks can
/// inherit them. These are the known search paths, such as `PYTHONPATH`, and any other variable whose value consists
/// only of paths that commands can read anyway, or of the root folders of such installations. A credential never has
/// that form, so none is passed on.
pub fn software_variables(policy: &SandboxPolicy) -> Vec<(String, String)> {
    let readable = resolve(policy, for_commands(policy), None);
    let is_readable = |path: &Path| path.exists() && readable.iter().any(|folder| path.starts_with(folder));
    for folder in
        SEARCH_PATHS.split(' ').flat_map(listed_in).filter(|folder| is_checkout(folder) && !is_readable(folder))
    {
        tracing::warn!(
            "sandboxed tasks cannot read {}, which has a .git or .env and so may hold credentials; add it to \
             {READABLE_VARIABLE} to let them read it",
            folder.display()
        );
    }

    let is_software = |path: &Path| {
        !is_personal(path)
            && (is_readable(path) || ["lib", "lib64", "share"].iter().any(|part| is_readable(&path.join(part))))
    };
    let is_location = |(name, value): &(String, String)| {
        let mut paths = value.split(':').filter(|path| !path.is_empty()).map(Path::new);
        SEARCH_PATHS.split(' ').any(|search_path| search_path == name)
            || value.contains('/') && !name.starts_with("FORGE_") && paths.all(is_software)
    };
    crate::machine::variables().filter(is_location).collect()
}

/// Returns where `pip install --user` has put packages, if anywhere.
pub fn python_user_base() -> Option<PathBuf> {
    let base = std::env::home_dir()?.join(".local");
    let mut libraries = fs::read_dir(base.join("lib")).ok()?.flatten();
    let has_python = libraries.any(|entry| entry.file_name().as_encoded_bytes().starts_with(b"python"));
    has_python.then_some(base)
}

/// Returns the paths that a task must be able to read if `program` is a symbolic link, as the programs of pipx and
/// Homebrew are: the link's targets, and the installations that they belong to.
pub fn for_program(program: PathBuf) -> Vec<PathBuf> {
    let needed = |target: PathBuf| match target.parent().filter(|bin| bin.ends_with("bin")) {
        Some(bin) => installation(bin),
        None => vec![target],
    };
    link_targets(program).flat_map(needed).collect()
}

/// Returns each target in the chain of links that starts at a program.
pub(super) fn link_targets(program: PathBuf) -> impl Iterator<Item = PathBuf> {
    let follow = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    std::iter::successors(Some(program), follow).skip(1).take(LINKS_MAX)
}

/// Returns the paths that a task must be able to read in order to run the programs in the folder `bin`: that folder,
/// and neighbours such as `lib` and `share`. The whole parent directory is rarely included. For `~/.cargo/bin` it holds
/// credentials, and for a virtual environment it may be a user's project.
pub fn installation(bin: &Path) -> Vec<PathBuf> {
    let paths_of = |bin: &Path| {
        let mut paths = vec![bin.to_owned()];
        match bin.parent().filter(|prefix| !is_personal(prefix)) {
            // A conda environment, or a version manager with shims such as pyenv, needs the whole parent directory.
            Some(prefix) if bin.ends_with("shims") || prefix.join("conda-meta").is_dir() => paths.push(prefix.into()),
            // For `~/.local/bin`, add only `~/.local/lib`, because `~/.local/share` has the user's keyrings and
            // documents.
            Some(prefix) if prefix.ends_with(".local") => paths.push(prefix.join("lib")),
            Some(prefix) if bin.ends_with("bin") => paths.extend(INSTALLATION.map(|name| prefix.join(name))),
            _ => {}
        }
        paths.retain(|path| !is_personal(path));
        paths
    };
    // A virtual environment names the `bin` of the interpreter that it was made from.
    let settings = fs::read_to_string(bin.with_file_name("pyvenv.cfg")).unwrap_or_default();
    let base = settings.lines().filter_map(|line| line.split_once('=')).find(|(key, _)| key.trim() == "home");
    let mut paths = paths_of(bin);
    if let Some((_, base_bin)) = base {
        paths.extend(paths_of(Path::new(base_bin.trim())));
    }
    paths
}

/// Whether a directory looks like a source checkout, because it has a `.git` or `.env`. Such a directory often holds
/// credentials, so tasks may read it only if the agent's owner grants it explicitly.
fn is_checkout(folder: &Path) -> bool {
    [".env", ".git"].iter().any(|name| folder.join(name).exists())
}

/// Whether a directory is or contains the user's home directory or `/tmp`. Tasks may read such a directory only if the
/// agent's owner grants it explicitly.
fn is_personal(folder: &Path) -> bool {
    let Ok(folder) = folder.canonicalize() else { return false };
    let personal = std::env::home_dir().into_iter().chain(["/tmp".into()]);
    personal.filter_map(|path| path.canonicalize().ok()).any(|path| path.starts_with(&folder))
}

/// Returns the paths that a sandbox must make readable so that tasks can read the system's programs and `paths`, but
/// nothing that the policy hides. Every returned path exists, and none lies beneath another.
///
/// If the folder `job_software` is among the `paths`, it is included even though it lies in a hidden folder, such as
/// the agent's data directory.
pub fn resolve(policy: &SandboxPolicy, paths: Vec<PathBuf>, job_software: Option<&Path>) -> Vec<String> {
    let hidden = excluded(policy);
    let is_exempt =
        |path: &PathBuf| job_software == Some(path.as_path()) && hidden.iter().any(|hidden| path.starts_with(hidden));
    let (exempt, paths): (BTreeSet<_>, BTreeSet<_>) = paths.into_iter().partition(is_exempt);
    let mut found = resolve_without(SYSTEM.split(' ').map(PathBuf::from).chain(paths), &hidden);
    found.extend(exempt.into_iter().filter_map(|path| path.into_os_string().into_string().ok()));
    found
}

/// Returns the outermost existing paths that cover `paths` but nothing that is `hidden`.
fn resolve_without(paths: impl Iterator<Item = PathBuf>, hidden: &[PathBuf]) -> Vec<String> {
    let mut visible = Vec::new();
    for path in paths.filter(|path| path.is_absolute()) {
        let Ok(real) = path.canonicalize() else { continue };
        // If the path contains symbolic links, grant it both as given and as resolved. Programs use the given path, but
        // within another granted folder that is still a link, whose target has to be readable too.
        let is_plain = !path.components().any(|part| part == Component::ParentDir);
        if path != real && is_plain && !REPLACED.iter().any(|replaced| path.starts_with(replaced)) {
            add_visible(path, &real, hidden, &mut visible);
        }
        add_visible(real.clone(), &real, hidden, &mut visible);
    }
    // Sorting puts each directory before its contents.
    visible.sort();
    visible.dedup_by(|path, earlier| path.starts_with(earlier));
    visible.into_iter().filter_map(|path| path.into_os_string().into_string().ok()).collect()
}

/// Adds `path`, whose real path is `real`, to the readable paths in `found`, leaving out everything that is `hidden`.
/// Landlock cannot exclude part of a directory, so if the directory contains something hidden, its other entries are
/// added one by one instead.
pub(super) fn add_visible(path: PathBuf, real: &Path, hidden: &[PathBuf], found: &mut Vec<PathBuf>) {
    if hidden.iter().any(|hidden| real.starts_with(hidden)) {
        return;
    }
    // `/tmp` is also granted entry by entry, because mounting all of it would cover the task's private `/tmp`.
    let must_split = |real: &Path| real == Path::new("/tmp") || hidden.iter().any(|hidden| hidden.starts_with(real));
    if !must_split(real) {
        if real.is_dir() || real.is_file() {
            found.push(path);
        }
        return;
    }
    for entry in fs::read_dir(real).into_iter().flatten().flatten() {
        let Ok(target) = entry.path().canonicalize() else { continue };
        // A mount follows links, so one that leaves the directory would grant more than the directory does.
        if target == entry.path() || target.starts_with(real) && !must_split(&target) {
            add_visible(path.join(entry.file_name()), &target, hidden, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    fn tree(folders: &str) -> (tempfile::TempDir, PathBuf) {
        let base = tempfile::tempdir().expect("create a directory");
        let root = base.path().canonicalize().expect("the directory exists");
        folders.split(' ').for_each(|folder| fs::create_dir_all(root.join(folder)).expect("create a directory"));
        (base, root)
    }

    fn visible(root: &Path, paths: Vec<PathBuf>, hidden: &[PathBuf]) -> String {
        resolve_without(paths.into_iter(), hidden).join(" ").replace(&format!("{}/", root.display()), "")
    }

    #[test]
    fn hidden_directories_are_cut_out_under_every_name() {
        let (_base, root) = tree("opt/tool opt/var/agent/blobs opt/var/log outside");
        for (link, target) in [("alias", "opt"), ("opt/key", "var/agent"), ("opt/out", "../outside"), ("opt/up", ".")] {
            symlink(target, root.join(link)).expect("create a link");
        }
        let paths = vec![root.join("alias"), root.join("opt/var/agent/blobs")];
        let found = visible(&root, paths, &[root.join("opt/var/agent")]);
        assert_eq!(found, "alias/tool alias/var/log opt/tool opt/var/log");
    }

    #[test]
    fn a_path_entry_grants_its_installation_but_not_its_neighbours() {
        let (_base, root) = tree(
            "project/bin project/lib project/secrets python/bin python/lib pyenv/shims pyenv/versions \
             .local/bin .local/share",
        );
        let settings = format!("home = {}/python/bin\n", root.display());
        fs::write(root.join("project/pyvenv.cfg"), settings).expect("write a file");
        let paths = ["project/bin", "pyenv/shims", ".local/bin"].map(|bin| installation(&root.join(bin))).concat();
        let expected = ".local/bin project/bin project/lib project/pyvenv.cfg pyenv python/bin python/lib";
        assert_eq!(visible(&root, paths, &[]), expected);
    }
}
