//! Values, and how they compare (langdef.md, "Values", "Equality and Ordering").

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::library::Version;
use super::{Meter, Outcome, unfit, wrong};
use crate::quantity::Amount;

/// A CEL value. Cloning is cheap, because large contents are shared.
#[derive(Clone, Debug)]
pub enum Value {
    /// `null`.
    Null,
    /// A boolean.
    Bool(bool),
    /// A signed integer.
    Int(i64),
    /// An unsigned integer.
    Uint(u64),
    /// A floating-point number.
    Double(f64),
    /// A string.
    Text(Arc<str>),
    /// A byte string.
    Bytes(Arc<[u8]>),
    /// A list.
    List(Arc<List>),
    /// A map or an object.
    Map(Arc<Map>),
    /// An optional value.
    Optional(Option<Arc<Value>>),
    /// The result of `type(x)`.
    Type(Type),
    /// A duration in nanoseconds.
    Duration(i64),
    /// Nanoseconds since the Unix epoch.
    Timestamp(i128),
    /// A Kubernetes resource quantity.
    Quantity(Amount),
    /// A valid URL.
    Url(Arc<str>),
    /// An IP address.
    Ip(IpAddr),
    /// An address and a prefix length.
    Cidr(IpAddr, u8),
    /// A semantic version.
    Version(Arc<Version>),
    /// A named string format, such as `dns1123Label`.
    Format(&'static str),
}

/// The type of a [`Value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    /// `null_type`
    Null,
    /// `bool`
    Bool,
    /// `int`
    Int,
    /// `uint`
    Uint,
    /// `double`
    Double,
    /// `string`
    Text,
    /// `bytes`
    Bytes,
    /// `list`
    List,
    /// `map`
    Map,
    /// `optional_type`
    Optional,
    /// `type`
    OfTypes,
    /// `google.protobuf.Duration`
    Duration,
    /// `google.protobuf.Timestamp`
    Timestamp,
    /// `quantity`
    Quantity,
    /// `url`
    Url,
    /// `net.IP`
    Ip,
    /// `net.CIDR`
    Cidr,
    /// `semver`
    Version,
    /// `format`
    Format,
}

impl Type {
    /// Returns the type's name in CEL.
    pub fn name(self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool => "bool",
            Self::Int => "int",
            Self::Uint => "uint",
            Self::Double => "double",
            Self::Text => "string",
            Self::Bytes => "bytes",
            Self::List => "list",
            Self::Map => "map",
            Self::Optional => "optional_type",
            Self::OfTypes => "type",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::Quantity => "quantity",
            Self::Url => "url",
            Self::Ip => "net.IP",
            Self::Cidr => "net.CIDR",
            Self::Version => "semver",
            Self::Format => "format",
        }
    }

    /// Looks up a type that an expression may refer to by name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        use Type::{Bool, Bytes, Double, Int, List, Map, Null, OfTypes, Optional, Text, Uint};
        let all = [
            Null,
            Bool,
            Int,
            Uint,
            Double,
            Text,
            Bytes,
            List,
            Map,
            Optional,
            OfTypes,
            Self::Duration,
            Self::Timestamp,
            Self::Ip,
            Self::Cidr,
        ];
        all.into_iter().find(|of| of.name() == name)
    }

    /// Whether the type is `int`, `uint` or `double`.
    pub fn is_number(self) -> bool {
        matches!(self, Self::Int | Self::Uint | Self::Double)
    }
}

/// The contents of a list value.
#[derive(Debug)]
pub struct List {
    /// The items, in order.
    pub items: Vec<Value>,
    /// Whether the schema's list type is `set` or `map`, so that comparisons ignore the order.
    pub(crate) is_unordered: bool,
    /// For an unordered list from an object: the index of each item, by the item's key.
    pub places: BTreeMap<String, usize>,
    depth: usize,
}

impl List {
    /// Creates a list of type `set` or `map` from its items and their indexes by key.
    pub fn unordered(items: Vec<Value>, places: BTreeMap<String, usize>) -> Value {
        Value::List(Arc::new(Self {
            depth: deepest(items.iter()),
            items,
            is_unordered: true,
            places,
        }))
    }

    pub(crate) fn is_keyed(&self) -> bool {
        self.is_unordered && self.places.len() == self.items.len()
    }

    pub(crate) fn has(&self, wanted: &Value, meter: &mut Meter) -> Outcome<bool> {
        among(&self.items, wanted, meter)
    }

    /// Whether this list contains every item of `other`.
    pub(crate) fn covers(&self, other: &Self, meter: &mut Meter) -> Outcome<bool> {
        all(other.items.iter().map(|item| self.has(item, meter)))
    }

    fn equals(&self, other: &Self, meter: &mut Meter) -> Outcome<bool> {
        if self.items.len() != other.items.len() {
            return Ok(false);
        }
        if self.is_keyed() && other.is_keyed() {
            let pairs = self.places.values().zip(other.places.values());
            return all(pairs.map(|(own, theirs)| self.items[*own].equals(&other.items[*theirs], meter)));
        }
        if self.is_unordered {
            return Ok(self.covers(other, meter)? && other.covers(self, meter)?);
        }
        let pairs = self.items.iter().zip(&other.items);
        all(pairs.map(|(own, theirs)| own.equals(theirs, meter)))
    }
}

pub(crate) fn among(items: &[Value], wanted: &Value, meter: &mut Meter) -> Outcome<bool> {
    let others = items.iter().map(|item| Ok(!item.equals(wanted, meter)?));
    Ok(!all(others)?)
}

/// Returns the first result that is false or an error, or else true.
pub(crate) fn all(mut answers: impl Iterator<Item = Outcome<bool>>) -> Outcome<bool> {
    answers.find(|answer| *answer != Ok(true)).unwrap_or(Ok(true))
}

/// The contents of a map value.
#[derive(Debug)]
pub struct Map {
    /// The entries, sorted by key.
    pub entries: BTreeMap<Key, Value>,
    depth: usize,
}

impl Map {
    /// A double cannot be a key, but it finds the integer key that equals it.
    pub(crate) fn get(&self, key: &Value, meter: &mut Meter) -> Outcome<Option<&Value>> {
        let key = match key {
            Value::Double(_) => key.integral().map(Key::Whole),
            _ => Some(Key::of(key, meter)?),
        };
        Ok(key.and_then(|key| self.entries.get(&key)))
    }
}

/// A map key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A boolean key.
    Bool(bool),
    /// An `int` or `uint` key. Equal numbers of the two types are the same key.
    Whole(i128),
    /// A string key.
    Text(Arc<str>),
}

impl Key {
    pub(crate) fn of(value: &Value, meter: &mut Meter) -> Outcome<Self> {
        match (value, value.whole()) {
            (Value::Bool(flag), _) => Ok(Self::Bool(*flag)),
            (Value::Text(text), _) => meter.bytes(text.len()).map(|()| Self::Text(text.clone())),
            (_, Some(whole)) => Ok(Self::Whole(whole)),
            _ => wrong(format!("a {} is not a valid map key", value.of().name())),
        }
    }

    pub(crate) fn value(&self) -> Value {
        match self {
            Self::Bool(flag) => Value::Bool(*flag),
            Self::Whole(whole) => i64::try_from(*whole).map_or(Value::Uint(*whole as u64), Value::Int),
            Self::Text(text) => Value::Text(text.clone()),
        }
    }
}

fn deepest<'a>(values: impl Iterator<Item = &'a Value>) -> usize {
    1 + values.map(Value::depth).max().unwrap_or_default()
}

impl Value {
    /// Creates a string.
    pub fn text(text: &str) -> Self {
        Self::Text(text.into())
    }

    /// Creates an ordered list.
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(List {
            depth: deepest(items.iter()),
            items,
            is_unordered: false,
            places: BTreeMap::new(),
        }))
    }

    /// Creates a map.
    pub fn map(entries: BTreeMap<Key, Self>) -> Self {
        let depth = deepest(entries.values());
        Self::Map(Arc::new(Map { entries, depth }))
    }

    /// Creates an optional.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// Creates an `int` from a size or an index.
    pub(crate) fn count(count: usize) -> Self {
        Self::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns the value's type.
    pub fn of(&self) -> Type {
        match self {
            Self::Null => Type::Null,
            Self::Bool(_) => Type::Bool,
            Self::Int(_) => Type::Int,
            Self::Uint(_) => Type::Uint,
            Self::Double(_) => Type::Double,
            Self::Text(_) => Type::Text,
            Self::Bytes(_) => Type::Bytes,
            Self::List(_) => Type::List,
            Self::Map(_) => Type::Map,
            Self::Optional(_) => Type::Optional,
            Self::Type(_) => Type::OfTypes,
            Self::Duration(_) => Type::Duration,
            Self::Timestamp(_) => Type::Timestamp,
            Self::Quantity(_) => Type::Quantity,
            Self::Url(_) => Type::Url,
            Self::Ip(_) => Type::Ip,
            Self::Cidr(..) => Type::Cidr,
            Self::Version(_) => Type::Version,
            Self::Format(_) => Type::Format,
        }
    }

    /// Returns the nesting depth.
    pub(crate) fn depth(&self) -> usize {
        match self {
            Self::List(list) => list.depth,
            Self::Map(map) => map.depth,
            Self::Optional(Some(value)) => 1 + value.depth(),
            _ => 0,
        }
    }

    /// Returns the number of bytes that reading the value scans, excluding its items.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Text(text) | Self::Url(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Version(version) => version.bytes(),
            _ => 0,
        }
    }

    pub(crate) fn whole(&self) -> Option<i128> {
        match self {
            Self::Int(whole) => Some(i128::from(*whole)),
            Self::Uint(whole) => Some(i128::from(*whole)),
            _ => None,
        }
    }

    /// The integer that equals this number. Indexing and map lookups treat `1.0` as `1` (langdef.md, "Equality").
    pub(crate) fn integral(&self) -> Option<i128> {
        match self {
            Self::Double(number) => (number.fract() == 0.0).then_some(*number as i128),
            _ => self.whole(),
        }
    }

    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Self::Double(number) => Some(*number),
            _ => self.whole().map(|whole| whole as f64),
        }
    }

    /// Evaluates `==`. Values of different types are unequal, except for numbers.
    pub fn equals(&self, other: &Self, meter: &mut Meter) -> Outcome<bool> {
        meter.steps(1)?;
        meter.bytes(self.bytes().min(other.bytes()))?;
        Ok(match (self, other) {
            (Self::Null, Self::Null) | (Self::Optional(None), Self::Optional(None)) => true,
            (Self::Optional(Some(own)), Self::Optional(Some(theirs))) => own.equals(theirs, meter)?,
            (Self::List(own), Self::List(theirs)) => own.equals(theirs, meter)?,
            (Self::Map(own), Self::Map(theirs)) => {
                let pairs = own.entries.iter().zip(&theirs.entries);
                let same = pairs.map(|(own, theirs)| {
                    meter.bytes(own.0.value().bytes())?;
                    Ok(own.0 == theirs.0 && own.1.equals(theirs.1, meter)?)
                });
                own.entries.len() == theirs.entries.len() && all(same)?
            }
            (Self::Type(own), Self::Type(theirs)) => own == theirs,
            (Self::Quantity(own), Self::Quantity(theirs)) => own == theirs,
            (Self::Url(own), Self::Url(theirs)) => own == theirs,
            (Self::Ip(own), Self::Ip(theirs)) => own == theirs,
            (Self::Cidr(own, bits), Self::Cidr(theirs, others)) => (own, bits) == (theirs, others),
            (Self::Version(own), Self::Version(theirs)) => own == theirs,
            (Self::Format(own), Self::Format(theirs)) => own == theirs,
            _ => self.order(other) == Some(Ordering::Equal),
        })
    }

    /// Compares two values for `<`, `<=`, `>` and `>=`.
    pub(crate) fn compare(&self, other: &Self, meter: &mut Meter) -> Outcome<Ordering> {
        meter.steps(1)?;
        meter.bytes(self.bytes().min(other.bytes()))?;
        let order = self.order(other);
        order.map_or_else(|| unfit("<", &[self.clone(), other.clone()]), Ok)
    }

    pub(crate) fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(own), Self::Bool(theirs)) => Some(own.cmp(theirs)),
            (Self::Text(own), Self::Text(theirs)) => Some(own.cmp(theirs)),
            (Self::Bytes(own), Self::Bytes(theirs)) => Some(own.cmp(theirs)),
            (Self::Duration(own), Self::Duration(theirs)) => Some(own.cmp(theirs)),
            (Self::Timestamp(own), Self::Timestamp(theirs)) => Some(own.cmp(theirs)),
            (Self::Double(_), _) | (_, Self::Double(_)) => self.number()?.partial_cmp(&other.number()?),
            _ => Some(self.whole()?.cmp(&other.whole()?)),
        }
    }
}
