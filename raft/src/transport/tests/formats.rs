//! The bytes of the peer protocol. Its versions 1 to 3 have the same messages.

use crate::transport::frame::{Frame, Outgoing, Pong};
use crate::transport::handshake::{Answer, Hello};
use crate::transport::transfer;
use testkit::golden_bytes::{check, check_with};

#[test]
fn the_handshake_does_not_change() {
    check::<Hello>("peer-1-hello");
    check::<Answer>("peer-1-answer");
}

#[test]
fn the_messages_do_not_change() {
    check_with("peer-1-messages", |frame| {
        let outgoing = match &frame {
            Frame::Message(message) => Outgoing::Message(message),
            Frame::Ping => Outgoing::Ping,
        };
        postcard::to_stdvec(&outgoing).unwrap()
    });
    check::<Pong>("peer-1-pong");
}

#[test]
fn the_transfer_of_a_snapshot_does_not_change() {
    check::<transfer::Frame>("peer-1-transfer");
    check::<transfer::Reply>("peer-1-transfer-reply");
}
