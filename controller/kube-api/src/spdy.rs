//! The server side of SPDY/3.1 framing (The SPDY Protocol, draft 3.1), without I/O.
//!
//! kubectl uses SPDY for port forwarding, and up to 1.29 also for commands. The client opens a few streams on one connection. Deviation:
//! there is no flow control, because these clients neither send nor obey WINDOW_UPDATE. A stream whose data is not consumed blocks its
//! connection.

use flate2::{Decompress, FlushDecompress};

/// Maximum size of a control frame. A stream is opened with a few short headers.
const CONTROL_BYTES_MAX: usize = 16 << 10;
/// Maximum size of a stream's headers after decompression, which can expand a small frame greatly.
const HEADER_BYTES_MAX: usize = 64 << 10;
/// Maximum number of headers of one stream.
const HEADERS_MAX: u32 = 64;

/// The length of a frame's header.
const HEAD_BYTES: usize = 8;
/// The first two bytes of a control frame: the control bit and the version.
const CONTROL: [u8; 2] = [0x80, 3];
const SYN_STREAM: u8 = 1;
const SYN_REPLY: u8 = 2;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
/// The frame flag that closes the sender's side of a stream.
const FIN: u8 = 1;
/// The status code REFUSED_STREAM.
const REFUSED: u32 = 3;

/// The first part of the zlib dictionary for headers (section 2.6.10.1). Each word is prefixed with its length.
const DICTIONARY_WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language accept-ranges age allow \
    authorization cache-control connection content-base content-encoding content-language content-length content-location content-md5 \
    content-range content-type date etag expect expires from host if-match if-modified-since if-none-match if-range if-unmodified-since \
    last-modified location max-forwards pragma proxy-authenticate proxy-authorization range referer retry-after server te trailer \
    transfer-encoding upgrade user-agent vary via warning www-authenticate method get status 200_OK version HTTP/1.1 url public set-cookie \
    keep-alive origin";
/// The rest of the dictionary, without length prefixes.
const DICTIONARY_TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505203 \
    Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden404 Not Found500 Internal \
    Server Error501 Not Implemented503 Service UnavailableJan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, \
    Fri, Sat, Sun, GMTchunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,\
    publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

/// A frame from the client.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Frame {
    /// Opens a stream.
    Open {
        /// The stream ID.
        stream: u32,
        /// Lower-case names and their values.
        headers: Vec<(String, String)>,
        /// The client will send no data on this stream.
        ended: bool,
    },
    /// Data on a stream. A long frame is delivered in several parts.
    Data {
        /// The stream ID.
        stream: u32,
        /// The payload.
        data: Vec<u8>,
        /// The client has closed its side of the stream.
        ended: bool,
    },
    /// Cancels a stream in both directions.
    Reset(u32),
    /// The ID must be echoed.
    Ping([u8; 4]),
    /// The client will open no more streams.
    GoAway,
}

/// A protocol violation by the client.
#[derive(Debug, PartialEq)]
pub(crate) struct ProtocolError(pub(crate) &'static str);

/// Parses frames from received bytes.
pub(crate) struct Reader {
    bytes: Vec<u8>,
    partial: Option<PartialFrame>,
    headers: HeaderDecoder,
}

/// A data frame that is not completely received yet.
struct PartialFrame {
    stream: u32,
    remaining: usize,
    /// A short frame is delivered whole, because it can be one message that must not be split.
    is_short: bool,
    /// The frame has the FIN flag.
    is_last: bool,
}

impl Default for Reader {
    fn default() -> Self {
        let (bytes, begun) = (Vec::new(), None);
        let headers = HeaderDecoder::new();
        Self {
            bytes,
            partial: begun,
            headers,
        }
    }
}

impl Reader {
    /// Appends received bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next frame if it has arrived.
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, ProtocolError> {
        loop {
            if let Some(begun) = &mut self.partial {
                let here = begun.remaining.min(self.bytes.len());
                if here < begun.remaining && (here == 0 || begun.is_short) {
                    return Ok(None);
                }
                begun.remaining -= here;
                let frame = Frame::Data {
                    stream: begun.stream,
                    data: self.bytes.drain(..here).collect(),
                    ended: begun.is_last && begun.remaining == 0,
                };
                if begun.remaining == 0 {
                    self.partial = None;
                }
                return Ok(Some(frame));
            }
            let Some((head, rest)) = self.bytes.split_first_chunk::<HEAD_BYTES>() else {
                return Ok(None);
            };
            let [a, b, _, kind, flags, length @ ..] = *head;
            let length = usize::from(length[0]) << 16 | usize::from(length[1]) << 8 | usize::from(length[2]);
            if a & 0x80 == 0 {
                self.partial = Some(PartialFrame {
                    stream: parse_stream_id(head)?,
                    remaining: length,
                    is_short: length <= CONTROL_BYTES_MAX,
                    is_last: flags & FIN != 0,
                });
                self.bytes.drain(..HEAD_BYTES);
                continue;
            }
            if [a, b] != CONTROL || head[2] != 0 {
                return Err(ProtocolError("unsupported SPDY version"));
            }
            if length > CONTROL_BYTES_MAX {
                return Err(ProtocolError("control frame too large"));
            }
            let Some(body) = rest.get(..length) else {
                return Ok(None);
            };
            let frame = match kind {
                SYN_STREAM => Some(Frame::Open {
                    stream: parse_stream_id(body)?,
                    // The stream ID is followed by an associated stream ID, a priority and an unused byte.
                    headers: self.headers.read(body.get(10..).unwrap_or_default())?,
                    ended: flags & FIN != 0,
                }),
                RST_STREAM => Some(Frame::Reset(parse_stream_id(body)?)),
                PING => body.first_chunk().map(|id| Frame::Ping(*id)),
                GOAWAY => Some(Frame::GoAway),
                // All headers share one compression context, so a header block cannot be skipped. No supported client sends these frames.
                SYN_REPLY | 8 => return Err(ProtocolError("unexpected headers for an open stream")),
                _ => None, // SETTINGS, WINDOW_UPDATE and unknown types are ignored
            };
            self.bytes.drain(..HEAD_BYTES + length);
            if frame.is_some() {
                return Ok(frame);
            }
        }
    }
}

/// Parses a stream ID, which has 31 bits and is not 0.
fn parse_stream_id(bytes: &[u8]) -> Result<u32, ProtocolError> {
    let number = bytes
        .first_chunk()
        .map(|bytes| u32::from_be_bytes(*bytes) & 0x7fff_ffff);
    number
        .filter(|number| *number > 0)
        .ok_or(ProtocolError("missing or zero stream ID"))
}

/// Decompresses the headers of a connection, which form one zlib stream (RFC 1950).
struct HeaderDecoder {
    decompressor: Decompress,
    has_zlib_header: bool,
}

impl HeaderDecoder {
    fn new() -> Self {
        // Use raw deflate, and load the dictionary by feeding it in as an uncompressed block.
        let mut unpack = Decompress::new(false);
        let dictionary_bytes = dictionary();
        let length = u16::try_from(dictionary_bytes.len()).unwrap_or_default();
        let head = [&[0][..], &length.to_le_bytes(), &(!length).to_le_bytes()].concat();
        let mut nowhere = Vec::with_capacity(2 * dictionary_bytes.len());
        let taken = unpack.decompress_vec(
            &[head, dictionary_bytes].concat(),
            &mut nowhere,
            FlushDecompress::Sync,
        );
        assert!(taken.is_ok(), "an uncompressed deflate block is always valid");
        Self {
            decompressor: unpack,
            has_zlib_header: false,
        }
    }

    fn read(&mut self, mut compressed: &[u8]) -> Result<Vec<(String, String)>, ProtocolError> {
        if !self.has_zlib_header {
            // RFC 1950, section 2.2: a header of two bytes, and a four-byte dictionary checksum if the FDICT flag is set.
            let has_dictionary = compressed.get(1).is_some_and(|flags| flags & 0x20 != 0);
            compressed = compressed
                .get(if has_dictionary { 6 } else { 2 }..)
                .ok_or(ProtocolError("truncated headers"))?;
            self.has_zlib_header = true;
        }
        let mut plain = Vec::with_capacity(HEADER_BYTES_MAX);
        let before = self.decompressor.total_in();
        let unpacked = self
            .decompressor
            .decompress_vec(compressed, &mut plain, FlushDecompress::Sync);
        let taken = self.decompressor.total_in() - before;
        if unpacked.is_err() || taken != compressed.len() as u64 || plain.len() == HEADER_BYTES_MAX {
            return Err(ProtocolError("headers are too large or cannot be decompressed"));
        }
        parse_header_block(&plain).ok_or(ProtocolError("truncated headers"))
    }
}

fn dictionary() -> Vec<u8> {
    let mut dictionary_bytes = Vec::new();
    for word in DICTIONARY_WORDS.split(' ') {
        dictionary_bytes.extend((word.len() as u32).to_be_bytes());
        dictionary_bytes.extend(word.replace('_', " ").into_bytes());
    }
    dictionary_bytes.extend_from_slice(DICTIONARY_TAIL.as_bytes());
    dictionary_bytes
}

/// Parses a header block: a count, then length-prefixed names and values.
fn parse_header_block(bytes: &[u8]) -> Option<Vec<(String, String)>> {
    let (count, mut rest) = bytes.split_first_chunk::<4>()?;
    let count = u32::from_be_bytes(*count);
    let mut text = || {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
        let (text, after) = after.split_at_checked(length)?;
        rest = after;
        Some(String::from_utf8_lossy(text).into_owned())
    };
    let pairs = (0..count.min(HEADERS_MAX)).map(|_| Some((text()?.to_ascii_lowercase(), text()?)));
    pairs.collect::<Option<_>>().filter(|_| count <= HEADERS_MAX)
}

fn encode_control(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_be_bytes();
    [&CONTROL[..], &[0, kind, 0], &length[1..], body].concat()
}

/// Accepts the streams of a client. The replies carry no headers.
#[derive(Debug, Default)]
pub(crate) struct ReplyEncoder {
    has_sent_zlib_header: bool,
}

impl ReplyEncoder {
    /// Encodes the reply that accepts a stream.
    pub(crate) fn accept(&mut self, stream: u32) -> Vec<u8> {
        // The zlib header is sent once. An uncompressed block with a header count of 0 follows, then an empty block as a sync flush.
        let head: &[u8] = if self.has_sent_zlib_header {
            &[]
        } else {
            &[0x78, 1]
        };
        self.has_sent_zlib_header = true;
        let none = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];
        encode_control(SYN_REPLY, &[&stream.to_be_bytes()[..], head, &none].concat())
    }
}

/// Encodes the frame that refuses a stream.
pub(crate) fn refuse(stream: u32) -> Vec<u8> {
    encode_control(
        RST_STREAM,
        &[stream.to_be_bytes(), REFUSED.to_be_bytes()].concat(),
    )
}

/// Encodes the reply to a ping.
pub(crate) fn pong(id: [u8; 4]) -> Vec<u8> {
    encode_control(PING, &id)
}

/// Encodes a data frame; `ended` closes the stream. The length field has three bytes, so the data must be below 16 MiB.
pub(crate) fn data(stream: u32, data: &[u8], ended: bool) -> Vec<u8> {
    let length = (data.len() as u32).to_be_bytes();
    [&stream.to_be_bytes()[..], &[u8::from(ended)], &length[1..], data].concat()
}

#[cfg(test)]
mod tests;
