//! The configuration of outbound HTTP: proxies, trusted roots, timeouts and retries.
