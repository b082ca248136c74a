//! Reads typed values from annotations, and collects the errors.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::PREFIX;
use crate::kinds::ingress::address_ranges::AddressRanges;
use crate::text::excerpt;
use crate::validate::FieldError;

/// The maximum length of a value that becomes part of a header.
const HEADER_BYTES_MAX: usize = 4_096;

/// The annotations of one Ingress. Names are given without [`PREFIX`]. A method returns `None` for an unset or invalid value.
pub(super) struct Reader<'a> {
    annotations: &'a BTreeMap<String, String>,
    errors: Vec<FieldError>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(annotations: &'a BTreeMap<String, String>) -> Self {
        Self {
            annotations,
            errors: Vec::new(),
        }
    }

    /// Returns the errors of all reads.
    pub(super) fn finish(self) -> Result<(), Vec<FieldError>> {
        match self.errors.is_empty() {
            true => Ok(()),
            false => Err(self.errors),
        }
    }

    pub(super) fn reject(&mut self, name: &str, message: impl Into<String>) {
        let path = format!("metadata.annotations[{PREFIX}{name}]");
        self.errors.push(FieldError::new(path, message));
    }

    /// Returns a value that is not empty.
    pub(super) fn raw(&self, name: &str) -> Option<&'a str> {
        let value = self.annotations.get(&format!("{PREFIX}{name}"))?.trim();
        (!value.is_empty()).then_some(value)
    }

    /// Returns a value that is neither empty nor `false`. Charts write both to disable a feature.
    pub(super) fn text(&self, name: &str) -> Option<&'a str> {
        self.raw(name).filter(|value| *value != "false")
    }

    pub(super) fn parse<T>(
        &mut self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, String>,
    ) -> Option<T> {
        let parsed = parse(self.text(name)?);
        parsed.map_err(|message| self.reject(name, message)).ok()
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        let text = self.raw(name)?;
        let flag = parse_bool(text);
        if flag.is_none() {
            self.reject(name, format!("must be true or false, is `{}`", excerpt(text)));
        }
        flag
    }

    pub(super) fn number(&mut self, name: &str, range: RangeInclusive<u32>) -> Option<u32> {
        self.parse(name, |text| {
            let number = text.parse().ok().filter(|number| range.contains(number));
            let (low, high) = range.into_inner();
            number.ok_or_else(|| {
                format!(
                    "must be a whole number from {low} to {high}, is `{}`",
                    excerpt(text)
                )
            })
        })
    }

    /// Reads one of several words, in any case.
    pub(super) fn choice<T: Copy>(&mut self, name: &str, choices: &[(&str, T)]) -> Option<T> {
        self.parse(name, |text| {
            let found = choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(text));
            found.map(|(_, value)| *value).ok_or_else(|| {
                let words: Vec<&str> = choices.iter().map(|(word, _)| *word).collect();
                format!("must be {}, is `{}`", words.join(" or "), excerpt(text))
            })
        })
    }

    pub(super) fn ranges(&mut self, name: &str) -> Option<AddressRanges> {
        self.parse(name, |text| match text.parse::<AddressRanges>()? {
            ranges if ranges.is_empty() => {
                Err("contains no address: list one, or remove the annotation".to_owned())
            }
            ranges => Ok(ranges),
        })
    }

    /// Reads the name of a header or a cookie.
    pub(super) fn token(&mut self, name: &str) -> Option<String> {
        self.parse(name, parse_token)
    }

    /// Reads a comma-separated list of header names or methods.
    pub(super) fn tokens(&mut self, name: &str) -> Option<Vec<String>> {
        self.parse(name, |text| list_entries(text)?.map(parse_token).collect())
    }

    /// Returns the name that is set, of two names for one setting.
    pub(super) fn either(&mut self, names: [&'static str; 2]) -> Option<&'static str> {
        let [first, second] = names.map(|name| self.text(name));
        if first.is_some() && second.is_some() && first != second {
            self.reject(names[1], format!("contradicts {}: remove one of them", names[0]));
        }
        names.into_iter().find(|name| self.text(name).is_some())
    }

    /// Rejects the settings `names[1..]` if the annotation `names[0]`, which enables them, is absent.
    pub(super) fn require_first(&mut self, names: &[&str]) {
        let Some((switch, settings)) = names.split_first() else {
            return;
        };
        if self.annotations.contains_key(&format!("{PREFIX}{switch}")) {
            return;
        }
        if let Some(name) = settings.iter().find(|name| self.text(name).is_some()) {
            self.reject(
                name,
                format!("has no effect without {PREFIX}{switch}: set that too, or remove it"),
            );
        }
    }
}

/// Parses a boolean in the spellings of Go's `strconv.ParseBool`.
pub(super) fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "true" | "True" | "TRUE" | "t" | "T" | "1" => Some(true),
        "false" | "False" | "FALSE" | "f" | "F" | "0" => Some(false),
        _ => None,
    }
}

/// Splits a comma-separated list that fits into a header.
pub(super) fn list_entries(text: &str) -> Result<impl Iterator<Item = &str>, String> {
    validate_length(text)?;
    Ok(text.split(',').map(str::trim).filter(|entry| !entry.is_empty()))
}

/// Validates text that becomes part of a header. It may contain visible ASCII characters, except those in `forbidden`.
pub(super) fn validate_visible(text: &str, forbidden: &str) -> Result<(), String> {
    validate_length(text)?;
    match text
        .chars()
        .find(|one| !one.is_ascii_graphic() || forbidden.contains(*one))
    {
        Some(wrong) => Err(format!("must not contain {wrong:?}: remove or percent-encode it")),
        None => Ok(()),
    }
}

pub(super) fn validate_length(text: &str) -> Result<(), String> {
    match text.len() {
        0..=HEADER_BYTES_MAX => Ok(()),
        length => Err(format!(
            "must have at most {HEADER_BYTES_MAX} bytes, has {length}"
        )),
    }
}

/// RFC 9110, 5.6.2.
fn parse_token(text: &str) -> Result<String, String> {
    validate_length(text)?;
    match text
        .chars()
        .all(|one| one.is_ascii_alphanumeric() || "!#%&'*+-.^_`|~".contains(one))
    {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "`{}` is not a valid name: use letters, digits, - and _",
            excerpt(text)
        )),
    }
}
