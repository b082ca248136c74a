//! Converts a context to a kubeconfig for kubectl and other Kubernetes clients.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rpc::tls::CONTROLLER_NAME;
use serde_json::{Value, json};

use crate::bearer::TokenSource;
use crate::config::{Context, Credentials};
use crate::error::CtlError;

/// The Kubernetes API listens this many ports below the native API (`controller/src/rest.rs`).
const KUBE_PORT_OFFSET: u16 = 1000;

/// Builds a kubeconfig. A kubeconfig cluster has one server, so further controllers get their own contexts: NAME-2 and so on.
pub(super) fn from_context(context: &Context) -> Result<Value, CtlError> {
    let user = match context.credentials()? {
        Credentials::Certificate { cert, key } => json!({
            "client-certificate-data": STANDARD.encode(cert), "client-key-data": STANDARD.encode(key),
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
}
