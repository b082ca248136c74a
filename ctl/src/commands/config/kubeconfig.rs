//! Converts a context to a kubeconfig for kubectl and other Kubernetes clients.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rpc::tls::CONTROLLER_NAME;
use rustls_pki_types::PrivatePkcs8KeyDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};

use crate::bearer::TokenSource;
use crate::config::{Context, Credentials};
use crate::error::CtlError;

/// The Kubernetes API listens this many ports below the native API (`controller/src/rest.rs`).
const KUBE_PORT_OFFSET: u16 = 1000;
/// The DER of a P-256 key in PKCS#8 (RFC 5208), up to the content of its ECPrivateKey. All its parts have fixed lengths.
const PKCS8_P256_PREFIX: &[u8] =
    b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x6d\x30\x6b";
/// The length of the fields `version` and `privateKey` of an ECPrivateKey (RFC 5915, section 3).
const VERSION_AND_SCALAR_BYTES: usize = 3 + 34;
/// The next field, `parameters`, which names the curve. PKCS#8 omits it.
const P256_PARAMETERS: &[u8] = b"\xa0\x0a\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
/// The tag and the length of an ECPrivateKey with that field.
const SEC1_HEADER: &[u8] = b"\x30\x77";
/// This many bytes fill a PEM line of 64 characters.
const PEM_LINE_BYTES: usize = 48;

/// Builds a kubeconfig. A kubeconfig cluster has one server, so further controllers get their own contexts: NAME-2 and so on.
pub(crate) fn from_context(context: &Context) -> Result<Value, CtlError> {
    let user = match context.credentials()? {
        Credentials::Certificate { cert, key } => json!({
            "client-certificate-data": STANDARD.encode(cert),
            "client-key-data": STANDARD.encode(to_sec1(key).as_deref().unwrap_or(key)),
        }),
        Credentials::Token(TokenSource::Text(token)) => json!({ "token": token }),
        Credentials::Token(TokenSource::File(path)) => json!({ "tokenFile": path }),
    };
    let (mut clusters, mut contexts) = (Vec::new(), Vec::new());
    for (place, endpoint) in context.endpoints.iter().enumerate() {
        let name = match place {
            0 => context.name.clone(),
            place => format!("{}-{}", context.name, place + 1),
        };
        clusters.push(json!({ "name": name, "cluster": {
            "server": server_url(endpoint)?,
            "certificate-authority-data": STANDARD.encode(&context.ca),
            // Every controller's certificate has this name, regardless of its address.
            "tls-server-name": CONTROLLER_NAME,
        } }));
        contexts.push(json!({ "name": name, "context": { "cluster": name, "user": context.name } }));
    }
    Ok(json!({
        "apiVersion": "v1", "kind": "Config", "current-context": context.name,
        "clusters": clusters, "contexts": contexts, "users": [{ "name": context.name, "user": user }],
    }))
}

/// Converts a P-256 key, the only type that Bulkhead generates, to an `EC PRIVATE KEY`. Returns `None` for any other key. The fabric8 Java
/// client takes the algorithm from the PEM label, and assumes RSA for the generic label of PKCS#8.
fn to_sec1(pem: &str) -> Option<String> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    let fields = key.secret_pkcs8_der().strip_prefix(PKCS8_P256_PREFIX)?;
    let (private, public) = fields.split_at_checked(VERSION_AND_SCALAR_BYTES)?;
    let der = [SEC1_HEADER, private, P256_PARAMETERS, public].concat();
    let lines = Vec::from_iter(der.chunks(PEM_LINE_BYTES).map(|line| STANDARD.encode(line))).join("\n");
    Some(format!(
        "-----BEGIN EC PRIVATE KEY-----\n{lines}\n-----END EC PRIVATE KEY-----\n"
    ))
}

fn server_url(endpoint: &str) -> Result<String, CtlError> {
    let parts = endpoint.rsplit_once(':');
    let parts =
        parts.and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?.checked_sub(KUBE_PORT_OFFSET)?)));
    match parts {
        Some((host, port)) => Ok(format!("https://{host}:{port}")),
        None => Err(CtlError::rejected(format!(
            "{endpoint} is not HOST:PORT with a port above {KUBE_PORT_OFFSET}; the Kubernetes API listens {KUBE_PORT_OFFSET} ports below the native API"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_has_one_context_per_controller() {
        let context = Context {
            name: "prod".to_owned(),
            endpoints: vec!["192.0.2.1:7443".to_owned(), "[2001:db8::2]:7443".to_owned()],
            ca: "CA".to_owned(),
            cert: "CERT".to_owned(),
            key: "KEY".to_owned(),
            ..Context::default()
        };
        let config = from_context(&context).unwrap();
        assert_eq!(config["current-context"], "prod");
        assert_eq!(
            config["clusters"][0]["cluster"]["server"],
            "https://192.0.2.1:6443"
        );
        assert_eq!(
            config["clusters"][1]["cluster"]["server"],
            "https://[2001:db8::2]:6443"
        );
        assert_eq!(
            config["contexts"][1],
            json!({ "name": "prod-2", "context": { "cluster": "prod-2", "user": "prod" } })
        );
        assert_eq!(config["users"][0]["user"]["client-key-data"], "S0VZ");
        let low = Context {
            endpoints: vec!["192.0.2.1:443".to_owned()],
            ..context
        };
        assert!(from_context(&low).is_err());
    }

    #[test]
    fn generated_key_is_exported_as_an_ec_private_key() {
        let pair = rcgen::KeyPair::generate().unwrap();
        let context = Context {
            cert: "CERT".to_owned(),
            key: pair.serialize_pem(),
            ..Context::default()
        };
        let config = from_context(&context).unwrap();
        let pem = STANDARD.decode(config["users"][0]["user"]["client-key-data"].as_str().unwrap());
        let key = rustls_pki_types::PrivateSec1KeyDer::from_pem_slice(&pem.unwrap()).unwrap();
        let loaded = rustls::crypto::ring::sign::any_ecdsa_type(&key.into()).unwrap();
        assert!(loaded.public_key().unwrap().ends_with(pair.public_key_raw()));
    }
}
