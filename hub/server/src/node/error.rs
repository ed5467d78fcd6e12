//! The errors of starting a node.

use super::addresses::AddressError;
use super::certificates::CertificateError;
use super::config::ConfigError;
use super::data_dir::DataDirError;
use crate::budget::RUNNING_DIR;
use crate::storage::blobs::StoreError;
use forge_log::OpenError;
use forge_network::IdentityError;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("failed to load the node's key")]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("failed to open the log in {dir}")]
    Log { dir: PathBuf, source: OpenError },
    #[error("{}", if .0.kind() == io::ErrorKind::ResourceBusy {
        "a node is already running with this data directory"
    } else {
        "failed to open the database of finished jobs"
    })]
    Retired(#[source] io::Error),
    #[error("failed to start the node's threads")]
    Thread(#[source] io::Error),
    #[error("failed to listen for {what} on {address}{}", if source.kind() == io::ErrorKind::AddrInUse { " (another process is using this port; stop it or choose another port with --listen)" } else { "" })]
    Listen { what: &'static str, address: SocketAddr, source: io::Error },
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("failed to open the blob directory")]
    Blobs(#[source] io::Error),
    #[error("failed to open the `{RUNNING_DIR}` directory in the node's data directory")]
    Crashes(#[source] io::Error),
    #[error("cannot use object store bucket {bucket}")]
    Store { bucket: String, source: StoreError },
    #[error("recovery of {0} was interrupted; run `forge hub recover --data {0}` again")]
    Recovering(PathBuf),
}
