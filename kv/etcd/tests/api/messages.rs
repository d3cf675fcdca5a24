//! The framing of gRPC requests: parts, compression, limits, and the time that a message may take.

use std::io::Read;

use bytes::Bytes;
use etcd::proto::etcdserverpb as pb;
use etcd::services::{Connection, ServiceOptions, Services};
use flate2::Compression;
use flate2::read::GzEncoder;
use futures_util::{Stream, StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use tonic::{Code, Status};

use super::cluster::run;
use super::limits::with_api;

/// The limit on keys and values, and what a message may have besides.
const BYTES_MAX: usize = 2 << 20;

/// Methods that are framed by hand, that the gRPC library decodes, and that take a stream.
const RANGE: &str = "/etcdserverpb.KV/Range";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

pub(super) fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

/// A message that is valid for all three methods, with a field that none of them knows.
fn message(path: &str, padding: usize) -> Vec<u8> {
    let key = if path == RANGE { "k" } else { "" };
    let mut message = pb::RangeRequest { key: key.into(), ..Default::default() }.encode_to_vec();
    prost::encoding::bytes::encode(1_000, &vec![7; padding], &mut message);
    message
}

fn zipped(message: &[u8]) -> Vec<u8> {
    let mut zipped = Vec::new();
    GzEncoder::new(message, Compression::fast()).read_to_end(&mut zipped).unwrap();
    framed(1, &zipped)
}

async fn status_of(
    connection: &Connection,
    (path, encoding): (&str, &str),
    parts: impl Stream<Item = Bytes> + Send + Unpin + 'static,
) -> Status {
    let body = StreamBody::new(parts.map(|part| Ok::<_, Status>(Frame::data(part))));
    let request = http::Request::post(path).header("grpc-encoding", encoding).body(body).unwrap();
    let (head, body) = connection.call(request).await.into_parts();
    let body = body.collect().await.unwrap();
    Status::from_header_map(body.trailers().unwrap_or(&head.headers)).unwrap()
}

/// Sends `body` in about 70 parts.
async fn code_of(connection: &Connection, method: (&str, &str), body: &[u8]) -> Code {
    let parts: Vec<_> = body.chunks(3 + body.len() / 100).map(Bytes::copy_from_slice).collect();
    status_of(connection, method, stream::iter(parts)).await.code()
}

#[test]
fn a_message_can_arrive_in_parts_and_compressed_up_to_its_limit() {
    run(async {
        let (_cluster, api) = with_api().await;
        let connection = Services::new(&api, ServiceOptions::default()).connect();
        for path in [RANGE, STATUS, KEEP_ALIVE] {
            for (padding, code) in
                [(0, Code::Ok), (BYTES_MAX - 8, Code::Ok), (BYTES_MAX, Code::InvalidArgument)]
            {
                let message = message(path, padding);
                let (plain, zipped) = (framed(0, &message), zipped(&message));
                for (encoding, body) in [("identity", &plain), ("gzip", &plain), ("gzip", &zipped)] {
                    assert_eq!(code_of(&connection, (path, encoding), body).await, code, "{path}, {padding}");
                }
            }
        }
        assert!(api.quotas().memory().pools().all(|(_, used, _)| used == 0));
    });
}

#[test]
fn malformed_requests_are_refused() {
    run(async {
        let (_cluster, api) = with_api().await;
        let connection = Services::new(&api, ServiceOptions::default()).connect();
        for path in [RANGE, STATUS, KEEP_ALIVE] {
            let (whole, is_stream) = (framed(0, &message(path, 50)), path == KEEP_ALIVE);
            let mut bodies = vec![framed(0, &[0xFF]), framed(1, b"not gzip"), framed(2, &[])];
            bodies.extend((usize::from(is_stream)..whole.len()).map(|length| whole[..length].to_vec()));
            bodies.extend((!is_stream).then(|| whole.repeat(2)));
            for body in bodies {
                assert_eq!(
                    code_of(&connection, (path, "gzip"), &body).await,
                    Code::Internal,
                    "{path}: {body:?}"
                );
            }
            assert_eq!(code_of(&connection, (path, "identity"), &zipped(&[])).await, Code::Internal);
            assert_eq!(code_of(&connection, (path, "snappy"), &whole).await, Code::Unimplemented);
        }
    });
}

#[test]
#[ignore = "ci tier"]
fn a_message_that_has_begun_must_arrive_within_a_minute() {
    run(async {
        let (_cluster, api) = with_api().await;
        let connection = Services::new(&api, ServiceOptions::default()).connect();
        let paused = [RANGE, STATUS, KEEP_ALIVE].map(|path| {
            let half = Bytes::from(framed(0, &message(path, 100_000))).slice(..50_000);
            status_of(&connection, (path, "identity"), stream::iter([half]).chain(stream::pending()))
        });
        for status in futures_util::future::join_all(paused).await {
            assert_eq!(status.message(), "etcdserver: request timed out");
        }
        assert!(api.quotas().memory().pools().all(|(_, used, _)| used == 0));
    });
}
