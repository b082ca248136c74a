//! Annotations of Ingresses and IngressClasses: those of ingress-nginx, which many manifests use, and those of other controllers.
//!
//! The rows for Ingresses apply only to the built-in classes, through [`ingress::support`].

use super::Here::{Obeyed, Refused, Says};
use super::Place::{Annotation, Label};
use super::{Here, Known, OBEYED, Of, row, truth};
use crate::Kind;
use crate::kinds::{ingress, ingress_class};

const INGRESS: Of = Of::Kind(Kind::Ingress);
const INGRESS_CLASS: Of = Of::Kind(Kind::IngressClass);

/// A feature of another ingress controller. `false` disables it and is accepted.
const OF_OTHERS: Here = Refused(
    &["", "false"],
    "not supported: the nodes serve the Ingress, and would not do it; remove it",
);
/// Source ranges that exclude no client.
const EVERYBODY: &[&str] = &["", "0.0.0.0/0", "0.0.0.0/0,::/0"];

/// The rows for Ingresses, in the format of [`super::TABLE`].
pub const INGRESSES: &[Known] = &[
    row(Label, Of::Kind(Kind::Node), ingress::NODE_LABEL, Obeyed(truth)),
    row(Annotation, INGRESS_CLASS, ingress_class::DEFAULT, Obeyed(truth)),
    row(Annotation, INGRESS, ingress::CLASS, OBEYED),
    row(
        Annotation,
        INGRESS,
        ingress::SHARE_HOSTS,
        Obeyed(ingress::check_namespaces),
    ),
    row(
        Annotation,
        Of::Kind(Kind::Namespace),
        ingress::SHARE_HOSTS,
        Obeyed(ingress::check_namespaces),
    ),
    row(
        Annotation,
        Of::Any,
        "ingress.bulkhead.io/*",
        Refused(
            &[],
            "unknown annotation: Ingresses and namespaces can have ingress.bulkhead.io/share-hosts-with",
        ),
    ),
    row(Annotation, INGRESS, ingress::REDIRECT, Obeyed(truth)),
    row(Annotation, INGRESS, ingress::FORCED_REDIRECT, Obeyed(truth)),
    row(
        Annotation,
        INGRESS,
        ingress::REWRITE,
        Obeyed(ingress::pattern::check_rewrite),
    ),
    row(Annotation, INGRESS, ingress::REGEX, Obeyed(truth)),
    row(
        Annotation,
        INGRESS,
        ingress::PROTOCOL,
        Obeyed(ingress::check_protocol),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::BODY_SIZE,
        Obeyed(ingress::check_size),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::TIMEOUTS[0],
        Obeyed(ingress::check_seconds),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::TIMEOUTS[1],
        Obeyed(ingress::check_seconds),
    ),
    // nginx tuning that does not apply: the built-in controller does not buffer and has no access log.
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-buff*",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-request-buffering",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-max-temp-file-size",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-http-version",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-connect-timeout",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-next-upstream*",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/client-body-buffer-size",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/service-upstream",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/load-balance",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/websocket-services",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/enable-access-log",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/whitelist-source-range",
        Refused(
            EVERYBODY,
            "not supported yet, and everybody would reach it: remove it, and keep others out before they reach the nodes",
        ),
    ),
    row(Annotation, INGRESS, "nginx.ingress.kubernetes.io/*", OF_OTHERS),
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/router.entrypoints",
        Refused(
            &["web", "websecure", "web,websecure", "websecure,web"],
            "not supported: the nodes' ports are 80 and 443 alone; remove it",
        ),
    ),
    // `true` is enforced as a redirect to HTTPS.
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/router.tls",
        Says,
    ),
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/router.tls.certresolver",
        Says,
    ),
    row(Annotation, INGRESS, "traefik.ingress.kubernetes.io/*", OF_OTHERS),
    row(Annotation, INGRESS, "nginx.org/*", OF_OTHERS),
    row(Annotation, INGRESS, "haproxy.org/*", OF_OTHERS),
    row(Annotation, INGRESS, "haproxy-ingress.github.io/*", OF_OTHERS),
    row(Annotation, INGRESS, "alb.ingress.kubernetes.io/*", OF_OTHERS),
    row(Annotation, INGRESS, "konghq.com/*", OF_OTHERS),
    row(Annotation, INGRESS, "projectcontour.io/*", OF_OTHERS),
    row(
        Annotation,
        INGRESS,
        "kubernetes.io/ingress.allow-http",
        Obeyed(truth),
    ),
    // Requests for a certificate. They cause a warning unless cert-manager is installed.
    row(Annotation, INGRESS, "kubernetes.io/tls-acme", Says),
    row(Annotation, INGRESS, "cert-manager.io/*", Says),
    row(Annotation, INGRESS, "acme.cert-manager.io/*", Says),
];
