//! TLS for REST: the cluster's private CA and the node certificates it issues.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;

const CA_NAME: &str = "Forge Hub REST CA";

/// An error setting up TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("failed to create a certificate for {names:?}")]
    Certificate { names: Vec<String>, source: rcgen::Error },
    #[error("malformed REST CA: {why}")]
    Malformed { why: String },
    #[error("invalid TLS configuration")]
    Config(#[source] rustls::Error),
}

/// The cluster's REST CA. QUIC links do not use it: nodes and agents pin each other's public keys.
#[derive(Clone)]
pub struct RestCa {
    /// In PEM format, as is `key`.
    pub certificate: String,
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
        let failed = |source| TlsError::Certificate { names: vec![CA_NAME.into()], source };
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = authority().self_signed(&key).map_err(failed)?;
        Ok(RestCa { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Issues a server certificate for these host names or IP addresses, given without ports.
    ///
    /// # Errors
    /// Fails if the CA or a name is malformed.
    pub fn issue(&self, hosts: &[String]) -> Result<RestTls, TlsError> {
        let failed = |source| TlsError::Certificate { names: hosts.to_vec(), source };
        let signer = KeyPair::from_pem(&self.key).map_err(|e| TlsError::Malformed { why: e.to_string() })?;
        let issuer = Issuer::new(authority(), signer);
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = CertificateParams::new(hosts.to_vec()).map_err(failed)?;
        params.distinguished_name.push(DnType::CommonName, "Forge Hub REST");
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        validity(&mut params);
        let certificate = params.signed_by(&key, &issuer).map_err(failed)?;
        let key =
            PrivateKeyDer::try_from(key.serialize_der()).map_err(|why| TlsError::Malformed { why: why.into() })?;
        RestTls::new(vec![certificate.der().clone()], key)
    }
}

/// Returns the CA parameters. They are the same for every cluster, and only the key differs.
fn authority() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name.push(DnType::CommonName, CA_NAME);
    validity(&mut params);
    params
}

/// Valid for twenty years, because the CA is never renewed. Nodes get a new certificate on every start.
fn validity(params: &mut CertificateParams) {
    params.not_before = rcgen::date_time_ymd(2026, 1, 1);
    params.not_after = rcgen::date_time_ymd(2046, 1, 1);
}

/// A node's TLS server configuration.
#[derive(Clone, Debug)]
pub struct RestTls(Arc<ServerConfig>);

impl RestTls {
    /// Creates a configuration from a certificate chain (leaf first) and its private key.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn new(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<RestTls, TlsError> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.map_err(TlsError::Config)?.with_no_client_auth().with_single_cert(chain, key);
        let mut config = config.map_err(TlsError::Config)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(RestTls(Arc::new(config)))
    }

    pub(super) fn config(&self) -> Arc<ServerConfig> {
        self.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_issues_certificates_for_names_and_addresses() {
        let ca = RestCa::generate().expect("generate CA");
        assert!(ca.issue(&["127.0.0.1".into(), "::1".into(), "hub.example.org".into()]).is_ok());
        assert!(ca.issue(&["not a name ü".into()]).is_err());
    }
}
