//! Automatic HTTPS: orders and renews the certificates of annotated Ingresses and Gateways at an ACME server (RFC 8555).
