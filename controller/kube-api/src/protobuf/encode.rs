//! A serde serializer that writes Kubernetes' protobuf for a value in the shape of its JSON.
//!
//! The code that serializes an object as JSON thus also produces its protobuf, without JSON text or a tree in between. A field that
//! Kubernetes lacks is omitted, as a typed client would drop it from JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use model::display::age;
use model::write::VerbatimBytes;
use serde::ser::{Error, Impossible, SerializeMap, SerializeSeq};
use serde::{Serialize, Serializer};

use super::table::{Field, JsonField, Message, Shape, TRANSPARENT, Type};
use super::wire::{OpenField, put_bytes, put_number};

/// A value does not have the type of its field.
#[derive(Debug)]
pub(crate) struct EncodeError(String);

/// Writes one value.
pub(crate) struct ValueWriter<'a> {
    out: &'a mut Vec<u8>,
    /// `None` for the name of a field, which is appended without a tag.
    field: Option<Field>,
}

/// Writes the items of a list.
pub(crate) struct ListWriter<'a> {
    out: &'a mut Vec<u8>,
    item: Field,
    /// The message around a wrapped list.
    wrapper: Option<OpenField>,
}

/// Writes the fields of a message, or the entries of a map.
pub(crate) struct MapWriter<'a> {
    out: &'a mut Vec<u8>,
    content: MapContent,
    /// The message, or the current entry of the map.
    open: Option<OpenField>,
}

enum MapContent {
    Fields {
        message: &'static Message,
        current: Option<&'static JsonField>,
    },
    Entries(Field),
}

impl<'a> ValueWriter<'a> {
    pub(super) fn for_message(message: &Message, number: u32, out: &'a mut Vec<u8>) -> Self {
        let field = Field {
            number,
            name: message.name,
            shape: Shape::Plain,
            value_type: Type::Message(message.index),
        };
        Self {
            out,
            field: Some(field),
        }
    }

    /// Returns the number and the type of a field that has a single value.
    fn single(&self) -> Option<(u32, Type)> {
        let field = self
            .field
            .filter(|field| matches!(field.shape, Shape::Plain | Shape::Pointer))?;
        Some((field.number, field.value_type))
    }

    fn mismatch<T>(&self, found: &str) -> Result<T, EncodeError> {
        let name = self.field.map_or("a key", |field| field.name);
        Err(EncodeError(format!("{name} cannot be {found}")))
    }
}

fn write_value<T: Serialize + ?Sized>(field: Field, value: &T, out: &mut Vec<u8>) -> Result<(), EncodeError> {
    if field.value_type != Type::Json || matches!(field.shape, Shape::List | Shape::Map) {
        return value.serialize(ValueWriter {
            out,
            field: Some(field),
        });
    }
    let outer = OpenField::begin(field.number, out);
    let text = OpenField::begin(1, out);
    let mut json = serde_json::Serializer::with_formatter(&mut *out, VerbatimBytes);
    value.serialize(&mut json).map_err(EncodeError::custom)?;
    text.end(out);
    outer.end(out);
    Ok(())
}

/// Each inlined field gets wrappers of its own. A decoder merges the repeated occurrences of a message (protobuf.dev, "Last One Wins").
fn write_wrapped<T: Serialize + ?Sized>(
    wrappers: &[u32],
    field: Field,
    value: &T,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    let Some((outermost, inner)) = wrappers.split_first() else {
        return write_value(field, value, out);
    };
    let wrapper = OpenField::begin(*outermost, out);
    write_wrapped(inner, field, value, out)?;
    wrapper.end(out);
    Ok(())
}

fn write_message(number: u32, out: &mut Vec<u8>, content: impl FnOnce(&mut Vec<u8>)) {
    let message = OpenField::begin(number, out);
    content(out);
    message.end(out);
}

/// Returns the nanoseconds of an RFC 3339 time, which has at most nine fractional digits.
fn nanoseconds(time: &str) -> u64 {
    let fraction = time.split_once('.').map_or("", |(_, fraction)| fraction);
    let digits = fraction
        .bytes()
        .take_while(u8::is_ascii_digit)
        .chain(std::iter::repeat(b'0'));
    digits
        .take(9)
        .fold(0, |nanos, digit| nanos * 10 + u64::from(digit - b'0'))
}

/// Implements the methods for types that JSON values lack.
macro_rules! reject {
    ($($method:ident($($argument:ty),*) -> $result:ty;)*) => {
        $(fn $method(self, $(_: $argument),*) -> Result<$result, EncodeError> {
            self.mismatch(stringify!($method))
        })*
    };
}

macro_rules! widen {
    ($($method:ident($integer:ty);)*) => {
        $(fn $method(self, value: $integer) -> Result<(), EncodeError> {
            self.serialize_i64(value.into())
        })*
    };
}

type Unsupported = Impossible<(), EncodeError>;

impl<'a> Serializer for ValueWriter<'a> {
    type Ok = ();
    type Error = EncodeError;
    type SerializeSeq = ListWriter<'a>;
    type SerializeMap = MapWriter<'a>;
    type SerializeTuple = Unsupported;
    type SerializeTupleStruct = Unsupported;
    type SerializeTupleVariant = Unsupported;
    type SerializeStruct = Unsupported;
    type SerializeStructVariant = Unsupported;

    fn serialize_str(self, text: &str) -> Result<(), EncodeError> {
        match self.single() {
            None if self.field.is_none() => self.out.extend_from_slice(text.as_bytes()),
            Some((number, Type::String)) => put_bytes(number, text.as_bytes(), self.out),
            Some((number, Type::Bytes)) => {
                let bytes = OpenField::begin(number, self.out);
                STANDARD.decode_vec(text, self.out).map_err(EncodeError::custom)?;
                bytes.end(self.out);
            }
            Some((number, Type::Time | Type::MicroTime)) => {
                let Some(seconds) = age::parse(text) else {
                    return self.mismatch("an invalid time");
                };
                write_message(number, self.out, |out| {
                    put_number(1, seconds.cast_unsigned(), out);
                    put_number(2, nanoseconds(text), out);
                });
            }
            Some((number, Type::Quantity)) => {
                write_message(number, self.out, |out| put_bytes(1, text.as_bytes(), out))
            }
            Some((number, Type::IntOrString)) => write_message(number, self.out, |out| {
                put_number(1, 1, out);
                put_bytes(3, text.as_bytes(), out);
            }),
            _ => return self.mismatch("a string"),
        }
        Ok(())
    }

    fn serialize_i64(self, value: i64) -> Result<(), EncodeError> {
        match self.single() {
            Some((number, Type::Integer)) => put_number(number, value.cast_unsigned(), self.out),
            Some((number, Type::IntOrString)) => {
                write_message(number, self.out, |out| put_number(2, value.cast_unsigned(), out));
            }
            Some((_, Type::Quantity)) => return self.serialize_str(&value.to_string()),
            _ => return self.mismatch("a number"),
        }
        Ok(())
    }

    fn serialize_u64(self, value: u64) -> Result<(), EncodeError> {
        self.serialize_i64(value.cast_signed())
    }

    fn serialize_bool(self, value: bool) -> Result<(), EncodeError> {
        let Some((number, Type::Bool)) = self.single() else {
            return self.mismatch("a boolean");
        };
        put_number(number, value.into(), self.out);
        Ok(())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<ListWriter<'a>, EncodeError> {
        let (list, wrapper) = match (self.field, self.single()) {
            (
                Some(
                    list @ Field {
                        shape: Shape::List, ..
                    },
                ),
                _,
            ) => (list, None),
            (_, Some((number, Type::Message(message)))) => match message.get().field_by_name(TRANSPARENT) {
                Some(list) => (list.field, Some(OpenField::begin(number, self.out))),
                None => return self.mismatch("a list"),
            },
            _ => return self.mismatch("a list"),
        };
        let item = Field {
            shape: Shape::Plain,
            ..list
        };
        Ok(ListWriter {
            out: self.out,
            item,
            wrapper,
        })
    }

    fn serialize_map(self, _: Option<usize>) -> Result<MapWriter<'a>, EncodeError> {
        let (content, open) = match (self.field, self.single()) {
            (
                Some(
                    map @ Field {
                        shape: Shape::Map, ..
                    },
                ),
                _,
            ) => (MapContent::Entries(map), None),
            (_, Some((number, Type::Message(message)))) if !message.get().is_transparent() => {
                let fields = MapContent::Fields {
                    message: message.get(),
                    current: None,
                };
                (fields, Some(OpenField::begin(number, self.out)))
            }
            _ => return self.mismatch("an object"),
        };
        Ok(MapWriter {
            out: self.out,
            content,
            open,
        })
    }

    fn serialize_unit(self) -> Result<(), EncodeError> {
        Ok(())
    }

    fn serialize_none(self) -> Result<(), EncodeError> {
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), EncodeError> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        value: &T,
    ) -> Result<(), EncodeError> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        _: &'static str,
        _: &T,
    ) -> Result<(), EncodeError> {
        self.mismatch("an enum")
    }

    widen! {
        serialize_i8(i8); serialize_i16(i16); serialize_i32(i32);
        serialize_u8(u8); serialize_u16(u16); serialize_u32(u32);
    }

    reject! {
        serialize_f32(f32) -> ();
        serialize_f64(f64) -> ();
        serialize_char(char) -> ();
        serialize_bytes(&[u8]) -> ();
        serialize_unit_struct(&'static str) -> ();
        serialize_unit_variant(&'static str, u32, &'static str) -> ();
        serialize_tuple(usize) -> Unsupported;
        serialize_tuple_struct(&'static str, usize) -> Unsupported;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> Unsupported;
        serialize_struct(&'static str, usize) -> Unsupported;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> Unsupported;
    }
}

impl SerializeSeq for ListWriter<'_> {
    type Ok = ();
    type Error = EncodeError;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), EncodeError> {
        write_value(self.item, value, self.out)
    }

    fn end(self) -> Result<(), EncodeError> {
        if let Some(wrapper) = self.wrapper {
            wrapper.end(self.out);
        }
        Ok(())
    }
}

impl SerializeMap for MapWriter<'_> {
    type Ok = ();
    type Error = EncodeError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), EncodeError> {
        match &mut self.content {
            MapContent::Fields { message, current } => {
                // The end of the output serves as the buffer for the name.
                let (start, message) = (self.out.len(), *message);
                key.serialize(ValueWriter {
                    out: self.out,
                    field: None,
                })?;
                *current = message.field_by_name(&self.out[start..]);
                self.out.truncate(start);
                Ok(())
            }
            MapContent::Entries(map) => {
                self.open = Some(OpenField::begin(map.number, self.out));
                let field = Field {
                    number: 1,
                    shape: Shape::Plain,
                    value_type: Type::String,
                    ..*map
                };
                write_value(field, key, self.out)
            }
        }
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), EncodeError> {
        match self.content {
            MapContent::Fields { current: None, .. } => Ok(()),
            MapContent::Fields {
                current: Some(known), ..
            } => write_wrapped(&known.wrappers, known.field, value, self.out),
            MapContent::Entries(map) => {
                write_value(
                    Field {
                        number: 2,
                        shape: Shape::Plain,
                        ..map
                    },
                    value,
                    self.out,
                )?;
                if let Some(entry) = self.open.take() {
                    entry.end(self.out);
                }
                Ok(())
            }
        }
    }

    fn end(self) -> Result<(), EncodeError> {
        if let Some(message) = self.open {
            message.end(self.out);
        }
        Ok(())
    }
}

impl Error for EncodeError {
    fn custom<T: std::fmt::Display>(message: T) -> Self {
        Self(message.to_string())
    }
}

impl std::fmt::Display for EncodeError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for EncodeError {}

#[cfg(test)]
mod tests {
    use model::{Kind, client_view, object};
    use proto::v1::{Json, ManagedFieldsContent};
    use serde_json::json;

    use super::ValueWriter;
    use crate::protobuf::{KindMessage, to_json};

    #[test]
    fn stored_field_set_is_sent_as_json_text() {
        let fields = json!({ "f:data": { "f:a\"b": {} } });
        let entry = ManagedFieldsContent {
            fields_v1: Some(Json {
                text: fields.to_string(),
            }),
            ..ManagedFieldsContent::default()
        };
        let mut map = object::with_key(Kind::ConfigMap, "default", "settings");
        object::meta_mut(&mut map).managed_fields.push(entry.into());
        let (message, mut encoded) = (KindMessage::find("v1", "ConfigMap").unwrap(), Vec::new());
        let content = |writer: ValueWriter<'_>| client_view::serialize(map, writer);
        message.append_object(&mut encoded, content).unwrap();
        let decoded = to_json(&encoded).unwrap();
        assert_eq!(decoded["metadata"]["managedFields"][0]["fieldsV1"], fields);
    }
}
