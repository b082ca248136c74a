//! CertificateSigningRequests: the requester, the permissions of approvers and signers, and the built-in signer.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType, Reply};
use tests::{Access, Cluster, can_run};

const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";

/// `clerk` may write requests and their subresources, approve for example.com, and sign for one of its signers.
const RBAC_MANIFEST: &str = "\
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: clerk}
rules:
- apiGroups: [certificates.k8s.io]
  resources: [certificatesigningrequests, certificatesigningrequests/approval, certificatesigningrequests/status]
  verbs: [create, get, patch, update]
- {apiGroups: [certificates.k8s.io], resources: [signers], resourceNames: [example.com/*], verbs: [approve]}
- {apiGroups: [certificates.k8s.io], resources: [signers], resourceNames: [example.com/own], verbs: [sign]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: clerk}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: clerk}
subjects: [{kind: User, name: clerk}]
";

/// Returns a request for a user in one group, and its private key.
fn request(name: &str, signer: &str, user: &str, group: &str) -> (Value, String) {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, group);
    params.distinguished_name.push(DnType::CommonName, user);
    let key = KeyPair::generate().expect("a key");
    let pem = params.serialize_request(&key).and_then(|request| request.pem());
    let spec = json!({
        "request": STANDARD.encode(pem.expect("a request")), "signerName": signer, "usages": ["client auth"],
        "expirationSeconds": 3600, "username": "forged", "groups": ["forged"],
    });
    (
        json!({ "metadata": { "name": name }, "spec": spec }),
        key.serialize_pem(),
    )
}

fn write_status(api: &KubeClient, name: &str, subresource: &str, status: Value) -> Reply {
    let path = format!("{REQUESTS}/{name}/{subresource}");
    api.patch(&path, PatchType::Merge, &json!({ "status": status }))
}

fn conditions(name: &str) -> Value {
    json!({ "conditions": [{ "type": name, "status": "True", "reason": "Test" }] })
}

fn check_client_signer(cluster: &Cluster, admin: &KubeClient, clerk: &KubeClient) {
    let (ada, key) = request("ada", CLIENT_SIGNER, "ada", "developers");
    let mut created = clerk.post(REQUESTS, &ada).ok();
    assert_eq!(created["spec"]["username"], "clerk");
    assert_eq!(created["spec"]["groups"], json!(["system:authenticated"]));
    write_status(clerk, "ada", "approval", conditions("Approved")).fails(403, "approve");
    write_status(admin, "ada", "status", conditions("Approved")).fails(422, "may not add");
    created["status"] = conditions("Approved");
    let path = format!("{REQUESTS}/ada");
    let unapproved = clerk.put(&path, &created).ok();
    assert_eq!(unapproved["status"]["conditions"], Value::Null);

    created["metadata"] = unapproved["metadata"].clone();
    admin.put(&format!("{path}/approval"), &created).ok();
    let issued = admin.wait_until(&path, |request| request["status"]["certificate"].is_string());
    let encoded = issued["status"]["certificate"].as_str().expect("a string");
    let cert = String::from_utf8(STANDARD.decode(encoded).expect("base64")).expect("PEM");
    assert_eq!(cert.matches("BEGIN CERTIFICATE").count(), 1);
    let access = Access {
        cert,
        key,
        ..Access::for_admin(cluster)
    };
    let review =
        KubeClient::new(access, 0).post("/apis/authentication.k8s.io/v1/selfsubjectreviews", &json!({}));
    let user = &review.ok()["status"]["userInfo"];
    assert_eq!(user["username"], "ada");
    assert_eq!(user["groups"], json!(["developers", "system:authenticated"]));
}

fn check_privileged_identities(admin: &KubeClient) {
    for group in ["bulkhead:admins", "system:masters"] {
        let (privileged, _) = request("privileged", CLIENT_SIGNER, "eve", group);
        admin.post(REQUESTS, &privileged).fails(403, "not allowed");
    }
    for (name, user, group) in [
        ("node", "system:node:n1", "bulkhead:nodes"),
        ("member", "eve", "bulkhead:members"),
        ("account", "system:serviceaccount:default:default", "developers"),
        ("injected", "eve", "developers\nbulkhead:admins"),
    ] {
        admin
            .post(REQUESTS, &request(name, CLIENT_SIGNER, user, group).0)
            .ok();
        write_status(admin, name, "approval", conditions("Approved")).ok();
        let failed = admin.wait_until(&format!("{REQUESTS}/{name}"), |request| {
            request["status"]["conditions"][1]["type"] == "Failed"
        });
        assert_eq!(failed["status"]["certificate"], Value::Null);
    }
}

fn check_other_signers(admin: &KubeClient, clerk: &KubeClient, certificate: &str) {
    let issue = |name, pem: &str| {
        write_status(
            clerk,
            name,
            "status",
            json!({ "certificate": STANDARD.encode(pem) }),
        )
    };
    for name in ["own", "other"] {
        let (wanted, _) = request(name, &format!("example.com/{name}"), "web", "servers");
        clerk.post(REQUESTS, &wanted).ok();
        write_status(clerk, name, "approval", conditions("Approved")).ok();
    }
    issue("other", certificate).fails(403, "sign");
    issue("own", "garbage").fails(422, "status.certificate");
    issue("own", certificate).ok();
    write_status(clerk, "own", "approval", conditions("Denied")).fails(422, "may not remove");
    let selected = admin
        .get(&format!(
            "{REQUESTS}?fieldSelector=spec.signerName%3Dexample.com/own"
        ))
        .ok();
    assert_eq!(selected["items"].as_array().map(Vec::len), Some(1));

    let (mut damaged, _) = request("damaged", "example.com/own", "web", "servers");
    damaged["spec"]["request"] = STANDARD.encode(certificate).into();
    clerk.post(REQUESTS, &damaged).fails(422, "CERTIFICATE REQUEST");
}

#[test]
fn approved_request_yields_a_client_certificate_without_escalation() {
    let name = "approved_request_yields_a_client_certificate_without_escalation";
    if !can_run(name, &["ip", "nft"]) {
        return;
    }
    let cluster = Cluster::up(1, 1);
    cluster.apply(RBAC_MANIFEST);
    let admin = KubeClient::admin(&cluster);
    let clerk = admin.impersonate("clerk");
    check_client_signer(&cluster, &admin, &clerk);
    check_privileged_identities(&admin);
    check_other_signers(&admin, &clerk, &Access::for_admin(&cluster).ca);
}
