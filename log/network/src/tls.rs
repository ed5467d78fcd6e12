//! TLS 1.3 with pinned keys. Certificates are self-signed and prove only possession of the key; issuer, name and expiry
//! are not checked.

use crate::identity::{Identity, PublicKey};
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved, SignatureScheme};
use std::sync::{Arc, LazyLock};

/// The name in every certificate. A client that sends it as the server name gets the server's own key.
pub const TLS_NAME: &str = "forge";
/// The DER prefix of an Ed25519 SubjectPublicKeyInfo. Source: RFC 8410, section 4.
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// Returns the server name with which a client asks for `key`. A server that lacks that key presents its own.
pub fn server_name(key: &PublicKey) -> String {
    format!("key-{}.{TLS_NAME}", forge_event::digest::hex(&key[..8]))
}

/// Installs the default rustls crypto provider for this process's HTTP clients, unless one is already installed.
/// reqwest requires it.
pub fn install_crypto_provider() {
    let mut provider = CryptoProvider::clone(crypto_provider());
    // Third-party servers may require the P-384 curve.
    provider.kx_groups.push(ring::kx_group::SECP384R1);
    let _ = provider.install_default();
}

/// Returns the rustls crypto provider for the hub's servers, and for connections with pinned keys.
pub fn crypto_provider() -> &'static Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[expect(deprecated, reason = "ring has no post-quantum key exchange; see log/DECISIONS.md")]
        let defaults = ring::default_provider();
        // A rustls server chooses P-384 whenever both sides have it, whatever their order. That takes another round
        // trip, and ring computes it far more slowly.
        Arc::new(CryptoProvider { kx_groups: vec![ring::kx_group::X25519, ring::kx_group::SECP256R1], ..defaults })
    });
    &PROVIDER
}

impl Identity {
    /// Builds a server configuration for the given ALPN `protocols`. Any client with an Ed25519 key can connect, so the
    /// caller must authorise the key returned by [`peer_key`].
    pub fn server_config(&self, protocols: &[&[u8]]) -> quinn::ServerConfig {
        let tls = self.server_tls(protocols);
        let tls = QuicServerConfig::try_from(tls).expect("the provider supports QUIC's initial cipher suite");
        quinn::ServerConfig::with_crypto(Arc::new(tls))
    }

    pub(crate) fn server_tls(&self, protocols: &[&[u8]]) -> rustls::ServerConfig {
        let mut tls = rustls::ServerConfig::builder_with_provider(crypto_provider().clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider supports TLS 1.3")
            .with_client_cert_verifier(Arc::new(KeyVerifier { pins: None }))
            .with_cert_resolver(Arc::new(KeyResolver::of(self)));
        tls.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        tls.max_early_data_size = 0;
        // Disable session resumption so that every connection authenticates its key.
        tls.send_tls13_tickets = 0;
        tls
    }

    /// Builds a client configuration that accepts only servers whose key is among `pins`.
    pub fn client_config(&self, protocol: &[u8], pins: &[PublicKey]) -> quinn::ClientConfig {
        let tls = self.client_tls(protocol, pins);
        let tls = QuicClientConfig::try_from(tls).expect("the provider supports QUIC's initial cipher suite");
        quinn::ClientConfig::new(Arc::new(tls))
    }

    pub(crate) fn client_tls(&self, protocol: &[u8], pins: &[PublicKey]) -> rustls::ClientConfig {
        let mut tls = rustls::ClientConfig::builder_with_provider(crypto_provider().clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider supports TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(KeyVerifier { pins: Some(pins.into()) }))
            .with_client_auth_cert(vec![self.certificate.clone()], self.private_key.clone_key().into())
            .expect("the certificate matches the key");
        tls.alpn_protocols = vec![protocol.to_vec()];
        tls.resumption = rustls::client::Resumption::disabled();
        tls
    }
}

/// Returns the peer's authenticated key.
pub fn peer_key(connection: &quinn::Connection) -> Option<PublicKey> {
    let certificates = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    certified_key(certificates.first()?).ok()
}

/// Returns the negotiated application protocol (ALPN).
pub fn application_protocol(connection: &quinn::Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Extracts a certificate's Ed25519 key. Fails for any other type of key.
pub(crate) fn certified_key(certificate: &CertificateDer<'_>) -> Result<PublicKey, Error> {
    let info = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
    let key = info.as_ref().strip_prefix(&SPKI_PREFIX).and_then(|key| key.try_into().ok());
    key.ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))
}

/// Chooses which certificate a server presents: its own, or that of its alias (a second key pair that all nodes can
/// share) if the client asks for that by name.
#[derive(Debug)]
struct KeyResolver {
    own: Arc<CertifiedKey>,
    /// The alias's server name and certificate.
    alias: Option<(String, Arc<CertifiedKey>)>,
}

impl KeyResolver {
    fn of(identity: &Identity) -> KeyResolver {
        let certified = |identity: &Identity| {
            let chain = vec![identity.certificate.clone()];
            let certified = CertifiedKey::from_der(chain, identity.private_key.clone_key().into(), crypto_provider());
            Arc::new(certified.expect("the certificate matches the key"))
        };
        let alias = identity.alias.as_deref().map(|alias| (server_name(&alias.public_key()), certified(alias)));
        KeyResolver { own: certified(identity), alias }
    }
}

impl ResolvesServerCert for KeyResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        match &self.alias {
            Some((name, alias)) if hello.server_name() == Some(name) => Some(alias.clone()),
            _ => Some(self.own.clone()),
        }
    }
}

/// Accepts certificates by their Ed25519 key.
#[derive(Debug)]
struct KeyVerifier {
    /// The keys to accept, or `None` to accept any.
    pins: Option<Vec<PublicKey>>,
}

impl KeyVerifier {
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let key = certified_key(certificate)?;
        match &self.pins {
            Some(pins) if !pins.contains(&key) => {
                Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
            }
            _ => Ok(()),
        }
    }
}

fn check_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature(message, certificate, signature, &crypto_provider().signature_verification_algorithms)
}

/// TLS 1.2 is never offered, so a TLS 1.2 signature is a protocol violation.
fn reject_tls12() -> Result<HandshakeSignatureValid, Error> {
    Err(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme.into())
}

impl ServerCertVerifier for KeyVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        reject_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

impl ClientCertVerifier for KeyVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        reject_tls12()
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        check_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quinn::{Connection, Endpoint};

    const PROTOCOL: &[u8] = b"test/1";

    #[test]
    fn server_takes_x25519_from_a_client_that_also_offers_p384() {
        install_crypto_provider();
        let provider = CryptoProvider::get_default().expect("it has been installed").clone();
        let client = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.expect("it supports them").with_root_certificates(rustls::RootCertStore::empty());
        let name = TLS_NAME.try_into().expect("a valid name");
        let mut client = rustls::ClientConnection::new(Arc::new(client.with_no_client_auth()), name).expect("a client");
        let mut server =
            rustls::ServerConnection::new(Arc::new(Identity::generate().server_tls(&[]))).expect("a server");
        let mut hello = Vec::new();
        client.write_tls(&mut hello).expect("write the hello");
        server.read_tls(&mut &hello[..]).expect("read the hello");
        server.process_new_packets().expect("the hello is valid");
        let group = server.negotiated_key_exchange_group().map(|group| group.name());
        assert_eq!(group, Some(rustls::NamedGroup::X25519));
    }

    /// Connects `client` to `server`, expecting the key `pin`. Returns both ends.
    async fn connect(server: &Identity, client: &Identity, pin: PublicKey) -> Option<(Connection, Connection)> {
        let any = "127.0.0.1:0".parse().expect("valid address");
        let listening = Endpoint::server(server.server_config(&[PROTOCOL]), any).expect("bind a socket");
        let dialling = Endpoint::client(any).expect("bind a socket");
        let address = listening.local_addr().expect("the socket is bound");
        let accepted = async { listening.accept().await.expect("a client connects").await };
        let connecting = dialling.connect_with(client.client_config(PROTOCOL, &[pin]), address, TLS_NAME);
        let (accepted, connected) = tokio::join!(accepted, connecting.expect("the settings are valid"));
        accepted.ok().zip(connected.ok())
    }

    #[tokio::test]
    async fn both_ends_learn_the_peer_key() {
        let server = Identity::generate();
        let client = Identity::generate();
        let (accepted, connected) = connect(&server, &client, server.public_key()).await.expect("the key is pinned");
        assert_eq!(peer_key(&accepted), Some(client.public_key()));
        assert_eq!(peer_key(&connected), Some(server.public_key()));
        assert_eq!(application_protocol(&accepted).as_deref(), Some(PROTOCOL));
    }

    #[tokio::test]
    async fn client_rejects_a_server_with_the_wrong_key() {
        let server = Identity::generate();
        let client = Identity::generate();
        let connected = connect(&server, &client, Identity::generate().public_key()).await;
        assert!(connected.is_none(), "the client connected to a key that it did not pin");
    }
}
