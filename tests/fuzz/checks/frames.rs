//! Invariants of the SPDY frame parser for arbitrary client input. The fuzzer checks them, and a test of the Kubernetes API replays the
//! corpus.

#![allow(
    unreachable_pub,
    reason = "shared between tests and the fuzz library, which exports it"
)]

use crate::spdy::{Frame, ProtocolError, Reader};

/// Maximum output size per input byte. Headers are compressed, and their decompressed size is limited.
const GROWTH_MAX: usize = 64 << 10;

/// Checks that the parsed frames do not depend on how the input is split into reads.
pub fn frames(bytes: &[u8]) {
    let whole = read(bytes, bytes.len());
    let length = format!("{whole:?}").len();
    assert!(
        length <= (bytes.len() + 1) * GROWTH_MAX,
        "{length} bytes of {}",
        bytes.len()
    );
    for size in [1, 7, 1000] {
        assert_eq!(read(bytes, size), whole, "in parts of {size}");
    }
}

/// Parses the input in chunks of `size` bytes, and returns the frames and the error, if any. Consecutive data frames of a stream are
/// merged.
fn read(bytes: &[u8], size: usize) -> (Vec<Frame>, Option<&'static str>) {
    let (mut reader, mut frames) = (Reader::default(), Vec::new());
    for part in bytes.chunks(size.max(1)) {
        reader.push(part);
        loop {
            let frame = match reader.next() {
                Ok(Some(frame)) => frame,
                Ok(None) => break,
                Err(ProtocolError(why)) => return (frames, Some(why)),
            };
            let joined = match (frames.last_mut(), &frame) {
                (
                    Some(Frame::Data { stream, data, ended }),
                    Frame::Data {
                        stream: its,
                        data: more,
                        ended: last,
                    },
                ) if stream == its && !*ended => {
                    data.extend_from_slice(more);
                    *ended = *last;
                    true
                }
                _ => false,
            };
            if !joined {
                frames.push(frame);
            }
        }
    }
    (frames, None)
}
