//! Keys, values and transactions as JSON. Bytes that are not UTF-8 appear in base64, with `_base64` added to the name.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kv::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, KeyValue, LeaseId, Put, Range, RangeResult, Relation, Txn,
    TxnOperation, TxnResult,
};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use crate::config::units;

/// Adds `bytes` to `object` as `name` or `name_base64`.
pub(crate) fn insert_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), STANDARD.encode(bytes).into()),
    };
}

pub(crate) fn damaged_version(version: &kv::backup::DamagedVersion) -> Value {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &version.key);
    object.insert("revision".to_owned(), version.revision.into());
    object.insert("current".to_owned(), version.is_current.into());
    object.into()
}

/// An id as a number, or as a string above 2^53, where many JSON parsers round numbers.
pub(crate) fn json_id(id: u64) -> Value {
    if id <= 1 << 53 { id.into() } else { id.to_string().into() }
}

pub(crate) fn key_value(kv: &KeyValue, with_value: bool) -> Map<String, Value> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &kv.key);
    if with_value {
        insert_bytes(&mut object, "value", &kv.value);
    }
    object.insert("create_revision".into(), kv.create_revision.into());
    object.insert("mod_revision".into(), kv.mod_revision.into());
    object.insert("version".into(), kv.version.into());
    if let Some(lease) = kv.lease {
        object.insert("lease".into(), lease.to_string().into());
    }
    object
}

pub(crate) fn key_values(kvs: &[KeyValue], with_values: bool) -> Value {
    kvs.iter().map(|kv| Value::Object(key_value(kv, with_values))).collect()
}

pub(crate) fn range_result(result: &RangeResult, with_values: bool) -> Value {
    json!({
        "revision": result.revision,
        "count": result.count,
        "more": result.more,
        "kvs": key_values(&result.kvs, with_values),
    })
}

pub(crate) fn txn_result(result: &TxnResult) -> Value {
    match result {
        TxnResult::Put { prev_kv: None } => json!({ "put": {} }),
        TxnResult::Put { prev_kv: Some(kv) } => json!({ "put": { "prev_kv": key_value(kv, true) } }),
        TxnResult::Deleted { count, prev_kvs } if prev_kvs.is_empty() => {
            json!({ "delete": { "deleted": count } })
        }
        TxnResult::Deleted { count, prev_kvs } => {
            json!({ "delete": { "deleted": count, "prev_kvs": key_values(prev_kvs, true) } })
        }
        TxnResult::Range(result) => json!({ "range": range_result(result, true) }),
        TxnResult::Txn { succeeded, results } => {
            let results: Vec<_> = results.iter().map(txn_result).collect();
            json!({ "txn": { "succeeded": succeeded, "results": results } })
        }
    }
}

/// The JSON format of a transaction.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TxnText {
    #[serde(default)]
    compares: Vec<CompareText>,
    #[serde(default)]
    success: Vec<OperationText>,
    #[serde(default)]
    failure: Vec<OperationText>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct CompareText {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    relation: RelationText,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default, deserialize_with = "count")]
    version: Option<u64>,
    #[serde(default, deserialize_with = "count")]
    create_revision: Option<u64>,
    #[serde(default, deserialize_with = "count")]
    mod_revision: Option<u64>,
    lease: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
enum RelationText {
    #[default]
    #[serde(rename = "=")]
    Equal,
    #[serde(rename = "!=")]
    NotEqual,
    #[serde(rename = ">")]
    Greater,
    #[serde(rename = "<")]
    Less,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum OperationText {
    Put(PutText),
    Delete(DeleteText),
    Range(RangeText),
    Txn(TxnText),
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutText {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    #[serde(default, deserialize_with = "boolean")]
    prev_kv: bool,
    lease: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteText {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    #[serde(default, deserialize_with = "boolean")]
    prev_kv: bool,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RangeText {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    #[serde(default, deserialize_with = "count")]
    revision: Option<u64>,
    #[serde(default, deserialize_with = "count")]
    limit: u64,
    #[serde(default, deserialize_with = "boolean")]
    keys_only: bool,
    #[serde(default, deserialize_with = "boolean")]
    count_only: bool,
}

/// Reads a value that may have quotes: etcd's gateway prints numbers so. `null` is the default.
fn scalar<'de, D: Deserializer<'de>, T: Default>(
    value: D,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    match Value::deserialize(value)? {
        Value::Null => Ok(T::default()),
        Value::String(text) => parse(&text),
        other => parse(&other.to_string()),
    }
    .map_err(serde::de::Error::custom)
}

fn count<'de, D: Deserializer<'de>, T: Default + TryFrom<u64>>(value: D) -> Result<T, D::Error> {
    scalar(value, units::count)
}

fn boolean<'de, D: Deserializer<'de>>(value: D) -> Result<bool, D::Error> {
    scalar(value, units::boolean)
}

/// Parses a transaction.
pub(crate) fn parse_txn(text: &str) -> Result<Txn, String> {
    let txn: TxnText = serde_json::from_str(text).map_err(|e| format!("the transaction on stdin: {e}"))?;
    self::txn(txn).map_err(|e| format!("the transaction on stdin: {e}"))
}

fn txn(text: TxnText) -> Result<Txn, String> {
    Ok(Txn {
        compares: text.compares.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: text.success.into_iter().map(operation).collect::<Result<_, _>>()?,
        failure: text.failure.into_iter().map(operation).collect::<Result<_, _>>()?,
    })
}

/// Bytes given as text or in base64; `None` if neither is given.
fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("both `{name}` and `{name}_base64` are given")),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(base64)) => {
            STANDARD.decode(&base64).map(|b| Some(b.into())).map_err(|e| format!("`{name}_base64`: {e}"))
        }
        (None, None) => Ok(None),
    }
}

fn needed(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    bytes(name, text, base64)?.ok_or_else(|| format!("missing `{name}` (or `{name}_base64`)"))
}

fn key_range(key: Option<Bytes>, prefix: Option<Bytes>, end: Option<Bytes>) -> Result<KeyRange, String> {
    match (key, prefix, end) {
        (Some(key), None, None) => Ok(KeyRange::Key(key)),
        (Some(start), None, Some(end)) => Ok(KeyRange::HalfOpen { start, end }),
        (None, Some(prefix), None) => Ok(KeyRange::Prefix(prefix)),
        _ => Err("a range has `key`, or `key` and `end`, or `prefix`".to_owned()),
    }
}

/// The id of a lease, if one is given.
fn lease(text: Option<&str>) -> Result<Option<LeaseId>, String> {
    text.map(|text| text.parse().map_err(|e| format!("`lease`: {e}"))).transpose()
}

fn compare(text: CompareText) -> Result<Compare, String> {
    let value = bytes("value", text.value, text.value_base64)?;
    let given = [
        value.map(CompareTarget::Value),
        text.version.map(CompareTarget::Version),
        text.create_revision.map(CompareTarget::CreateRevision),
        text.mod_revision.map(CompareTarget::ModRevision),
        lease(text.lease.as_deref())?.map(|lease| CompareTarget::Lease(Some(lease))),
    ];
    let mut given = given.into_iter().flatten();
    let (Some(target), None) = (given.next(), given.next()) else {
        return Err("a compare has one of `value`, `version`, `create_revision`, `mod_revision` and `lease`"
            .to_owned());
    };
    let relation = match text.relation {
        RelationText::Equal => Relation::Equal,
        RelationText::NotEqual => Relation::NotEqual,
        RelationText::Greater => Relation::Greater,
        RelationText::Less => Relation::Less,
    };
    Ok(Compare::of(needed("key", text.key, text.key_base64)?, relation, target))
}

fn operation(text: OperationText) -> Result<TxnOperation, String> {
    Ok(match text {
        OperationText::Put(put) => TxnOperation::Put(Put {
            key: needed("key", put.key, put.key_base64)?,
            value: needed("value", put.value, put.value_base64)?,
            prev_kv: put.prev_kv,
            lease: lease(put.lease.as_deref())?,
        }),
        OperationText::Delete(delete) => TxnOperation::DeleteRange(DeleteRange {
            range: key_range(
                bytes("key", delete.key, delete.key_base64)?,
                bytes("prefix", delete.prefix, delete.prefix_base64)?,
                bytes("end", delete.end, delete.end_base64)?,
            )?,
            prev_kv: delete.prev_kv,
        }),
        OperationText::Range(range) => TxnOperation::Range(Range {
            revision: range.revision,
            limit: range.limit,
            keys_only: range.keys_only,
            count_only: range.count_only,
            ..Range::of(key_range(
                bytes("key", range.key, range.key_base64)?,
                bytes("prefix", range.prefix, range.prefix_base64)?,
                bytes("end", range.end, range.end_base64)?,
            )?)
        }),
        OperationText::Txn(text) => TxnOperation::Txn(Box::new(txn(text)?)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_data_is_encoded_as_base64() {
        let kv = KeyValue {
            key: Bytes::from_static(b"k\xff"),
            value: Bytes::from_static(b"v"),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            lease: LeaseId::new(255),
        };
        let expected = json!({
            "key_base64": "a/8=", "value": "v", "create_revision": 1, "mod_revision": 2, "version": 3, "lease": "ff"
        });
        assert_eq!(Value::Object(key_value(&kv, true)), expected);
    }

    #[test]
    fn large_ids_are_strings() {
        assert_eq!(json_id(1 << 53), json!(9_007_199_254_740_992_u64));
        assert_eq!(json_id((1 << 53) + 1), json!("9007199254740993"));
    }

    #[test]
    fn a_transaction_survives_json() {
        let text = r#"{
            "compares": [{"key": "a", "value_base64": "/w=="}, {"key": "b", "relation": ">", "version": 1}],
            "success": [{"put": {"key": "a", "value": "1", "prev_kv": true}}],
            "failure": [{"range": {"prefix": "b", "limit": 2}}, {"delete": {"key": "c", "end": "d"}}]
        }"#;
        let txn = parse_txn(text).unwrap();
        let b = Bytes::from_static;
        let expected = Txn {
            compares: vec![
                Compare::of(b(b"a"), Relation::Equal, CompareTarget::Value(b(b"\xff"))),
                Compare::of(b(b"b"), Relation::Greater, CompareTarget::Version(1)),
            ],
            success: vec![TxnOperation::Put(Put {
                key: b(b"a"),
                value: b(b"1"),
                prev_kv: true,
                lease: None,
            })],
            failure: vec![
                TxnOperation::Range(Range { limit: 2, ..Range::of(KeyRange::Prefix(b(b"b"))) }),
                TxnOperation::DeleteRange(DeleteRange {
                    range: KeyRange::HalfOpen { start: b(b"c"), end: b(b"d") },
                    prev_kv: false,
                }),
            ],
        };
        assert_eq!(txn, expected);
        assert_eq!(parse_txn("{}").unwrap(), Txn { compares: vec![], success: vec![], failure: vec![] });
    }

    #[test]
    fn numbers_and_truth_values_may_have_quotes() {
        let txn = |number: &str, truth: &str| {
            let compare = format!(r#"{{"key": "k", "version": {number}, "mod_revision": null}}"#);
            let range = format!(r#"{{"key": "k", "limit": {number}, "keys_only": {truth}}}"#);
            parse_txn(&format!(r#"{{"compares": [{compare}], "success": [{{"range": {range}}}]}}"#)).unwrap()
        };
        for (number, truth) in [(r#""1000""#, r#""True""#), ("1000.0", r#""yes""#), ("1e3", "1")] {
            assert_eq!(txn(number, truth), txn("1000", "true"));
        }
    }

    #[test]
    fn an_invalid_transaction_gives_a_clear_error() {
        let cases = [
            ("", "EOF"),
            (r#"{"succes": []}"#, "unknown field `succes`"),
            (r#"{"success": [{"putt": {}}]}"#, "unknown variant `putt`"),
            (r#"{"success": [{"put": {"key": "a"}}]}"#, "missing `value`"),
            (r#"{"success": [{"put": {"key": "a", "key_base64": "", "value": "1"}}]}"#, "both `key` and"),
            (r#"{"success": [{"put": {"key_base64": "?", "value": "1"}}]}"#, "`key_base64`: "),
            (r#"{"failure": [{"range": {}}]}"#, "a range has"),
            (r#"{"compares": [{"key": "a"}]}"#, "a compare has one of"),
            (r#"{"compares": [{"key": "a", "relation": "~", "version": 1}]}"#, "unknown variant `~`"),
        ];
        for (text, expected) in cases {
            let error = parse_txn(text).unwrap_err();
            assert!(error.contains(expected), "{text}\nsays: {error}");
        }
    }
}
