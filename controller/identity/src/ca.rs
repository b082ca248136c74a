//! The cluster's own certificate authority.

use std::net::IpAddr;
use std::time::Duration;

use host::new_uuid;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
    SubjectPublicKeyInfo,
};
use rustls_pki_types::CertificateSigningRequestDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::MemberId;
use crate::account_token::{AccountKey, AccountTokenError, Claims, SigningKey};
use crate::principal::{ADMINS, GROUP_SEPARATOR, MEMBERS, NODES, member_server_name};

/// Clocks of nodes may be behind by this much.
pub const BACKDATE: Duration = Duration::from_secs(5 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The lifetime of node and member certificates, which are renewed at half of it.
pub const NODE_CERT_LIFETIME: Duration = DAY;
/// The lifetime of the first administrator's certificate, which is not renewed automatically.
pub const ADMIN_CERT_LIFETIME: Duration = Duration::from_secs(365 * DAY.as_secs());
/// The lifetime of a CA. An operator rotates it before it expires (`authorities.rs`).
const CA_LIFETIME: Duration = Duration::from_secs(10 * 365 * DAY.as_secs());
/// The size limit of a certificate signing request.
pub const CSR_BYTES_MAX: usize = 8 << 10;
/// Maximum number of groups in a certificate, which is sent on every connection.
pub const GROUPS_MAX: usize = 64;
/// Longest name in a certificate: that of a DNS subdomain.
const NAME_BYTES_MAX: usize = 253;
/// The name in the serving certificate of every node's metrics port.
const KUBELET_SERVER_NAME: &str = "kubelet.bulkhead";

/// Why a CA cannot be loaded, or a certificate cannot be signed.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// The certificate or the key of the CA can't be read.
    #[error("failed to read the CA's {what}")]
    Load {
        /// `key` or `certificate`.
        what: &'static str,
        /// Cause.
        source: rcgen::Error,
    },
    /// The CA's certificate can't be read.
    #[error("failed to read the CA's certificate")]
    Certificate(#[source] rpc::tls::TlsError),
    /// The CA's certificate has no common name.
    #[error("the CA's certificate has no common name")]
    Nameless,
    /// There are more CAs than a rotation needs.
    #[error("there are {count} CAs: expected one, or the old and the new one while the cluster changes it")]
    TooMany {
        /// The number of CAs.
        count: usize,
    },
    /// The CA's key cannot sign tokens.
    #[error("the CA's key is not an ECDSA P-256 key")]
    KeyType,
    /// Key and certificate are not of one CA.
    #[error("the CA's key does not belong to its certificate")]
    Mismatch,
    /// The request is damaged or not signed by its own key.
    #[error("the certificate signing request is not valid")]
    Request(#[source] rcgen::Error),
    /// The request exceeds [`CSR_BYTES_MAX`].
    #[error("the certificate signing request has {bytes} bytes, more than {CSR_BYTES_MAX}")]
    RequestTooLarge {
        /// Its size.
        bytes: usize,
    },
    /// The name is invalid in a certificate.
    #[error("`{name}` is not a valid name: expected lower-case letters, digits, `-` and `.`")]
    Name {
        /// The name.
        name: String,
    },
    /// Not a name of a user or a group.
    #[error(
        "`{name}` can't be the name of a user or group: expected up to {NAME_BYTES_MAX} letters, digits and -._@:+/"
    )]
    UserName {
        /// The name.
        name: String,
    },
    /// The name is reserved for the cluster.
    #[error("`{name}` is reserved by the cluster; choose another")]
    Reserved {
        /// The name.
        name: String,
    },
    /// Signing failed.
    #[error("failed to sign the certificate")]
    Sign(#[source] rcgen::Error),
}

/// The subject of a certificate. The role determines the organization and the key usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A controller, reached at these hosts.
    Member {
        /// Its member id.
        id: MemberId,
        /// Host names or addresses for third-party clients. Bulkhead's clients verify only the fixed server names.
        hosts: Vec<String>,
    },
    /// A node's agent.
    Node {
        /// Its name.
        name: String,
    },
    /// An administrator.
    Admin {
        /// Their name.
        name: String,
    },
    /// A user whose permissions come from RBAC.
    User {
        /// Their name.
        name: String,
        /// Their groups.
        groups: Vec<String>,
        /// The lifetime of the certificate.
        life: Duration,
    },
}

/// A certificate and its key, as PEM.
#[derive(Clone)]
pub struct IssuedCertificate {
    /// The certificate, followed by the CA's.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

/// Certificate and key of a CA.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    name: String,
    certificate: String,
    /// The chain that follows each certificate that this CA signs, PEM.
    chain: String,
    key: String,
    sha256: [u8; 32],
    account_key: AccountKey,
    signing_key: SigningKey,
}

/// The simulation's hook that creates a reproducible CA from a name and a time.
pub type SimulatedGenerator = fn(&str, u64) -> Result<Authority, CaError>;

impl Authority {
    /// Creates the CA of a new cluster.
    pub fn generate(cluster_id: &str, now: u64) -> Result<Self, CaError> {
        Self::generate_named(&format!("bulkhead {cluster_id}"), now)
    }

    /// Creates the next CA for a rotation. A random suffix distinguishes its name.
    pub fn generate_next(cluster_id: &str, now: u64) -> Result<Self, CaError> {
        let random = new_uuid();
        // RFC 5280, appendix A.1: a common name has at most 64 letters; these are 54.
        Self::generate_named(&format!("bulkhead {cluster_id} {}", &random[..8]), now)
    }

    fn generate_named(name: &str, now: u64) -> Result<Self, CaError> {
        if let Some(generate) = host::simulation::hook::<SimulatedGenerator>() {
            return generate(name, now);
        }
        let key = KeyPair::generate().map_err(CaError::Sign)?; // ECDSA P-256
        // A path length of 1 lets it cross-sign the next CA.
        let certificate = ca_params(name, 1, now).self_signed(&key);
        Self::load(&certificate.map_err(CaError::Sign)?.pem(), &key.serialize_pem())
    }

    /// Returns this CA with a chain for clients that trust only the previous CA: a cross-signed certificate, and the previous CA's
    /// certificate, whose hash is in older join tokens.
    pub fn cross_signed_by(self, before: &Self, now: u64) -> Result<Self, CaError> {
        let cross_certificate = ca_params(&self.name, 0, now).signed_by(self.issuer.key(), &before.issuer);
        let cross_certificate = cross_certificate.map_err(CaError::Sign)?;
        Ok(Self {
            chain: format!("{}{}", cross_certificate.pem(), before.certificate),
            ..self
        })
    }

    /// Reads a CA from PEM.
    pub fn load(certificate: &str, key: &str) -> Result<Self, CaError> {
        let pair = KeyPair::from_pem(key).map_err(|source| CaError::Load { what: "key", source })?;
        let der = rpc::tls::certificates(certificate, "CA certificate")
            .map_err(CaError::Certificate)?
            .remove(0);
        let sha256 = rpc::tls::spki_sha256(&der)
            .map_err(|source| rpc::tls::TlsError::Unusable {
                what: "CA certificate",
                source,
            })
            .map_err(CaError::Certificate)?;
        if sha256 != public_key_sha256(&pair) {
            return Err(CaError::Mismatch);
        }
        let name = common_name(&der).ok_or(CaError::Nameless)?;
        let account_key = AccountKey::derive(pair.serialized_der());
        let signing_key = SigningKey::new(pair.serialized_der(), &sha256).map_err(|_| CaError::KeyType)?;
        let issuer = Issuer::from_ca_cert_pem(certificate, pair).map_err(|source| CaError::Load {
            what: "certificate",
            source,
        })?;
        Ok(Self {
            issuer,
            name,
            certificate: certificate.to_owned(),
            chain: certificate.to_owned(),
            key: key.to_owned(),
            sha256,
            account_key,
            signing_key,
        })
    }

    /// The key of ServiceAccount tokens with a MAC.
    pub fn account_key(&self) -> &AccountKey {
        &self.account_key
    }

    /// The key of ServiceAccount tokens with a public-key signature.
    pub fn signing_key(&self) -> &SigningKey {
        &self.signing_key
    }

    /// Returns a ServiceAccount token with these claims.
    pub fn sign_token(&self, claims: &Claims) -> String {
        match claims.needs_mac() {
            true => self.account_key.sign(claims),
            false => self.signing_key.sign(claims),
        }
    }

    /// Verifies the signature or the MAC of a ServiceAccount token and returns its claims, without validating them.
    pub fn verify_token(&self, token: &[u8]) -> Result<Claims, AccountTokenError> {
        let signed = self.signing_key.verify(token);
        signed.or_else(|_| self.account_key.verify(token))
    }

    /// Returns the CA's common name, which is the issuer of its certificates.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The CA's certificate, PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The CA's key, PEM: secret.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the SHA-256 of the SubjectPublicKeyInfo, which join tokens pin.
    pub fn sha256(&self) -> [u8; 32] {
        self.sha256
    }

    /// Generates a key and issues its certificate.
    pub fn issue(&self, subject: &Subject, now: u64) -> Result<IssuedCertificate, CaError> {
        let key = KeyPair::generate().map_err(CaError::Sign)?;
        let certificate = params_for(subject, now)?
            .signed_by(&key, &self.issuer)
            .map_err(CaError::Sign)?;
        Ok(IssuedCertificate {
            certificate: self.chain(&certificate),
            key: key.serialize_pem(),
        })
    }

    /// Signs the public key of a signing request and ignores its other fields. Returns the certificate and its chain, PEM.
    pub fn sign(&self, request: &[u8], subject: &Subject, now: u64) -> Result<String, CaError> {
        self.sign_with(request, params_for(subject, now)?)
    }

    /// Issues a certificate for a SubjectPublicKeyInfo in DER. Returns only the certificate, PEM. The caller must have verified that the
    /// requester has the private key.
    pub fn sign_public_key(&self, key: &[u8], subject: &Subject, now: u64) -> Result<String, CaError> {
        let key = SubjectPublicKeyInfo::from_der(key).map_err(CaError::Request)?;
        let certificate = params_for(subject, now)?.signed_by(&key, &self.issuer);
        Ok(certificate.map_err(CaError::Sign)?.pem())
    }

    /// As [`Self::sign`], for a node. The organizational unit has the Node's uid, which distinguishes it from later Nodes of its name.
    pub fn sign_node(&self, request: &[u8], name: &str, uid: &str, now: u64) -> Result<String, CaError> {
        let name = name.to_owned();
        let mut params = params_for(&Subject::Node { name }, now)?;
        params
            .distinguished_name
            .push(DnType::OrganizationalUnitName, uid);
        self.sign_with(request, params)
    }

    /// Signs the serving certificate of a node's metrics port, which cannot authenticate a client. It omits the node's name from its
    /// alternative names: a joining machine chooses that name, and could choose a controller's.
    pub fn sign_kubelet(
        &self,
        request: &[u8],
        node: &str,
        address: Option<IpAddr>,
        now: u64,
    ) -> Result<String, CaError> {
        let name = node.to_owned();
        let mut params = params_for(&Subject::Node { name }, now)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.subject_alt_names = vec![alternative_name(KUBELET_SERVER_NAME)?];
        params.subject_alt_names.extend(address.map(SanType::IpAddress));
        self.sign_with(request, params)
    }

    fn sign_with(&self, request: &[u8], params: CertificateParams) -> Result<String, CaError> {
        if request.len() > CSR_BYTES_MAX {
            return Err(CaError::RequestTooLarge { bytes: request.len() });
        }
        let request = CertificateSigningRequestDer::from(request);
        let mut request = CertificateSigningRequestParams::from_der(&request).map_err(CaError::Request)?;
        request.params = params;
        let certificate = request.signed_by(&self.issuer).map_err(CaError::Sign)?;
        Ok(self.chain(&certificate))
    }

    /// Appends the CA's certificate, which a client that knows only its hash needs.
    fn chain(&self, certificate: &rcgen::Certificate) -> String {
        format!("{}{}", certificate.pem(), self.chain)
    }
}

fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

/// `below` is the path length constraint.
pub fn ca_params(name: &str, below: u8, now: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(below));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, now, CA_LIFETIME);
    params
}

fn public_key_sha256(pair: &KeyPair) -> [u8; 32] {
    use rcgen::PublicKeyData;
    use sha2::{Digest, Sha256};
    Sha256::digest(pair.subject_public_key_info()).into()
}

fn set_validity(params: &mut CertificateParams, now: u64, life: Duration) {
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now);
    params.not_before = now - BACKDATE;
    params.not_after = now + life;
}

fn params_for(subject: &Subject, now: u64) -> Result<CertificateParams, CaError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let mut serial = [0; 16];
    getrandom::fill(&mut serial).expect("the kernel has random bytes once it has booted");
    serial[0] &= 0x7f; // RFC 5280, 4.1.2.2: positive
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    let (organizations, common, life) = match subject {
        Subject::Member { id, hosts } => {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
            let own = [
                rpc::tls::CONTROLLER_NAME.to_owned(),
                member_server_name(*id),
                "localhost".to_owned(),
            ];
            for name in own.iter().chain(hosts) {
                params.subject_alt_names.push(alternative_name(name)?);
            }
            for loopback in ["127.0.0.1", "::1"] {
                params.subject_alt_names.push(alternative_name(loopback)?);
            }
            (
                MEMBERS.to_owned(),
                format!("system:member:{id}"),
                NODE_CERT_LIFETIME,
            )
        }
        Subject::Node { name } => {
            let common = format!("system:node:{}", validate_dns_name(name)?);
            (NODES.to_owned(), common, NODE_CERT_LIFETIME)
        }
        Subject::Admin { name } => (
            ADMINS.to_owned(),
            validate_dns_name(name)?.to_owned(),
            ADMIN_CERT_LIFETIME,
        ),
        Subject::User { name, groups, life } => {
            for text in groups.iter().chain([name]) {
                validate_user_name(text)?;
            }
            // These groups would make the user a node or a member.
            if let Some(taken) = groups
                .iter()
                .find(|group| [MEMBERS, NODES].contains(&group.as_str()))
            {
                return Err(CaError::Reserved { name: taken.clone() });
            }
            let groups: Vec<&str> = groups.iter().map(String::as_str).collect();
            let separator = GROUP_SEPARATOR.to_string();
            (groups.join(&separator), name.clone(), *life)
        }
    };
    if !organizations.is_empty() {
        params
            .distinguished_name
            .push(DnType::OrganizationName, organizations);
    }
    params.distinguished_name.push(DnType::CommonName, common);
    set_validity(&mut params, now, life);
    Ok(params)
}

/// Validates the name of a user or group, such as an email address. The prefix `system:` is reserved.
pub fn validate_user_name(name: &str) -> Result<(), CaError> {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-._@:+/".contains(&b);
    if name.starts_with("system:") {
        return Err(CaError::Reserved {
            name: name.chars().take(NAME_BYTES_MAX).collect(),
        });
    }
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(plain) {
        return Err(CaError::UserName {
            name: name.chars().take(NAME_BYTES_MAX).collect(),
        });
    }
    Ok(())
}

/// Validates a name, so that it cannot inject other attributes into a certificate's subject.
fn validate_dns_name(name: &str) -> Result<&str, CaError> {
    let plain = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'.';
    let edges = |b: Option<u8>| b.is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
    let good = name.len() <= NAME_BYTES_MAX
        && name.bytes().all(plain)
        && edges(name.bytes().next())
        && edges(name.bytes().last());
    if good {
        Ok(name)
    } else {
        Err(CaError::Name {
            name: name.chars().take(NAME_BYTES_MAX).collect(),
        })
    }
}

fn alternative_name(host: &str) -> Result<SanType, CaError> {
    if let Ok(address) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let name = host.to_ascii_lowercase();
    let name = validate_dns_name(&name)?.to_owned();
    Ok(SanType::DnsName(name.try_into().map_err(CaError::Sign)?))
}
