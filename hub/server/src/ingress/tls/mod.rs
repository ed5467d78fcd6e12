//! TLS for REST: the cluster's CA, which also signs receipts, and the certificate that a node serves, which it issues
//! itself or is given.

pub mod receipts;
#[cfg(test)]
mod tests;
mod x509;

use axum_server::tls_rustls::RustlsConfig;
use forge_event::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{CertificateError, RootCertStore, ServerConfig};
use std::sync::Arc;
use std::time::Duration;
use x509::Certificate;

const CA_NAME: &str = "Forge Hub REST CA";
/// Maximum size of the CA certificates, which are part of every assignment that has files.
const CA_BYTES_MAX: usize = 16 << 10;
/// Names that an issued certificate also covers, unless the CA's name constraints forbid them.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// How errors refer to the two sources of certificates.
const CA: &str = "the CA certificate (ca.pem)";
const SERVER: &str = "the server certificate";

/// Why a certificate cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{0} is not a PEM-encoded X.509 certificate")]
    Malformed(&'static str),
    #[error("{CA} contains a private key, which would be sent to agents; remove it from the file")]
    KeyInCa,
    #[error("{CA} exceeds {CA_BYTES_MAX} bytes; keep only the CAs that issue the nodes' certificates")]
    CaTooLarge,
    #[error(
        "the CA key (ca.key) is not an unencrypted PKCS #8 key for RSA, P-256, P-384 or Ed25519; convert it with \
         `openssl pkcs8 -topk8 -nocrypt`"
    )]
    CaKey,
    #[error("the CA key (ca.key) does not match any certificate in ca.pem")]
    CaKeyMismatch,
    #[error(
        "{CA} is not a CA: it needs the basic constraint CA:TRUE and the key usage keyCertSign. To make it the server \
         certificate, use `--tls-cert` and `--tls-key`"
    )]
    NotACa,
    #[error("the server's key is not an unencrypted PEM-encoded key for RSA, P-256, P-384 or Ed25519")]
    Key,
    #[error("the server's key does not match {SERVER}, which must be the first in its file")]
    KeyMismatch,
    #[error("{SERVER} is a CA certificate, which clients reject; to issue certificates from it, use it as the CA")]
    IsACa,
    #[error("{what} expired at {at}; renew it")]
    Expired { what: &'static str, at: Timestamp },
    #[error("{what} is not valid until {at}; check this machine's clock")]
    NotYetValid { what: &'static str, at: Timestamp },
    #[error("{SERVER} is not valid for `{0}`; advertise a name that it covers, or have it issued for this one")]
    WrongName(String),
    #[error(
        "{SERVER} was not issued by a CA in ca.pem, so agents would reject it; add its intermediates to its file, and \
         its root to ca.pem (`--tls-ca` of `forge hub init`)"
    )]
    UnknownIssuer,
    #[error("clients would reject {SERVER}")]
    Rejected(#[source] rustls::Error),
    #[error("failed to create a certificate")]
    Issue(#[from] rcgen::Error),
}

/// The cluster's REST CA. QUIC links do not use it: nodes and agents pin each other's public keys.
#[derive(Clone)]
pub struct RestCa {
    /// All certificates that clients and agents trust, in PEM format.
    pub certificate: String,
    /// The private key of one of the CA certificates, in PEM format.
    pub key: String,
}

impl std::fmt::Debug for RestCa {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RestCa")
    }
}

impl RestCa {
    /// Generates a new CA.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn generate() -> Result<RestCa, TlsError> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, CA_NAME);
        set_validity(&mut params);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Ok(RestCa { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    /// Returns the cluster-wide key pair that every node presents to agents whose enrolment token was created before
    /// the cluster existed. Such a token cannot contain the nodes' own public keys.
    ///
    /// The key pair is derived from the CA's key, because that is the one secret that all nodes of a cluster keep.
    pub fn identity(&self) -> forge_network::Identity {
        let seed = blake3::derive_key("forge-hub 2027 cluster identity v1", self.key.trim().as_bytes());
        forge_network::Identity::from_seed(seed)
    }

    /// Issues a server certificate for these host names or IP addresses, given without ports.
    ///
    /// # Errors
    /// [`TlsError`] if the CA is unusable at `now`, or clients would reject the result.
    pub fn issue(&self, hosts: &[String], now: Timestamp) -> Result<ServerCertificate, TlsError> {
        let mut all = hosts.to_vec();
        all.extend(LOOPBACK.map(String::from).into_iter().filter(|name| !hosts.contains(name)));
        self.issue_exactly(&all, now).or_else(|_| self.issue_exactly(hosts, now))
    }

    /// Issues a server certificate for `hosts`, without adding the loopback names.
    fn issue_exactly(&self, hosts: &[String], now: Timestamp) -> Result<ServerCertificate, TlsError> {
        let trusted = self.trusted()?;
        let signer = KeyPair::from_pem(&self.key).map_err(|_| TlsError::CaKey)?;
        // A renewed CA certificate may have the same key as the one that it replaces.
        let matching = trusted.iter().filter(|ca| ca.public_key == signer.subject_public_key_info());
        let ca = matching.max_by_key(|ca| ca.not_after).ok_or(TlsError::CaKeyMismatch)?;
        if !ca.is_ca {
            return Err(TlsError::NotACa);
        }
        check_dates(ca, CA, now)?;

        let mut authority = CertificateParams::default();
        authority.key_identifier_method = KeyIdMethod::PreSpecified(ca.key_identifier.clone().unwrap_or_default());
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(hosts.to_vec())?;
        params.distinguished_name.push(DnType::CommonName, "Forge Hub REST");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = ca.key_identifier.is_some();
        set_validity(&mut params);
        // rcgen cannot express every CA name, so sign a draft with a placeholder issuer and then put in the real name.
        let draft = params.signed_by(&key, &Issuer::new(authority, &signer))?;
        let leaf = x509::with_issuer(draft.der(), &ca.subject, &signer).ok_or(TlsError::Malformed(SERVER))?;

        // Send the intermediate CAs (those not self-signed) too, because a client may trust only the root above them.
        let intermediates = trusted.iter().filter(|ca| ca.issuer != ca.subject).map(|ca| ca.der.clone());
        let chain = [leaf].into_iter().chain(intermediates).collect();
        let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(|_| TlsError::Key)?;
        Ok(ServerCertificate { config: server_config(chain, key, &trusted, hosts, now)?, expires_at: ca.not_after })
    }

    /// Checks a PEM-encoded certificate chain (leaf first) and its key the way that a client of `hosts` would.
    ///
    /// # Errors
    /// [`TlsError`] if a client that trusts this CA would reject the chain at `now`.
    pub fn adopt(
        &self,
        chain: &str,
        key: &str,
        hosts: &[String],
        now: Timestamp,
    ) -> Result<ServerCertificate, TlsError> {
        let chain = certificates(chain, SERVER)?;
        let leaf = chain.first().ok_or(TlsError::Malformed(SERVER))?;
        if leaf.is_ca {
            return Err(TlsError::IsACa);
        }
        check_dates(leaf, SERVER, now)?;
        let trusted = self.trusted()?;
        // Check the dates of the issuing CA here: rustls ignores them for a trusted certificate, but other clients do
        // not.
        let is_issuer = |ca: &&Certificate| chain.iter().any(|link| link.issuer == ca.subject);
        let root = trusted.iter().filter(is_issuer).max_by_key(|ca| ca.not_after).ok_or(TlsError::UnknownIssuer)?;
        check_dates(root, CA, now)?;
        let expires_at = leaf.not_after.min(root.not_after);
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| TlsError::Key)?;
        let chain = chain.into_iter().map(|link| link.der).collect();
        Ok(ServerCertificate { config: server_config(chain, key, &trusted, hosts, now)?, expires_at })
    }

    /// Parses the CA certificates, after checking that they are fit to be sent to agents.
    fn trusted(&self) -> Result<Vec<Certificate>, TlsError> {
        if self.certificate.contains("PRIVATE KEY") {
            return Err(TlsError::KeyInCa);
        }
        if self.certificate.len() > CA_BYTES_MAX {
            return Err(TlsError::CaTooLarge);
        }
        certificates(&self.certificate, CA)
    }
}

/// Parses one or more certificates.
fn certificates(pem: &str, what: &'static str) -> Result<Vec<Certificate>, TlsError> {
    let parsed = CertificateDer::pem_slice_iter(pem.as_bytes()).map(|der| Certificate::parse(der.ok()?).ok());
    parsed.collect::<Option<Vec<_>>>().filter(|all| !all.is_empty()).ok_or(TlsError::Malformed(what))
}

fn check_dates(certificate: &Certificate, what: &'static str, now: Timestamp) -> Result<(), TlsError> {
    if now < certificate.not_before {
        return Err(TlsError::NotYetValid { what, at: certificate.not_before });
    }
    if now > certificate.not_after {
        return Err(TlsError::Expired { what, at: certificate.not_after });
    }
    Ok(())
}

/// Makes a certificate valid for twenty years, because a generated CA is never renewed. Nodes get a new certificate on
/// every start.
fn set_validity(params: &mut CertificateParams) {
    params.not_before = rcgen::date_time_ymd(2026, 1, 1);
    params.not_after = rcgen::date_time_ymd(2046, 1, 1);
}

/// Builds the configuration that serves a non-empty `chain`, once it has passed the checks that agents apply.
fn server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    trusted: &[Certificate],
    hosts: &[String],
    now: Timestamp,
) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = forge_network::crypto_provider().clone();
    let mut roots = RootCertStore::empty();
    for ca in trusted {
        roots.add(ca.der.clone()).map_err(|_| TlsError::Malformed(CA))?;
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build();
    let verifier = verifier.map_err(|_| TlsError::Malformed(CA))?;
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now.0));
    for host in hosts {
        let name = ServerName::try_from(host.as_str()).map_err(|_| TlsError::WrongName(host.clone()))?;
        verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], now).map_err(|error| match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => TlsError::UnknownIssuer,
            rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            ) => TlsError::WrongName(host.clone()),
            other => TlsError::Rejected(other),
        })?;
    }
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.map_err(TlsError::Rejected)?.with_no_client_auth().with_single_cert(chain, key);
    let mut config = config.map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => TlsError::KeyMismatch,
        _ => TlsError::Key,
    })?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// A validated certificate chain and its key.
#[derive(Clone, Debug)]
pub struct ServerCertificate {
    config: Arc<ServerConfig>,
    /// When the certificate or its CA expires, whichever is first.
    pub expires_at: Timestamp,
}

/// The certificate that the REST server presents. Clones share it.
#[derive(Clone, Debug)]
pub struct RestTls(pub(super) RustlsConfig);

impl RestTls {
    /// Returns a TLS configuration that presents `certificate`.
    pub fn new(certificate: &ServerCertificate) -> RestTls {
        RestTls(RustlsConfig::from_config(certificate.config.clone()))
    }

    /// Presents another certificate on new connections. Open ones are not affected.
    pub fn replace(&self, certificate: &ServerCertificate) {
        self.0.reload_from_config(certificate.config.clone());
    }
}
