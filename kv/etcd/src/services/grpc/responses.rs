//! Responses on their way to the client. Each byte is charged to its connection until the transport has dropped it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use kv::server::memory::{Account, Charge, Gate, Pool};
use tonic::Status;
use tonic::body::Body;

/// Larger frames are sent in pieces of this size, which shows how fast the client reads.
const PIECE_BYTES: usize = 64 << 10;

/// What the transport keeps for a frame that waits, besides its bytes.
const FRAME_BYTES: usize = 1 << 10;

/// Smaller bytes are charged for each stream, which needs no lock. No frame that joins several pieces is so large.
const SHARED_BYTES_MIN: usize = 32 << 10;

/// The room for an answer whose size nobody estimates.
pub(crate) const REPORT_BYTES: usize = 64 << 10;

/// Charges a response. If it has a [`Pool`] as an extension, it goes there, and otherwise to the pool for its size.
pub(crate) fn send(account: &Account, response: Response<Body>) -> Response<Body> {
    let (account, pool) = (account.clone(), response.extensions().get::<Pool>().copied());
    let shares = response.extensions().get::<Shares>().is_some();
    response.map(|body| {
        let mut sending = Sending { body, account, pool, shares, rest: Bytes::new(), ahead: None };
        sending.charge_ahead();
        Body::new(sending)
    })
}

/// Makes a stream take its next message only while its connection has room in `pool`. It holds `call` until it ends.
pub(crate) fn pace(
    account: &Account,
    pool: Pool,
    call: Charge,
    mut response: Response<Body>,
) -> Response<Body> {
    response.extensions_mut().insert(pool);
    response.map(|body| Body::new(Paced { body, gate: Gate::new(account.clone(), pool), _call: call }))
}

/// Bytes that are charged for as long as any part of them exists.
pub(crate) fn charged(bytes: Bytes, charge: Charge) -> Bytes {
    struct Charged {
        /// Dropped first: a shared charge knows the bytes by their address, which others can get as soon as they are freed.
        _charge: Charge,
        bytes: Bytes,
    }

    impl AsRef<[u8]> for Charged {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    Bytes::from_owner(Charged { bytes, _charge: charge })
}

/// Marks a response whose large frames come from [`share`].
#[derive(Clone, Copy)]
pub(crate) struct Shares;

pub(crate) const fn is_shared(bytes: &Bytes) -> bool {
    bytes.len() >= SHARED_BYTES_MIN
}

/// Bytes that many streams send. Large ones are charged here, so that they count once.
pub(crate) fn share(account: &Account, bytes: &Bytes) -> Bytes {
    if is_shared(bytes) {
        charged(bytes.clone(), account.charge_shared(Pool::Events, bytes))
    } else {
        bytes.clone()
    }
}

/// How much of the rest of a body is already in memory.
fn known_bytes(body: &Body) -> usize {
    usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)
}

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

struct Sending {
    body: Body,
    account: Account,
    pool: Option<Pool>,
    shares: bool,
    /// What is left of a large frame.
    rest: Bytes,
    /// The frames that the body has ready.
    ahead: Option<Charge>,
}

impl Sending {
    fn charge(&self, bytes: usize) -> Charge {
        self.account.charge_unsent(self.pool.unwrap_or(Pool::of_encoded(bytes)), bytes)
    }

    fn charge_ahead(&mut self) {
        let bytes = known_bytes(&self.body);
        self.ahead = (bytes > 0).then(|| self.charge(bytes));
    }
}

impl http_body::Body for Sending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        if self.rest.is_empty() {
            let data = match ready!(Pin::new(&mut self.body).poll_frame(cx))
                .map(|frame| frame.map(Frame::into_data))
            {
                Some(Ok(Ok(data))) => data,
                Some(Ok(Err(trailers))) => return Poll::Ready(Some(Ok(trailers))),
                Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                None => return Poll::Ready(None),
            };
            let charge =
                self.charge(FRAME_BYTES + if self.shares && is_shared(&data) { 0 } else { data.len() });
            self.rest = charged(data, charge);
            self.charge_ahead();
        }
        // The transport asks for the next piece when the client has taken the one before.
        let piece = match raft::drawn!(PIECE_BYTES, 300) {
            bytes if bytes < self.rest.len() => self.rest.split_to(bytes),
            _ => std::mem::take(&mut self.rest),
        };
        self.account.note_sent(piece.len());
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, mut hint) = (self.rest.len() as u64, self.body.size_hint());
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(hint.lower() + rest);
        hint
    }
}

struct Paced {
    body: Body,
    gate: Gate,
    _call: Charge,
}

impl http_body::Body for Paced {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        // A message that has begun goes on.
        if known_bytes(&self.body) == 0 {
            ready!(self.gate.poll(cx));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    /// A call that fails before its first message has its status in the headers. Those must end the stream.
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
