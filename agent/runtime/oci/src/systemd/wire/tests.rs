//! Tests the D-Bus encoding.

use proptest::prelude::*;

use super::*;

fn any_string() -> impl Strategy<Value = String> {
    "[^\\x00]{0,20}"
}

fn any_value() -> impl Strategy<Value = Value> {
    prop_oneof![
        any::<bool>().prop_map(Value::Bool),
        any::<u64>().prop_map(Value::U64),
        any::<i32>().prop_map(Value::I32),
        prop::collection::vec(any_string(), 0..5).prop_map(Value::StringArray),
        any_string().prop_map(Value::String),
        prop::collection::vec(any::<u8>(), 0..40).prop_map(Value::Bytes),
        prop::collection::vec(any::<u32>(), 0..10).prop_map(Value::U32Array),
        prop::collection::vec((any_string(), any_string()), 0..5).prop_map(Value::StringPairs),
    ]
}

proptest! {
    #[test]
    fn message_round_trips(
        names in prop::collection::vec(any_string(), 5),
        (serial, reply_serial) in (1u32.., any::<u32>()),
        (first, flag, properties) in (any_string(), any::<bool>(), prop::collection::vec((any_string(), any_value()), 0..8)),
    ) {
        let body = Writer::default().string(&first).bool(flag).properties(&properties).empty_auxiliary_units();
        let mut message = Message::new(MessageKind::Call).with_body(body);
        (message.serial, message.reply_serial) = (serial, reply_serial);
        let fields = [&mut message.path, &mut message.interface, &mut message.member, &mut message.error, &mut message.sender];
        for (field, name) in fields.into_iter().zip(names) {
            *field = name;
        }
        let bytes = message.encode();
        let length = Message::length(bytes.first_chunk().unwrap()).unwrap();
        prop_assert_eq!(length, bytes.len());
        let read = Message::decode(&bytes).unwrap();
        prop_assert_eq!(&read, &message);
        prop_assert_eq!(&read.signature, "sba(sv)a(sa(sv))");
        let mut reader = read.reader();
        prop_assert_eq!(reader.string().unwrap(), first);
        prop_assert_eq!(reader.bool().unwrap(), flag);
        prop_assert_eq!(reader.properties().unwrap(), properties);
    }

    #[test]
    fn decoding_arbitrary_bytes_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(message) = Message::decode(&bytes) {
            prop_assert!(message.body.len() <= bytes.len());
        }
    }

    /// Nearly valid input: one byte of a valid message is changed.
    #[test]
    fn decoding_a_corrupted_message_does_not_panic(at in 0usize..400, byte in any::<u8>(), properties in prop::collection::vec((any_string(), any_value()), 1..5)) {
        let mut message = Message::new(MessageKind::Signal).with_body(Writer::default().properties(&properties));
        message.serial = 7;
        message.member = "JobRemoved".into();
        let mut bytes = message.encode();
        let at = at % bytes.len();
        bytes[at] = byte;
        if let Ok(read) = Message::decode(&bytes) {
            drop(read.reader().properties());
        }
    }
}

/// The expected bytes are the Hello call that opens every bus connection, as recorded by dbus-monitor.
#[test]
fn hello_encoding_matches_a_recorded_message() {
    let mut message = Message::new(MessageKind::Call);
    message.serial = 1;
    message.path = "/org/freedesktop/DBus".into();
    message.interface = "org.freedesktop.DBus".into();
    message.member = "Hello".into();
    message.destination = "org.freedesktop.DBus".into();
    let mut expected = b"l\x01\0\x01\0\0\0\0\x01\0\0\0\x6d\0\0\0".to_vec();
    expected.extend(b"\x01\x01o\0\x15\0\0\0/org/freedesktop/DBus\0\0\0");
    expected.extend(b"\x02\x01s\0\x14\0\0\0org.freedesktop.DBus\0\0\0\0");
    expected.extend(b"\x03\x01s\0\x05\0\0\0Hello\0\0\0");
    expected.extend(b"\x06\x01s\0\x14\0\0\0org.freedesktop.DBus\0\0\0\0");
    assert_eq!(message.encode(), expected);
}

#[test]
fn oversized_or_big_endian_message_is_rejected() {
    let mut prefix = [0; PREFIX_BYTES];
    (prefix[0], prefix[1], prefix[3]) = (b'l', 1, 1);
    prefix[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(Message::length(&prefix), Err(MalformedMessage("it is too long")));
    prefix[4..8].copy_from_slice(&(MESSAGE_BYTES_MAX as u32).to_le_bytes());
    assert_eq!(Message::length(&prefix), Err(MalformedMessage("it is too long")));
    prefix[0] = b'B';
    assert_eq!(
        Message::length(&prefix),
        Err(MalformedMessage("it is not little endian"))
    );
}
