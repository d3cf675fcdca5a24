//! The bank of `raft/examples/bank` on three processes that are killed again and again, and in the simulator with a mistake.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::outside::{Crate, Process};

const NAMES: [&str; 3] = ["a", "b", "c"];
const CLIENTS: usize = 4;
/// Each round of a client deposits this much, and pays one cent of it out.
const DEPOSIT_CENTS: u64 = 3;

/// The HTTP addresses of the members.
struct Api {
    addresses: [String; 3],
    attempts: AtomicU64,
    /// The requests that a member had received when it was killed.
    interrupted: AtomicU64,
}

impl Api {
    /// Repeats a request at one member after the other, until one answers. Returns the status and the body.
    fn send(&self, request: &str) -> (u16, String) {
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let address = &self.addresses[self.attempts.fetch_add(1, Ordering::Relaxed) as usize % 3];
            match TcpStream::connect(address).map(|stream| exchange(stream, request)) {
                Ok(Ok((status, body))) if status != 503 => return (status, body),
                Ok(Err(_)) => _ = self.interrupted.fetch_add(1, Ordering::Relaxed),
                _ => {}
            }
            assert!(Instant::now() < deadline, "no member answers {request}");
            sleep(Duration::from_millis(5));
        }
    }

    fn post(&self, key: &str, request: &Value) -> (u16, String) {
        let body = request.to_string();
        let headers = format!(
            "Idempotency-Key: {key}\r\nContent-Type: application/json\r\nContent-Length: {}",
            body.len()
        );
        self.send(&format!("POST /bookings HTTP/1.0\r\n{headers}\r\n\r\n{body}"))
    }

    /// Returns the id of the booking.
    fn book(&self, key: &str, request: &Value) -> u64 {
        let (status, body) = self.post(key, request);
        let id = serde_json::from_str::<Value>(&body).ok().and_then(|answer| answer["Ok"].as_u64());
        id.unwrap_or_else(|| panic!("{request}: {status} {body}"))
    }

    fn bank(&self) -> Value {
        serde_json::from_str(&self.send("GET /bank HTTP/1.0\r\n\r\n").1).unwrap()
    }

    /// Deposits, holds and pays out. Returns the ids of the three bookings.
    fn round(&self, name: &str) -> [u64; 3] {
        let deposit = json!({"deposit": {"account": "ada", "cents": DEPOSIT_CENTS}});
        let deposit = self.book(&format!("deposit-{name}"), &deposit);
        let hold = json!({"hold": {"account": "ada", "cents": 1, "seconds": 900}});
        let hold = self.book(&format!("hold-{name}"), &hold);
        [deposit, hold, self.book(&format!("payout-{name}"), &json!({"pay_out": {"hold": hold}}))]
    }
}

fn exchange(mut stream: TcpStream, request: &str) -> io::Result<(u16, String)> {
    stream.set_read_timeout(Some(Duration::from_secs(30)))?;
    stream.write_all(request.as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned()))
}

/// Kills each member twice, and then all at once, while clients book. Returns the bookings by the name of their round.
fn book_under_kills(
    api: &Api,
    members: &mut [Option<Process>; 3],
    start: impl Fn(usize) -> Process,
) -> BTreeMap<String, [u64; 3]> {
    let is_over = AtomicBool::new(false);
    let client = |client: usize| {
        let names =
            (0..).map(|round| format!("{client}-{round}")).take_while(|_| !is_over.load(Ordering::Relaxed));
        names.map(|name| (name.clone(), api.round(&name))).collect::<Vec<_>>()
    };
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
        for victims in [0..1, 1..2, 2..3, 0..1, 1..2, 2..3, 0..3] {
            // This waits until the cluster works again.
            api.bank();
            sleep(Duration::from_millis(500));
            victims.clone().for_each(|at| members[at] = None);
            victims.for_each(|at| members[at] = Some(start(at)));
        }
        is_over.store(true, Ordering::Relaxed);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

#[test]
fn clients_that_repeat_their_requests_get_each_booked_once() {
    crate::build_programs();
    let dir = Crate::new("bank");
    crate::write_certificates(&dir);
    let address = || format!("127.0.0.1:{}", testkit::ports::free_port());
    let peers = NAMES.map(|name| format!("{name}={}", address())).join(" ");
    let api = Api { addresses: NAMES.map(|_| address()), attempts: 0.into(), interrupted: 0.into() };
    let program = dir.target.with_file_name("debug/bank");
    let start = |at: usize| dir.spawn(&format!("{program:?} {} {} {peers}", NAMES[at], api.addresses[at]));
    let mut members = [0, 1, 2].map(|at| Some(start(at)));
    let rounds = book_under_kills(&api, &mut members, start);
    let interrupted = api.interrupted.load(Ordering::Relaxed);
    println!("{} rounds; {interrupted} requests were interrupted", rounds.len());
    assert!(interrupted > 0, "no kill has hit a request");

    for (name, ids) in rounds.iter().step_by(rounds.len().div_ceil(50)) {
        assert_eq!(api.round(name), *ids, "a repetition gets the first answer");
    }
    let other = json!({"deposit": {"account": "ada", "cents": 1}});
    assert_eq!((api.post("deposit-0-0", &other).0, api.post("", &other).0), (422, 400));

    let deadline = Instant::now() + Duration::from_secs(60);
    while api.bank()["outbox"] != json!({}) {
        assert!(Instant::now() < deadline, "the outbox is not sent");
        sleep(Duration::from_millis(50));
    }
    let (bank, count) = (api.bank(), rounds.len() as u64);
    assert_eq!((&bank["deposited"], &bank["paid_out"]), (&json!(count * DEPOSIT_CENTS), &json!(count)));
    assert_eq!(bank["holds"], json!({}));
    let payouts = std::fs::read_to_string(dir.path("payouts")).unwrap();
    let expected: BTreeSet<String> = rounds.values().map(|[_, _, payout]| format!("{payout} 1")).collect();
    assert_eq!(payouts.lines().map(str::to_owned).collect::<BTreeSet<_>>(), expected);
}

/// The simulation finds a worker that confirms a payout although the provider has not answered.
pub(crate) fn a_lost_payout_is_found(outside: &Crate) {
    let outbox = include_str!("../../../raft/examples/bank/src/outbox.rs");
    assert!(outbox.contains("if has_arrived {"), "the worker has changed, so plant the mistake anew");
    outside.write("outbox.rs", &outbox.replace("if has_arrived {", "if has_arrived || cents > 0 {"));
    outside.write("bank.rs", include_str!("../../../raft/examples/bank/src/bank.rs"));
    outside.write("simulation.rs", &include_str!("../bank.rs").replace("../../raft/examples/bank/src/", ""));
    let line = "RAFTKV_SIM='run --seeds 0..100 --failures-max 1 --jobs 1 --no-pages' cargo test";
    outside.fails(line, &["the test's final check", "each payout was sent"]);
}
