//! Prints the notices of the REST client, such as retries and warnings from the hub.

use super::output::{self, Format};
use forge_client::{Notice, Observer};
use forge_event::Timestamp;
use std::sync::{Once, OnceLock};

/// Prints the REST client's notices to stderr. Each kind of hint is printed only once, and retries only with `verbose`.
pub struct Notices {
    format: Format,
    verbose: bool,
    hints: [Once; 3],
    warning: Once,
    /// The log time that `--at` resolved to.
    pub as_of: OnceLock<Timestamp>,
}

impl Notices {
    pub fn new(format: Format, verbose: bool) -> Notices {
        Notices { format, verbose, hints: [const { Once::new() }; 3], warning: Once::new(), as_of: OnceLock::new() }
    }
}

impl Observer for Notices {
    /// Prints a notice from the client. Only the first warning and the first hint of each kind are printed.
    fn notice(&self, notice: Notice<'_>) {
        let [delayed, pruned, as_of] = &self.hints;
        let (once, hint) = match notice {
            Notice::Retrying { .. } if !self.verbose => return,
            Notice::Retrying { node, cause } => return output::err(&format!("{node}: {cause}; retrying")),
            Notice::Waiting { cause } => return output::waiting(cause),
            Notice::Warning(text) => return self.warning.call_once(|| output::warn(text)),
            Notice::Delayed { cause, remaining } => {
                (delayed, format!("{cause}; retrying for {:.0} s", remaining.as_secs_f64()))
            }
            Notice::Pruned { index } => (pruned, format!("events up to {index} have been pruned and are not shown")),
            Notice::AsOf { index, time } => {
                self.as_of.get_or_init(|| time);
                (as_of, format!("as of {time} (event {index})"))
            }
        };
        once.call_once(|| output::hint(self.format, &hint));
    }
}
