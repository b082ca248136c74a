//! Reads a password file as restic's `--password-file` does.

use rpc::v1::ResticRepository;

use crate::error::Error;

/// The password of a repository. It need not be UTF-8.
pub(crate) struct Password {
    /// The password that restic reads from the file. New repositories get this one.
    pub(crate) decoded: Vec<u8>,
    /// The file's text with its byte order mark. Agents below schema level 21 create repositories with it.
    literal: Option<Vec<u8>>,
}

impl Password {
    pub(crate) fn new(location: &ResticRepository) -> Result<Self, Error> {
        let literal = location.password.as_bytes();
        let decoded = decode(if location.password_file.is_empty() {
            literal
        } else {
            &location.password_file
        });
        if decoded.is_empty() {
            return Err(Error::invalid("RESTIC_PASSWORD is empty"));
        }
        let literal = (!literal.is_empty() && literal != decoded).then(|| literal.to_vec());
        Ok(Self { decoded, literal })
    }

    /// Returns the values that may open an existing repository.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&self.decoded[..]).chain(self.literal.as_deref())
    }
}

/// Applies a byte order mark (restic, internal/textfile/read.go, `Decode`), and removes the surrounding white space.
fn decode(file: &[u8]) -> Vec<u8> {
    let content = match file {
        [0xfe, 0xff, text @ ..] => &decode_utf16(text, u16::from_be_bytes)[..],
        [0xff, 0xfe, text @ ..] => &decode_utf16(text, u16::from_le_bytes)[..],
        [0xef, 0xbb, 0xbf, text @ ..] | text => text,
    };
    // Invalid bytes are not white space, so the lossy text has the same margins.
    let text = String::from_utf8_lossy(content);
    let leading = text.len() - text.trim_start().len();
    let trailing = text.trim_start().len() - text.trim().len();
    content[leading..content.len() - trailing].to_vec()
}

fn decode_utf16(text: &[u8], unit: fn([u8; 2]) -> u16) -> Vec<u8> {
    let units = text
        .chunks(2)
        .map(|pair| pair.try_into().map_or(char::REPLACEMENT_CHARACTER as u16, unit));
    String::from_utf16_lossy(&Vec::from_iter(units)).into_bytes()
}
