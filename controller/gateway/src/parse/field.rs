//! Reads JSON values, and reports errors with the path of the field.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use serde_json::Value;

use crate::{Problem, hostname};

/// Most items of a list or map. The standard CRDs allow at most as many listeners, matches and certificates.
pub(crate) const ITEMS_MAX: usize = 64;
/// Longest string, as for header values in the standard CRDs.
const TEXT_BYTES_MAX: usize = 4096;

/// A value and its path. The value of a missing field is null.
pub(super) struct Field<'a> {
    value: &'a Value,
    path: String,
}

impl<'a> Field<'a> {
    pub(super) fn spec(body: &'a Value) -> Self {
        Self {
            value: &body["spec"],
            path: "spec".to_owned(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Self {
        Self {
            value: &self.value[name],
            path: format!("{}.{name}", self.path),
        }
    }

    pub(super) fn value(&self) -> &'a Value {
        self.value
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Parses the field if it is set.
    pub(super) fn optional<T>(&self, parse: fn(&Self) -> Result<T, Problem>) -> Result<Option<T>, Problem> {
        self.is_set().then(|| parse(self)).transpose()
    }

    pub(super) fn problem(&self, message: impl Display) -> Problem {
        Problem::new("UnsupportedValue", format!("{}: {message}", self.path))
    }

    /// Adds the path to the result of a validation.
    pub(super) fn check(&self, result: Result<(), impl Into<String>>) -> Result<(), Problem> {
        result.map_err(|message| self.problem(message.into()))
    }

    /// Rejects all other fields of an object, because ignoring one could expose a backend that it was meant to protect.
    pub(super) fn allow_only(&self, names: &[&str]) -> Result<(), Problem> {
        let mut fields = self.fields()?.into_iter();
        match fields.find(|(name, field)| field.is_set() && !names.contains(name)) {
            Some((_, field)) => Err(field.problem("this field is not supported; remove it")),
            None => Ok(()),
        }
    }

    pub(super) fn text(&self) -> Result<&'a str, Problem> {
        match self.value {
            Value::String(text) if text.len() <= TEXT_BYTES_MAX => Ok(text),
            Value::Null => Err(self.problem("is required")),
            _ => Err(self.problem(format!("must be a string of at most {TEXT_BYTES_MAX} bytes"))),
        }
    }

    pub(super) fn text_or<'b>(&self, default: &'b str) -> Result<&'b str, Problem>
    where
        'a: 'b,
    {
        Ok(self.optional(Self::text)?.unwrap_or(default))
    }

    /// Returns one of the supported values. The first is the default.
    pub(super) fn choice(&self, supported: &[&'static str]) -> Result<&'static str, Problem> {
        let text = self.text_or(supported[0])?;
        let found = supported.iter().find(|value| **value == text).copied();
        found.ok_or_else(|| self.problem(format!("{text} is not supported; use {}", supported.join(" or "))))
    }

    /// Returns a hostname or wildcard; the empty string if the field is missing.
    pub(super) fn hostname(&self) -> Result<String, Problem> {
        let text = self.optional(Self::text)?;
        self.check(text.map_or(Ok(()), hostname::validate))?;
        Ok(text.unwrap_or_default().to_owned())
    }

    pub(super) fn number(&self, range: RangeInclusive<u32>) -> Result<u32, Problem> {
        let number = self.value.as_u64().and_then(|number| u32::try_from(number).ok());
        let (least, most) = (range.start(), range.end());
        let number = number.filter(|number| range.contains(number));
        number.ok_or_else(|| self.problem(format!("must be a number from {least} to {most}")))
    }

    pub(super) fn port(&self) -> Result<u32, Problem> {
        self.number(1..=u16::MAX.into())
    }

    /// Returns the items of a list; none if the field is missing.
    pub(super) fn items(&self) -> Result<Vec<Self>, Problem> {
        let item = |(index, value)| Self {
            value,
            path: format!("{}[{index}]", self.path),
        };
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Array(items) if items.len() <= ITEMS_MAX => {
                Ok(items.iter().enumerate().map(item).collect())
            }
            _ => Err(self.problem(format!("must be a list of at most {ITEMS_MAX} items"))),
        }
    }

    /// Parses each item of a list.
    pub(super) fn list<T>(&self, parse: &dyn Fn(&Self) -> Result<T, Problem>) -> Result<Vec<T>, Problem> {
        self.items()?.iter().map(parse).collect()
    }

    /// Returns a map of strings, such as labels.
    pub(super) fn string_map(&self) -> Result<BTreeMap<String, String>, Problem> {
        let entries = self.fields()?.into_iter();
        let entries = entries.map(|(key, field)| Ok((key.to_owned(), field.text()?.to_owned())));
        entries.collect()
    }

    fn fields(&self) -> Result<Vec<(&'a str, Self)>, Problem> {
        match self.value {
            Value::Null => Ok(Vec::new()),
            Value::Object(fields) if fields.len() <= ITEMS_MAX => {
                Ok(fields.keys().map(|key| (key.as_str(), self.get(key))).collect())
            }
            _ => Err(self.problem(format!("must be an object with at most {ITEMS_MAX} fields"))),
        }
    }
}
