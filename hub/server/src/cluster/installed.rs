//! Lets a running node question the newly installed program that will replace it in an upgrade.

use forge_adapters::Registry;
use forge_api::requests::UpgradeTarget;
use forge_event::Version;
use forge_projections::{Adapters, World};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The program that is installed at the path from which a node was started. Errors are messages for the operator.
pub trait Installed: Send + Sync {
    /// Returns the program's version.
    fn version(&self) -> BoxFuture<'_, Result<Version, String>>;

    /// Has the installed program import a copy of the state as a dry run of the upgrade. No file is changed.
    fn trial(&self, state: World) -> BoxFuture<'_, Result<Trial, String>>;
}

/// The outcome of a dry run of an upgrade, in which the new program imports a copy of the state. Its JSON form must
/// never change, because the previous release reads it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Trial {
    /// The digest of the imported state.
    pub digest: String,
    /// Each kind and version whose unfinished jobs the program continues.
    pub adapters: BTreeSet<(String, u16)>,
}

impl Trial {
    /// Converts `state` to the cluster format `format`, as an upgrade would, and checks that this build can continue
    /// its unfinished jobs.
    ///
    /// # Errors
    /// If the state's format is too old, or this build cannot continue one of its jobs.
    pub fn of(mut state: World, format: u8) -> Result<Trial, String> {
        state.import(format).map_err(|error| error.to_string())?;
        state.check_unfinished_jobs(&Registry).map_err(|error| error.to_string())?;
        Ok(Trial { digest: state.state_digest().digest.to_string(), adapters: own_adapters() })
    }
}

/// Returns each version of each kind whose jobs this build continues. It plans those of earlier versions again.
fn own_adapters() -> BTreeSet<(String, u16)> {
    let mut adapters = BTreeSet::new();
    for kind in Registry.kinds() {
        let newest = Registry.newest(kind).map_or(0, |adapter| adapter.version());
        adapters.extend((1..=newest).map(|version| (kind.to_owned(), version)));
    }
    adapters
}

/// Describes this build, which has this `version`, to running nodes, so that they can check whether they can be
/// upgraded to it.
pub fn as_target(version: Version) -> UpgradeTarget {
    let adapters = own_adapters().iter().map(|(kind, version)| adapter_name(kind, *version)).collect();
    UpgradeTarget { release: version.release.to_string(), cluster_format: version.format, adapters }
}

/// Returns the name of an adapter in an [`UpgradeTarget`].
pub(super) fn adapter_name(kind: &str, version: u16) -> String {
    format!("{kind}/{version}")
}

/// Returns the job kinds for which another build lacks the adapter version that this build uses. That build could not
/// continue jobs of these kinds.
pub(super) fn incompatible_kinds(has_adapter: impl Fn(&str, u16) -> bool) -> Vec<String> {
    let is_missing = |kind: &String| Registry.newest(kind).is_some_and(|adapter| !has_adapter(kind, adapter.version()));
    Registry.kinds().into_iter().map(String::from).filter(is_missing).collect()
}
