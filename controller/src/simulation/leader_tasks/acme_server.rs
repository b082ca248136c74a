//! ACME: a simulated CA. A new leader continues the stored order, a validation starts only after every node with a lease has the
//! challenge, and each host's Secret gets the one certificate that the CA issued.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Response;
use proto::v1::{AcmeCertificate, Secret};
use rcgen::{CertificateParams, CertificateSigningRequestParams, Issuer, KeyPair, PKCS_ED25519};
use rpc::v1::{Desired, item};
use serde_json::{Value, json};
use state::State;

use super::{Counterparts, find, require, with_counterparts};
use crate::simulation::ca::derive_from_name;

const URL: &str = "https://acme.invalid";
/// The names of the Ingresses and their Secrets. Each has the host `NAME.test`.
const SITES: [&str; 2] = ["blog", "shop"];

#[derive(Default)]
pub(super) struct Server {
    orders: Vec<Order>,
    /// The order that was queried for each host. A leader queries an order only after it has stored that order.
    stored_orders: BTreeMap<String, usize>,
    /// The nodes, each with a token that it has received.
    tokens: BTreeSet<(String, String)>,
    interruptions: u32,
}

struct Order {
    host: String,
    status: &'static str,
    chain: String,
}

/// The account key is given, because it determines the jitter of retries.
pub(super) fn manifest() -> String {
    let key = STANDARD.encode(derive_from_name("account", 0).expect("a key").key());
    let ingresses = SITES.map(|name| {
        format!(
            "---
{{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {{name: {name}, annotations: {{acme.bulkhead.io/issuer: ca}}}},
 spec: {{defaultBackend: {{service: {{name: web, port: {{number: 80}}}}}}, tls: [{{secretName: {name}, hosts: [{name}.test]}}]}}}}\n"
        )
    });
    format!(
        "{{apiVersion: v1, kind: Secret, metadata: {{name: acme-account-ca, namespace: kube-system}}, data: {{key: {key}}}}}
---
{{apiVersion: networking.bulkhead.io/v1, kind: AcmeIssuer, metadata: {{name: ca}},
 spec: {{directory: '{URL}/directory', agreeToTerms: true}}}}\n{}",
        ingresses.concat()
    )
}

/// Executes a request at once, and delays the response.
pub(crate) fn respond(path: &str, body: &[u8]) -> BoxFuture<'static, Response<Bytes>> {
    let signed: Value = serde_json::from_slice(body).unwrap_or_default();
    let payload = serde_json::from_slice(&decode(&signed["payload"])).unwrap_or_default();
    let executed = with_counterparts(|all| (all.random.millis(5, 120), all.serve_acme(path, &payload)));
    let (delay, (status, location, body)) = executed.expect("no other scenario has an AcmeIssuer");
    let response = Response::builder()
        .status(status)
        .header("replay-nonce", "nonce")
        .header("location", format!("{URL}/{location}"));
    Box::pin(async move {
        tokio::time::sleep(delay).await;
        response.body(body.into()).expect("valid headers")
    })
}

/// Records the challenges that a node receives.
pub(in crate::simulation) fn record_challenges(node: &str, desired: &Desired) {
    for item in &desired.items {
        if let Some(item::Item::Challenges(own)) = &item.item {
            let tokens = own
                .challenges
                .iter()
                .filter_map(|it| it.key_authorization.split('.').next());
            with_counterparts(|all| {
                all.acme
                    .tokens
                    .extend(tokens.map(|token| (node.to_owned(), token.to_owned())))
            });
        }
    }
}

pub(super) fn check_certificates(state: &State) -> Result<(), String> {
    SITES.iter().try_for_each(|name| {
        let status = find::<AcmeCertificate>(state, "default", name)?.status.as_ref();
        require(
            status.is_some_and(|it| it.phase == "Ready" && it.order.is_none()),
            || {
                format!(
                    "certificate {name} is not ready: {:?}",
                    status.map(|it| &it.message)
                )
            },
        )?;
        let issued = with_counterparts(|all| {
            all.acme.orders[all.acme.stored_orders[&format!("{name}.test")]]
                .chain
                .clone()
                .into_bytes()
        });
        let stored = find::<Secret>(state, "default", name)?.data.get("tls.crt");
        require(stored == issued.as_ref(), || {
            format!("secret {name} lacks the issued certificate")
        })
    })
}

impl Counterparts {
    /// Returns the status, the path of a created resource, and the body.
    fn serve_acme(&mut self, path: &str, payload: &Value) -> (u16, String, String) {
        self.world
            .network
            .log(format_args!("the ACME server executes {path}"));
        let (resource, id) = path[1..].split_once('/').unwrap_or((&path[1..], ""));
        if ["new-order", "challenge", "finalize", "certificate"].contains(&resource) {
            self.acme.interruptions = self.maybe_interrupt(self.acme.interruptions);
        }
        let (status, body) = match resource {
            "directory" => {
                let [nonce, account, order] =
                    ["nonce", "new-account", "new-order"].map(|it| format!("{URL}/{it}"));
                (
                    200,
                    json!({ "newNonce": nonce, "newAccount": account, "newOrder": order }).to_string(),
                )
            }
            "nonce" => (200, String::new()),
            "new-account" => return (201, "account".to_owned(), "{}".to_owned()),
            "new-order" => {
                let host = payload["identifiers"][0]["value"]
                    .as_str()
                    .expect("a host")
                    .to_owned();
                self.acme.orders.push(Order {
                    host,
                    status: "pending",
                    chain: String::new(),
                });
                return (
                    201,
                    format!("order/{}", self.acme.orders.len() - 1),
                    "{}".to_owned(),
                );
            }
            _ => self.advance_order(id.parse().expect("an order"), resource, payload),
        };
        (status, String::new(), body)
    }

    fn advance_order(&mut self, id: usize, resource: &str, payload: &Value) -> (u16, String) {
        let (order, history, token) = (
            &mut self.acme.orders[id],
            &self.world.history,
            format!("token{id}"),
        );
        let url = |resource: &str| format!("{URL}/{resource}/{id}");
        if let Some(other) = self
            .acme
            .stored_orders
            .insert(order.host.clone(), id)
            .filter(|other| *other != id)
        {
            history.record_violation(format!("{} has the ACME orders {other} and {id}", order.host));
        }
        match (resource, order.status) {
            ("authorization", status) => {
                let status = if status == "pending" { status } else { "valid" };
                let challenge =
                    json!({ "type": "http-01", "url": url("challenge"), "status": status, "token": token });
                let body = json!({ "identifier": { "value": order.host }, "status": status, "challenges": [challenge] });
                return (200, body.to_string());
            }
            ("challenge", "pending") => {
                for node in history.nodes_with_lease() {
                    if !self.acme.tokens.contains(&(node.clone(), token.clone())) {
                        history.record_violation(format!("{token} is validated before {node} has it"));
                    }
                }
                order.status = "ready";
            }
            ("finalize", "ready") => (order.status, order.chain) = ("valid", issue(decode(&payload["csr"]))),
            ("finalize", _) => {
                return (
                    403,
                    json!({ "type": "urn:ietf:params:acme:error:orderNotReady" }).to_string(),
                );
            }
            ("certificate", _) => return (200, order.chain.clone()),
            _ => {}
        }
        let body = json!({
            "status": order.status,
            "authorizations": [url("authorization")],
            "finalize": url("finalize"),
            "certificate": url("certificate"),
        });
        (200, body.to_string())
    }
}

/// The Ed25519 signature and the fixed serial number give every certificate the same size.
fn issue(request: Vec<u8>) -> String {
    let mut request = CertificateSigningRequestParams::from_der(&request.into()).expect("a valid request");
    request.params.not_before = rcgen::date_time_ymd(2026, 3, 28);
    request.params.not_after = rcgen::date_time_ymd(2026, 6, 26);
    request.params.serial_number = Some(1_u64.into());
    let issuer = Issuer::new(
        CertificateParams::default(),
        KeyPair::generate_for(&PKCS_ED25519).expect("a key"),
    );
    request.signed_by(&issuer).expect("a certificate").pem()
}

fn decode(text: &Value) -> Vec<u8> {
    URL_SAFE_NO_PAD
        .decode(text.as_str().unwrap_or_default())
        .expect("base64url")
}
