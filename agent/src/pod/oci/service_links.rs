//! The Service environment variables (`enableServiceLinks`), for programs that do not use DNS (Kubernetes, pkg/kubelet/envvars/envvars.go).

use std::collections::BTreeMap;

use proto::v1::Pod;
use rpc::v1::ServiceView;

use crate::items::ClusterItems;

/// The Service of the API server. Every pod gets its variables.
const KUBERNETES: &str = "Service/default/kubernetes";
/// The maximum total size of these variables, enough for a few hundred Services. A process may have 2 MiB of arguments and environment, and
/// each child copies them. Kubernetes has no limit, and its pods fail to start instead.
const BYTES_MAX: usize = 256 << 10;

/// The variables of one container.
#[derive(Debug, Default)]
pub(crate) struct ServiceLinks {
    pub(crate) variables: BTreeMap<String, String>,
    /// The number of Services that were omitted because of the size limit.
    pub(crate) omitted: usize,
}

impl ServiceLinks {
    /// Builds the variables from the current Services. A container keeps the variables that it started with.
    pub(crate) fn new(pod: &Pod, services: &ClusterItems) -> Self {
        let mut links = Self::default();
        let mut bytes_left = BYTES_MAX;
        let namespace = pod.metadata.as_ref().map_or("", |meta| &meta.namespace);
        let all = pod.spec.as_ref().and_then(|spec| spec.enable_service_links) != Some(false);
        let first = format!("Service/{namespace}/");
        let beside = services.services.range(first.clone()..);
        let beside = beside.take_while(|(key, _)| all && key.starts_with(&first));
        // A Service named `kubernetes` in the pod's namespace overrides the default one.
        let views = services.services.get(KUBERNETES).into_iter();
        for view in views.chain(beside.map(|(_, view)| view)) {
            let variables = service_variables(view);
            let bytes = variables
                .iter()
                .map(|(name, value)| name.len() + value.len() + 2)
                .sum();
            match bytes_left.checked_sub(bytes) {
                Some(left) => {
                    bytes_left = left;
                    links.variables.extend(variables);
                }
                None => links.omitted += 1,
            }
        }
        links
    }
}

/// Returns the variables of one Service. A headless Service has none.
fn service_variables(service: &ServiceView) -> Vec<(String, String)> {
    let address = &service.cluster_ip;
    let (false, Some(first)) = (address.is_empty(), service.ports.first()) else {
        return Vec::new();
    };
    let prefix = to_env_name(&service.name);
    let mut all = vec![
        (format!("{prefix}_SERVICE_HOST"), address.clone()),
        (format!("{prefix}_SERVICE_PORT"), first.port.to_string()),
    ];
    for (index, port) in service.ports.iter().enumerate() {
        let (number, protocol) = (port.port.to_string(), port.protocol.to_lowercase());
        let place = format!("{protocol}://{address}:{number}");
        if !port.name.is_empty() {
            all.push((
                format!("{prefix}_SERVICE_PORT_{}", to_env_name(&port.name)),
                number.clone(),
            ));
        }
        // The following variables are compatible with Docker links.
        if index == 0 {
            all.push((format!("{prefix}_PORT"), place.clone()));
        }
        let own = format!("{prefix}_PORT_{number}_{}", port.protocol);
        all.extend([
            (format!("{own}_PROTO"), protocol),
            (format!("{own}_PORT"), number),
            (format!("{own}_ADDR"), address.clone()),
            (own, place),
        ]);
    }
    all
}

fn to_env_name(name: &str) -> String {
    let word = name.to_uppercase().replace(['-', '.'], "_");
    match word.starts_with(|first: char| first.is_ascii_digit()) {
        true => format!("_{word}"),
        false => word,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proto::v1::{ObjectMeta, PodSpec};
    use rpc::v1::ServiceViewPort;

    use super::*;

    fn service(address: &str, name: &str, ports: &[(&str, u32, &str)]) -> Arc<ServiceView> {
        let port = |(name, port, protocol): &(&str, u32, &str)| ServiceViewPort {
            name: (*name).to_owned(),
            protocol: (*protocol).to_owned(),
            port: *port,
            ..ServiceViewPort::default()
        };
        Arc::new(ServiceView {
            name: name.to_owned(),
            cluster_ip: address.to_owned(),
            ports: ports.iter().map(port).collect(),
            ..ServiceView::default()
        })
    }

    fn services(all: impl IntoIterator<Item = (String, Arc<ServiceView>)>) -> ClusterItems {
        let kubernetes = service("10.96.0.1", "kubernetes", &[("https", 443, "TCP")]);
        let all = all.into_iter().chain([(KUBERNETES.to_owned(), kubernetes)]);
        ClusterItems {
            services: all.collect(),
            ..ClusterItems::default()
        }
    }

    fn pod(links: Option<bool>) -> Pod {
        Pod {
            metadata: Some(ObjectMeta {
                namespace: "shop".to_owned(),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec {
                enable_service_links: links,
                ..PodSpec::default()
            }),
            ..Pod::default()
        }
    }

    #[test]
    fn variables_match_kubernetes() {
        let ports = [("web", 80, "TCP"), ("dns-tcp", 53, "UDP")];
        let services = services([
            (
                "Service/shop/my-catalog".to_owned(),
                service("10.96.0.7", "my-catalog", &ports),
            ),
            (
                "Service/shop/headless".to_owned(),
                service("", "headless", &ports),
            ),
            (
                "Service/shopping/other".to_owned(),
                service("10.96.0.8", "other", &ports),
            ),
        ]);
        let links = ServiceLinks::new(&pod(None), &services);
        let lines = links
            .variables
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let lines: Vec<String> = lines.filter(|line| !line.starts_with("KUBERNETES_")).collect();
        assert_eq!(
            lines,
            [
                "MY_CATALOG_PORT=tcp://10.96.0.7:80",
                "MY_CATALOG_PORT_53_UDP=udp://10.96.0.7:53",
                "MY_CATALOG_PORT_53_UDP_ADDR=10.96.0.7",
                "MY_CATALOG_PORT_53_UDP_PORT=53",
                "MY_CATALOG_PORT_53_UDP_PROTO=udp",
                "MY_CATALOG_PORT_80_TCP=tcp://10.96.0.7:80",
                "MY_CATALOG_PORT_80_TCP_ADDR=10.96.0.7",
                "MY_CATALOG_PORT_80_TCP_PORT=80",
                "MY_CATALOG_PORT_80_TCP_PROTO=tcp",
                "MY_CATALOG_SERVICE_HOST=10.96.0.7",
                "MY_CATALOG_SERVICE_PORT=80",
                "MY_CATALOG_SERVICE_PORT_DNS_TCP=53",
                "MY_CATALOG_SERVICE_PORT_WEB=80",
            ]
        );
        let none = ServiceLinks::new(&pod(Some(false)), &services).variables;
        assert_eq!(none["KUBERNETES_SERVICE_HOST"], "10.96.0.1");
        assert_eq!(none["KUBERNETES_SERVICE_PORT_HTTPS"], "443");
        assert!(
            none.keys().all(|name| name.starts_with("KUBERNETES_")),
            "{none:?}"
        );
    }

    #[test]
    fn variables_of_thousands_of_services_stay_within_the_limit() {
        let many = (0..5_000).map(|number| {
            let name = format!("service-{number:04}");
            (
                format!("Service/shop/{name}"),
                service("10.96.255.255", &name, &[("", 80, "TCP")]),
            )
        });
        let links = ServiceLinks::new(&pod(None), &services(many));
        let bytes: usize = links
            .variables
            .iter()
            .map(|(name, value)| name.len() + value.len() + 2)
            .sum();
        assert!(bytes <= BYTES_MAX && bytes > BYTES_MAX / 2, "{bytes}");
        assert!(links.omitted > 1_000);
        assert!(links.variables.contains_key("KUBERNETES_SERVICE_HOST"));
        assert!(links.variables.contains_key("SERVICE_0000_SERVICE_HOST"));
    }
}
