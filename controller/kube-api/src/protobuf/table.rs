//! The fields of Kubernetes' protobuf messages.
//!
//! `numbers.tsv` lists the field numbers of Kubernetes 1.37 (`k8s.io/api`, `generated.proto`), so that the fields of the newest clients have
//! names. Each line is `MESSAGE TAB FIELD TAB ...`, sorted by message, and each field is `NUMBER JSON-NAME [pointer|list|map] TYPE`.

use std::sync::LazyLock;

const LINES: &str = include_str!("../numbers.tsv");
/// The name of a message field whose own fields appear in the parent's JSON.
pub(super) const INLINED: &str = "-";
/// The name of a field whose value is the JSON of its whole message: a wrapped list, or a case of a union.
pub(super) const TRANSPARENT: &str = "=";

static MESSAGES: LazyLock<Vec<Message>> = LazyLock::new(parse_table);

#[derive(Debug)]
pub(super) struct Message {
    pub(super) name: &'static str,
    pub(super) index: MessageIndex,
    fields: Vec<Field>,
    /// The fields of the message's JSON, which include those of inlined messages.
    json_fields: Vec<JsonField>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct MessageIndex(u16);

#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    pub(super) shape: Shape,
    pub(super) value_type: Type,
}

#[derive(Debug)]
pub(super) struct JsonField {
    pub(super) field: Field,
    /// The numbers of the inlined messages around the field, the outermost first.
    pub(super) wrappers: Vec<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Shape {
    Plain,
    /// A pointer in Go, whose zero differs from an unset field.
    Pointer,
    List,
    /// A map with string keys.
    Map,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Type {
    String,
    Bytes,
    Bool,
    Integer,
    Double,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A message with JSON text in field 1.
    Json,
    Message(MessageIndex),
}

/// Returns the message of a kind, if the table has it.
pub(super) fn find_kind(api_version: &str, kind: &str) -> Option<&'static Message> {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let package = match (group, kind) {
        (_, "DeleteOptions" | "Status") => "meta",
        ("", _) => "core",
        // The two versions of this kind have different field numbers.
        ("autoscaling", "HorizontalPodAutoscaler") if api_version.ends_with("/v2") => "autoscaling2",
        (group, _) => group.split('.').next().unwrap_or_default(),
    };
    find(&format!("{package}.{kind}"))
}

pub(super) fn find(name: &str) -> Option<&'static Message> {
    let index = MESSAGES.binary_search_by_key(&name, |message| message.name);
    index.ok().map(|index| &MESSAGES[index])
}

impl MessageIndex {
    pub(super) fn get(self) -> &'static Message {
        &MESSAGES[usize::from(self.0)]
    }
}

impl Message {
    pub(super) fn field_by_number(&self, number: u64) -> Option<&Field> {
        let index = self
            .fields
            .binary_search_by_key(&number, |field| field.number.into());
        index.ok().map(|index| &self.fields[index])
    }

    /// A scan is faster than hashing: most messages have a few fields, and most names differ in length.
    pub(super) fn field_by_name(&self, name: impl AsRef<[u8]>) -> Option<&JsonField> {
        self.json_fields
            .iter()
            .find(|known| known.field.name.as_bytes() == name.as_ref())
    }

    pub(super) fn is_transparent(&self) -> bool {
        self.fields.first().is_some_and(|field| field.name == TRANSPARENT)
    }
}

fn parse_table() -> Vec<Message> {
    let lines: Vec<(&str, &str)> = LINES
        .lines()
        .map(|line| line.split_once('\t').unwrap_or((line, "")))
        .collect();
    let index_of = |name: &str| {
        let index = lines.binary_search_by_key(&name, |(name, _)| *name).ok();
        let index = index.and_then(|index| u16::try_from(index).ok());
        MessageIndex(index.unwrap_or_else(|| panic!("numbers.tsv has no message {name}")))
    };
    let all_fields = lines.iter().map(|(_, fields)| {
        let fields = fields.split_terminator('\t');
        fields.map(|field| parse_field(field, index_of)).collect()
    });
    let all_fields: Vec<Vec<Field>> = all_fields.collect();
    let messages = lines.iter().zip(&all_fields).map(|((name, _), fields)| Message {
        name,
        index: index_of(name),
        fields: fields.clone(),
        json_fields: flatten(fields, &[], &all_fields),
    });
    messages.collect()
}

fn parse_field(text: &'static str, index_of: impl Fn(&str) -> MessageIndex) -> Field {
    let (number, name, shape, value_type) = match Vec::from_iter(text.split(' '))[..] {
        [number, name, value_type] => (number, name, Shape::Plain, value_type),
        [number, name, "pointer", value_type] => (number, name, Shape::Pointer, value_type),
        [number, name, "list", value_type] => (number, name, Shape::List, value_type),
        [number, name, "map", value_type] => (number, name, Shape::Map, value_type),
        _ => panic!("numbers.tsv has the invalid field `{text}`"),
    };
    Field {
        number: number.parse().expect("numbers.tsv has valid numbers"),
        name,
        shape,
        value_type: match value_type {
            "string" => Type::String,
            "bytes" => Type::Bytes,
            "bool" => Type::Bool,
            "int32" | "int64" => Type::Integer,
            "double" => Type::Double,
            "time" => Type::Time,
            "microtime" => Type::MicroTime,
            "quantity" => Type::Quantity,
            "intorstring" => Type::IntOrString,
            "json" => Type::Json,
            message => Type::Message(index_of(message)),
        },
    }
}

fn flatten(fields: &[Field], wrappers: &[u32], all_fields: &[Vec<Field>]) -> Vec<JsonField> {
    let flattened = fields
        .iter()
        .flat_map(|field| match (field.name, field.value_type) {
            (INLINED, Type::Message(inner)) => {
                let wrappers = [wrappers, &[field.number]].concat();
                flatten(&all_fields[usize::from(inner.0)], &wrappers, all_fields)
            }
            _ => vec![JsonField {
                field: *field,
                wrappers: wrappers.to_vec(),
            }],
        });
    flattened.collect()
}
