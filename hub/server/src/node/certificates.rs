//! Loads a node's certificates for REST, when it is initialised, started or told to reload them.

use super::addresses::{AddressError, HostPort};
use super::config::{NodeFile, TlsConfig};
use super::data_dir::{self, DataDirError};
use crate::clock::Clock;
use crate::ingress::{RestCa, RestTls, ServerCertificate, TlsError};
use crate::telemetry::metrics::Metrics;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;
use tracing::warn;

/// Loading a certificate that expires sooner than this logs a warning.
const EXPIRY_WARNING_MS: u64 = 14 * 24 * 3600 * 1000;
const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Why a node's certificates cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    #[error("cannot read {path}")]
    File { path: PathBuf, source: io::Error },
    #[error("a server certificate and its key must be set together: `--tls-cert` and `--tls-key`")]
    Unpaired,
    #[error("TLS is configured, but the node serves plain HTTP; remove one of the two settings")]
    Plain,
    #[error("cannot serve {path} as the TLS certificate")]
    Supplied { path: PathBuf, source: TlsError },
    #[error("cannot issue a certificate for REST")]
    Issued(#[from] TlsError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// The operator's CA, which `forge hub init` copies into the data directory.
#[derive(Clone, Debug, Default)]
pub struct CaFiles {
    pub certificate: Option<PathBuf>,
    /// The CA's private key. With it, this CA replaces the generated CA. Without it, both CAs are trusted.
    pub key: Option<PathBuf>,
}

fn read(path: &Path) -> Result<String, CertificateError> {
    std::fs::read_to_string(path).map_err(|source| CertificateError::File { path: path.into(), source })
}

impl CaFiles {
    /// Combines the configured CA files with the `cluster`'s CA. A CA with its key replaces the cluster's, and one
    /// without is trusted in addition. If only a server's chain is configured, its last certificate is trusted.
    pub(super) fn add_to(&self, cluster: RestCa, tls: &TlsConfig) -> Result<RestCa, CertificateError> {
        let added = match (&self.certificate, &self.key, &tls.certificate) {
            (Some(ca), Some(key), _) => return Ok(RestCa { certificate: read(ca)?, key: read(key)? }),
            (Some(ca), None, _) => read(ca)?,
            (None, _, Some(chain)) => {
                let chain = read(chain)?;
                let last = chain.rsplit_once(PEM_BEGIN).and_then(|(_, rest)| rest.split_once(PEM_END));
                last.map_or_else(String::new, |(body, _)| format!("{PEM_BEGIN}{body}{PEM_END}\n"))
            }
            (None, _, None) => String::new(),
        };
        // This is also true if `added` is empty.
        if cluster.certificate.contains(added.trim()) {
            return Ok(cluster);
        }
        Ok(RestCa { certificate: format!("{}\n{added}", cluster.certificate.trim_end()), ..cluster })
    }
}

/// Returns the certificate that a node with this configuration serves.
pub(super) fn load(file: &NodeFile, ca: &RestCa) -> Result<ServerCertificate, CertificateError> {
    if file.plain_rest && file.tls != TlsConfig::default() {
        return Err(CertificateError::Plain);
    }
    let listen_host = file.listen.rest.ip();
    let listen_host = if listen_host.is_unspecified() { None } else { Some(listen_host.to_string()) };
    // Agents use the advertised host, so the certificate must cover it.
    let advertised = file.advertise.as_ref().or(listen_host.as_ref());
    let names = advertised.into_iter().chain(&file.tls.names);
    let hosts = names.map(|name| name.parse::<HostPort>().map(|parsed| parsed.host));
    let mut hosts = hosts.collect::<Result<Vec<_>, _>>()?;
    let now = Clock::system().now();
    match (&file.tls.certificate, &file.tls.key) {
        (Some(path), Some(key)) => {
            let adopted = ca.adopt(&read(path)?, &read(key)?, &hosts, now);
            adopted.map_err(|source| CertificateError::Supplied { path: path.clone(), source })
        }
        (None, None) => {
            if let Some(listen_host) = listen_host
                && !hosts.contains(&listen_host)
            {
                hosts.push(listen_host);
            }
            Ok(ca.issue(&hosts, now)?)
        }
        _ => Err(CertificateError::Unpaired),
    }
}

/// The certificates of a running node.
pub(super) struct Certificates {
    /// The CA that agents are told to trust, and that joining nodes receive.
    pub ca: watch::Sender<RestCa>,
    pub tls: RestTls,
    metrics: Arc<Metrics>,
}

impl Certificates {
    /// Loads the CA and the server certificate of the node in `dir`.
    ///
    /// # Errors
    /// If a file cannot be read, or clients would reject the certificate.
    pub fn open(dir: &Path, file: &NodeFile, metrics: Arc<Metrics>) -> Result<Certificates, CertificateError> {
        let ca = data_dir::load_ca(dir)?;
        let certificate = load(file, &ca)?;
        report_expiry(&certificate, &metrics);
        Ok(Certificates { ca: watch::Sender::new(ca), tls: RestTls::new(&certificate), metrics })
    }

    /// Reads the CA and the server certificate again, and starts using them. Nothing changes on error.
    pub fn reload(&self, dir: &Path, file: &NodeFile) -> Result<(), CertificateError> {
        let ca = data_dir::load_ca(dir)?;
        let certificate = load(file, &ca)?;
        report_expiry(&certificate, &self.metrics);
        self.tls.replace(&certificate);
        self.ca.send_replace(ca);
        Ok(())
    }
}

/// Publishes the certificate's expiry as a metric, and warns if it is near.
fn report_expiry(certificate: &ServerCertificate, metrics: &Metrics) {
    let at = certificate.expires_at;
    metrics.certificate_expiry.set(i64::try_from(at.0 / 1000).unwrap_or(i64::MAX));
    if at.0.saturating_sub(Clock::system().now().0) < EXPIRY_WARNING_MS {
        warn!(%at, "the REST certificate or its CA expires soon; renew it and send SIGHUP");
    }
}
