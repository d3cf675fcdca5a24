//! The fuzz targets for this crate's parsers, which are private. The package in `fuzz/` connects them to libFuzzer.
//!
//! A target takes bytes, returns whether they were valid input, and panics if it finds a bug.

use std::pin::pin;
use std::sync::LazyLock;

use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use kv::server::memory::Account;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

pub use crate::database::fuzz::etcd_backups;
use crate::gateway::{Messages, descriptors, from_json, message_bytes, to_json};
use crate::http::h2_repair::{PREFACE, repaired};
use crate::services::grpc::unary::PREFIX_BYTES;

/// Takes the next message from gRPC's framing.
fn next_message(framed: &mut Bytes) -> Option<Bytes> {
    let bytes = message_bytes(framed)?;
    framed.advance(PREFIX_BYTES);
    Some(framed.split_to(bytes))
}

/// Translates JSON as each of several requests. The result must be a small, valid message that survives the way to JSON
/// and back.
pub fn json(bytes: &[u8]) -> bool {
    static KINDS: LazyLock<[MessageDescriptor; 4]> = LazyLock::new(|| {
        ["Txn", "Watch", "MemberAdd", "AuthRoleGrantPermission"].map(|name| {
            descriptors()
                .get_message_by_name(&format!("etcdserverpb.{name}Request"))
                .expect("a known request")
        })
    });
    let translated =
        KINDS.iter().filter_map(|kind| Some((kind, from_json(kind, bytes, Messages::All).ok()?)));
    let checked = translated.map(|(kind, mut framed)| {
        assert!(framed.len() <= 4 * bytes.len() + 5, "{} bytes", framed.len());
        let canonical =
            |message| DynamicMessage::decode(kind.clone(), message).expect("a message").encode_to_vec();
        while let Some(message) = next_message(&mut framed) {
            let json = to_json(kind, &message).expect("a message has JSON");
            let mut again = from_json(kind, &json, Messages::All).expect("the JSON of a message is valid");
            assert_eq!(canonical(next_message(&mut again).expect("a whole message")), canonical(message));
        }
        assert!(framed.is_empty());
    });
    checked.count() > 0
}

/// Repairs the frames of an HTTP/2 connection. The result must not depend on the pieces in which they arrive, and must
/// need no further repair. Returns whether something was repaired.
pub fn http2(frames: &[u8]) -> bool {
    let sent = [PREFACE, frames].concat();
    let whole = received(&sent, sent.len());
    for piece_bytes in [1, 13] {
        assert_eq!(received(&sent, piece_bytes), whole, "in pieces of {piece_bytes}");
    }
    assert_eq!(received(&whole, whole.len()), whole);
    whole != sent
}

/// The bytes that the server reads if `sent` arrives in pieces of this size.
pub(crate) fn received(sent: &[u8], piece_bytes: usize) -> Vec<u8> {
    let (mut client, server) = tokio::io::duplex(piece_bytes);
    let sending = async move { client.write_all(sent).await.expect("the server reads everything") };
    let receiving = async {
        let mut received = Vec::new();
        repaired(Box::new(server), Account::default())
            .read_to_end(&mut received)
            .await
            .expect("a pipe does not fail");
        received
    };
    let mut both = pin!(futures_util::future::join(sending, receiving));
    loop {
        if let Some(((), received)) = both.as_mut().now_or_never() {
            return received;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// If a target panics, the output before the panic names the file.
    #[test]
    fn the_corpus_is_valid_and_former_findings_pass() {
        let targets = [("json", json as fn(&[u8]) -> bool), ("http2", http2), ("etcd_backups", etcd_backups)];
        for (name, target) in targets {
            let run = |kind: &str| -> Vec<bool> {
                let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz").join(kind).join(name);
                let paths = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
                let paths = paths.inspect(|path| println!("{}", path.display()));
                paths.map(|path| target(&std::fs::read(path).unwrap())).collect()
            };
            let seeds = run("corpus");
            assert!(seeds.len() >= 2 && !seeds.contains(&false), "{name}: {seeds:?}");
            run("regressions");
        }
    }
}
