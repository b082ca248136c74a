//! Answers the ACME challenges HTTP-01 (RFC 8555, section 8.3) and TLS-ALPN-01 (RFC 8737).

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use imbl::OrdMap;
use model::kinds::acme::{HTTP_01, TLS_ALPN_01};
use proto::v1::AcmeChallenge;
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rpc::v1::AcmeChallenges;
use rustls::crypto::ring::sign::any_ecdsa_type;
use rustls::server::ClientHello;
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivatePkcs8KeyDer;
use sha2::{Digest, Sha256};

/// The application protocol of a TLS-ALPN-01 validation. The connection carries no data after its handshake.
pub(crate) const ALPN: &[u8] = b"acme-tls/1";
/// The path of an HTTP-01 validation, without the token.
const PATH_PREFIX: &str = "/.well-known/acme-challenge/";

/// The challenges of all orders in progress. A clone shares its memory with the original.
#[derive(Clone, Debug, Default)]
pub(crate) struct Challenges {
    /// The challenges by host and item key. Several orders can include one host.
    by_host: OrdMap<(String, String), Arc<Answer>>,
    /// The hosts of each item.
    hosts: OrdMap<String, Vec<String>>,
}

#[derive(Debug)]
struct Answer {
    challenge: AcmeChallenge,
    /// Generated at the first validation, so that clients cannot make the proxy generate keys repeatedly.
    certificate: OnceLock<Option<Arc<CertifiedKey>>>,
}

/// Whether a handshake is a TLS-ALPN-01 validation, which offers only that protocol (RFC 8737, section 3).
pub(crate) fn is_validation(hello: &ClientHello<'_>) -> bool {
    hello.alpn().is_some_and(|protocols| protocols.eq([ALPN]))
}

impl Challenges {
    /// Adds or replaces the challenges of an item.
    pub(crate) fn insert(&mut self, key: &str, item: AcmeChallenges) {
        self.remove(key);
        let hosts = item.challenges.iter().map(|challenge| challenge.host.clone());
        self.hosts.insert(key.to_owned(), hosts.collect());
        for challenge in item.challenges {
            let place = (challenge.host.clone(), key.to_owned());
            let certificate = OnceLock::new();
            self.by_host.insert(
                place,
                Arc::new(Answer {
                    challenge,
                    certificate,
                }),
            );
        }
    }

    /// Removes the challenges of an item, if there are any.
    pub(crate) fn remove(&mut self, key: &str) {
        for host in self.hosts.remove(key).unwrap_or_default() {
            self.by_host.remove(&(host, key.to_owned()));
        }
    }

    /// Returns the response body for an HTTP-01 validation of a lower-case host. Requests with other tokens are routed as usual, because
    /// they may belong to cert-manager or to an application.
    pub(crate) fn http_response(&self, host: &str, path: &str) -> Option<Bytes> {
        if self.by_host.is_empty() {
            return None;
        }
        let token = path.strip_prefix(PATH_PREFIX)?;
        let mut authorizations = self
            .find(host, HTTP_01)
            .map(|answer| &answer.challenge.key_authorization);
        let found = authorizations.find(|text| text.split_once('.').is_some_and(|(own, _)| own == token))?;
        Some(Bytes::copy_from_slice(found.as_bytes()))
    }

    /// Returns the certificate for a TLS-ALPN-01 validation of a lower-case host.
    pub(crate) fn certificate(&self, host: &str) -> Option<Arc<CertifiedKey>> {
        let answer = self.find(host, TLS_ALPN_01).next()?;
        let generate = || match validation_certificate(&answer.challenge) {
            Ok(certificate) => Some(Arc::new(certificate)),
            Err(cause) => {
                tracing::warn!(host, cause, "cannot answer a TLS-ALPN-01 challenge");
                None
            }
        };
        answer.certificate.get_or_init(generate).clone()
    }

    fn find<'a>(&'a self, host: &'a str, challenge_type: &'a str) -> impl Iterator<Item = &'a Answer> {
        let from_host = self.by_host.range((host.to_owned(), String::new())..);
        let answers = from_host.map_while(move |((own, _), answer)| (own == host).then_some(&**answer));
        answers.filter(move |answer| answer.challenge.r#type == challenge_type)
    }
}

/// RFC 8737, section 3: a self-signed certificate for the host, with the digest of the key authorization in a critical extension.
fn validation_certificate(challenge: &AcmeChallenge) -> Result<CertifiedKey, String> {
    let describe = |error: rcgen::Error| error.to_string();
    let key = KeyPair::generate().map_err(describe)?;
    let mut parameters = CertificateParams::new([challenge.host.clone()]).map_err(describe)?;
    let digest = Sha256::digest(challenge.key_authorization.as_bytes());
    parameters.custom_extensions = vec![CustomExtension::new_acme_identifier(&digest)];
    let certificate = parameters.self_signed(&key).map_err(describe)?;
    let signer = any_ecdsa_type(&PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    // `CertifiedKey::from_der` would reject the critical extension.
    let signer = signer.map_err(|error| error.to_string())?;
    Ok(CertifiedKey::new(vec![certificate.der().clone()], signer))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(challenges: &[(&str, &str, &str)]) -> AcmeChallenges {
        let challenges = challenges
            .iter()
            .map(|(host, challenge_type, token)| AcmeChallenge {
                host: (*host).to_owned(),
                r#type: (*challenge_type).to_owned(),
                key_authorization: format!("{token}.thumbprint"),
            });
        AcmeChallenges {
            challenges: challenges.collect(),
        }
    }

    #[test]
    fn http_challenge_is_answered_only_for_its_host_and_token() {
        let mut challenges = Challenges::default();
        challenges.insert(
            "one",
            item(&[("a.test", HTTP_01, "t1"), ("b.test", TLS_ALPN_01, "t2")]),
        );
        challenges.insert("two", item(&[("a.test", HTTP_01, "t3")]));
        let get =
            |all: &Challenges, host, token: &str| all.http_response(host, &format!("{PATH_PREFIX}{token}"));
        assert_eq!(get(&challenges, "a.test", "t1").unwrap(), "t1.thumbprint");
        assert_eq!(get(&challenges, "a.test", "t3").unwrap(), "t3.thumbprint");
        for (host, token) in [
            ("b.test", "t1"),
            ("b.test", "t2"),
            ("a.test", "t"),
            ("a.test", ""),
            ("a.tes", "t1"),
        ] {
            assert_eq!(get(&challenges, host, token), None, "{host} {token}");
        }
        challenges.insert("one", item(&[("b.test", HTTP_01, "t4")]));
        assert_eq!(get(&challenges, "a.test", "t1"), None);
        challenges.remove("one");
        challenges.remove("two");
        assert!(challenges.by_host.is_empty() && challenges.hosts.is_empty());
    }

    #[test]
    fn validation_certificate_has_the_digest_and_is_generated_once() {
        let mut challenges = Challenges::default();
        challenges.insert(
            "one",
            item(&[("a.test", TLS_ALPN_01, "t1"), ("b.test", HTTP_01, "t2")]),
        );
        let served = challenges.certificate("a.test").unwrap();
        let digest = Sha256::digest(b"t1.thumbprint");
        assert!(
            served.cert[0]
                .windows(digest.len())
                .any(|part| part == &digest[..])
        );
        assert!(Arc::ptr_eq(&served, &challenges.certificate("a.test").unwrap()));
        assert!(challenges.certificate("b.test").is_none());
    }
}
