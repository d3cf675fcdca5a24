//! Accepts clients whose HTTP/2 is not quite right. The HTTP library would close their connections.
//!
//! C++ clients cancel requests that they have not sent. This module leaves out the frames about these requests.
//!
//! HTTP/2 allows only one host and port there. etcd's Go clients up to version 3.4 send a URL in requests to one
//! particular member, and C++ clients with several endpoints send them all.
//! Nothing here needs the value, so this module replaces it.
//!
//! It also charges for a head that spans frames, because the library collects it where nothing else sees it.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use kv::server::memory::{Account, Charge, Pool};
use raft::net::{BoxStream, FilteredStream, ReadFilter};
use tokio::io::{AsyncRead, ReadBuf};

/// The first bytes of an HTTP/2 connection.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The maximum size of the headers of a request.
pub(crate) const HEADERS_BYTES_MAX: u32 = 1 << 20;

/// A frame begins with its length (3 bytes), kind, flags and stream (4 bytes).
const FRAME_HEADER_BYTES: usize = 9;
/// The largest frame that a client may send. The HTTP library refuses larger ones, so none is collected here.
const FRAME_BYTES_MAX: usize = FRAME_HEADER_BYTES + (16 << 10);
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The name, and its number in HTTP/2's table of headers. A client can use either.
const AUTHORITY: (usize, &[u8]) = (1, b":authority");

/// The new value: its length, and one letter. It is shorter than any other, so that both ends agree on what their
/// tables can hold.
const REPLACEMENT: [u8; 2] = [1, b'x'];

/// Reads the client's part of a connection, and replaces the authority in its requests.
pub(crate) fn repaired(stream: BoxStream, account: Account) -> FilteredStream<AuthorityFilter> {
    FilteredStream::new(stream, AuthorityFilter { account, ..AuthorityFilter::default() })
}

#[derive(Default)]
pub(crate) struct AuthorityFilter {
    has_begun: bool,
    /// The last request that the client has sent.
    last_stream: u32,
    /// How many of the next bytes need no check. They belong to a frame without an authority.
    unchanged: usize,
    /// The beginning of a frame that is not complete yet.
    unseen: BytesMut,
    /// Checked bytes that the server has not read yet.
    seen: BytesMut,
    account: Account,
    /// Whether the last head spans frames, and whether its last frame has begun.
    is_in_long_head: bool,
    is_head_ending: bool,
    /// The room for that head. A few bytes can stand for many headers, so it is that of the largest.
    long_head: Option<Charge>,
}

impl AuthorityFilter {
    /// Returns how many of `bytes` the server gets as they are. The rest begins with a frame that is not complete, or
    /// that has an authority.
    fn pass(&mut self, bytes: &[u8]) -> usize {
        if !self.has_begun {
            let length = bytes.len().min(PREFACE.len());
            self.unchanged = match bytes[..length] == PREFACE[..length] {
                true if length < PREFACE.len() => return 0,
                true => PREFACE.len(),
                // This is not HTTP/2.
                false => usize::MAX,
            };
            self.has_begun = true;
        }
        let mut at = 0;
        loop {
            let unchanged = self.unchanged.min(bytes.len() - at);
            self.unchanged -= unchanged;
            at += unchanged;
            self.is_in_long_head &= !self.is_head_ending || self.unchanged > 0;
            let rest = &bytes[at..];
            let Some(Begun { kind, length, flags, stream }) = begins(rest) else { return at };
            if matches!(kind, HEADERS | CONTINUATION) {
                self.is_in_long_head = kind == CONTINUATION || flags & END_HEADERS == 0;
                self.is_head_ending = flags & END_HEADERS != 0;
            }
            if kind == HEADERS {
                self.last_stream = self.last_stream.max(stream);
            }
            let is_right = match kind {
                HEADERS => rest.get(..length).is_some_and(|frame| find(frame).is_none()),
                RESET | WINDOW_UPDATE => stream <= self.last_stream,
                _ => true,
            };
            if !is_right && length <= FRAME_BYTES_MAX {
                return at;
            }
            self.unchanged = length;
        }
    }

    /// Fails if a long head has no room.
    fn charge(&mut self) -> io::Result<()> {
        if !self.is_in_long_head {
            self.long_head = None;
        } else if self.long_head.is_none() {
            let room = self.account.take(Pool::Requests, HEADERS_BYTES_MAX as usize);
            self.long_head = Some(room.map_err(|reason| io::Error::other(reason.to_string()))?);
        }
        Ok(())
    }

    /// Checks what has arrived.
    fn look(&mut self) {
        loop {
            let unseen = std::mem::take(&mut self.unseen);
            let passed = self.pass(&unseen);
            self.unseen = unseen;
            self.seen.extend_from_slice(&self.unseen.split_to(passed));
            let Some((frame, length)) = repair(&self.unseen) else { return };
            self.unseen.advance(length);
            self.seen.extend_from_slice(&frame);
        }
    }
}

/// The beginning of a frame.
struct Begun {
    kind: u8,
    /// The length of the whole frame.
    length: usize,
    flags: u8,
    stream: u32,
}

fn begins(bytes: &[u8]) -> Option<Begun> {
    let &[a, b, c, kind, flags, stream @ ..] = bytes.first_chunk::<FRAME_HEADER_BYTES>()?;
    let length = FRAME_HEADER_BYTES + u32::from_be_bytes([0, a, b, c]) as usize;
    Some(Begun { kind, length, flags, stream: u32::from_be_bytes(stream) & (u32::MAX >> 1) })
}

/// Replaces the authority in the frame of headers with which `bytes` begin, or leaves out another frame. Returns also how
/// long the frame was, or `None` if it is not complete.
fn repair(bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
    let Begun { kind, length, .. } = begins(bytes)?;
    let frame = bytes.get(..length)?;
    if matches!(kind, RESET | WINDOW_UPDATE) {
        return Some((Vec::new(), length));
    }
    let value = find(frame)?;
    let mut repaired = [&frame[..value.start], &REPLACEMENT, &frame[value.end..]].concat();
    let payload = u32::try_from(repaired.len() - FRAME_HEADER_BYTES).ok()?.to_be_bytes();
    repaired[..3].copy_from_slice(&payload[1..]);
    Some((repaired, length))
}

/// Finds the value of the authority in a frame of headers.
fn find(frame: &[u8]) -> Option<Range<usize>> {
    let flags = *frame.get(4)?;
    let mut start = FRAME_HEADER_BYTES;
    start += if flags & PADDED > 0 { 1 } else { 0 };
    start += if flags & PRIORITY > 0 { 5 } else { 0 };
    let value = authority(frame.get(start..)?)?;
    Some(start + value.start..start + value.end)
}

/// Finds the value of the authority in encoded headers (RFC 7541).
fn authority(headers: &[u8]) -> Option<Range<usize>> {
    let mut at = 0;
    while let Some(&first) = headers.get(at) {
        let name = match first {
            // Both name and value are in a table.
            0x80.. => {
                number(headers, &mut at, 7)?;
                continue;
            }
            0x40.. => number(headers, &mut at, 6)?,
            // Changes the size of the table.
            0x20.. => {
                number(headers, &mut at, 5)?;
                continue;
            }
            _ => number(headers, &mut at, 4)?,
        };
        let is_authority = if name == 0 {
            let length = number(headers, &mut at, 7)?;
            let text = headers.get(at..at + length)?;
            at += length;
            text == AUTHORITY.1
        } else {
            name == AUTHORITY.0
        };
        let start = at;
        at += number(headers, &mut at, 7)?;
        if is_authority {
            return (at <= headers.len()).then_some(start..at);
        }
    }
    None
}

/// Reads a number whose first part is in the last bits of a byte.
fn number(bytes: &[u8], at: &mut usize, bits: u32) -> Option<usize> {
    let max = (1_usize << bits) - 1;
    let mut number = usize::from(*bytes.get(*at)?) & max;
    *at += 1;
    if number < max {
        return Some(number);
    }
    for shift in [0, 7, 14, 21] {
        let byte = usize::from(*bytes.get(*at)?);
        *at += 1;
        number += (byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

impl ReadFilter for AuthorityFilter {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            self.charge()?;
            if !self.seen.is_empty() {
                let length = self.seen.len().min(buffer.remaining());
                buffer.put_slice(&self.seen[..length]);
                self.seen.advance(length);
                return Poll::Ready(Ok(()));
            }
            if self.unseen.is_empty() {
                let start = buffer.filled().len();
                ready!(Pin::new(&mut *stream).poll_read(cx, buffer))?;
                let received = &buffer.filled()[start..];
                let passed = self.pass(received);
                if passed == received.len() {
                    return Poll::Ready(Ok(()));
                }
                self.unseen.extend_from_slice(&received[passed..]);
                buffer.set_filled(start + passed);
                self.look();
                if passed > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                let mut bytes = [0; 4096];
                let mut received = ReadBuf::new(&mut bytes);
                ready!(Pin::new(&mut *stream).poll_read(cx, &mut received))?;
                if received.filled().is_empty() {
                    self.seen = std::mem::take(&mut self.unseen);
                } else {
                    self.unseen.extend_from_slice(received.filled());
                    self.look();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::fuzz::received;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    #[test]
    fn requests_get_another_authority() {
        // POST, a path that is new to the table, an authority, and a header with a new name.
        let headers = |name: &[u8], authority: &[u8]| {
            [&b"\x83\x44\x02/a"[..], name, authority, b"\x40\x01n\x01v"].concat()
        };
        let connection = |requests: [&[u8]; 2], flags, prefix: &[u8]| {
            let requests = requests.map(|request| frame(HEADERS, flags, &[prefix, request].concat()));
            let data = frame(0, 1, &[b'd'; 9000]);
            [PREFACE, &frame(4, 0, b""), &requests[0], &data, &requests[1], &data].concat()
        };
        // C++ clients write out the name.
        for name in [&b"\x41"[..], b"\x40\x0a:authority"] {
            let first = headers(name, b"\x0ahttp://a:1");
            // A long connection can forget the value and send it again.
            let second = headers(name, b"\x07a:1,b:1");
            let right = headers(name, &REPLACEMENT);
            for piece in [1, 7, 4096, 20_000] {
                for (flags, prefix) in [(4, &b""[..]), (4 | PRIORITY, b"\0\0\0\0\x10")] {
                    let sent = connection([&first, &second], flags, prefix);
                    assert_eq!(received(&sent, piece), connection([&right, &right], flags, prefix));
                }
            }
        }
    }

    #[test]
    fn cancelled_requests_that_were_never_sent_are_left_out() {
        let reset = |stream: u8| [&[0, 0, 4, RESET, 0, 0, 0, 0, stream][..], b"\0\0\0\x08"].concat();
        let request = frame(HEADERS, 4, b"\x83");
        let window = |stream: u8| [&[0, 0, 4, WINDOW_UPDATE, 0, 0, 0, 0, stream][..], b"\0\0\0\x08"].concat();
        let sent = [&reset(1), &window(1), &request, &reset(3), &reset(1), &reset(5), &window(1)];
        let right = [&request, &reset(1), &window(1)];
        let connection = |frames: &[&Vec<u8>]| {
            [PREFACE, &window(0), &frames.iter().copied().flatten().copied().collect::<Vec<_>>()].concat()
        };
        let (sent, right) = (connection(&sent), connection(&right));
        for piece in [1, 7, 4096] {
            assert_eq!(received(&sent, piece), right);
        }
    }

    #[test]
    fn a_head_that_spans_frames_is_charged_until_it_has_ended() {
        let ((mut client, server), account) = (tokio::io::duplex(4096), Account::default());
        let mut server = repaired(Box::new(server), account.clone());
        let mut is_charged_after = |bytes: &[u8]| {
            client.write_all(bytes).now_or_never().unwrap().unwrap();
            while server.read(&mut [0; 4096]).now_or_never().is_some() {}
            account.memory().pools().any(|(_, used, _)| used > 0)
        };
        assert!(!is_charged_after(&[PREFACE, &frame(HEADERS, END_HEADERS, b"\x83")].concat()));
        assert!(is_charged_after(&frame(HEADERS, 0, b"\x83")));
        let last = frame(CONTINUATION, END_HEADERS, b"\x84\x86");
        assert!(is_charged_after(&last[..last.len() - 1]));
        assert!(!is_charged_after(&last[last.len() - 1..]));
    }

    #[test]
    fn everything_else_stays_as_it_is() {
        let strange = [PREFACE, &frame(HEADERS, 4, b"\x41\xff\xff\xff\xff\xff"), b"\0\0"].concat();
        for sent in
            [&b"GET / HTTP/1.0\r\n\r\n"[..], b"P", b"", PREFACE, &strange, &frame(HEADERS, 4, b"\x41")]
        {
            for piece in [1, 4096] {
                assert_eq!(received(sent, piece), sent);
            }
        }
    }

    #[test]
    fn a_frame_that_is_too_large_is_not_collected() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            for kind in [HEADERS, RESET] {
                let (mut client, server) = tokio::io::duplex(4096);
                let begun = [PREFACE, b"\xff\xff\xff", &[kind], b"\x04\0\0\0\x01"].concat();
                client.write_all(&begun).await.unwrap();
                let (mut server, mut received) =
                    (repaired(Box::new(server), Account::default()), vec![0; begun.len()]);
                let read = server.read_exact(&mut received).now_or_never();
                assert!(read.is_some_and(|read| read.is_ok()), "it waits for the rest of the frame");
                assert_eq!(received, begun);
            }
        });
    }
}
