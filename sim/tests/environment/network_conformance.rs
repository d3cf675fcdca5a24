//! The simulated network behaves like the real one.
//!
//! One build cannot contain both, because the simulator replaces the sockets. So both are compared with the same file,
//! `testdata/network.txt`. It contains random sequences of calls on the two ends of a connection, some chosen ones,
//! and the answer of each call. The normal build compares loopback TCP with the file, or writes the file if
//! `RAFTKV_UPDATE` is set. The simulated build compares the simulated network with it.
//!
//! The test waits until each call has returned, or until nothing has arrived for a while (*silence*). The file contains
//! neither times nor the sizes of single reads, because TCP guarantees neither.
//!
//! Known differences. The test hides them, because nothing that uses the network interface may depend on them:
//! - The size of the buffers between two ends: the test only checks that they have a limit.
//! - The error for a broken stream: `ConnectionReset` and `BrokenPipe` are both shown as `broken`.
//! - Reads after a reset: Linux returns the data that arrived before the reset, then the error once, then the end of
//!   the stream. The simulated network reports a broken stream immediately and every time. So reads after a reset are
//!   not compared.
//! - Connections that wait for a listener when it is closed: Linux resets them, and the simulated network closes them
//!   normally.
//! - Names that do not resolve, interfaces that are down, and too many open files do not exist in the simulation.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raft::clock::{SharedClock, sleep, timeout};
use raft::net::{BoxStream, SharedNet};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use raftkv_sim::random::Random;

/// The number of random sequences.
const DRAWN: u64 = 60;
/// More bytes than any buffer between two ends can hold.
const FLOOD_BYTES: usize = 24 << 20;

/// A call on one of the two ends. End 0 connected, and end 1 accepted.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Writes this many bytes, few enough for any buffer.
    Write(usize, usize),
    /// Reads until this many bytes have arrived, or the stream ends, fails or is silent.
    Read(usize, usize),
    /// Closes the writing direction.
    Shutdown(usize),
    /// Closes the end.
    Drop(usize),
    /// Writes until the buffers are full while the other end does not read. Then the other end reads everything.
    Stall(usize),
    /// Writes a lot of data while the other end reads.
    Flood(usize),
    /// Opens another connection to the listener.
    Connect,
    /// Listens on the same address again.
    ListenAgain,
    /// Closes the listener. Connections that were not accepted are lost.
    DropListener,
    /// Accepts a connection, and reports whether there was one.
    Accept,
}

/// The sequences of calls.
fn sequences() -> Vec<Vec<Step>> {
    use Step::{Accept, Connect, Drop, DropListener, Flood, ListenAgain, Read, Shutdown, Stall, Write};
    let mut all = vec![
        vec![Flood(0), Flood(1), Shutdown(0), Read(1, 1), Flood(1)],
        vec![Stall(0), Stall(1), Write(0, 5), Read(1, 5)],
        vec![Connect, Accept, Accept, ListenAgain, DropListener, Connect, Write(0, 3), Read(1, 3)],
        vec![DropListener, Connect, ListenAgain],
        vec![Accept],
        vec![Write(0, 9), Drop(0), Read(1, 20), Write(1, 1), Write(1, 1)],
        vec![Write(0, 9), Drop(1), Read(0, 1), Write(0, 1)],
        vec![Shutdown(0), Write(0, 1), Read(1, 1), Write(1, 7), Read(0, 9), Drop(1), Read(0, 1)],
    ];
    for seed in 0..DRAWN {
        // An old name; see `Random::stream`. `testdata/network.txt` depends on it.
        let mut random = Random::stream(seed, "alike");
        let mut sequence = Vec::new();
        for _ in 0..random.between(3, 12) {
            let end = random.below(2) as usize;
            sequence.push(match random.below(12) {
                0..=4 => Write(end, random.below(2_000) as usize),
                5..=8 => Read(end, random.between(1, 3_000) as usize),
                9 => Shutdown(end),
                10 => Drop(end),
                _ => Read(end, 1),
            });
        }
        all.push(sequence);
    }
    all
}

/// A network, and how long the test waits before it reports silence.
struct Setting {
    net: [SharedNet; 2],
    clock: SharedClock,
    address: String,
    silence: Duration,
}

fn outcome(result: io::Result<()>) -> String {
    match result {
        Ok(()) => "ok".into(),
        Err(error) => match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => "broken".into(),
            kind => format!("{kind:?}"),
        },
    }
}

/// Bytes whose values show their position in the stream.
fn bytes(from: usize, count: usize) -> Vec<u8> {
    (from..from + count).map(|at| (at % 251) as u8).collect()
}

/// The two ends, and the data that went each way.
struct Ends<'s> {
    setting: &'s Setting,
    streams: [Option<BoxStream>; 2],
    /// The number of bytes that each end has written and read.
    written: [usize; 2],
    read: [usize; 2],
    /// The ends that have closed their writing direction.
    ended: [bool; 2],
    /// The ends that have received a reset, and those that have noticed that their stream is broken.
    reset: [bool; 2],
    broken: [bool; 2],
}

impl Ends<'_> {
    fn drop(&mut self, end: usize) -> String {
        if self.streams[end].take().is_some() {
            let unread = self.written[1 - end] > self.read[end];
            self.reset[1 - end] |= unread;
            self.ended[end] |= !unread;
        }
        "ok".into()
    }

    /// Whether the two networks may give different answers when `end` reads now.
    fn is_behind_a_reset(&self, end: usize) -> bool {
        let before_it = self.ended[1 - end] || self.written[1 - end] > self.read[end];
        self.streams[end].is_some() && (self.broken[end] || (self.reset[end] && before_it))
    }

    async fn write(&mut self, end: usize, count: usize) -> String {
        let data = bytes(self.written[end], count);
        let Some(stream) = &mut self.streams[end] else { return "closed".into() };
        let result = stream.write_all(&data).await;
        self.written[end] += if result.is_ok() { count } else { 0 };
        self.broken[end] |= result.is_err();
        self.reset[end] |= self.streams[1 - end].is_none() && count > 0;
        outcome(result)
    }

    /// Reads until `count` bytes have arrived. Returns a description of the data and of how the read ended.
    async fn read(&mut self, end: usize, count: usize) -> String {
        if self.is_behind_a_reset(end) {
            return "after a reset".into();
        }
        let Some(stream) = &mut self.streams[end] else { return "closed".into() };
        let mut got = Vec::new();
        let mut buffer = vec![0; 64 << 10];
        let ended = loop {
            if got.len() >= count {
                break "enough".to_owned();
            }
            let most = (count - got.len()).min(buffer.len());
            match timeout(&*self.setting.clock, self.setting.silence, stream.read(&mut buffer[..most])).await
            {
                Err(_) => break "silence".into(),
                Ok(Ok(0)) => break "the end".into(),
                Ok(Ok(n)) => got.extend_from_slice(&buffer[..n]),
                Ok(Err(error)) => {
                    self.broken[end] = true;
                    break outcome(Err(error));
                }
            }
        };
        let right = got == bytes(self.read[end], got.len());
        self.read[end] += got.len();
        format!("{} bytes{}, {ended}", got.len(), if right { "" } else { ", not those that were written" })
    }

    async fn flood(&mut self, end: usize) -> String {
        let data = bytes(self.written[end], FLOOD_BYTES);
        let Some(mut stream) = self.streams[end].take() else { return "closed".into() };
        let (wrote, read) = tokio::join!(biased; stream.write_all(&data), self.read(1 - end, FLOOD_BYTES));
        self.streams[end] = Some(stream);
        self.written[end] += FLOOD_BYTES;
        format!("{}; {read}", outcome(wrote))
    }

    async fn stall(&mut self, end: usize) -> String {
        let data = bytes(self.written[end], FLOOD_BYTES);
        let Some(stream) = &mut self.streams[end] else { return "closed".into() };
        let mut taken = 0;
        while taken < FLOOD_BYTES {
            match timeout(&*self.setting.clock, self.setting.silence, stream.write(&data[taken..])).await {
                Ok(Ok(n)) => taken += n,
                Ok(Err(error)) => return outcome(Err(error)),
                Err(_) => break,
            }
        }
        self.written[end] += taken;
        let read = self.read(1 - end, taken).await;
        let all = read == format!("{taken} bytes, enough");
        format!("stalls: {}; all of it is read: {all}", taken > 0 && taken < FLOOD_BYTES)
    }
}

/// Runs a sequence. Returns one line for each call.
async fn play(setting: &Setting, sequence: &[Step]) -> io::Result<Vec<String>> {
    let mut listener = Some(setting.net[1].listen(&setting.address).await?);
    let local = listener.as_ref().map_or_else(String::new, |listener| listener.local_address());
    let near = setting.net[0].connect(&local).await?;
    let far = match &mut listener {
        Some(listener) => listener.accept().await?.0,
        None => unreachable!("it was just made"),
    };
    let mut ends = Ends {
        setting,
        streams: [Some(near), Some(far)],
        written: [0; 2],
        read: [0; 2],
        ended: [false; 2],
        reset: [false; 2],
        broken: [false; 2],
    };
    let (mut others, mut accepted): (Vec<BoxStream>, Vec<BoxStream>) = (Vec::new(), Vec::new());
    let mut lines = Vec::new();
    for step in sequence {
        let outcome = match *step {
            Step::Write(end, count) => ends.write(end, count).await,
            Step::Read(end, count) => ends.read(end, count).await,
            Step::Flood(end) => ends.flood(end).await,
            Step::Stall(end) => ends.stall(end).await,
            Step::Shutdown(end) => match &mut ends.streams[end] {
                Some(_) if ends.reset[end] || ends.broken[end] => "after a reset".into(),
                Some(stream) => {
                    ends.ended[end] = true;
                    outcome(stream.shutdown().await)
                }
                None => "closed".into(),
            },
            Step::Drop(end) => ends.drop(end),
            Step::Connect => outcome(setting.net[0].connect(&local).await.map(|stream| others.push(stream))),
            Step::ListenAgain => outcome(setting.net[1].listen(&local).await.map(drop)),
            Step::DropListener => {
                listener = None;
                let mut received = Vec::new();
                for other in &mut others {
                    let read = timeout(&*setting.clock, setting.silence, other.read_u8()).await;
                    received.push(read.map_or_else(|_| "silence".into(), |read| outcome(read.map(drop))));
                }
                format!("ok {received:?}")
            }
            Step::Accept => match &mut listener {
                None => "closed".into(),
                Some(listener) => match timeout(&*setting.clock, setting.silence, listener.accept()).await {
                    Err(_) => "silence".into(),
                    Ok(stream) => outcome(stream.map(|(stream, _)| accepted.push(stream))),
                },
            },
        };
        lines.push(format!("{step:?}: {outcome}"));
        // Wait until all sent data has arrived before the next call.
        sleep(&*setting.clock, Duration::from_millis(20)).await;
    }
    Ok(lines)
}

fn expected() -> String {
    std::fs::read_to_string(path()).unwrap_or_default()
}

fn path() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/network.txt")
}

fn text(number: usize, lines: io::Result<Vec<String>>) -> String {
    let mut text = format!("sequence {number}\n");
    match lines {
        Ok(lines) => lines.iter().for_each(|line| text += &format!("  {line}\n")),
        Err(error) => text += &format!("  {error}\n"),
    }
    text
}

/// Fails with the first sequence that differs.
fn compare(found: &str) {
    let expected = expected();
    let split = |text: &str| -> Vec<String> { text.split("sequence ").map(str::to_owned).collect() };
    for (found, expected) in split(found).iter().zip(split(&expected)) {
        assert_eq!(*found, expected, "found here, and on loopback TCP when the text was written");
    }
    assert_eq!(found.len(), expected.len());
}

#[cfg(not(madsim))]
#[test]
#[ignore = "ci tier"]
fn real_tcp_gives_the_expected_results() {
    use raft::clock::RealClock;
    use raft::net::RealNet;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let found = runtime.block_on(async {
        let play_one = |(number, sequence): (usize, Vec<Step>)| async move {
            let net: SharedNet = Arc::new(RealNet);
            let setting = Setting {
                net: [Arc::clone(&net), net],
                clock: Arc::new(RealClock),
                address: "127.0.0.1:0".into(),
                // This is long enough even on a busy machine.
                silence: Duration::from_secs(1),
            };
            text(number, play(&setting, &sequence).await)
        };
        let played: Vec<_> =
            sequences().into_iter().enumerate().map(|one| tokio::spawn(play_one(one))).collect();
        let mut found = String::new();
        for one in played {
            found += &one.await.unwrap();
        }
        found
    });
    if std::env::var_os("RAFTKV_UPDATE").is_some() {
        std::fs::write(path(), &found).unwrap();
    }
    compare(&found);
}

#[cfg(madsim)]
#[test]
fn the_simulated_network_gives_the_expected_results() {
    use raftkv_sim::clock::SimClock;
    use raftkv_sim::network::Network;
    use raftkv_sim::random::Delay;
    use raftkv_sim::scenario::NetworkScenario;
    use raftkv_sim::time::VirtualTime;
    use raftkv_sim::trace::{Print, Trace};

    let scenario = NetworkScenario {
        latency: Delay::Exponential { low_ns: 10_000, mean_ns: 50_000 },
        bandwidth: 0,
        loss_per_mille: 0,
        retransmit_ns: 1_000_000,
        buffer_bytes: 64 << 10,
        partial_per_mille: 0,
    };
    let mut found = String::new();
    for (number, sequence) in sequences().into_iter().enumerate() {
        let scenario = scenario.clone();
        let runtime =
            madsim::runtime::Runtime::with_seed_and_config(number as u64, madsim::Config::default());
        found += &runtime.block_on(async move {
            let time = VirtualTime::current();
            let names = ["a", "b"].map(String::from).to_vec();
            let trace = Trace::new(Print::Nothing);
            let network = Network::new(time.clone(), trace, number as u64, scenario, names);
            let setting = Setting {
                net: [Arc::new(network.of_host(0)), Arc::new(network.of_host(1))],
                clock: Arc::new(SimClock::new(time, 0, 0)),
                address: "b:peer".into(),
                silence: Duration::from_secs(10),
            };
            text(number, play(&setting, &sequence).await)
        });
    }
    compare(&found);
}
