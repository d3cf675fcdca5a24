use std::sync::mpsc;
use std::time::Duration;

use prost::Message;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;

use super::*;
use crate::proto::etcdserverpb as pb;
use crate::services::grpc::unary::PREFIX_BYTES;

fn kind(name: &str) -> MessageDescriptor {
    descriptors().get_message_by_name(&format!("etcdserverpb.{name}")).unwrap()
}

fn parse<M: Message + Default>(name: &str, json: &str) -> Result<M, String> {
    let framed = from_json(&kind(name), json.as_bytes(), Messages::All)
        .map_err(|status| status.message().to_owned())?;
    Ok(M::decode(&framed[PREFIX_BYTES..]).unwrap())
}

/// JSON that sets all fields of a message, and of each `oneof` the one that `choice` selects.
fn example(kind: &MessageDescriptor, choice: usize, depth: u32) -> Value {
    let is_chosen = |field: &prost_reflect::FieldDescriptor| {
        field
            .containing_oneof()
            .is_none_or(|oneof| oneof.fields().nth(choice % oneof.fields().len()).as_ref() == Some(field))
    };
    let fields = kind.fields().filter(|field| depth > 0 && is_chosen(field)).map(|field| {
        let value = match field.kind() {
            prost_reflect::Kind::Message(kind) => example(&kind, choice, depth - 1),
            prost_reflect::Kind::Enum(kind) => kind.values().last().unwrap().name().into(),
            prost_reflect::Kind::Bytes => "/+8A".repeat(50).into(),
            prost_reflect::Kind::String => "ä\"\n".into(),
            prost_reflect::Kind::Bool => true.into(),
            prost_reflect::Kind::Int64 => i64::MIN.to_string().into(),
            prost_reflect::Kind::Uint64 => u64::MAX.to_string().into(),
            prost_reflect::Kind::Uint32 => u32::MAX.into(),
            other => panic!("{other:?} is not translated"),
        };
        (field.name().to_owned(), if field.is_list() { json!([value, value]) } else { value })
    });
    Value::Object(fields.collect())
}

#[test]
fn every_message_is_translated_as_the_reflection_library_does_it() {
    // raftkv's own services have no route.
    for kind in descriptors().all_messages().filter(|kind| kind.package_name() != "raftkvpb") {
        for choice in 0..5 {
            let json = example(&kind, choice, 5);
            let framed = from_json(&kind, json.to_string().as_bytes(), Messages::All).unwrap();
            let message = &framed[PREFIX_BYTES..];
            let expected = DynamicMessage::deserialize(kind.clone(), &json).unwrap();
            assert_eq!(DynamicMessage::decode(kind.clone(), message).unwrap(), expected);
            let options = SerializeOptions::new().use_proto_field_name(true);
            let expected = expected.serialize_with_options(serde_json::value::Serializer, &options).unwrap();
            let back = to_json(&kind, message).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&back).unwrap(), expected, "{}", kind.name());
        }
    }
}

#[test]
fn a_request_can_be_written_in_many_ways() {
    let expected = pb::RangeRequest {
        key: vec![0xFB, 0xFF].into(),
        range_end: "b".into(),
        limit: 1000,
        sort_order: 2,
        ..pb::RangeRequest::default()
    };
    for json in [
        r#"{"key":"+/8=","range_end":"Yg==","limit":"1000","sort_order":"DESCEND"}"#,
        r#"{"k\u0065y":"-_8","rangeEnd":"Y\r\ng==","limit":1e3,"sortOrder":2,"revision":null}"#,
        r#"{"key":"YQ==","limit":1000,"x":[{"a":{}}],"range_end":"Yg","key":"+/8=","sort_order":2}"#,
        "\u{FEFF} {\"key\":\"+/8=\",\r\n\"range_end\":\"Yg==\",\"limit\":1000,\"sort_order\":2}\r\n",
    ] {
        assert_eq!(parse("RangeRequest", json).as_ref(), Ok(&expected), "{json}");
    }
    let txn: pb::TxnRequest =
        parse("TxnRequest", r#"{"success":[{},{}],"failure":[{}],"success":[{}]}"#).unwrap();
    assert_eq!((txn.success.len(), txn.failure.len()), (1, 1));
    let two = from_json(&kind("LeaseKeepAliveRequest"), br#"{"ID":1} {"ID":2}"#, Messages::All).unwrap();
    assert_eq!(two[..], [0, 0, 0, 0, 2, 8, 1, 0, 0, 0, 0, 2, 8, 2]);
}

#[test]
fn an_error_names_the_field_and_stays_short() {
    let long = format!(r#"{{"compare":[{{"key":"{}"}}]}}"#, "?".repeat(10_000));
    let deep = r#"{"success":[{"request_txn":"#.repeat(1000);
    for (json, expected) in [
        ("null", "a request must be an object, but is null"),
        (r#"{"success":{}}"#, "success must be a list, but is an object"),
        (r#"{"success":[null]}"#, "success must be an object, but is null"),
        (r#"{"compare":[{"version":1.5}]}"#, "version must be a whole number"),
        (r#"{"compare":[{"version":"9223372036854775808"}]}"#, "version must be a whole number"),
        (r#"{"compare":[{"result":"equal"}]}"#, "result must be one of EQUAL, GREATER"),
        (r#"{"compare":[{"version":0,"lease":0}]}"#, "only one of version and lease"),
        ("{} junk", "expected value"),
        (&long, "key must be a string in base64"),
        (&deep, "recursion limit"),
    ] {
        let error = parse::<pb::TxnRequest>("TxnRequest", json).unwrap_err();
        assert!(error.contains(expected) && error.len() < 200, "{error}");
    }
}

#[test]
fn others_go_on_during_a_large_translation() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let (sender, receiver) = mpsc::channel();
        let waits = move || receiver.recv_timeout(Duration::from_secs(60)).map_err(|_| Status::unknown(""));
        let other = async { sender.send(7).unwrap() };
        let (translated, ()) = futures_util::future::join(translate(LARGE_BYTES, waits), other).await;
        assert_eq!(translated.unwrap(), 7);
    });
}
