//! Annotations of Ingresses and IngressClasses: those of ingress-nginx, which many manifests use, and those of other controllers.
//!
//! The rows for Ingresses apply only to the built-in classes, through [`ingress::support`]. The annotations of [`ingress::nginx`] have
//! no rows, because their values depend on each other.

use super::Handling::{Honored, Informational, Unsupported};
use super::KeyLocation::{Annotation, Label};
use super::{AppliesTo, HONORED, Handling, WellKnownKey, row, validate_bool};
use crate::Kind;
use crate::kinds::ingress;
use crate::kinds::ingress_class;

const INGRESS: AppliesTo = AppliesTo::Kind(Kind::Ingress);
const INGRESS_CLASS: AppliesTo = AppliesTo::Kind(Kind::IngressClass);

/// A feature of another ingress controller. `false` disables it. [`ingress::support`] refuses it only if it may restrict access.
const THIRD_PARTY_FEATURE: Handling = Unsupported(
    &["", "false"],
    "not supported by the built-in ingress controller: remove it, or set the ingressClassName of another controller",
);
const SNIPPET: Handling = Unsupported(
    &["", "false"],
    "not supported: the built-in ingress controller is not nginx and runs no snippets; use an annotation or an HTTPRoute filter instead",
);

/// The rows for Ingresses, in the format of [`super::TABLE`].
pub const INGRESSES: &[WellKnownKey] = &[
    row(
        Label,
        AppliesTo::Kind(Kind::Node),
        ingress::NODE_LABEL,
        Honored(validate_bool),
    ),
    row(
        Annotation,
        INGRESS_CLASS,
        ingress_class::DEFAULT,
        Honored(validate_bool),
    ),
    row(Annotation, INGRESS, ingress::CLASS_ANNOTATION, HONORED),
    row(
        Annotation,
        AppliesTo::Any,
        "ingress.bulkhead.io/*",
        Unsupported(
            &[],
            "unknown annotation: Ingresses and namespaces can have ingress.bulkhead.io/share-hosts-with; \
             the IngressClass bulkhead can have trusted-proxies, proxy-protocol, access-log and underscores-in-headers",
        ),
    ),
    row(Annotation, INGRESS, ingress::REDIRECT, Honored(validate_bool)),
    row(
        Annotation,
        INGRESS,
        ingress::FORCED_REDIRECT,
        Honored(validate_bool),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::REWRITE,
        Honored(ingress::pattern::check_rewrite),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::FORWARDED_PREFIX,
        Honored(ingress::check_forwarded_prefix),
    ),
    row(Annotation, INGRESS, ingress::REGEX, Honored(validate_bool)),
    row(
        Annotation,
        INGRESS,
        ingress::PROTOCOL,
        Honored(ingress::check_protocol),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::BODY_SIZE,
        Honored(ingress::check_size),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::TIMEOUTS[0],
        Honored(ingress::check_seconds),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::TIMEOUTS[1],
        Honored(ingress::check_seconds),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::REQUEST_BUFFERING,
        Honored(ingress::check_on_or_off),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::retry::CONDITIONS,
        Honored(ingress::retry::validate_conditions),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::retry::TRIES,
        Honored(ingress::retry::validate_tries),
    ),
    row(
        Annotation,
        INGRESS,
        ingress::retry::TIMEOUT,
        Honored(ingress::check_seconds),
    ),
    // nginx tuning that does not apply: the built-in controller does not buffer responses.
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-buff*",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-max-temp-file-size",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-http-version",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/proxy-connect-timeout",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/client-body-buffer-size",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/service-upstream",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/load-balance",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/websocket-services",
        Informational,
    ),
    // Any value is accepted, and only `false` has an effect.
    row(Annotation, INGRESS, ingress::ACCESS_LOG, HONORED),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/auth-snippet",
        SNIPPET,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/configuration-snippet",
        SNIPPET,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/server-snippet",
        SNIPPET,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/stream-snippet",
        SNIPPET,
    ),
    row(
        Annotation,
        INGRESS,
        "nginx.ingress.kubernetes.io/*",
        THIRD_PARTY_FEATURE,
    ),
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/router.entrypoints",
        Unsupported(
            &["web", "websecure", "web,websecure", "websecure,web"],
            "not supported: the nodes' ports are 80 and 443 alone; remove it",
        ),
    ),
    // `true` is enforced as a redirect to HTTPS.
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/router.tls",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/router.tls.certresolver",
        Informational,
    ),
    row(
        Annotation,
        INGRESS,
        "traefik.ingress.kubernetes.io/*",
        THIRD_PARTY_FEATURE,
    ),
    row(Annotation, INGRESS, "nginx.org/*", THIRD_PARTY_FEATURE),
    row(Annotation, INGRESS, "haproxy.org/*", THIRD_PARTY_FEATURE),
    row(
        Annotation,
        INGRESS,
        "haproxy-ingress.github.io/*",
        THIRD_PARTY_FEATURE,
    ),
    row(
        Annotation,
        INGRESS,
        "alb.ingress.kubernetes.io/*",
        THIRD_PARTY_FEATURE,
    ),
    row(Annotation, INGRESS, "konghq.com/*", THIRD_PARTY_FEATURE),
    row(Annotation, INGRESS, "projectcontour.io/*", THIRD_PARTY_FEATURE),
    row(
        Annotation,
        INGRESS,
        "kubernetes.io/ingress.allow-http",
        Honored(validate_bool),
    ),
    // Requests for a certificate. They cause a warning unless cert-manager is installed.
    row(Annotation, INGRESS, "kubernetes.io/tls-acme", Informational),
    row(Annotation, INGRESS, "cert-manager.io/*", Informational),
    row(Annotation, INGRESS, "acme.cert-manager.io/*", Informational),
];
