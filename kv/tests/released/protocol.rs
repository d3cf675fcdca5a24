//! The bytes of the client protocol.

use kv::wire::{Answer, ClientHello, Request, ServerHello};

use testkit::golden_bytes::{check, check_text, hex};

#[test]
fn the_hellos_do_not_change() {
    let hello = ClientHello { protocol_max: 1, ..ClientHello::CURRENT };
    check_text("client-1-hello", &format!("{}\n", hex(&postcard::to_stdvec(&hello).unwrap())));
    check::<ServerHello>("client-1-server-hello");
}

#[test]
fn the_requests_of_version_1_do_not_change() {
    check::<Request>("client-1-requests");
}

#[test]
fn the_answers_of_version_1_do_not_change() {
    check::<Answer>("client-1-answers");
}
