//! Tests of SPDY framing and header compression.

use super::*;

/// Adler-32 (RFC 1950, section 8.2).
fn adler32(bytes: &[u8]) -> u32 {
    let (a, b) = bytes.iter().fold((1, 0), |(a, b), byte| {
        let a = (a + u32::from(*byte)) % 65521;
        (a, (a + b) % 65521)
    });
    b << 16 | a
}

/// Encodes a SYN_STREAM frame as a client does, with uncompressed headers.
fn syn_stream(stream: u32, first: bool, headers: &[(&str, &str)], flags: u8) -> Vec<u8> {
    let mut plain = (headers.len() as u32).to_be_bytes().to_vec();
    for text in headers.iter().flat_map(|(name, value)| [name, value]) {
        plain.extend((text.len() as u32).to_be_bytes());
        plain.extend_from_slice(text.as_bytes());
    }
    let length = plain.len() as u16;
    let head: &[u8] = if first {
        &[0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2]
    } else {
        &[]
    };
    let block = [&[0][..], &length.to_le_bytes(), &(!length).to_le_bytes(), &plain].concat();
    let mut frame = encode_control(
        SYN_STREAM,
        &[
            &stream.to_be_bytes()[..],
            &[0; 6],
            head,
            &block,
            &[0, 0, 0, 0xff, 0xff],
        ]
        .concat(),
    );
    frame[4] = flags;
    frame
}

fn read_all_frames(reader: &mut Reader) -> Vec<Frame> {
    std::iter::from_fn(|| reader.next().unwrap()).collect()
}

#[test]
fn dictionary_has_the_specified_checksum() {
    let known = dictionary();
    assert_eq!((known.len(), adler32(&known)), (1423, 0xe3c6_a7c2));
}

/// Compresses headers as Go's zlib does for `kubectl exec`, with references into the dictionary.
#[test]
fn headers_use_the_dictionary_and_earlier_headers() {
    let mut pack = flate2::Compress::new(flate2::Compression::best(), false);
    let known = dictionary();
    // Load the dictionary into the compressor's window by compressing it and discarding the output.
    let mut nowhere = Vec::with_capacity(8192);
    pack.compress_vec(&known, &mut nowhere, flate2::FlushCompress::Sync)
        .unwrap();
    let mut reader = Reader::default();
    for (stream, value) in [(1_u32, "error"), (3, "stdout")] {
        let mut plain = vec![0, 0, 0, 2];
        for text in ["content-type", "text/html", "streamtype", value] {
            plain.extend((text.len() as u32).to_be_bytes());
            plain.extend_from_slice(text.as_bytes());
        }
        let mut packed = Vec::with_capacity(8192);
        pack.compress_vec(&plain, &mut packed, flate2::FlushCompress::Sync)
            .unwrap();
        assert!(packed.len() < plain.len(), "the dictionary is used");
        let head: &[u8] = if stream == 1 {
            &[0x78, 0xbb, 0xe3, 0xc6, 0xa7, 0xc2]
        } else {
            &[]
        };
        reader.push(&encode_control(
            SYN_STREAM,
            &[&stream.to_be_bytes()[..], &[0; 6], head, &packed].concat(),
        ));
        let opened = reader.next().unwrap();
        let Some(Frame::Open {
            stream: its, headers, ..
        }) = opened
        else {
            panic!("{opened:?}");
        };
        assert_eq!(
            (its, &*headers[1].0, &*headers[1].1),
            (stream, "streamtype", value)
        );
    }
}

#[test]
fn frames_are_reassembled_from_any_chunk_size() {
    let long = vec![7; 70_000];
    let sent = [
        syn_stream(1, true, &[("Streamtype", "data"), ("port", "80")], 0),
        syn_stream(3, false, &[("streamtype", "error")], FIN),
        encode_control(4, &[0; 12]),
        data(1, b"hi", false),
        encode_control(PING, &[0, 0, 0, 1]),
        data(1, &long, true),
        data(3, b"", true),
        encode_control(RST_STREAM, &[0, 0, 0, 1, 0, 0, 0, 5]),
        encode_control(GOAWAY, &[0; 8]),
    ];
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    for size in [1, 7, 100_000] {
        let (mut reader, mut frames) = (Reader::default(), Vec::new());
        for part in sent.concat().chunks(size) {
            reader.push(part);
            frames.extend(read_all_frames(&mut reader));
        }
        let headers = vec![pair("streamtype", "data"), pair("port", "80")];
        assert_eq!(
            frames[0],
            Frame::Open {
                stream: 1,
                headers,
                ended: false
            }
        );
        let headers = vec![pair("streamtype", "error")];
        assert_eq!(
            frames[1],
            Frame::Open {
                stream: 3,
                headers,
                ended: true
            }
        );
        let received = |wanted: u32| {
            let mut received = (Vec::new(), false);
            for frame in &frames {
                if let Frame::Data { stream, data, ended } = frame
                    && *stream == wanted
                {
                    assert!(!received.1, "no data follows FIN");
                    received.0.extend_from_slice(data);
                    received.1 = *ended;
                }
            }
            received
        };
        assert!(
            received(1) == ([b"hi", &long[..]].concat(), true),
            "in parts of {size}"
        );
        assert_eq!(received(3), (Vec::new(), true));
        assert!(frames.contains(&Frame::Ping([0, 0, 0, 1])));
        assert_eq!(frames[frames.len() - 2..], [Frame::Reset(1), Frame::GoAway]);
    }
}

#[test]
fn protocol_violations_are_rejected() {
    let bomb = {
        let mut pack = flate2::Compress::new(flate2::Compression::best(), false);
        let mut packed = vec![0; 10];
        packed[3] = 1;
        packed.extend([0x78, 1]);
        packed.reserve(8192);
        pack.compress_vec(&vec![0; 4 << 20], &mut packed, flate2::FlushCompress::Sync)
            .unwrap();
        encode_control(SYN_STREAM, &packed)
    };
    for bytes in [
        data(0, b"no stream", false),
        vec![0x80, 2, 0, SYN_STREAM, 0, 0, 0, 0],
        vec![0x80, 3, 0, SYN_STREAM, 0, 0xff, 0, 0],
        encode_control(SYN_STREAM, &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0]),
        encode_control(SYN_STREAM, &[1; 40]),
        encode_control(8, &[0, 0, 0, 1]),
        bomb,
    ] {
        let mut reader = Reader::default();
        reader.push(&bytes);
        assert!(reader.next().is_err(), "{:?}", &bytes[..bytes.len().min(40)]);
    }
}

/// Go's reader must be able to decompress each reply on its own, to a header count of zero.
#[test]
fn replies_have_no_headers() {
    let mut replies = ReplyEncoder::default();
    let mut unpack = Decompress::new(true);
    for stream in [1, 3, 5_u32] {
        let reply = replies.accept(stream);
        assert_eq!(reply[8..12], stream.to_be_bytes());
        let mut plain = Vec::with_capacity(64);
        unpack
            .decompress_vec(&reply[12..], &mut plain, FlushDecompress::Sync)
            .unwrap();
        assert_eq!(plain, [0; 4]);
    }
}

#[test]
fn fuzz_corpus_passes() {
    testkit::corpus::replay("spdy", frames::frames);
}

#[path = "../../../../tests/fuzz/checks/frames.rs"]
mod frames;
