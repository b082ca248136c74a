//! The TLS Secrets of automatic certificates: their annotations, and the rule for overwriting one. Pure.

use model::kinds::acme::{cert_manager_annotation, is_cert_manager_annotation};
use model::kinds::ingress::TLS_SECRET;
use proto::v1::{ObjectMeta, Secret};
use state::key::ObjectKey;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::X509Certificate;

use crate::client::encode;
use crate::digest;

/// The digest of the `tls.crt` that the cluster has written. A Secret with another chain belongs to a user, even if it has this annotation.
const CHAIN_DIGEST: &str = "acme.bulkhead.io/chain-sha256";
/// The digest of the directory URL of the issuing CA. The URL itself may contain a customer ID.
const DIRECTORY_DIGEST: &str = "acme.bulkhead.io/directory-sha256";
/// The time of the write, in seconds since 1970.
const ISSUED_AT: &str = "acme.bulkhead.io/issued-at";
/// Set by a user: each new value permits and requests one replacement of the Secret's certificate.
const REPLACE: &str = "acme.bulkhead.io/replace";
/// The last value of [`REPLACE`] that was fulfilled.
const REPLACED: &str = "acme.bulkhead.io/replaced";

/// The content of a Secret.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Content {
    /// The Secret is missing or damaged, or a user has handed it over.
    Vacant,
    /// The cluster has written the certificate.
    Issued(Issued),
    /// The Secret must not be overwritten. The string explains why.
    Foreign(String),
}

/// A certificate that the cluster has obtained. Times are in seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Issued {
    pub(crate) hosts: Vec<String>,
    pub(crate) not_before: i64,
    pub(crate) not_after: i64,
    pub(crate) issued_at: i64,
    pub(crate) chain_digest: String,
    pub(crate) directory_digest: String,
    /// The certificate's identifier for renewal information (RFC 9773, section 4.1).
    pub(crate) renewal_id: Option<String>,
    /// A user has requested a new certificate.
    pub(crate) is_replacement_requested: bool,
}

impl Content {
    pub(crate) fn issued(&self) -> Option<&Issued> {
        match self {
            Self::Issued(issued) => Some(issued),
            Self::Vacant | Self::Foreign(_) => None,
        }
    }
}

impl Issued {
    pub(crate) fn covers(&self, hosts: &[String]) -> bool {
        hosts.iter().all(|host| self.hosts.contains(host))
    }

    pub(crate) fn is_from(&self, directory: &str) -> bool {
        self.directory_digest == digest(directory.as_bytes())
    }
}

/// Classifies the Secret of a certificate.
pub(crate) fn inspect(secret: Option<&Secret>) -> Content {
    let Some((secret, meta)) = secret.and_then(|secret| Some((secret, secret.metadata.as_ref()?))) else {
        return Content::Vacant;
    };
    let name = &meta.name;
    if secret.r#type != TLS_SECRET || secret.immutable == Some(true) {
        return Content::Foreign(format!(
            "secret {name} is immutable or not of type {TLS_SECRET}: delete it, or choose another name"
        ));
    }
    let chain = secret.data.get("tls.crt").map_or(&[][..], Vec::as_slice);
    let owner = match cert_manager_annotation(meta) {
        Some(_) => "belongs to cert-manager",
        None if annotation(meta, CHAIN_DIGEST) != digest(chain) => {
            "has a certificate that the cluster has not ordered"
        }
        None => return parse(secret).map_or(Content::Vacant, Content::Issued),
    };
    match is_replacement_requested(meta) {
        true => Content::Vacant,
        false => Content::Foreign(format!(
            "secret {name} {owner}; to replace its certificate, set its annotation {REPLACE} to a new value"
        )),
    }
}

/// Returns the Secret with a new certificate. It keeps the labels, annotations and entries that users have added to `stored`.
pub(crate) fn with_certificate(
    stored: Option<&Secret>,
    key: &ObjectKey,
    (chain, private_key): (&[u8], &str),
    directory: &str,
    now: i64,
) -> Secret {
    let mut secret = stored.cloned().unwrap_or_default();
    TLS_SECRET.clone_into(&mut secret.r#type);
    secret.data.insert("tls.crt".to_owned(), chain.to_vec());
    secret.data.insert("tls.key".to_owned(), private_key.into());
    let meta = secret.metadata.get_or_insert_default();
    (meta.namespace, meta.name) = (key.namespace().to_owned(), key.name().to_owned());
    let own = [
        (CHAIN_DIGEST, digest(chain)),
        (DIRECTORY_DIGEST, digest(directory.as_bytes())),
        (ISSUED_AT, now.to_string()),
    ];
    let replaced = meta
        .annotations
        .get(REPLACE)
        .map(|value| (REPLACED, value.clone()));
    meta.annotations.retain(|key, _| !is_cert_manager_annotation(key));
    let own = own.into_iter().chain(replaced);
    meta.annotations
        .extend(own.map(|(key, value)| (key.to_owned(), value)));
    secret
}

/// Reads the certificate of a Secret that the cluster has written. Returns `None` if nodes cannot serve it.
pub(crate) fn parse(secret: &Secret) -> Option<Issued> {
    let (meta, pair) = (secret.metadata.as_ref()?, rpc::key_pair::load(secret).ok()?);
    let (_, leaf) = x509_parser::parse_x509_certificate(pair.cert.first()?).ok()?;
    let names = leaf.subject_alternative_name().ok()??.value.general_names.iter();
    let hosts = names.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    Some(Issued {
        hosts: hosts.collect(),
        not_before: leaf.validity().not_before.timestamp(),
        not_after: leaf.validity().not_after.timestamp(),
        issued_at: annotation(meta, ISSUED_AT).parse::<u32>().map_or(0, i64::from),
        chain_digest: annotation(meta, CHAIN_DIGEST).to_owned(),
        directory_digest: annotation(meta, DIRECTORY_DIGEST).to_owned(),
        renewal_id: renewal_id(&leaf),
        is_replacement_requested: is_replacement_requested(meta),
    })
}

fn renewal_id(leaf: &X509Certificate<'_>) -> Option<String> {
    let authority = leaf
        .extensions()
        .iter()
        .find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
            _ => None,
        })?;
    Some(format!("{}.{}", encode(authority.0), encode(leaf.raw_serial())))
}

fn is_replacement_requested(meta: &ObjectMeta) -> bool {
    let requested = annotation(meta, REPLACE);
    !requested.is_empty() && requested != annotation(meta, REPLACED)
}

fn annotation<'a>(meta: &'a ObjectMeta, key: &str) -> &'a str {
    meta.annotations.get(key).map_or("", String::as_str)
}
