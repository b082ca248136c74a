//! Compares the schema with that of the last release. The release's members, agents and stored data must stay compatible, and every
//! addition must declare its schema level.
//!
//! `proto/schema/released.txt` lists the messages and fields of the release. Regenerate it for each release with `BULKHEAD_RELEASE=1 cargo
//! test -p rpc --test released`.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use prost_reflect::{Cardinality, DescriptorPool, FieldDescriptor, Kind, Value};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../schema/released.txt");
const HEADER: &str = "# Messages and fields of the last release, and their allowed values, for proto/rpc/tests/released.rs.\n\
    # Regenerate it at each release with: BULKHEAD_RELEASE=1 cargo test -p rpc --test released\n";

/// The properties of a field that compatibility depends on.
#[derive(Clone, Debug, PartialEq)]
struct Field {
    name: String,
    type_name: String,
    values: BTreeSet<String>,
}

/// The schema of a release.
#[derive(Debug, Default)]
struct SchemaSnapshot {
    level: u32,
    messages: Messages,
}

fn pool() -> DescriptorPool {
    DescriptorPool::decode(rpc::DESCRIPTORS).unwrap()
}

fn option(field: &FieldDescriptor, name: &str) -> Option<Value> {
    let option = field.parent_pool().get_extension_by_name(name).unwrap();
    let options = field.options();
    options
        .has_extension(&option)
        .then(|| options.get_extension(&option).into_owned())
}

/// Returns the allowed values of a field, each with its schema level if it has one.
fn values(field: &FieldDescriptor) -> Vec<(String, Option<u32>)> {
    let values = option(field, "bulkhead.values");
    let values = values.as_ref().and_then(Value::as_str).unwrap_or_default();
    let values = values.split(',').filter(|value| !value.is_empty());
    let leveled = |value: &str| match value.split_once('@') {
        Some((value, level)) => (value.to_owned(), Some(level.parse().unwrap())),
        None => (value.to_owned(), None),
    };
    values.map(leveled).collect()
}

fn type_name(field: &FieldDescriptor) -> String {
    let plain = |kind: &Kind| match kind {
        Kind::Message(message) => message.full_name().to_owned(),
        kind => format!("{kind:?}").to_lowercase(),
    };
    let kind = field.kind();
    match kind.as_message() {
        Some(entry) if field.is_map() => {
            let (key, value) = (entry.map_entry_key_field(), entry.map_entry_value_field());
            format!("map<{},{}>", plain(&key.kind()), plain(&value.kind()))
        }
        _ if field.cardinality() == Cardinality::Repeated => format!("repeated:{}", plain(&kind)),
        // Presence is irrelevant for messages: the cases of a `oneof` are encoded like plain message fields.
        None if field.supports_presence() => format!("optional:{}", plain(&kind)),
        _ => plain(&kind),
    }
}

/// Returns the current schema.
fn current_schema(pool: &DescriptorPool) -> SchemaSnapshot {
    let messages = pool
        .all_messages()
        .filter(|message| message.package_name().starts_with("bulkhead.") && !message.is_map_entry());
    let field = |field: FieldDescriptor| {
        let known = Field {
            name: field.name().to_owned(),
            type_name: type_name(&field),
            values: values(&field).into_iter().map(|(value, _)| value).collect(),
        };
        (field.number(), known)
    };
    SchemaSnapshot {
        level: proto::SCHEMA_LEVEL,
        messages: messages
            .map(|message| {
                (
                    message.full_name().to_owned(),
                    message.fields().map(field).collect(),
                )
            })
            .collect(),
    }
}

fn serialize(schema: &SchemaSnapshot) -> String {
    let mut text = format!("{HEADER}level {}\n", schema.level);
    for (message, fields) in &schema.messages {
        writeln!(text, "{message}").unwrap();
        for (number, field) in fields {
            let values: Vec<&str> = field.values.iter().map(String::as_str).collect();
            let line = format!(
                "  {number} {} {} {}",
                field.name,
                field.type_name,
                values.join(",")
            );
            writeln!(text, "{}", line.trim_end()).unwrap();
        }
    }
    text
}

fn parse(text: &str) -> SchemaSnapshot {
    let mut schema = SchemaSnapshot::default();
    let mut message = String::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words.as_slice() {
            ["level", level] => schema.level = level.parse().unwrap(),
            [name] => {
                message = (*name).to_owned();
                schema.messages.insert(message.clone(), BTreeMap::new());
            }
            [number, name, kind, values @ ..] => {
                let values = values.iter().flat_map(|values| values.split(','));
                let field = Field {
                    name: (*name).to_owned(),
                    type_name: (*kind).to_owned(),
                    values: values.map(str::to_owned).collect(),
                };
                let fields = schema.messages.get_mut(&message).unwrap();
                fields.insert(number.parse().unwrap(), field);
            }
            words => panic!("not a line of the released schema: {words:?}"),
        }
    }
    schema
}

/// Lists the changes that are incompatible with the release, in either direction.
fn incompatibilities(released: &SchemaSnapshot, pool: &DescriptorPool) -> Vec<String> {
    let mut problems = Vec::new();
    let newer = |level: Option<u32>| {
        level.is_some_and(|level| level > released.level && level <= proto::SCHEMA_LEVEL)
    };
    let levels = format!(
        "a level above {}, at most {}",
        released.level,
        proto::SCHEMA_LEVEL
    );
    for (name, known) in &released.messages {
        let Some(message) = pool.get_message_by_name(name) else {
            problems.push(format!("{name} is gone"));
            continue;
        };
        for (number, before) in known {
            let Some(field) = message.get_field(*number) else {
                let is_reserved = message.reserved_ranges().any(|range| range.contains(number));
                if !is_reserved {
                    problems.push(format!(
                        "{name}: {number} was {} and is not reserved",
                        before.name
                    ));
                }
                continue;
            };
            let path = field.full_name();
            if field.name() != before.name {
                problems.push(format!("{path}: its number {number} was that of {}", before.name));
            } else if type_name(&field) != before.type_name {
                problems.push(format!(
                    "{path} was {} and is {}",
                    before.type_name,
                    type_name(&field)
                ));
            }
            for (value, level) in values(&field) {
                if !before.values.is_empty() && !before.values.contains(&value) && !newer(level) {
                    problems.push(format!(
                        "{path}: the new value {value} needs {levels}: `{value}@{}`",
                        proto::SCHEMA_LEVEL
                    ));
                }
            }
        }
        // The fields of a new message inherit the level of the fields that refer to it.
        for field in message
            .fields()
            .filter(|field| !known.contains_key(&field.number()))
        {
            let since = option(&field, "bulkhead.since").and_then(|since| since.as_u32());
            if !newer(since) {
                problems.push(format!(
                    "{} is new and needs {levels}: `[(since) = ...]`",
                    field.full_name()
                ));
            }
        }
    }
    problems
}

#[test]
fn schema_is_compatible_with_the_release() {
    let pool = pool();
    if std::env::var_os("BULKHEAD_RELEASE").is_some() {
        std::fs::write(FILE, serialize(&current_schema(&pool))).unwrap();
    }
    let released = parse(&std::fs::read_to_string(FILE).unwrap());
    assert!(
        released.messages.len() > 100,
        "only {} messages",
        released.messages.len()
    );
    let problems = incompatibilities(&released, &pool);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Fields by message and number.
type Messages = BTreeMap<String, BTreeMap<u32, Field>>;

#[test]
fn each_kind_of_incompatibility_is_detected() {
    let pool = pool();
    // Each case simulates a previous release that differs from the current schema in one way.
    let compare_with = |change: &dyn Fn(&mut Messages)| {
        let mut released = parse(&serialize(&current_schema(&pool)));
        change(&mut released.messages);
        incompatibilities(&released, &pool)
    };
    assert_eq!(compare_with(&|_| {}), Vec::<String>::new());
    let spec = "bulkhead.v1.PodSpec";
    let field = |name: &str| Field {
        name: name.to_owned(),
        type_name: "string".to_owned(),
        values: BTreeSet::new(),
    };
    let found = |problems: Vec<String>, words: &str| {
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(problems[0].contains(words), "{problems:?}");
    };
    found(
        compare_with(&|messages| {
            messages.get_mut(spec).unwrap().remove(&5);
        }),
        "PodSpec.hostname is new and needs a level",
    );
    found(
        compare_with(&|messages| {
            messages.get_mut("bulkhead.v1.Object").unwrap().remove(&3);
        }),
        "Object.pod is new and needs a level",
    );
    found(
        compare_with(&|messages| {
            messages.get_mut(spec).unwrap().insert(5, field("domain"));
        }),
        "number 5 was that of domain",
    );
    found(
        compare_with(&|messages| {
            messages.get_mut(spec).unwrap().insert(1000, field("domain"));
        }),
        "1000 was domain and is not reserved",
    );
    found(
        compare_with(&|messages| {
            messages.get_mut(spec).unwrap().insert(9, field("hostNetwork"));
        }),
        "PodSpec.hostNetwork was string and is bool",
    );
    found(
        compare_with(&|messages| {
            let policy = messages.get_mut(spec).unwrap().get_mut(&4).unwrap();
            policy.values.remove("Never");
        }),
        "the new value Never needs a level",
    );
    found(
        compare_with(&|messages| {
            messages.insert("bulkhead.v1.Pud".to_owned(), BTreeMap::new());
        }),
        "bulkhead.v1.Pud is gone",
    );
}
