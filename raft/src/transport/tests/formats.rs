//! The bytes of the peer protocol. Its versions 1 to 3 have the same messages, and 3 adds the outline of the history.

use crate::transport::frame::{Frame, Outgoing, Pong};
use crate::transport::handshake::{Answer, Hello};
use crate::transport::transfer;
use testkit::golden_bytes::{check, check_before};

#[test]
fn the_handshake_does_not_change() {
    check_before("peer-1-hello", &["Look", "Locate"], |hello: Hello| postcard::to_stdvec(&hello).unwrap());
    check_before("peer-1-answer", &["Looked", "Located"], |answer: Answer| {
        postcard::to_stdvec(&answer).unwrap()
    });
}

#[test]
fn the_hello_of_protocol_3_does_not_change() {
    check_before("peer-3-hello", &["Locate"], |hello: Hello| postcard::to_stdvec(&hello).unwrap());
    check::<Hello>("peer-3-hello-with-locate");
}

#[test]
fn the_answer_of_protocol_3_does_not_change() {
    check_before("peer-3-answer", &["Located"], |answer: Answer| postcard::to_stdvec(&answer).unwrap());
    check::<Answer>("peer-3-answer-with-locate");
}

#[test]
fn the_messages_do_not_change() {
    check_before("peer-1-messages", &["History"], |frame| {
        let outgoing = match &frame {
            Frame::Message(message) => Outgoing::Message(message),
            Frame::Ping => Outgoing::Ping,
            Frame::History(marks) => Outgoing::History(marks),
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

#[test]
fn the_outline_of_the_history_does_not_change() {
    let bytes = [2, 2, 3, 8, 0, 3, 9, 1, 7];
    let Frame::History(marks) = postcard::from_bytes(&bytes).unwrap() else { panic!("another frame") };
    assert_eq!(postcard::to_stdvec(&Outgoing::History(&marks)).unwrap(), bytes);
    assert!(format!("{marks:?}").contains("checksum: Some(7)"), "{marks:?}");
}
