//! Collects the warnings that a transcode's first stage, the probe, produces about the source video.

use super::packets::Occurrences;
use forge_adapters::ffmpeg::outline::WARNINGS_MAX;
use forge_adapters::ffmpeg::spec::Spec;
use forge_adapters::waivers::Tolerance;
use forge_contract::adapter::Fault;
use forge_event::FailureCode;
use forge_kernels::host::Stop;
use forge_spec::results::format::counted;

/// The warnings about one transcode, without duplicates.
pub struct Findings<'s> {
    tolerance: Tolerance<'s>,
    warnings: Vec<String>,
}

impl<'s> Findings<'s> {
    /// Returns an empty list. The spec says which problems are errors.
    pub fn new(spec: &'s Spec) -> Findings<'s> {
        Findings { tolerance: spec.tolerance(), warnings: Vec::new() }
    }

    /// Records something that the output lacks, or that the user may not expect.
    pub fn warn(&mut self, message: String) {
        if !self.warnings.contains(&message) {
            self.warnings.push(message);
        }
    }

    /// Records a `problem` with the source video as a warning, followed by `remedy`, which says how the transcode deals
    /// with it.
    ///
    /// # Errors
    /// Fails with `code` if the job does not tolerate the problem.
    pub fn defect(&mut self, code: FailureCode, problem: &str, remedy: &str) -> Result<(), Stop> {
        let problem = self.tolerance.judge(Fault::new(code, problem))?;
        self.warn(format!("{problem}; {remedy}"));
        Ok(())
    }

    /// Records as a warning that the output lacks something which it needs in order to be right.
    ///
    /// # Errors
    /// Fails with `code` if the job does not tolerate the loss.
    pub fn loss(&mut self, code: FailureCode, message: String) -> Result<(), Stop> {
        let message = self.tolerance.judge(Fault::new(code, message))?;
        self.warn(message);
        Ok(())
    }

    /// Returns at most `WARNINGS_MAX` warnings. If there were more, the last one says how many were omitted.
    pub fn into_warnings(mut self) -> Vec<String> {
        if self.warnings.len() > WARNINGS_MAX {
            let omitted = self.warnings.split_off(WARNINGS_MAX - 1).len();
            self.warnings.push(format!("{omitted} more warnings were omitted"));
        }
        self.warnings
    }
}

/// Formats occurrences as in "2 gaps (first at 1.500 s)".
pub fn located(found: Occurrences, noun: &str) -> String {
    let first = if found.count > 1 { "first " } else { "" };
    format!("{} ({first}at {:.3} s)", counted(found.count, noun), found.first_us as f64 / 1e6)
}
