//! Generates a sequence of writes to one object by several field managers, from a seed.

use serde_json::{Value, json};
use tests::Random;

use super::requests::{Resource, Sequence, Step, nest, overlay};

const STEPS: usize = 12;
const MANAGERS: [&str; 3] = ["alpha", "beta", "gamma"];
/// The most changes that one request combines.
const CHANGES_MAX: usize = 3;

pub(super) fn sequence(resources: &[Resource], seed: u64) -> Sequence {
    let mut random = Random(seed);
    // A resource with more changes has more combinations, so it is chosen more often.
    let writable = resources.iter().filter(|resource| !resource.has("scripted"));
    let weighted = writable.flat_map(|resource| std::iter::repeat_n(resource, resource.changes.len()));
    let resource = *random.pick(&Vec::from_iter(weighted));
    // A few changes per sequence make the managers collide on the same fields.
    let changes = Vec::from_iter((0..2 * CHANGES_MAX).map(|_| random.pick(&resource.changes)));
    let mut generator = Generator {
        random,
        resource,
        changes,
    };
    let mut steps = resource.setup.clone();
    steps.push(generator.create());
    steps.extend((1..STEPS).flat_map(|_| generator.write()));
    steps.push(Step::new(format!("GET {}", resource.path()), Value::Null));
    Sequence {
        name: format!("seed-{seed}"),
        steps,
    }
}

struct Generator<'a> {
    random: Random,
    resource: &'a Resource,
    changes: Vec<&'a Value>,
}

impl Generator<'_> {
    fn create(&mut self) -> Step {
        let object = self.changed(self.resource.object.clone());
        match self.random.below(2) {
            0 => self.request("POST", &self.resource.collection, object),
            _ => self.request("APPLY", &self.resource.path(), object),
        }
    }

    fn write(&mut self) -> Vec<Step> {
        let resource = self.resource;
        let (path, object) = (resource.path(), &resource.object);
        let identity = json!({
            "apiVersion": object["apiVersion"], "kind": object["kind"], "metadata": { "name": object["metadata"]["name"] },
        });
        let (method, body) = match self.random.below(20) {
            0 if resource.has("lingers") => return vec![self.create()],
            0 => return vec![Step::new(format!("DELETE {path}"), Value::Null), self.create()],
            1 if !resource.has("needsVersion") => ("PUT", self.changed(object.clone())),
            1..=3 => ("EDIT", self.changed(json!({}))),
            4 => ("MERGE", self.changed(json!({}))),
            5 => ("MERGE", self.removal()),
            6 | 7 => ("STRATEGIC", self.changed(json!({}))),
            8 => ("STRATEGIC", self.removal()),
            9..=11 => ("JSONPATCH", self.json_patch()),
            12..=15 => ("APPLY", self.changed(object.clone())),
            _ => ("APPLY", self.changed(identity)),
        };
        vec![self.request(method, &path, body)]
    }

    fn request(&mut self, method: &str, path: &str, body: Value) -> Step {
        let manager = self.random.pick(&MANAGERS);
        let force = if method == "APPLY" && self.random.below(2) == 0 {
            "&force=true"
        } else {
            ""
        };
        Step::new(format!("{method} {path}?fieldManager={manager}{force}"), body)
    }

    fn changed(&mut self, mut document: Value) -> Value {
        for _ in 0..self.random.below(CHANGES_MAX + 1) {
            let change = *self.random.pick(&self.changes);
            overlay(&mut document, change);
        }
        document
    }

    /// Returns the unescaped segments of a path into a change, and the value at that path.
    fn random_path(&mut self, enters_lists: bool) -> (Vec<String>, Value) {
        let (mut segments, mut value) = (Vec::new(), *self.random.pick(&self.changes));
        // The path has at least two segments, so that it does not name all of `metadata` or `spec`.
        while segments.len() < 2 || self.random.below(6) > 0 {
            let children: Vec<(String, &Value)> = match value {
                Value::Object(fields) => fields.iter().map(|(name, child)| (name.clone(), child)).collect(),
                Value::Array(items) if enters_lists => {
                    (0..).map(|index: usize| index.to_string()).zip(items).collect()
                }
                _ => Vec::new(),
            };
            if children.is_empty() {
                break;
            }
            let (segment, child) = self.random.pick(&children).clone();
            segments.push(segment);
            value = child;
        }
        (segments, value.clone())
    }

    fn removal(&mut self) -> Value {
        let (mut segments, _) = self.random_path(false);
        let last = segments.pop().expect("a change is an object");
        nest(&segments.join("/"), json!({ last: null }))
    }

    fn json_patch(&mut self) -> Value {
        let (segments, value) = self.random_path(true);
        let escaped = segments
            .iter()
            .map(|segment| format!("/{}", segment.replace('~', "~0").replace('/', "~1")));
        let path = String::from_iter(escaped);
        match *self.random.pick(&["add", "add", "replace", "remove", "test"]) {
            "remove" => json!([{ "op": "remove", "path": path }]),
            operation => json!([{ "op": operation, "path": path, "value": value }]),
        }
    }
}
