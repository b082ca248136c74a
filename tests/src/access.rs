//! Direct access to a cluster's gRPC API, without `ctl`.

use std::fs;
use std::path::Path;

use proto::v1::{ConfigMap, Object, ObjectMeta, object};
use rpc::tls::TlsError;
use rpc::v1::ApplyItem;
use serde::Deserialize;
use tonic::transport::Channel;

use crate::Cluster;

/// The addresses and credentials of a context in `ctl`'s configuration.
#[derive(Clone, Debug, Deserialize)]
pub struct Access {
    /// HOST:PORT of each member's API.
    pub endpoints: Vec<String>,
    /// The CA certificate. It is PEM, like `cert` and `key`.
    pub ca: String,
    /// The client's certificate.
    pub cert: String,
    /// The client's private key.
    pub key: String,
}

#[derive(Deserialize)]
struct Config {
    contexts: Vec<Access>,
}

impl Access {
    /// Returns the administrator's context.
    pub fn for_admin(cluster: &Cluster) -> Self {
        Self::from_file(&cluster.directory().join("config.yaml"))
    }

    /// Returns the first context of a configuration file.
    pub fn from_file(path: &Path) -> Self {
        let text = fs::read_to_string(path).expect("the configuration");
        let config: Config = serde_saphyr::from_str(&text).expect("the configuration");
        config.contexts.into_iter().next().expect("a context")
    }

    /// Returns a new, lazily connected channel to one member. Call it inside a tokio runtime.
    pub fn channel(&self, member: usize) -> Result<Channel, TlsError> {
        let endpoint = &self.endpoints[member % self.endpoints.len()];
        let identity = (self.cert.as_str(), self.key.as_str());
        rpc::tls::channel(std::slice::from_ref(endpoint), &self.ca, Some(identity))
    }
}

/// Returns an apply item for a ConfigMap with one value in the namespace `default`.
pub fn config_map(name: &str, value: String) -> ApplyItem {
    let config_map = ConfigMap {
        metadata: Some(ObjectMeta {
            name: name.to_owned(),
            namespace: "default".to_owned(),
            ..Default::default()
        }),
        data: [("value".to_owned(), value)].into(),
        ..Default::default()
    };
    ApplyItem {
        object: Some(Object {
            object: Some(object::Object::ConfigMap(Box::new(config_map))),
        }),
        ..Default::default()
    }
}
