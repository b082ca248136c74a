//! The identity of a client, from its certificate or token.

use x509_parser::prelude::{FromDer, X509Certificate};

use crate::MemberId;
use crate::ca::BACKDATE;

/// Organization of controllers.
pub const MEMBERS: &str = "bulkhead:members";
/// Organization of nodes.
pub const NODES: &str = "bulkhead:nodes";
/// Organization of administrators.
pub const ADMINS: &str = state::rbac::ADMINS;

/// Separates the groups in the organization, because rcgen writes only one value for each attribute. Group names cannot contain
/// this character.
pub const GROUP_SEPARATOR: char = '\n';

/// The TLS server name of a member. Its address can pass to another member, but this name cannot.
pub fn member_server_name(id: MemberId) -> String {
    format!("member-{id}.{}", rpc::tls::CONTROLLER_NAME)
}

/// The client of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Identity {
    /// A controller.
    Member(MemberId),
    /// The agent of a node.
    Node(String),
    /// A user or a ServiceAccount.
    User {
        /// Common name of the certificate, or the user that the token's service account acts as.
        name: String,
        /// Organizations of the certificate.
        groups: Vec<String>,
    },
    /// The client presented no certificate or token, and may only join.
    Anonymous,
}

/// An identity with the properties of its credential.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authenticated {
    /// The client.
    pub identity: Identity,
    /// Seconds since 1970; connections outlive certificates, so each request is checked.
    pub not_after: u64,
    /// When it was issued, in seconds since 1970.
    pub issued: u64,
    /// Common name of the CA that signed the certificate; empty where there is none.
    pub issuer: String,
    /// The uid of the Node that the certificate was issued for. Empty for other clients and in certificates of earlier versions.
    pub node_uid: String,
    /// Whether the certificate was already revoked when the connection was opened.
    pub revoked: bool,
}

/// Why a certificate has no valid identity. The cluster's CA signed it, so this is a bug or an attack.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// Not X.509.
    #[error("the certificate can't be read")]
    Damaged,
    /// The cluster never issues this name or role.
    #[error("the certificate's subject `{subject}` is not a valid Bulkhead identity")]
    Subject {
        /// The certificate's subject.
        subject: String,
    },
}

impl Authenticated {
    /// The identity of a client without a certificate.
    pub fn anonymous() -> Self {
        Self {
            identity: Identity::Anonymous,
            not_after: u64::MAX,
            issued: 0,
            issuer: String::new(),
            node_uid: String::new(),
            revoked: false,
        }
    }

    /// Reads the identity from a certificate that TLS has already verified.
    pub fn from_certificate(der: &[u8]) -> Result<Self, IdentityError> {
        let (rest, certificate) = X509Certificate::from_der(der).map_err(|_| IdentityError::Damaged)?;
        if !rest.is_empty() {
            return Err(IdentityError::Damaged);
        }
        let subject = certificate.subject();
        let refused = || IdentityError::Subject {
            subject: subject.to_string(),
        };
        let text =
            |value: &x509_parser::x509::AttributeTypeAndValue<'_>| value.as_str().map(str::to_owned).ok();
        let groups: Option<Vec<String>> = subject.iter_organization().map(text).collect();
        let names: Option<Vec<String>> = subject.iter_common_name().map(text).collect();
        let (groups, names) = (groups.ok_or_else(refused)?, names.ok_or_else(refused)?);
        let groups: Vec<String> = groups
            .iter()
            .flat_map(|groups| groups.split(GROUP_SEPARATOR))
            .filter(|group| !group.is_empty())
            .map(str::to_owned)
            .collect();
        let [name] = names.as_slice() else {
            return Err(refused());
        };
        let identity = match groups.as_slice() {
            [group] if group == MEMBERS => {
                let id = name.strip_prefix("system:member:").and_then(|id| id.parse().ok());
                Identity::Member(id.ok_or_else(refused)?)
            }
            [group] if group == NODES => {
                let node = name.strip_prefix("system:node:").filter(|node| !node.is_empty());
                Identity::Node(node.ok_or_else(refused)?.to_owned())
            }
            // A reserved group cannot be combined with other groups, and a user's name cannot start with `system:`.
            groups if groups.iter().any(|group| group == MEMBERS || group == NODES) => return Err(refused()),
            _ if name.is_empty() || name.starts_with("system:") => return Err(refused()),
            _ => Identity::User {
                name: name.clone(),
                groups: groups.clone(),
            },
        };
        let validity = certificate.validity();
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp());
        let not_before = seconds(validity.not_before).map_err(|_| refused())?;
        Ok(Self {
            identity,
            not_after: seconds(validity.not_after).map_err(|_| refused())?,
            issued: not_before + BACKDATE.as_secs(),
            issuer: certificate
                .issuer()
                .iter_common_name()
                .next()
                .and_then(text)
                .unwrap_or_default(),
            node_uid: subject
                .iter_organizational_unit()
                .next()
                .and_then(text)
                .unwrap_or_default(),
            revoked: false,
        })
    }

    /// Returns the identity, unless its certificate is expired or revoked.
    pub fn valid_identity(&self, now: u64) -> Result<&Identity, CredentialError> {
        if now > self.not_after {
            Err(CredentialError::Expired)
        } else if self.revoked {
            Err(CredentialError::Revoked {
                name: self.identity.to_string(),
            })
        } else {
            Ok(&self.identity)
        }
    }
}

/// Why the certificate of a connection is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CredentialError {
    /// The certificate has expired.
    #[error("the certificate of this connection has expired")]
    Expired,
    /// The certificate was revoked.
    #[error("the certificates of {name} that were issued so far were revoked; ask for a new one")]
    Revoked {
        /// The revoked identity.
        name: String,
    },
}

impl Identity {
    /// Whether this is a user in the administrators' group.
    pub fn is_admin(&self) -> bool {
        matches!(self, Self::User { groups, .. } if groups.iter().any(|group| group == ADMINS))
    }
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Member(id) => write!(f, "system:member:{id}"),
            Self::Node(name) => write!(f, "system:node:{name}"),
            Self::User { name, .. } => f.write_str(name),
            Self::Anonymous => f.write_str("system:anonymous"),
        }
    }
}
