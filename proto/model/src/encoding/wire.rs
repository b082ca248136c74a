//! Reads and writes the protobuf wire format field by field (protobuf.dev, "Encoding").

/// The value of an encoded field.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value<'a> {
    /// A bool or an integer.
    Number(u64),
    /// A string, bytes, a message, or packed numbers.
    Bytes(&'a [u8]),
    /// A 64-bit fixed-width value. Only Kubernetes' messages use the type, for doubles.
    Double(f64),
    /// A 32-bit fixed-width value, which no message uses.
    Fixed,
}

/// Iterates over the field numbers and values of an encoded message, in wire order. Stops at malformed input, which the decoder
/// reports.
pub(crate) struct Fields<'a>(pub(crate) &'a [u8]);

impl<'a> Iterator for Fields<'a> {
    type Item = (u32, Value<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (number, value) = read_field(&mut self.0)?;
        Some((u32::try_from(number).ok()?, value))
    }
}

/// Consumes one field and returns its number and value. Returns `None` if the input is empty or malformed.
#[inline]
pub fn read_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Value<'a>)> {
    let key = varint(bytes)?;
    let value = match key & 7 {
        0 => Value::Number(varint(bytes)?),
        1 => Value::Double(f64::from_le_bytes(take(bytes, 8)?.try_into().ok()?)),
        2 => {
            let length = varint(bytes)?;
            Value::Bytes(take(bytes, usize::try_from(length).ok()?)?)
        }
        5 => take(bytes, 4).map(|_| Value::Fixed)?,
        _ => return None,
    };
    Some((key >> 3, value))
}

/// Appends a bool or integer field. A negative integer must be sign-extended to 64 bits.
#[inline]
pub fn put_number(field: u32, number: u64, message: &mut Vec<u8>) {
    put_varint(u64::from(field) << 3, message);
    put_varint(number, message);
}

/// Appends a string, bytes or message field.
#[inline]
pub fn put_bytes(field: u32, bytes: &[u8], message: &mut Vec<u8>) {
    put_header(field, bytes.len(), message);
    message.extend_from_slice(bytes);
}

/// Appends the tag and the length of a field whose content follows.
#[inline]
pub fn put_header(field: u32, length: usize, message: &mut Vec<u8>) {
    put_varint(u64::from(field) << 3 | 2, message);
    put_varint(length as u64, message);
}

/// Appends a number without a tag.
#[inline]
pub fn put_varint(mut number: u64, bytes: &mut Vec<u8>) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

/// Iterates over the numbers of a packed list.
pub(crate) fn numbers(mut bytes: &[u8]) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || varint(&mut bytes))
}

fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(length)?;
    *bytes = rest;
    Some(taken)
}

#[inline]
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}
