//! The annotations that configure encryption of pod traffic for the whole cluster.

use std::collections::BTreeMap;

use crate::kinds::service::NODE_PORTS;
use crate::schema;

/// Enables or disables encryption.
pub const ANNOTATION: &str = "bulkhead.io/encryption";
/// Any string. A new value rotates the keys.
pub const KEYS_ANNOTATION: &str = "bulkhead.io/encryption-keys";
/// The first of the two consecutive UDP ports on which every node's WireGuard interfaces listen.
pub const PORT_ANNOTATION: &str = "bulkhead.io/encryption-port";
/// The ports if [`PORT_ANNOTATION`] is unset: WireGuard's customary port and the next one.
pub const DEFAULT_PORTS: [u16; 2] = [51820, 51821];
/// The namespace that carries these annotations. Every cluster has it, and it cannot be deleted.
pub const NAMESPACE: &str = "kube-system";
/// The value that enables encryption once every node supports it. `none` disables it.
pub const ENABLED: &str = "wireguard";

/// Nodes listen on this port while pod traffic is not encrypted.
const VXLAN_PORT: u16 = 4789;
/// Longest value of `KEYS_ANNOTATION`, which is copied into a condition after the rotation.
const KEYS_BYTES_MAX: usize = 64;

/// Whether the annotations request encryption; `None` if they leave it unchanged.
pub fn is_requested(annotations: &BTreeMap<String, String>) -> Option<bool> {
    annotations.get(ANNOTATION).map(|value| value == ENABLED)
}

/// Returns the WireGuard ports that the annotations of [`NAMESPACE`] configure.
pub fn ports(annotations: &BTreeMap<String, String>) -> [u16; 2] {
    let configured = annotations
        .get(PORT_ANNOTATION)
        .and_then(|value| parse_ports(value).ok());
    configured.unwrap_or(DEFAULT_PORTS)
}

pub(super) fn parse_ports(value: &str) -> Result<[u16; 2], String> {
    let first = value.parse::<u16>().ok();
    let Some(first) = first.filter(|first| (1024..u16::MAX).contains(first)) else {
        return Err("must be a port from 1024 to 65534; WireGuard uses it and the next port".to_owned());
    };
    let ports = [first, first + 1];
    if ports.contains(&VXLAN_PORT) {
        return Err(format!(
            "would use port {VXLAN_PORT}, which is reserved for VXLAN"
        ));
    }
    match ports.iter().find(|port| NODE_PORTS.contains(&i32::from(**port))) {
        Some(port) => Err(format!(
            "would use port {port}, which is in the range of node ports"
        )),
        None => Ok(ports),
    }
}

pub(super) fn validate_mode(value: &str) -> Result<(), String> {
    schema::one_of(value, &[ENABLED, "none"])
}

pub(super) fn validate_keys(value: &str) -> Result<(), String> {
    match value.len() {
        ..=KEYS_BYTES_MAX => Ok(()),
        bytes => Err(format!("has {bytes} bytes, at most {KEYS_BYTES_MAX} are allowed")),
    }
}
