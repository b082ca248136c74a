//! The subset of the D-Bus wire format that systemd needs (D-Bus Specification 0.43, Message Protocol): little endian, without
//! descriptors. This module does no I/O. All input is untrusted and bounds-checked.

use std::fmt;

/// Maximum message size in both directions. The specification allows 128 MiB, but systemd's responses have a few hundred bytes
/// and its broadcast signals a few thousand.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Size of the fixed header, which contains the length of the rest.
pub const PREFIX_BYTES: usize = 16;
const VERSION: u8 = 1;

/// The reason why a message is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MalformedMessage(pub &'static str);

impl fmt::Display for MalformedMessage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "malformed D-Bus message: {}", self.0)
    }
}

impl std::error::Error for MalformedMessage {}

/// The message type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    /// A method call.
    Call,
    /// A method return.
    Reply,
    /// An error reply.
    Error,
    /// A signal.
    Signal,
}

/// A unit property value. Only the types that the runtime uses are supported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// `b`
    Bool(bool),
    /// `t`
    U64(u64),
    /// `i`
    I32(i32),
    /// `s`
    String(String),
    /// `ay`
    Bytes(Vec<u8>),
    /// `au`
    U32Array(Vec<u32>),
    /// `as`
    StringArray(Vec<String>),
    /// `a(ss)`
    StringPairs(Vec<(String, String)>),
}

impl Value {
    fn signature(&self) -> &'static str {
        match self {
            Value::Bool(_) => "b",
            Value::U64(_) => "t",
            Value::I32(_) => "i",
            Value::String(_) => "s",
            Value::Bytes(_) => "ay",
            Value::U32Array(_) => "au",
            Value::StringArray(_) => "as",
            Value::StringPairs(_) => "a(ss)",
        }
    }
}

/// A unit's properties: `a(sv)`.
pub type Properties = Vec<(String, Value)>;

/// A message: header fields, each empty or zero when absent, and the body with its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are the specification's")]
pub struct Message {
    pub kind: MessageKind,
    pub serial: u32,
    pub reply_serial: u32,
    pub path: String,
    pub interface: String,
    pub member: String,
    pub error: String,
    pub destination: String,
    pub sender: String,
    pub signature: String,
    pub body: Vec<u8>,
}

impl Message {
    /// Creates an empty message.
    pub fn new(kind: MessageKind) -> Message {
        Message {
            kind,
            serial: 0,
            reply_serial: 0,
            path: String::new(),
            interface: String::new(),
            member: String::new(),
            error: String::new(),
            destination: String::new(),
            sender: String::new(),
            signature: String::new(),
            body: Vec::new(),
        }
    }

    /// Sets the body.
    pub fn with_body(mut self, body: Writer) -> Message {
        (self.signature, self.body) = (body.signature, body.bytes);
        self
    }

    /// A reader of the body.
    pub fn reader(&self) -> Reader<'_> {
        Reader {
            bytes: &self.body,
            offset: 0,
        }
    }

    /// The bytes to send.
    pub fn encode(&self) -> Vec<u8> {
        assert!(
            self.body.len() <= MESSAGE_BYTES_MAX,
            "the message exceeds MESSAGE_BYTES_MAX"
        );
        let mut out = Writer::default();
        let kind = match self.kind {
            MessageKind::Call => 1,
            MessageKind::Reply => 2,
            MessageKind::Error => 3,
            MessageKind::Signal => 4,
        };
        out.bytes.extend([b'l', kind, 0, VERSION]);
        out.write_u32(self.body.len() as u32);
        out.write_u32(self.serial);
        out.array(8, |out| {
            let texts = [
                (1, "o", &self.path),
                (2, "s", &self.interface),
                (3, "s", &self.member),
                (4, "s", &self.error),
                (6, "s", &self.destination),
                (7, "s", &self.sender),
                (8, "g", &self.signature),
            ];
            for (code, signature, text) in texts.into_iter().filter(|(_, _, text)| !text.is_empty()) {
                out.align(8);
                out.bytes.push(code);
                out.write_signature(signature);
                if signature == "g" {
                    out.write_signature(text);
                } else {
                    out.write_string(text);
                }
            }
            if self.reply_serial != 0 {
                out.align(8);
                out.bytes.push(5);
                out.write_signature("u");
                out.write_u32(self.reply_serial);
            }
        });
        out.align(8);
        out.bytes.extend(&self.body);
        out.bytes
    }

    /// Returns the total length of the message that starts with `prefix`.
    pub fn length(prefix: &[u8; PREFIX_BYTES]) -> Result<usize, MalformedMessage> {
        if prefix[0] != b'l' {
            return Err(MalformedMessage("it is not little endian"));
        }
        if prefix[3] != VERSION {
            return Err(MalformedMessage("its version is not 1"));
        }
        let word = |at: usize| {
            u32::from_le_bytes([prefix[at], prefix[at + 1], prefix[at + 2], prefix[at + 3]]) as usize
        };
        let (body, fields) = (word(4), word(12));
        if body > MESSAGE_BYTES_MAX || fields > MESSAGE_BYTES_MAX {
            return Err(MalformedMessage("it is too long"));
        }
        let whole = (PREFIX_BYTES + fields).next_multiple_of(8) + body;
        if whole > MESSAGE_BYTES_MAX {
            return Err(MalformedMessage("it is too long"));
        }
        Ok(whole)
    }

    /// Reads a whole message.
    pub fn decode(bytes: &[u8]) -> Result<Message, MalformedMessage> {
        let prefix = bytes.first_chunk().ok_or(MalformedMessage("it is too short"))?;
        if Message::length(prefix)? != bytes.len() {
            return Err(MalformedMessage("its length does not match its header"));
        }
        let kind = match prefix[1] {
            1 => MessageKind::Call,
            2 => MessageKind::Reply,
            3 => MessageKind::Error,
            4 => MessageKind::Signal,
            _ => return Err(MalformedMessage("its type is unknown")),
        };
        let mut message = Message::new(kind);
        let mut reader = Reader { bytes, offset: 4 };
        let body = reader.u32()? as usize;
        message.serial = reader.u32()?;
        if message.serial == 0 {
            return Err(MalformedMessage("its serial is 0"));
        }
        let end = reader.u32()? as usize + PREFIX_BYTES;
        while reader.offset < end {
            reader.align(8)?;
            let code = reader.byte()?;
            match (code, reader.signature()?) {
                (1, "o") => message.path = reader.string()?.to_owned(),
                (2, "s") => message.interface = reader.string()?.to_owned(),
                (3, "s") => message.member = reader.string()?.to_owned(),
                (4, "s") => message.error = reader.string()?.to_owned(),
                (5, "u") => message.reply_serial = reader.u32()?,
                (6, "s") => message.destination = reader.string()?.to_owned(),
                (7, "s") => message.sender = reader.string()?.to_owned(),
                (8, "g") => message.signature = reader.signature()?.to_owned(),
                (0..=8, _) => return Err(MalformedMessage("a header field has the wrong type")),
                // The D-Bus Specification: "unknown fields must be ignored". All header fields defined so far are integers or strings, so
                // only these types are skipped.
                (_, "u") => drop(reader.u32()?),
                (_, "s" | "o") => drop(reader.string()?),
                (_, "g") => drop(reader.signature()?),
                (_, _) => return Err(MalformedMessage("a header field has an unknown type")),
            }
        }
        if reader.offset != end {
            return Err(MalformedMessage("its header exceeds the declared length"));
        }
        reader.align(8)?;
        message.body = reader.take(body)?.to_owned();
        Ok(message)
    }
}

/// Builds a message body and its signature.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writer {
    bytes: Vec<u8>,
    signature: String,
}

impl Writer {
    /// `s`
    pub fn string(mut self, text: &str) -> Writer {
        self.signature.push('s');
        self.write_string(text);
        self
    }

    /// `o`
    pub fn path(mut self, path: &str) -> Writer {
        self.signature.push('o');
        self.write_string(path);
        self
    }

    /// `u`
    pub fn u32(mut self, number: u32) -> Writer {
        self.signature.push('u');
        self.write_u32(number);
        self
    }

    /// `b`
    pub fn bool(mut self, flag: bool) -> Writer {
        self.signature.push('b');
        self.write_u32(u32::from(flag));
        self
    }

    /// `a(sv)`
    pub fn properties(mut self, properties: &[(String, Value)]) -> Writer {
        self.signature.push_str("a(sv)");
        self.array(8, |out| {
            for (name, value) in properties {
                out.align(8);
                out.write_string(name);
                out.value(value);
            }
        });
        self
    }

    /// An empty `a(sa(sv))`: the auxiliary units of a transient unit.
    pub fn empty_auxiliary_units(mut self) -> Writer {
        self.signature.push_str("a(sa(sv))");
        self.array(8, |_| ());
        self
    }

    fn value(&mut self, value: &Value) {
        self.write_signature(value.signature());
        match value {
            Value::Bool(flag) => self.write_u32(u32::from(*flag)),
            Value::U64(number) => {
                self.align(8);
                self.bytes.extend(number.to_le_bytes());
            }
            Value::I32(number) => self.write_u32(number.cast_unsigned()),
            Value::String(text) => self.write_string(text),
            Value::Bytes(bytes) => self.array(1, |out| out.bytes.extend(bytes)),
            Value::U32Array(numbers) => {
                self.array(4, |out| numbers.iter().for_each(|one| out.write_u32(*one)))
            }
            Value::StringArray(texts) => {
                self.array(4, |out| texts.iter().for_each(|one| out.write_string(one)))
            }
            Value::StringPairs(pairs) => self.array(8, |out| {
                for (one, other) in pairs {
                    out.align(8);
                    out.write_string(one);
                    out.write_string(other);
                }
            }),
        }
    }

    fn align(&mut self, to: usize) {
        self.bytes.resize(self.bytes.len().next_multiple_of(to), 0);
    }

    fn write_u32(&mut self, number: u32) {
        self.align(4);
        self.bytes.extend(number.to_le_bytes());
    }

    fn write_string(&mut self, text: &str) {
        self.write_u32(text.len() as u32);
        self.bytes.extend(text.bytes());
        self.bytes.push(0);
    }

    fn write_signature(&mut self, text: &str) {
        assert!(text.len() <= u8::MAX.into(), "a signature has at most 255 bytes");
        self.bytes.push(text.len() as u8);
        self.bytes.extend(text.bytes());
        self.bytes.push(0);
    }

    /// Writes an array whose elements are aligned to `element` bytes. The array's length does not count the padding before its first
    /// element.
    fn array(&mut self, element: usize, write: impl FnOnce(&mut Writer)) {
        self.write_u32(0);
        let length = self.bytes.len() - 4;
        self.align(element);
        let begin = self.bytes.len();
        write(self);
        let written = (self.bytes.len() - begin) as u32;
        self.bytes[length..length + 4].copy_from_slice(&written.to_le_bytes());
    }
}

/// Reads a body, value by value.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], MalformedMessage> {
        let end = self.offset.checked_add(count);
        let taken = end.and_then(|end| self.bytes.get(self.offset..end));
        self.offset += count;
        taken.ok_or(MalformedMessage("it is truncated"))
    }

    fn align(&mut self, to: usize) -> Result<(), MalformedMessage> {
        let padding = self.offset.next_multiple_of(to) - self.offset;
        match self.take(padding)?.iter().all(|byte| *byte == 0) {
            true => Ok(()),
            false => Err(MalformedMessage("its padding is not zero")),
        }
    }

    fn byte(&mut self) -> Result<u8, MalformedMessage> {
        Ok(self.take(1)?[0])
    }

    /// `u`
    pub fn u32(&mut self) -> Result<u32, MalformedMessage> {
        self.align(4)?;
        let bytes = self.take(4)?;
        Ok(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    fn u64(&mut self) -> Result<u64, MalformedMessage> {
        self.align(8)?;
        let mut bytes = [0; 8];
        bytes.copy_from_slice(self.take(8)?);
        Ok(u64::from_le_bytes(bytes))
    }

    fn bool(&mut self) -> Result<bool, MalformedMessage> {
        match self.u32()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(MalformedMessage("a boolean is neither 0 nor 1")),
        }
    }

    fn nul_terminated(&mut self, length: usize) -> Result<&'a str, MalformedMessage> {
        let text = self.take(length)?;
        if self.byte()? != 0 || text.contains(&0) {
            return Err(MalformedMessage("a string has a misplaced or missing NUL"));
        }
        std::str::from_utf8(text).map_err(|_| MalformedMessage("a string is not UTF-8"))
    }

    /// `s` or `o`
    pub fn string(&mut self) -> Result<&'a str, MalformedMessage> {
        let length = self.u32()? as usize;
        self.nul_terminated(length)
    }

    fn signature(&mut self) -> Result<&'a str, MalformedMessage> {
        let length = self.byte()?.into();
        self.nul_terminated(length)
    }

    /// Reads elements until the array's bytes are consumed. Each element takes at least one byte, so the loop terminates.
    fn array<T>(
        &mut self,
        element: usize,
        mut read: impl FnMut(&mut Self) -> Result<T, MalformedMessage>,
    ) -> Result<Vec<T>, MalformedMessage> {
        let length = self.u32()? as usize;
        self.align(element)?;
        let end = self
            .offset
            .checked_add(length)
            .filter(|end| *end <= self.bytes.len());
        let end = end.ok_or(MalformedMessage("an array is longer than the message"))?;
        let mut all = Vec::new();
        while self.offset < end {
            all.push(read(self)?);
        }
        match self.offset == end {
            true => Ok(all),
            false => Err(MalformedMessage("an array's length does not match its elements")),
        }
    }

    fn value(&mut self) -> Result<Value, MalformedMessage> {
        Ok(match self.signature()? {
            "b" => Value::Bool(self.bool()?),
            "t" => Value::U64(self.u64()?),
            "i" => Value::I32(self.u32()?.cast_signed()),
            "s" => Value::String(self.string()?.to_owned()),
            "ay" => Value::Bytes(self.array(1, Reader::byte)?),
            "au" => Value::U32Array(self.array(4, Reader::u32)?),
            "as" => Value::StringArray(self.array(4, |reader| Ok(reader.string()?.to_owned()))?),
            "a(ss)" => Value::StringPairs(self.array(8, |reader| {
                reader.align(8)?;
                Ok((reader.string()?.to_owned(), reader.string()?.to_owned()))
            })?),
            _ => return Err(MalformedMessage("a property has an unsupported type")),
        })
    }

    /// `a(sv)`
    pub fn properties(&mut self) -> Result<Properties, MalformedMessage> {
        self.array(8, |reader| {
            reader.align(8)?;
            Ok((reader.string()?.to_owned(), reader.value()?))
        })
    }
}

#[cfg(test)]
mod tests;
