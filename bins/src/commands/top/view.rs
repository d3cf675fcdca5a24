//! The load as tables and as JSON.

use std::fmt::Write;

use etcd::proto::raftkvpb::TopResponse;
use etcd::proto::raftkvpb::top_response::{Client, Load, Prefix};
use serde_json::{Map, Value, json};

use crate::commands::status;
use crate::output::json::{insert_bytes, json_id};
use crate::output::table::aligned;
use crate::output::terminal::cell;

const LOAD_COLUMNS: [&str; 5] = ["READ/S", "WRITE/S", "IN/S", "OUT/S", "WATCH"];

/// Such as `1.5K`, which leaves room for prefixes in 80 columns.
fn size(bytes: u64) -> String {
    status::size(bytes).replace(' ', "").replace("iB", "")
}

fn rate(per_second: f64) -> String {
    if per_second > 0.0 && per_second < 10.0 {
        format!("{per_second:.1}")
    } else {
        format!("{per_second:.0}")
    }
}

fn load_cells(load: &Load) -> [String; 5] {
    let bytes = |per_second: f64| size(per_second.round() as u64);
    [
        rate(load.reads),
        rate(load.writes),
        bytes(load.bytes_in),
        bytes(load.bytes_out),
        load.watchers.to_string(),
    ]
}

/// Names come last, where a long one moves no column.
pub(super) fn text(top: &TopResponse) -> String {
    let members: Vec<_> = top.members.iter().map(u64::to_string).collect();
    let mut text = format!("The last 5 s on members {}\n", members.join(", "));
    for missing in &top.missing {
        let _ = writeln!(text, "without member {}: {}", missing.member, cell(missing.reason.as_bytes()));
    }
    let head =
        |more: &[&str]| LOAD_COLUMNS.iter().chain(more).map(|&name| name.to_owned()).collect::<Vec<_>>();
    let prefix_row = |load: Option<Load>, name: String| {
        let load = load.unwrap_or_default();
        let sizes = if top.has_sizes {
            [load.keys.to_string(), size(load.stored_bytes)]
        } else {
            ["?", "?"].map(String::from)
        };
        load_cells(&load).into_iter().chain(sizes).chain([name]).collect::<Vec<_>>()
    };
    let mut prefixes = vec![head(&["KEYS", "STORED", "PREFIX"]), prefix_row(top.total, "(total)".to_owned())];
    prefixes.extend(top.prefixes.iter().map(|Prefix { prefix, load }| {
        prefix_row(
            *load,
            if prefix.is_empty() { "(ranges over all prefixes)".to_owned() } else { cell(prefix) },
        )
    }));
    let mut clients = vec![head(&["CLIENT"])];
    clients.extend(top.clients.iter().map(|client| {
        load_cells(&client.load.unwrap_or_default()).into_iter().chain([client_cell(client)]).collect()
    }));
    format!("{text}\n{}\n{}", aligned(&prefixes), aligned(&clients))
}

fn client_cell(Client { kind, name, busiest_address, busiest_share, .. }: &Client) -> String {
    let (mut text, mut from) = (format!("{kind} {name}"), busiest_address.clone());
    if kind == "address" {
        name.clone_into(&mut text);
        from = from.strip_prefix(&format!("{name}:")).map_or(from.clone(), |port| format!("port {port}"));
    }
    if !from.is_empty() {
        let _ = write!(text, " ({:.0} % from {from})", 100.0 * busiest_share);
    }
    cell(text.as_bytes())
}

fn load_json(load: Option<Load>) -> Map<String, Value> {
    let load = load.unwrap_or_default();
    let rates = [
        ("requests_per_second", load.reads + load.writes),
        ("reads_per_second", load.reads),
        ("writes_per_second", load.writes),
        ("bytes_in_per_second", load.bytes_in),
        ("bytes_out_per_second", load.bytes_out),
    ];
    let rates = rates.map(|(name, rate)| (name.to_owned(), json!((rate * 10.0).round() / 10.0)));
    rates.into_iter().chain([("watchers".to_owned(), json!(load.watchers))]).collect()
}

pub(super) fn json(top: &TopResponse) -> Value {
    let with_sizes = |load: Option<Load>| {
        let (mut object, counted) = (load_json(load), load.filter(|_| top.has_sizes));
        object.insert("keys".to_owned(), json!(counted.map(|load| load.keys)));
        object.insert("stored_bytes".to_owned(), json!(counted.map(|load| load.stored_bytes)));
        object
    };
    let prefixes = top.prefixes.iter().map(|Prefix { prefix, load }| {
        let mut object = with_sizes(*load);
        insert_bytes(&mut object, "prefix", prefix);
        object
    });
    let clients = top.clients.iter().map(|Client { kind, name, load, busiest_address, busiest_share }| {
        let busiest = json!({ "address": busiest_address, "share": (busiest_share * 100.0).round() / 100.0 });
        let busiest = if busiest_address.is_empty() { Value::Null } else { busiest };
        let mut object = load_json(*load);
        let fields = [("kind", json!(kind)), ("name", json!(name)), ("busiest_connection", busiest)];
        object.extend(fields.map(|(field, value)| (field.to_owned(), value)));
        object
    });
    let missing = top.missing.iter().map(|it| json!({ "member": json_id(it.member), "reason": it.reason }));
    json!({
        "members": top.members.iter().copied().map(json_id).collect::<Vec<_>>(),
        "missing": missing.collect::<Vec<_>>(),
        "total": with_sizes(top.total),
        "prefixes": prefixes.collect::<Vec<_>>(),
        "clients": clients.collect::<Vec<_>>(),
    })
}
