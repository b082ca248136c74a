//! Values, and how they compare (langdef.md, "Values", "Equality and Ordering").

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use super::library::{AuthorizationStep, Version};
use super::{CostMeter, EvalResult, no_overload, runtime_error};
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
    /// The `authorizer` variable, or the result of its methods.
    Authorization(Arc<AuthorizationStep>),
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
    Metatype,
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
    /// `authorizer`
    Authorization,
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
            Self::Metatype => "type",
            Self::Duration => "google.protobuf.Duration",
            Self::Timestamp => "google.protobuf.Timestamp",
            Self::Quantity => "quantity",
            Self::Url => "url",
            Self::Ip => "net.IP",
            Self::Cidr => "net.CIDR",
            Self::Version => "semver",
            Self::Format => "format",
            Self::Authorization => "authorizer",
        }
    }

    /// Looks up a type that an expression may refer to by name.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        use Type::{Bool, Bytes, Double, Int, List, Map, Metatype, Null, Optional, Text, Uint};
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
            Metatype,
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
    pub index_by_key: BTreeMap<String, usize>,
    depth: usize,
}

impl List {
    /// Creates a list of type `set` or `map` from its items and their indexes by key.
    pub fn unordered(items: Vec<Value>, places: BTreeMap<String, usize>) -> Value {
        Value::List(Arc::new(Self {
            depth: container_depth(items.iter()),
            items,
            is_unordered: true,
            index_by_key: places,
        }))
    }

    pub(crate) fn is_keyed(&self) -> bool {
        self.is_unordered && self.index_by_key.len() == self.items.len()
    }

    pub(crate) fn contains(&self, wanted: &Value, meter: &mut CostMeter) -> EvalResult<bool> {
        contains_value(&self.items, wanted, meter)
    }

    /// Whether this list contains every item of `other`.
    pub(crate) fn contains_all(&self, other: &Self, meter: &mut CostMeter) -> EvalResult<bool> {
        all_true(other.items.iter().map(|item| self.contains(item, meter)))
    }

    fn equals(&self, other: &Self, meter: &mut CostMeter) -> EvalResult<bool> {
        if self.items.len() != other.items.len() {
            return Ok(false);
        }
        if self.is_keyed() && other.is_keyed() {
            let pairs = self.index_by_key.values().zip(other.index_by_key.values());
            return all_true(
                pairs.map(|(left, right)| self.items[*left].equals(&other.items[*right], meter)),
            );
        }
        if self.is_unordered {
            return Ok(self.contains_all(other, meter)? && other.contains_all(self, meter)?);
        }
        let pairs = self.items.iter().zip(&other.items);
        all_true(pairs.map(|(left, right)| left.equals(right, meter)))
    }
}

pub(crate) fn contains_value(items: &[Value], wanted: &Value, meter: &mut CostMeter) -> EvalResult<bool> {
    let others = items.iter().map(|item| Ok(!item.equals(wanted, meter)?));
    Ok(!all_true(others)?)
}

/// Returns the first result that is false or an error, or else true.
pub(crate) fn all_true(mut answers: impl Iterator<Item = EvalResult<bool>>) -> EvalResult<bool> {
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
    pub(crate) fn get(&self, key: &Value, meter: &mut CostMeter) -> EvalResult<Option<&Value>> {
        let key = match key {
            Value::Double(_) => key.as_exact_integer().map(Key::Integer),
            _ => Some(Key::from_value(key, meter)?),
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
    Integer(i128),
    /// A string key.
    Text(Arc<str>),
}

impl Key {
    pub(crate) fn from_value(value: &Value, meter: &mut CostMeter) -> EvalResult<Self> {
        match (value, value.as_integer()) {
            (Value::Bool(flag), _) => Ok(Self::Bool(*flag)),
            (Value::Text(text), _) => meter.charge_bytes(text.len()).map(|()| Self::Text(text.clone())),
            (_, Some(whole)) => Ok(Self::Integer(whole)),
            _ => runtime_error(format!("a {} is not a valid map key", value.type_of().name())),
        }
    }

    pub(crate) fn to_value(&self) -> Value {
        match self {
            Self::Bool(flag) => Value::Bool(*flag),
            Self::Integer(whole) => i64::try_from(*whole).map_or(Value::Uint(*whole as u64), Value::Int),
            Self::Text(text) => Value::Text(text.clone()),
        }
    }
}

fn container_depth<'a>(values: impl Iterator<Item = &'a Value>) -> usize {
    1 + values.map(Value::depth).max().unwrap_or_default()
}

impl Value {
    /// Creates a string.
    pub fn string(text: &str) -> Self {
        Self::Text(text.into())
    }

    /// Creates an ordered list.
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(List {
            depth: container_depth(items.iter()),
            items,
            is_unordered: false,
            index_by_key: BTreeMap::new(),
        }))
    }

    /// Creates a map.
    pub fn map(entries: BTreeMap<Key, Self>) -> Self {
        let depth = container_depth(entries.values());
        Self::Map(Arc::new(Map { entries, depth }))
    }

    /// Creates an optional.
    pub fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Arc::new))
    }

    /// Creates an `int` from a size or an index.
    pub(crate) fn from_usize(count: usize) -> Self {
        Self::Int(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns the value's type.
    pub fn type_of(&self) -> Type {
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
            Self::Type(_) => Type::Metatype,
            Self::Duration(_) => Type::Duration,
            Self::Timestamp(_) => Type::Timestamp,
            Self::Quantity(_) => Type::Quantity,
            Self::Url(_) => Type::Url,
            Self::Ip(_) => Type::Ip,
            Self::Cidr(..) => Type::Cidr,
            Self::Version(_) => Type::Version,
            Self::Format(_) => Type::Format,
            Self::Authorization(_) => Type::Authorization,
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
    pub(crate) fn byte_len(&self) -> usize {
        match self {
            Self::Text(text) | Self::Url(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Version(version) => version.byte_len(),
            _ => 0,
        }
    }

    pub(crate) fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Int(whole) => Some(i128::from(*whole)),
            Self::Uint(whole) => Some(i128::from(*whole)),
            _ => None,
        }
    }

    /// The integer that equals this number. Indexing and map lookups treat `1.0` as `1` (langdef.md, "Equality").
    pub(crate) fn as_exact_integer(&self) -> Option<i128> {
        match self {
            Self::Double(number) => (number.fract() == 0.0).then_some(*number as i128),
            _ => self.as_integer(),
        }
    }

    pub(crate) fn as_f64(&self) -> Option<f64> {
        match self {
            Self::Double(number) => Some(*number),
            _ => self.as_integer().map(|whole| whole as f64),
        }
    }

    /// Evaluates `==`. Values of different types are unequal, except for numbers.
    pub fn equals(&self, other: &Self, meter: &mut CostMeter) -> EvalResult<bool> {
        meter.charge_steps(1)?;
        meter.charge_bytes(self.byte_len().min(other.byte_len()))?;
        Ok(match (self, other) {
            (Self::Null, Self::Null) | (Self::Optional(None), Self::Optional(None)) => true,
            (Self::Optional(Some(left)), Self::Optional(Some(right))) => left.equals(right, meter)?,
            (Self::List(left), Self::List(right)) => left.equals(right, meter)?,
            (Self::Map(left), Self::Map(right)) => {
                let pairs = left.entries.iter().zip(&right.entries);
                let same = pairs.map(|(left, right)| {
                    meter.charge_bytes(left.0.to_value().byte_len())?;
                    Ok(left.0 == right.0 && left.1.equals(right.1, meter)?)
                });
                left.entries.len() == right.entries.len() && all_true(same)?
            }
            (Self::Type(left), Self::Type(right)) => left == right,
            (Self::Quantity(left), Self::Quantity(right)) => left == right,
            (Self::Url(left), Self::Url(right)) => left == right,
            (Self::Ip(left), Self::Ip(right)) => left == right,
            (Self::Cidr(left, bits), Self::Cidr(right, others)) => (left, bits) == (right, others),
            (Self::Version(left), Self::Version(right)) => left == right,
            (Self::Format(left), Self::Format(right)) => left == right,
            _ => self.partial_order(other) == Some(Ordering::Equal),
        })
    }

    /// Compares two values for `<`, `<=`, `>` and `>=`.
    pub(crate) fn compare(&self, other: &Self, meter: &mut CostMeter) -> EvalResult<Ordering> {
        meter.charge_steps(1)?;
        meter.charge_bytes(self.byte_len().min(other.byte_len()))?;
        let order = self.partial_order(other);
        order.map_or_else(|| no_overload("<", &[self.clone(), other.clone()]), Ok)
    }

    pub(crate) fn partial_order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(left), Self::Bool(right)) => Some(left.cmp(right)),
            (Self::Text(left), Self::Text(right)) => Some(left.cmp(right)),
            (Self::Bytes(left), Self::Bytes(right)) => Some(left.cmp(right)),
            (Self::Duration(left), Self::Duration(right)) => Some(left.cmp(right)),
            (Self::Timestamp(left), Self::Timestamp(right)) => Some(left.cmp(right)),
            (Self::Double(_), _) | (_, Self::Double(_)) => self.as_f64()?.partial_cmp(&other.as_f64()?),
            _ => Some(self.as_integer()?.cmp(&other.as_integer()?)),
        }
    }
}
