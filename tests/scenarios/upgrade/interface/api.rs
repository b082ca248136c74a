//! Records the responses of the Kubernetes API and the output of `ctl`.

use std::collections::BTreeSet;

use model::{Kind, object};
use proto::v1::Object;
use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType};

use super::{Ctl, Recording};

/// ServiceAccounts and their roles. `cleaner` has `list` from one role and `delete` from another.
const ACCOUNTS: [(&str, &[&str]); 4] = [
    ("viewer", &["--clusterrole=view"]),
    ("editor", &["--clusterrole=edit"]),
    ("reader", &["--role=get"]),
    ("cleaner", &["--role=list", "--clusterrole=delete"]),
];
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io";

/// The changes that CHANGELOG.md lists: the schema level of each, and a pattern for its keys in a recording.
const DOCUMENTED: &[(u32, &str)] = &[
    (17, "^cleaner GET .*/secrets$"),
    // Implied values.
    (
        17,
        "/(allowPrivilegeEscalation|procMount|hostUsers|seccompProfile/type|spec/preemptionPolicy)$",
    ),
    (
        17,
        "/(mountPropagation|recursiveReadOnly|unhealthyPodEvictionPolicy|subsets/0/ports/0/name)$",
    ),
    (
        17,
        "/jobTemplate/spec/(backoffLimit|completionMode|completions|parallelism|suspend)$",
    ),
    // Fields and columns that differ from those of Kubernetes.
    (
        20,
        "/(persistentvolume(claim)?|resourcequota|service|namespace|horizontalpodautoscaler)s/[a-z]+/metadata/generation$",
    ),
    (
        20,
        "/pods/.*/lastUpdateTime$|/status/counts(For|From)$|/ingresses/idle/status/conditions/",
    ),
    (20, "/(limitranges|serviceaccounts) column 1$"),
    (
        21,
        "/spec/template/metadata/annotations/bulkhead.io/config-versions$",
    ),
    (21, "/(configured|stateful|daemons)/metadata/generation$"),
];

/// The clients of one cluster, with credentials that the release issued.
pub(super) struct Clients {
    admin: KubeClient,
    accounts: [(&'static str, KubeClient); 4],
    objects: Vec<Object>,
}

impl Clients {
    /// Creates the ServiceAccounts. `objects` are the stored objects that the requests name.
    pub(super) fn new(old: Ctl, objects: Vec<Object>) -> Self {
        let admin = KubeClient::admin(old.cluster);
        let accounts = ACCOUNTS.map(|(name, roles)| {
            old.ok(&["create", "serviceaccount", name]);
            for (index, role) in roles.iter().enumerate() {
                let subject = format!("--serviceaccount=default:{name}");
                old.ok(&[
                    "create",
                    "rolebinding",
                    &format!("{name}-{index}"),
                    role,
                    &subject,
                ]);
            }
            (name, admin.with_token(old.ok(&["create", "token", name]).trim()))
        });
        Self {
            admin,
            accounts,
            objects,
        }
    }

    /// Records the status codes that each account gets for reads and dry runs.
    pub(super) fn record_permissions(&self, level: u32) -> Recording {
        let mut recording = Recording::new();
        for (account, client) in &self.accounts {
            let mut send = |method: &str, path: &str| {
                let reply = match method {
                    "PATCH" => client.patch(path, PatchType::Merge, &json!({})),
                    _ => client.send(method, path, &[], Vec::new()),
                };
                assert_ne!(reply.code, 401, "{reply}");
                // A later version may add a subresource or a method.
                if ![404, 405].contains(&reply.code) {
                    recording.insert(format!("{account} {method} {path}"), reply.code.to_string());
                }
            };
            send("GET", "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods");
            send("GET", "/apis/metrics.k8s.io/v1beta1/nodes");
            for kind in self.kinds().into_iter().filter(|kind| kind.namespaced()) {
                let path = collection_path(kind);
                for suffix in ["", "/idle", "/idle/status", "/idle/scale"] {
                    send("GET", &format!("{path}{suffix}"));
                }
                send("PATCH", &format!("{path}/idle?dryRun=All"));
                send(
                    "DELETE",
                    &format!("{path}?dryRun=All&fieldSelector=metadata.name%3Didle"),
                );
            }
        }
        without_documented(recording, level)
    }

    /// Records the fields of each object, and the columns of each kind.
    pub(super) fn record_objects(&self, level: u32) -> Recording {
        let mut recording = Recording::new();
        for stored in &self.objects {
            let path = format!(
                "{}/{}",
                collection_path(object::kind(stored)),
                object::meta(stored).name
            );
            flatten(&mut recording, &path, &self.admin.get(&path).ok());
        }
        for path in self.kinds().into_iter().map(collection_path) {
            let table = self.admin.with_header("accept", TABLE).get(&path).ok();
            let columns = table["columnDefinitions"].as_array().expect("columns");
            // Columns with a higher priority appear only with `-o wide`.
            let columns = columns
                .iter()
                .filter(|column| column["priority"].as_u64().unwrap_or(0) == 0);
            for (index, column) in columns.enumerate() {
                recording.insert(
                    format!("{path} column {index}"),
                    column["name"].to_string().to_uppercase(),
                );
            }
        }
        without_documented(recording, level)
    }

    /// Records the words in the heading of each kind's table.
    pub(super) fn record_output(&self, ctl: Ctl) -> Recording {
        let mut recording = Recording::new();
        for kind in self.kinds() {
            let table = ctl.ok(&["get", kind.plural()]);
            let words = table.lines().next().expect("a heading").split_whitespace();
            for (index, word) in words.enumerate() {
                recording.insert(format!("ctl get {} word {index}", kind.plural()), word.to_owned());
            }
        }
        recording
    }

    fn kinds(&self) -> BTreeSet<Kind> {
        self.objects.iter().map(object::kind).collect()
    }
}

fn collection_path(kind: Kind) -> String {
    let root = if kind.group().is_empty() { "api" } else { "apis" };
    let scope = if kind.namespaced() {
        "/namespaces/default"
    } else {
        ""
    };
    format!("/{root}/{}{scope}/{}", kind.api_version(), kind.plural())
}

fn without_documented(mut recording: Recording, level: u32) -> Recording {
    for (_, pattern) in DOCUMENTED.iter().filter(|(since, _)| level < *since) {
        let pattern = regex::Regex::new(pattern).expect("a pattern");
        recording.retain(|key, _| !pattern.is_match(key));
    }
    recording
}

/// Records each scalar under its path. For values that change without an upgrade too, it records only that the field exists.
fn flatten(recording: &mut Recording, path: &str, value: &Value) {
    let is_volatile = ["/status/", "/managedFields/", "/resourceVersion"]
        .iter()
        .any(|part| path.contains(part));
    match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                flatten(recording, &format!("{path}/{name}"), field);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                let index = if is_volatile { 0 } else { index };
                flatten(recording, &format!("{path}/{index}"), item);
            }
        }
        Value::Null => {}
        scalar => {
            let shown = if is_volatile {
                "present".to_owned()
            } else {
                scalar.to_string()
            };
            recording.insert(path.to_owned(), shown);
        }
    }
}
