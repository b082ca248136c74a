//! Executes a sequence on both servers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tests::rest::{KubeClient, PatchType, Reply};
use tests::{patient, wait_for};

use super::compare::{self, Difference};
use super::requests::{Sequence, Step, overlay};
use super::rules::{Rules, Verdict};

/// The time limit for the condition of `until`, and for a watch event.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The product name in this header is the default field manager.
const USER_AGENT: &str = "differential/1";
/// A controller's status update can make an edit conflict, but not this often in a row.
const EDIT_ATTEMPTS_MAX: usize = 10;
/// The number of sequences that run at once. Each mostly waits for one of the servers.
const WORKERS: usize = 6;

pub(super) struct Servers {
    pub(super) bulkhead: KubeClient,
    pub(super) kubernetes: KubeClient,
    namespaces: AtomicUsize,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum AfterDifference {
    Continue,
    /// Stops once the servers may store different objects, because each later step would differ too.
    Stop,
}

/// The result of a sequence.
#[derive(Default)]
pub(super) struct Outcome {
    /// The undocumented differences, each with the index of its step.
    pub(super) findings: Vec<(usize, Difference)>,
    /// The number of executed steps.
    pub(super) steps: usize,
    /// The number of steps that kube-apiserver accepted.
    pub(super) accepted: usize,
}

impl Servers {
    pub(super) fn new(bulkhead: KubeClient, kubernetes: KubeClient) -> Self {
        Self {
            bulkhead: bulkhead.with_header("user-agent", USER_AGENT),
            kubernetes: kubernetes.with_header("user-agent", USER_AGENT),
            namespaces: AtomicUsize::new(0),
        }
    }

    /// Runs independent sequences concurrently, and returns their outcomes in order.
    pub(super) fn run_all(
        &self,
        sequences: &[Sequence],
        rules: &Rules,
        after: AfterDifference,
    ) -> Vec<Outcome> {
        let next = AtomicUsize::new(0);
        let work = || {
            let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            Vec::from_iter(
                indexes.map_while(|index| Some((index, self.run(sequences.get(index)?, rules, after)))),
            )
        };
        let outcomes: BTreeMap<usize, Outcome> = std::thread::scope(|scope| {
            let workers = Vec::from_iter((0..WORKERS).map(|_| scope.spawn(work)));
            workers
                .into_iter()
                .flat_map(|worker| worker.join().expect("a worker"))
                .collect()
        });
        outcomes.into_values().collect()
    }

    pub(super) fn run(&self, sequence: &Sequence, rules: &Rules, after: AfterDifference) -> Outcome {
        let namespace = self.create_namespace();
        let number: u32 = namespace.trim_start_matches("seq").parse().expect("a number");
        let address = format!("2001:db8::1:{number:x}");
        let mut clients = [&self.bulkhead, &self.kubernetes].map(|api| Client {
            api,
            rules,
            variables: [("$ns", namespace.clone()), ("$address", address.clone())].into(),
            first_object: Value::Null,
        });
        let mut outcome = Outcome::default();
        for (index, step) in sequence.steps.iter().enumerate() {
            let [ours, theirs] = clients.each_mut().map(|client| client.execute(step));
            if std::env::var_os("BULKHEAD_TRACE").is_some() {
                println!("{}\n  bulkhead:   {ours}\n  kubernetes: {theirs}", json!(step));
            }
            outcome.steps += 1;
            outcome.accepted += usize::from(theirs["code"].as_u64() < Some(300));
            let mut has_diverged = false;
            let request = json!(step).to_string();
            for mut difference in compare::responses(&ours, &theirs) {
                difference.replace(&namespace, "$ns");
                match rules.judge(&request, &difference) {
                    Verdict::Accepted => {}
                    Verdict::Diverges => has_diverged = true,
                    Verdict::Stops => return outcome,
                    Verdict::Undocumented => outcome.findings.push((index, difference)),
                }
            }
            if after == AfterDifference::Stop && (has_diverged || !outcome.findings.is_empty()) {
                break;
            }
        }
        outcome
    }

    /// Returns the name of a new namespace, which also names the sequence's cluster-scoped objects.
    fn create_namespace(&self) -> String {
        let name = format!("seq{:05}", self.namespaces.fetch_add(1, Ordering::Relaxed));
        for api in [&self.bulkhead, &self.kubernetes] {
            api.post("/api/v1/namespaces", &json!({ "metadata": { "name": name } }))
                .ok();
        }
        // kube-controller-manager does not run, and kube-apiserver admits no pod without this account.
        let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
        let account = json!({ "metadata": { "name": "default" } });
        self.kubernetes.post(&accounts, &account).ok();
        self.bulkhead.wait_until(&format!("{accounts}/default"), |_| true);
        name
    }
}

/// The state of a sequence on one server.
struct Client<'a> {
    api: &'a KubeClient,
    rules: &'a Rules,
    /// The sequence's own `$ns` and IP `$address`, and values from this server's latest responses: `$uid` and `$version` of an object,
    /// `$firstVersion` of the first object, `$listVersion` and `$continue` of a list.
    variables: BTreeMap<&'static str, String>,
    /// The object with `$firstVersion`.
    first_object: Value,
}

impl Client<'_> {
    /// Returns the response as `{code, body}`, or as `{code, events}` for a watch.
    ///
    /// Besides the HTTP methods, there are the patch types JSONPATCH, MERGE, STRATEGIC and APPLY. EDIT reads the object, overlays the body
    /// and puts the result. WATCH reads events up to a deletion, an error or the end of the initial events.
    fn execute(&mut self, step: &Step) -> Value {
        let send = self.substitute(&step.send);
        let (method, path) = send.split_once(' ').expect("a method and a path");
        if method == "WATCH" {
            return self.watch(path, step);
        }
        let mut body = step.body.clone();
        if !step.with.is_null() {
            overlay(&mut body, &step.with);
        }
        let body = match body {
            Value::Null => String::new(),
            Value::String(text) => self.substitute(&text),
            body => self.substitute(&body.to_string()),
        };
        let started = Instant::now();
        let reply = wait_for(&send, 2 * TIMEOUT, || {
            let reply = match method {
                "EDIT" => self.edit(path, step, &body),
                _ => self.send(method, path, step, &body),
            };
            let is_final = step.until.is_none_or(|code| code == reply.code);
            (is_final || started.elapsed() > patient(TIMEOUT)).then_some(reply)
        });
        let body = serde_json::from_slice(&reply.bytes).unwrap_or_else(|_| Value::from(reply.text()));
        let mut response = json!({ "code": reply.code, "body": body });
        if let Some(phrase) = &step.phrase {
            let message = response["body"]["message"].as_str().unwrap_or_default();
            let warnings = reply.warnings().concat().replace("\\\"", "\"");
            response["hasPhrase"] =
                json!({ "message": message.contains(phrase), "warning": warnings.contains(phrase) });
        }
        if reply.code < 300 && !path.contains("dryRun") && !step.is_auxiliary {
            self.record_variables(&mut response);
        }
        response
    }

    fn substitute(&self, text: &str) -> String {
        let variables = self.variables.iter();
        variables.fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }

    fn send(&self, method: &str, path: &str, step: &Step, body: &str) -> Reply {
        let (method, media_type) = match method {
            "JSONPATCH" => ("PATCH", PatchType::Json.media_type()),
            "MERGE" => ("PATCH", PatchType::Merge.media_type()),
            "STRATEGIC" => ("PATCH", PatchType::Strategic.media_type()),
            "APPLY" => ("PATCH", PatchType::Apply.media_type()),
            method => (method, "application/json"),
        };
        let mut headers = BTreeMap::from([("content-type", media_type.to_owned())]);
        let own = step.headers.iter();
        headers.extend(own.map(|(name, value)| (name.as_str(), self.substitute(value))));
        let headers = Vec::from_iter(headers.iter().map(|(name, value)| (*name, value.as_str())));
        self.api.send(method, path, &headers, body)
    }

    fn edit(&self, path: &str, step: &Step, change: &str) -> Reply {
        let change: Value = serde_json::from_str(change).expect("JSON");
        let mut attempts = 0;
        loop {
            let read = self.api.get(path);
            if read.code != 200 {
                return read;
            }
            let mut object = read.json();
            overlay(&mut object, &change);
            let reply = self.send("PUT", path, step, &object.to_string());
            attempts += 1;
            if reply.code != 409 || attempts == EDIT_ATTEMPTS_MAX {
                return reply;
            }
        }
    }

    /// Also notes in the response whether the resourceVersion changed, unless a controller may have changed it.
    fn record_variables(&mut self, response: &mut Value) {
        let body = &response["body"];
        let text = |name: &str| body["metadata"][name].as_str().map(str::to_owned);
        let (Some(version), uid) = (text("resourceVersion"), text("uid")) else {
            return;
        };
        let Some(uid) = uid else {
            let token = text("continue").unwrap_or_default();
            let token = token.bytes().map(|byte| format!("%{byte:02X}"));
            self.variables.insert("$continue", token.collect());
            self.variables.insert("$listVersion", version);
            return;
        };
        if self.first_object.is_null() {
            self.first_object = body.clone();
            self.variables.insert("$firstVersion", version.clone());
        }
        let is_same_object = self.variables.insert("$uid", uid.clone()) == Some(uid);
        let is_new = self.variables.insert("$version", version.clone()) != Some(version);
        if is_same_object && body["status"].is_null() && body["kind"] != "Scale" {
            let metadata = &body["metadata"];
            let is_removed = !metadata["deletionTimestamp"].is_null() && metadata["finalizers"].is_null();
            let name = if is_removed {
                "isRemovedWithNewVersion"
            } else {
                "hasNewVersion"
            };
            response[name] = is_new.into();
        }
    }

    /// Omits events for changes that only a controller made.
    fn watch(&self, path: &str, step: &Step) -> Value {
        let api = step.headers.iter().fold(self.api.clone(), |api, (name, value)| {
            api.with_header(name, &self.substitute(value))
        });
        let mut watch = match api.try_watch(path) {
            Ok(watch) => watch,
            Err((code, body)) => return json!({ "code": code, "body": body }),
        };
        let mut events: Vec<Value> = Vec::new();
        loop {
            let event = match watch.try_next_event(patient(TIMEOUT)) {
                Ok(Some(event)) => event,
                Ok(None) => break,
                Err(cause) => json!({ "type": "ERROR", "object": cause.to_string() }),
            };
            let metadata = &event["object"]["metadata"];
            let is_last = event["type"] == "DELETED"
                || event["type"] == "ERROR"
                || !metadata["deletionTimestamp"].is_null()
                || metadata["annotations"]["k8s.io/initial-events-end"] == "true";
            let previous = events.last().map_or(&self.first_object, |last| &last["object"]);
            // The rules match the paths in a response.
            let [before, after] = [previous, &event["object"]].map(|object| json!({ "body": object }));
            let changes = compare::objects(&before, &after);
            let is_repeat = changes
                .iter()
                .all(|change| self.rules.is_controller_change(change));
            if is_last || !(event["type"] == "BOOKMARK" || event["type"] == "MODIFIED" && is_repeat) {
                events.push(event);
            }
            if is_last {
                break;
            }
        }
        json!({ "code": 200, "events": events })
    }
}
