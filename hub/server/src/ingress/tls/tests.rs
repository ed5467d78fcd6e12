//! Certificates that a node accepts and rejects.

use super::*;
use rcgen::{DnValue, GeneralSubtree, NameConstraints};

/// The current time in these tests, in January 2027.
const NOW: Timestamp = Timestamp(1_800_000_000_000);

fn hosts() -> Vec<String> {
    vec!["hub.example.org".into()]
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, DnValue::PrintableString("Company".try_into().expect("ASCII")));
    params
}

fn company(change: impl FnOnce(&mut CertificateParams)) -> RestCa {
    let mut params = ca_params();
    let key = KeyPair::generate().expect("generate a key");
    change(&mut params);
    RestCa { certificate: params.self_signed(&key).expect("sign").pem(), key: key.serialize_pem() }
}

/// Returns a server certificate from `ca`, and its key.
fn server(ca: &RestCa, change: impl FnOnce(&mut CertificateParams)) -> (String, String) {
    let mut params = CertificateParams::new(hosts()).expect("valid names");
    change(&mut params);
    let issuer = Issuer::new(ca_params(), KeyPair::from_pem(&ca.key).expect("parse the key"));
    let key = KeyPair::generate().expect("generate a key");
    (params.signed_by(&key, &issuer).expect("sign").pem(), key.serialize_pem())
}

fn expire(params: &mut CertificateParams) {
    params.not_after = rcgen::date_time_ymd(2026, 6, 1);
}

#[track_caller]
fn assert_rejected(result: Result<ServerCertificate, TlsError>, expected: &str) {
    let error = result.expect_err(expected).to_string();
    assert!(error.contains(expected), "`{expected}` not found in: {error}");
}

#[test]
fn certificates_are_issued_from_a_generated_or_supplied_ca() {
    let generated = RestCa::generate().expect("generate a CA");
    generated.issue(&["10.0.0.7".into(), "2001:db8::7".into(), "localhost".into()], NOW).expect("issue");
    let constrained = company(|params| {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.org".into())];
        params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        params.not_after = rcgen::date_time_ymd(2030, 1, 1);
    });
    let bundle = RestCa { certificate: generated.certificate + &constrained.certificate, ..constrained };
    assert_eq!(bundle.issue(&hosts(), NOW).expect("issue").expires_at, Timestamp(1_893_456_000_000));
    assert_rejected(bundle.issue(&["hub.example.com".into()], NOW), "clients would reject");
}

#[test]
fn unusable_ca_is_rejected() {
    let ca = company(|_| {});
    let other = company(|_| {});
    let leaked = format!("{}{}", ca.certificate, ca.key);
    for (ca, expected) in [
        (RestCa { key: other.key, ..ca.clone() }, "does not match"),
        (RestCa { key: "nonsense".into(), ..ca.clone() }, "PKCS #8"),
        (RestCa { certificate: "nonsense".into(), ..ca.clone() }, "not a PEM-encoded"),
        (RestCa { certificate: leaked, ..ca.clone() }, "contains a private key"),
        (RestCa { certificate: ca.certificate.repeat(100), ..ca.clone() }, "exceeds"),
        (company(|params| params.is_ca = IsCa::ExplicitNoCa), "is not a CA"),
        (company(|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature]), "is not a CA"),
        (company(expire), "expired at 2026-06-01"),
        (company(|params| params.not_before = rcgen::date_time_ymd(2060, 1, 1)), "not valid until 2060"),
    ] {
        assert_rejected(ca.issue(&hosts(), NOW), expected);
    }
}

#[test]
fn supplied_certificate_is_checked_as_a_client_would() {
    let ca = company(|_| {});
    let (chain, key) = server(&ca, |_| {});
    ca.adopt(&chain, &key, &hosts(), NOW).expect("the certificate is valid");
    assert_rejected(ca.adopt(&chain, &ca.key, &hosts(), NOW), "key does not match");
    assert_rejected(ca.adopt(&chain, &key, &["10.0.0.7".into()], NOW), "not valid for `10.0.0.7`");
    assert_rejected(ca.adopt(&ca.certificate, &ca.key, &hosts(), NOW), "is a CA certificate");
    let stranger = RestCa::generate().expect("generate a CA");
    assert_rejected(stranger.adopt(&chain, &key, &hosts(), NOW), "not issued by a CA in ca.pem");
    let (chain, key) = server(&ca, expire);
    assert_rejected(ca.adopt(&chain, &key, &hosts(), NOW), "expired at 2026-06-01");
}
