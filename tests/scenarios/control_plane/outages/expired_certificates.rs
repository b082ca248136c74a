//! A node that was powered off for longer than the lifetime of its certificate.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use tests::cluster::string_at;
use tests::{Cluster, can_run, wait_for};

use super::{MINUTE, config_file, expect_new_session, read_json};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Stops the agent and gives it a certificate of the cluster's CA that expired `days` ago.
fn expire_certificate(cluster: &Cluster, days: u32) {
    cluster.stop("node-1");
    let controller = cluster.process("controller-1");
    let read = |name| fs::read_to_string(config_file(&controller, name)).expect("a file of the CA");
    let ca_key = KeyPair::from_pem(&read("ca.key")).expect("the CA's key");
    let ca = Issuer::from_ca_cert_pem(&read("ca.pem"), ca_key).expect("the CA");
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("the time");
    let mut params = CertificateParams::default();
    params.not_after = rcgen::date_time_ymd(1970, 1, 1) + now - days * DAY;
    params.not_before = params.not_after - DAY;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "bulkhead:nodes");
    params
        .distinguished_name
        .push(DnType::CommonName, "system:node:node-1");
    let key = KeyPair::generate().expect("a key");
    let path = config_file(&cluster.process("node-1"), "node.json");
    let mut identity = read_json(&path);
    identity["certificate"] = params.signed_by(&key, &ca).expect("a certificate").pem().into();
    identity["key"] = key.serialize_pem().into();
    fs::write(path, identity.to_string()).expect("node.json");
}

#[test]
fn a_node_returns_with_a_certificate_that_expired_within_the_window() {
    if !can_run(
        "a_node_returns_with_a_certificate_that_expired_within_the_window",
        &["ip", "nft"],
    ) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    for (days, settings) in [(2, &[][..]), (100, &[("BULKHEAD_RENEW_EXPIRED_DAYS", "120")][..])] {
        expire_certificate(&cluster, days);
        cluster.stop("controller-1");
        expect_new_session(&cluster, || {
            let up = cluster.bring_up_with(settings);
            assert_eq!(up.code, 0, "{}{}", up.stdout, up.stderr);
        });
    }
    wait_for("the expiry time in the node's status", MINUTE, || {
        let expires = string_at(&cluster.get("node/node-1"), "/status/nodeInfo/certificateExpires");
        (!expires.is_empty()).then_some(())
    });
}
