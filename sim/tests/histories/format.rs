//! The file format of histories.

use raftkv_sim::history::{Answer, End, History, Request};

const GET: &str = r#"{"process":1,"type":"invoke","f":"get","key":"x"}"#;
const PUT: &str = r#"{"process":1,"type":"invoke","f":"put","key":"x","value":"1"}"#;
const CAS: &str = r#"{"process":1,"type":"invoke","f":"cas","key":"x","value":"1","expect":null}"#;
const OK: &str = r#"{"process":1,"type":"ok"}"#;
const INFO: &str = r#"{"process":1,"type":"info"}"#;

#[test]
fn every_error_names_its_line() {
    let cases: &[(&[&str], &str)] = &[
        (&["[1]"], "not a JSON object"),
        (&["{"], "not a JSON object"),
        (&[r#"{"type":"ok"}"#], r#""process" must be a whole number, 0 or greater, but is missing"#),
        (&[r#"{"process":-1,"type":"ok"}"#], "but is -1"),
        (&[r#"{"process":1,"type":"done"}"#], r#""type" must be invoke, ok, fail or info, but is "done""#),
        (&[r#"{"process":1,"type":"invoke","key":"x","f":"read"}"#], r#""f" must be get, put, append"#),
        (&[r#"{"process":1,"type":"invoke","f":"get"}"#], r#""key" must be a string, but is missing"#),
        (&[r#"{"process":1,"type":"invoke","f":"put","key":"x"}"#], r#""value" must be a string or null"#),
        (
            &[r#"{"process":1,"type":"invoke","f":"append","key":"x","value":null}"#],
            "must be a string, but is null",
        ),
        (&[r#"{"process":1,"type":"invoke","f":"cas","key":"x","value":"1"}"#], r#""expect" must be"#),
        (&[GET, OK], r#""value" must be a string or null, but is missing"#),
        (&[CAS, OK], r#""succeeded" must be true or false, but is missing"#),
        (&[PUT, r#"{"process":1,"type":"ok","f":"get"}"#], r#""f" must be that of the invoke"#),
        (&[PUT, r#"{"process":1,"type":"fail","key":"other"}"#], r#""key" must be that of the invoke"#),
        (&[OK], "process 1 has no open operation"),
        (&[PUT, INFO, INFO], "process 1 has no open operation"),
        (&[PUT, GET], "process 1 already has an open operation"),
        (&[PUT, INFO, GET], "process 1 is used again after an operation of unknown outcome"),
    ];
    for (lines, expected) in cases {
        let error = History::read(lines.join("\n").as_bytes()).unwrap_err();
        assert_eq!(error.line, lines.len() as u64, "{lines:?}: {error}");
        assert!(error.to_string().contains(expected), "{lines:?}: {error}");
    }
    assert!(History::read(&b"{\"process\":1,\"type\":\"\xff\"}"[..]).is_err());
}

#[test]
fn extra_fields_and_blank_lines_are_ignored() {
    let text = format!("\n{{\"time\":1.5e300,\"tags\":[{{}}],{}\r\n  \n{OK}", &PUT[1..]);
    let history = History::read(text.as_bytes()).unwrap();
    let [operation] = history.operations() else { panic!("one operation") };
    assert_eq!(operation.request, Request::Put { key: "x", value: Some("1") }.into());
    assert_eq!(operation.end, End::Ok { at: 1, answer: Answer::Done });
}

#[test]
fn an_operation_without_an_end_has_an_unknown_outcome() {
    let history = History::read(PUT.as_bytes()).unwrap();
    assert_eq!(history.operations()[0].end, End::Info { at: None });
}

#[test]
fn unusual_strings_survive_writing_and_reading() {
    let mut history = History::default();
    let texts = ["", "\"", "\\", "\n", "\u{0}", "ünïcödé", "\u{2028}", "😀"];
    for (process, text) in (0..).zip(texts) {
        history.invoke(process, Request::Cas { key: text, expect: None, value: Some(text) }).unwrap();
        history.ok(process, Answer::Succeeded(true)).unwrap();
        history.invoke(process, Request::Get { key: text }).unwrap();
        history.ok(process, Answer::Value(Some(text))).unwrap();
    }
    let mut written = Vec::new();
    history.write(&mut written).unwrap();
    assert_eq!(History::read(&written[..]).unwrap().operations(), history.operations());
}

#[test]
fn a_history_means_the_same_however_it_was_saved() {
    let expected = History::read(format!("{PUT}\n{OK}").as_bytes()).unwrap();
    // Files that were joined have a byte order mark each.
    let windows = format!("\u{FEFF}{PUT}\r\n\u{FEFF}{}\r\n", OK.replace("ok", "OK"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [windows.as_bytes(), &utf16, format!("{PUT}\r{OK}").as_bytes()] {
        assert_eq!(History::read(bytes).unwrap().operations(), expected.operations());
    }
}
