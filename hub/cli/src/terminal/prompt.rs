//! Asks for confirmation on a terminal.

use super::fail::{Failure, INTERRUPTED, OTHER};
use super::output;
use std::io::{IsTerminal, Write};
use tokio::signal::unix::{SignalKind, signal};

/// Returns whether to prompt for confirmation: `--yes` was not given, and stdin and stderr are terminals.
pub fn is_interactive(yes: bool) -> bool {
    !yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Asks the user to confirm an irreversible action.
pub fn confirm(yes: bool, what: &str) -> Result<(), Failure> {
    if !is_interactive(yes) {
        return Ok(());
    }
    ask(&format!("{what}? This cannot be undone."))
}

/// Fails unless the user answers yes.
pub fn ask(question: &str) -> Result<(), Failure> {
    let answer = prompt(&format!("{question} [y/N]"));
    if matches!(&*answer, "y" | "Y" | "yes") {
        return Ok(());
    }
    output::err("Aborted; nothing was changed.");
    Err(Failure::silent(OTHER))
}

/// Counts what an action would affect, and names the first few, as in `2 API keys: k9, k12`.
pub fn some_of(names: &[String], noun: &str) -> String {
    const NAMED_MAX: usize = 10;
    let count = forge_api::readable::counted(names.len() as u64, noun);
    match names.len() {
        0 => format!("no {noun}s"),
        1..=NAMED_MAX => format!("{count}: {}", names.join(", ")),
        _ => format!("{count}: {}, …", names[..NAMED_MAX].join(", ")),
    }
}

/// Prints a prompt to stderr and reads one line from stdin. Ctrl-C exits the process.
fn prompt(question: &str) -> String {
    let mut answer = String::new();
    exit_on_interrupt();
    let written = write!(anstream::stderr(), "{} ", output::escaped(question));
    match written.and_then(|()| std::io::stdin().read_line(&mut answer)) {
        Ok(_) => answer.trim().into(),
        Err(_) => String::new(),
    }
}

/// Exits on Ctrl-C while this thread is blocked on stdin. Tokio has replaced the default signal handler, and this
/// thread's runtime cannot run, so a second thread has to wait for the signal.
fn exit_on_interrupt() {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let interrupt = {
        let _guard = runtime.enter();
        signal(SignalKind::interrupt())
    };
    if let Ok(mut interrupt) = interrupt {
        std::thread::spawn(move || {
            runtime.block_on(interrupt.recv());
            output::err("");
            std::process::exit(i32::from(INTERRUPTED));
        });
    }
}
