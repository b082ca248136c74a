//! Extended headers (POSIX pax(1), "pax Extended Header"; the GNU tar manual, "Sparse Formats").

use std::io;

use super::reader::invalid_data;
use crate::tree::Time;

/// The fields that override those of the next ordinary header.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "the fields are those of a header")]
pub struct Overrides {
    pub path: Option<Vec<u8>>,
    pub link: Option<Vec<u8>>,
    pub size: Option<u64>,
    pub uid: Option<u64>,
    pub gid: Option<u64>,
    pub(super) mtime: Option<Time>,
    pub(super) xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// An ACL that goes beyond the mode is given as text.
    has_text_acl: bool,
    /// The real path of a sparse file.
    pub sparse_path: Option<Vec<u8>>,
    /// The size of a sparse file, with its holes.
    pub(super) sparse_size: Option<u64>,
    /// Offsets and lengths of a sparse file's data, alternating (formats 0.0 and 0.1).
    pub(super) sparse_map: Vec<u64>,
    /// The map precedes the file's data instead (format 1.0).
    pub(super) has_inline_map: bool,
}

impl Overrides {
    /// Adds the records of an extended header.
    pub(super) fn parse(&mut self, header: &[u8]) -> io::Result<()> {
        records(header).try_for_each(|record| self.add(record?))
    }

    /// Adds one record. It ignores an unknown keyword.
    pub fn add(&mut self, (keyword, value): (&[u8], &[u8])) -> io::Result<()> {
        self.set(keyword, value).ok_or_else(|| {
            let keyword = String::from_utf8_lossy(keyword);
            invalid_data(format!("the value of {keyword:?} is not supported"))
        })
    }

    /// Whether an ACL is lost, because the archive has it only as text.
    pub(super) fn has_only_text_acl(&self) -> bool {
        self.has_text_acl
            && !self
                .xattrs
                .iter()
                .any(|(name, _)| name.starts_with(b"system.posix_acl_"))
    }

    fn set(&mut self, keyword: &[u8], value: &[u8]) -> Option<()> {
        match keyword {
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.link = Some(value.to_vec()),
            b"size" => self.size = Some(decimal(value)?),
            b"uid" => self.uid = Some(decimal(value)?),
            b"gid" => self.gid = Some(decimal(value)?),
            b"mtime" => self.mtime = Some(time(value)?),
            b"GNU.sparse.name" => self.sparse_path = Some(value.to_vec()),
            b"GNU.sparse.size" | b"GNU.sparse.realsize" => self.sparse_size = Some(decimal(value)?),
            b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" if !value.is_empty() => {
                for number in value.split(|byte| *byte == b',') {
                    self.sparse_map.push(decimal(number)?);
                }
            }
            b"GNU.sparse.major" if value == b"1" => self.has_inline_map = true,
            b"GNU.sparse.major" if value != b"0" => return None,
            // An access ACL without a mask equals the mode.
            b"SCHILY.acl.access" => self.has_text_acl |= value.windows(5).any(|part| part == b"mask:"),
            b"SCHILY.acl.default" => self.has_text_acl |= !value.is_empty(),
            _ => {
                if let Some(name) = keyword.strip_prefix(b"SCHILY.xattr.") {
                    self.xattrs.push((unescape(name), value.to_vec()));
                }
            }
        }
        Some(())
    }
}

/// Returns the keywords and values of an extended header. A record is `LENGTH KEYWORD=VALUE\n`, and its value can contain any byte. The
/// `tar` crate splits a record at the first newline instead, and then misses the names and sizes that follow.
pub fn records(mut header: &[u8]) -> impl Iterator<Item = io::Result<(&[u8], &[u8])>> {
    std::iter::from_fn(move || {
        if header.is_empty() {
            return None;
        }
        let Some((keyword, value, rest)) = split_record(std::mem::take(&mut header)) else {
            return Some(Err(invalid_data("an extended header is malformed")));
        };
        header = rest;
        Some(Ok((keyword, value)))
    })
}

pub(super) fn decimal(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the keyword and the value of the first record, and the remaining records.
fn split_record(header: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let space = header.iter().position(|byte| *byte == b' ')?;
    let (record, rest) = header.split_at_checked(decimal(&header[..space])?.try_into().ok()?)?;
    let record = record.get(space + 1..)?.strip_suffix(b"\n")?;
    let equals = record.iter().position(|byte| *byte == b'=')?;
    Some((&record[..equals], &record[equals + 1..], rest))
}

/// Parses decimal seconds with an optional sign and fraction.
fn time(text: &[u8]) -> Option<Time> {
    const NANOS: i128 = 1_000_000_000;
    let text = std::str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: i128 = format!("{whole}{fraction:0<9.9}").parse().ok()?;
    Some(Time {
        seconds: nanos.div_euclid(NANOS).try_into().ok()?,
        nanos: nanos.rem_euclid(NANOS).try_into().ok()?,
    })
}

/// Decodes `%XX`. GNU tar escapes `=` and `%` in the name of an attribute, and libarchive also bytes outside ASCII.
fn unescape(mut name: &[u8]) -> Vec<u8> {
    let mut plain = Vec::new();
    while let [first, rest @ ..] = name {
        let digits = rest.get(..2).filter(|_| *first == b'%');
        let escaped =
            digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        plain.push(escaped.unwrap_or(*first));
        name = if escaped.is_some() { &rest[2..] } else { rest };
    }
    plain
}
