//! Checks that each well-known label and annotation is handled as its table row specifies.

use crate::helpers::{assert_single_error, pod};
use model::Kind;
use model::annotations::wellknown::{self, AppliesTo, Handling, INGRESSES, KeyLocation, TABLE};
use model::kinds::ingress::support::{Support, classify};
use model::read::manifests;

const POD: AppliesTo = AppliesTo::Kind(Kind::Pod);

/// Builds an object of the row's kind with this label or annotation.
fn annotated(place: KeyLocation, of: AppliesTo, key: &str, value: &str) -> String {
    let field = match place {
        KeyLocation::Label => "labels",
        _ => "annotations",
    };
    let meta = format!("metadata: {{name: kube-system, {field}: {{{key}: \"{value}\"}}}}");
    let of = match of {
        POD => return pod("", "").replace("metadata: {name: p}", &meta),
        AppliesTo::Kind(kind) => kind,
        AppliesTo::Any | AppliesTo::UnsupportedKind(_) => Kind::ConfigMap,
    };
    let rest = match of {
        Kind::StorageClass => ", provisioner: bulkhead.io/local",
        Kind::PersistentVolumeClaim => {
            ", spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}"
        }
        Kind::Service => ", spec: {ports: [{port: 80}]}",
        Kind::Ingress => ", spec: {defaultBackend: {service: {name: s, port: {number: 80}}}}",
        Kind::EndpointSlice => ", addressType: IPv4, endpoints: []",
        Kind::IngressClass => ", spec: {controller: bulkhead.io/ingress}",
        Kind::ApiService => {
            ", spec: {group: example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1}"
        }
        _ => "",
    };
    let meta = match of {
        Kind::ApiService => meta.replacen("kube-system", "v1.example.com", 1),
        Kind::IngressClass => meta.replacen("kube-system", "bulkhead", 1),
        _ => meta,
    };
    let (version, kind) = (of.api_version(), of.as_str());
    format!("{{apiVersion: {version}, kind: {kind}, {meta}{rest}}}\n")
}

#[test]
fn each_key_is_handled_as_its_row_specifies() {
    for row in TABLE
        .iter()
        .chain(INGRESSES)
        .filter(|row| row.location != KeyLocation::Taint)
        // A manifest of a custom resource needs its CRD. The Gateway API's scenario covers this row.
        .filter(|row| row.applies_to != AppliesTo::Kind(Kind::CustomObject))
    {
        let key = row.key.replace('*', "c");
        let found = wellknown::find(row.location, row.applies_to, &key).expect("each row is found");
        assert_eq!(found.key, row.key, "a wildcard row shadows this row");
        let field = if row.location == KeyLocation::Label {
            "labels"
        } else {
            "annotations"
        };
        let (good, bad): (&[&str], Option<&str>) = match row.handling {
            Handling::Unsupported(harmless, message) => (harmless, Some(message)),
            Handling::Honored(check) => {
                let value = [
                    "true",
                    "1M",
                    "1",
                    "x",
                    "container",
                    "/",
                    "HTTP",
                    "off",
                    "baseline",
                    "latest",
                    "10.0.0.0/8",
                ]
                .into_iter()
                .find(|value| check(value).is_ok());
                (
                    &[value.expect("one of the sample values is valid")][..]
                        .to_vec()
                        .leak()[..],
                    None,
                )
            }
            Handling::Informational => (&["x"], None),
        };
        for value in good {
            let text = annotated(row.location, row.applies_to, &key, value);
            assert!(manifests("f.yaml", text.as_bytes()).is_ok(), "{text}");
        }
        if let (Some(message), AppliesTo::Kind(Kind::Ingress)) = (bad, row.applies_to) {
            // Validation accepts the annotation. Admission rejects it, and only for the built-in IngressClasses.
            let wanted = match row.key.ends_with("/*") {
                true => Support::Ignored,
                false => Support::Unsupported(message.to_owned()),
            };
            assert_eq!(classify(&key, "other"), wanted);
        } else if let Some(message) = bad {
            let text = annotated(row.location, row.applies_to, &key, "other");
            assert_single_error(&text, &format!("metadata.{field}[{key}]"), message);
        }
    }
}

#[test]
fn unsupported_kind_rows_name_no_supported_kind() {
    for row in TABLE {
        if let AppliesTo::UnsupportedKind(kind) = row.applies_to {
            let key = row.key;
            assert_eq!(
                Kind::from_name(kind),
                None,
                "the kind is supported now: decide how to handle {key}"
            );
        }
    }
}

#[test]
fn source_ranges_annotation_is_rejected() {
    let key = "service.beta.kubernetes.io/load-balancer-source-ranges";
    let text = annotated(
        KeyLocation::Annotation,
        AppliesTo::Kind(Kind::Service),
        key,
        "10.0.0.0/8",
    );
    assert_single_error(
        &text,
        &format!("metadata.annotations[{key}]"),
        "not supported: write spec.loadBalancerSourceRanges",
    );
}

#[test]
fn common_third_party_annotations_are_accepted() {
    for key in [
        "prometheus.io/scrape",
        "helm.sh/hook",
        "meta.helm.sh/release-name",
        "argocd.argoproj.io/sync-wave",
        "kubectl.kubernetes.io/last-applied-configuration",
        "deployment.kubernetes.io/revision",
        "scheduler.alpha.kubernetes.io/critical-pod",
        "cluster-autoscaler.kubernetes.io/safe-to-evict",
        "checksum/config",
    ] {
        let text = annotated(KeyLocation::Annotation, POD, key, "true");
        assert!(manifests("f.yaml", text.as_bytes()).is_ok(), "{text}");
    }
    for (key, value) in [
        (
            "container.apparmor.security.beta.kubernetes.io/c",
            "runtime/default",
        ),
        ("seccomp.security.alpha.kubernetes.io/pod", "runtime/default"),
    ] {
        let text = annotated(KeyLocation::Annotation, POD, key, value);
        assert!(manifests("f.yaml", text.as_bytes()).is_ok(), "{text}");
    }
}

#[test]
fn deletion_cost_parses_as_in_kubernetes() {
    let cost = |value: &str| {
        wellknown::deletion_cost(&[(wellknown::DELETION_COST.to_owned(), value.to_owned())].into())
    };
    for (value, number) in [
        ("10", 10),
        ("-2147483648", i32::MIN),
        ("0", 0),
        ("+10", 0),
        ("010", 0),
        ("high", 0),
    ] {
        assert_eq!(cost(value), number, "{value}");
    }
    for value in ["high", "+1", "01", "1.5", "2147483648"] {
        assert_single_error(
            &annotated(KeyLocation::Annotation, POD, wellknown::DELETION_COST, value),
            "metadata.annotations[controller.kubernetes.io/pod-deletion-cost]",
            "must be a whole number from -2147483648 to 2147483647",
        );
    }
}

#[test]
fn access_restrictions_of_common_ingress_controllers_are_unsupported() {
    for (key, value) in [
        ("alb.ingress.kubernetes.io/inbound-cidrs", "192.0.2.0/24"),
        ("appgw.ingress.kubernetes.io/use-private-ip", "true"),
        ("appprotect.f5.com/app-protect-enable", "True"),
        ("haproxy-ingress.github.io/allowlist-source-range", "192.0.2.0/24"),
        ("haproxy.router.openshift.io/ip_whitelist", "192.0.2.0/24"),
        ("higress.io/auth-timeout", "5"),
        ("ingress.cilium.io/loadbalancer-class", "internal"),
        ("ingress.kubernetes.io/auth-type", "basic"),
        ("ingress.kubernetes.io/whitelist-source-range", "192.0.2.0/24"),
        ("ingress.pomerium.io/allow_public_unauthenticated_access", "false"),
        ("k8s.apisix.apache.org/blocklist-source-range", "192.0.2.0/24"),
        ("alb.ingress.kubernetes.io/scheme", "internal"),
        ("alb.ingress.kubernetes.io/conditions.health", "[]"),
        ("ingress.kubernetes.io/config-backend", "http-request deny"),
        ("nginx.ingress.kubernetes.io/enable-modsecurity", "true"),
        ("nginx.ingress.kubernetes.io/proxy-ssl-verify", "on"),
        ("nginx.ingress.kubernetes.io/ssl-passthrough", "true"),
        (
            "nginx.ingress.kubernetes.io/whitelist-source-ranges",
            "192.0.2.0/24",
        ),
        ("konghq.com/plugins", "key-auth"),
        ("nginx.com/jwt-key", "key"),
        ("nginx.ingress.kubernetes.io/auth-tls-secret", "default/ca"),
        ("nginx.ingress.kubernetes.io/server-snippet", "deny all;"),
        ("ingress.bulkhead.io/served-spec", ""),
        ("traefik.ingress.kubernetes.io/router.entrypoints", "internal"),
        (
            "traefik.ingress.kubernetes.io/router.middlewares",
            "default-auth@kubernetescrd",
        ),
        ("zalando.org/skipper-filter", "basicAuth()"),
    ] {
        assert!(matches!(classify(key, value), Support::Unsupported(_)), "{key}");
    }
    for (key, value, support) in [
        (
            "cert-manager.io/cluster-issuer",
            "acme",
            Support::NeedsCertManager,
        ),
        ("external-dns.alpha.kubernetes.io/ttl", "60", Support::Accepted),
        ("ingress.kubernetes.io/proxy-body-size", "0", Support::Ignored),
        (
            "ingress.kubernetes.io/whitelist-source-range",
            "0.0.0.0/0",
            Support::Accepted,
        ),
        ("meta.helm.sh/release-name", "shop", Support::Accepted),
    ] {
        assert_eq!(classify(key, value), support, "{key}");
    }
}

#[test]
fn tuning_and_unknown_keys_of_ingress_controllers_are_ignored() {
    for key in [
        "alb.ingress.kubernetes.io/target-type",
        "ingress.gcp.kubernetes.io/pre-shared-cert",
        "ingress.kubernetes.io/backends",
        "ingress.kubernetes.io/browser-xss-filter",
        "ingress.kubernetes.io/frame-deny",
        "ingress.kubernetes.io/hsts-max-age",
        "ingress.kubernetes.io/secure-backends",
        "networking.gke.io/v1beta1.FrontendConfig",
        "nginx.ingress.kubernetes.io/client-max-body-size",
        "nginx.ingress.kubernetes.io/client-header-timeout",
        "nginx.ingress.kubernetes.io/enable-opentelemetry",
        "nginx.ingress.kubernetes.io/no-such-key",
        "nginx.ingress.kubernetes.io/upstream-hash-by",
        "nginx.org/websocket-services",
        "traefik.ingress.kubernetes.io/router.priority",
    ] {
        assert_eq!(classify(key, "1"), Support::Ignored, "{key}");
    }
}

#[test]
fn restrictions_with_unusual_names_are_unsupported() {
    let ports = "alb.ingress.kubernetes.io/listen-ports";
    for (key, value) in [
        (ports, r#"[{"HTTPS": 8443}]"#),
        ("haproxy-ingress.github.io/path-type", "exact"),
        ("haproxy-ingress.github.io/redirect-to", "https://a.test"),
        ("haproxy.org/cr-backend", "default/office-only"),
        ("haproxy.org/request-set-header", "X-Role guest"),
        ("konghq.com/override", "read-only"),
        ("konghq.com/snis", "a.test"),
        ("nginx.org/mergeable-ingress-type", "minion"),
        ("traefik.ingress.kubernetes.io/redirect-regex", "/admin"),
    ] {
        assert!(matches!(classify(key, value), Support::Unsupported(_)), "{key}");
    }
    for (key, value) in [
        (ports, r#"[{"HTTP": 80}, {"HTTPS": 443}]"#),
        ("konghq.com/protocols", "http,https"),
        ("traefik.ingress.kubernetes.io/rule-type", "PathPrefix"),
    ] {
        assert_eq!(classify(key, value), Support::Ignored, "{key}");
    }
}

#[test]
fn unknown_restriction_is_recognized_by_its_value_or_by_its_name_in_ingress_nginx() {
    for ranges in ["192.0.2.0/24", "[\"2001:db8::/32\"]"] {
        assert!(matches!(
            classify("haproxy.org/only-from", ranges),
            Support::Unsupported(_)
        ));
    }
    for (key, value) in [
        ("haproxy.org/only-from", "0.0.0.0/0"),
        ("ingress.kubernetes.io/set-real-ip-from", "10.0.0.0/8"),
        ("nginx.ingress.kubernetes.io/set-real-ip-from", "10.0.0.0/8"),
        ("nginx.ingress.kubernetes.io/auth-tls-verify-depth", "2"),
        ("internal.example.com/whitelist-source-range", "10.0.0.0/8"),
    ] {
        assert_eq!(classify(key, value), Support::Ignored, "{key}");
    }
}
