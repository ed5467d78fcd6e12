//! `--in-place`: writes a marker file by which agents recognise the current folder on a shared disk, and packs this
//! process's environment variables for the tasks.

use crate::session::Session;
use crate::terminal::fail::Failure;
use crate::terminal::output;
use base64::Engine;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use forge_tasks::command::in_place::{InPlace, Marker};
use rustix::fs::{Mode, OFlags};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The variables that differ between two shells of one user, and would keep `--reuse` from reusing anything.
const OF_SESSION: &str = "_ OLDPWD SHLVL SSH_AGENT_PID SSH_AUTH_SOCK SSH_CLIENT SSH_CONNECTION SSH_TTY STY TMUX \
    TMUX_PANE WINDOW WINDOWID XDG_SESSION_ID";
/// Maximum size of a packed environment, which is part of a spec.
const PACKED_BYTES_MAX: usize = 48 << 10;

/// Which of this process's variables a task gets.
#[derive(Clone, Copy, PartialEq, Default)]
pub enum Exported {
    #[default]
    All,
    /// The variables that a login shell starts with.
    Login,
}

/// Describes the current folder for a job that runs in it. Unless this is a dry run, it appends a random token to a
/// marker file in the folder, so that an agent can check that it sees this very folder and not a copy.
pub async fn describe(session: &Session, is_dry_run: bool) -> Result<InPlace, Failure> {
    let folder = std::env::current_dir().ok().and_then(|folder| folder.into_os_string().into_string().ok());
    let folder = folder.ok_or_else(|| Failure::usage("the current folder is gone, or its path is not UTF-8"))?;
    let user = session.user().await?.to_string();
    let umask = rustix::process::umask(Mode::empty());
    let marker = if is_dry_run { Ok(Marker::default()) } else { mark() };
    rustix::process::umask(umask);
    let marker = marker.map_err(|error| {
        Failure::usage(format!("cannot mark {folder} with the file by which agents recognise it: {error}"))
            .with_fix("submit from a folder that you can write to")
    })?;
    Ok(InPlace { folder, marker: marker.encode(), user, umask: umask.as_raw_mode() as _, python: None })
}

fn mark() -> io::Result<Marker> {
    let marker = Marker { uid: rustix::process::getuid().as_raw(), token: rand::random(), ..Marker::default() };
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::APPEND | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    let mut file = File::from(rustix::fs::open(marker.file_name(), flags, Mode::from_raw_mode(0o644))?);
    let line = marker.line();
    file.write_all(line.as_bytes())?;
    let offset = file.stream_position()?.saturating_sub(line.len() as u64);
    Ok(Marker { inode: file.metadata()?.ino(), offset, ..marker })
}

/// Packs this process's environment variables, compressed and in base64, into the value of
/// [`ENVIRONMENT`](forge_tasks::command::in_place::ENVIRONMENT), from which tasks that run in `folder` get them.
pub fn environment(exported: Exported, folder: &str) -> Result<String, Failure> {
    let mut variables = BTreeMap::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        let is_wanted = exported == Exported::All || matches!(name.as_str(), "HOME" | "LOGNAME" | "SHELL" | "USER");
        // The `FORGE_` variables are left out because they hold API keys and tokens.
        if !is_wanted || name.starts_with("FORGE_") || OF_SESSION.split(' ').any(|listed| listed == name) {
            continue;
        }
        match value.into_string() {
            Ok(value) => drop(variables.insert(name, value)),
            Err(_) => output::warn(&format!("the variable `{name}` is not passed on, because it is not UTF-8")),
        }
    }
    let is_current = |path: &String| Path::new(path).canonicalize().is_ok_and(|real| real == Path::new(folder));
    if !variables.get("PWD").is_some_and(is_current) {
        variables.insert("PWD".into(), folder.into());
    }

    let text = output::join(&variables, "\0", |(name, value)| format!("{name}={value}"));
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::best());
    let compressed = encoder.write_all(text.as_bytes()).and_then(|()| encoder.finish()).map_err(anyhow::Error::from)?;
    let packed = base64::prelude::BASE64_STANDARD.encode(compressed);
    if packed.len() > PACKED_BYTES_MAX
        && let Some((largest, _)) = variables.iter().max_by_key(|(_, value)| value.len())
    {
        return Err(Failure::usage(format!("the environment exceeds {} KiB when compressed", PACKED_BYTES_MAX >> 10))
            .with_fix(format!("unset what tasks do not need; the largest variable is `{largest}`")));
    }
    Ok(packed)
}
