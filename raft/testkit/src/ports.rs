//! Free ports for tests.
//!
//! The port of a stopped node must stay free until the node starts again, also while other test processes run. So a process
//! reserves a block of ports at a time. The reservation is a UDP socket on the block's first port, which ends with the process.

use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

/// Below the ports of outgoing connections, and apart from those of `raftkv local`, `raftkv bench` and the suites in Go.
const PORTS: Range<u16> = 24_000..28_700;
const BLOCK_PORTS: u16 = 50;

/// A free port that no other test gets while this process runs.
pub fn free_port() -> u16 {
    static BLOCK: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut block = BLOCK.lock().unwrap();
    loop {
        match block.find(|port| is_free(*port)) {
            Some(port) => return port,
            None => *block = reserve_block(),
        }
    }
}

/// The first of 50 consecutive such ports.
pub fn free_block() -> u16 {
    loop {
        let block = reserve_block();
        if block.clone().all(is_free) {
            return block.start;
        }
    }
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}

fn reserve_block() -> Range<u16> {
    // Each process begins elsewhere, because the nodes of the previous test may still be calling their peers.
    let mut starts: Vec<u16> = PORTS.step_by(BLOCK_PORTS.into()).collect();
    let first = std::process::id() as usize % starts.len();
    starts.rotate_left(first);
    for start in starts {
        if let Ok(reservation) = UdpSocket::bind(("127.0.0.1", start)) {
            std::mem::forget(reservation);
            return start..start + BLOCK_PORTS;
        }
    }
    panic!("other tests have reserved all ports in {PORTS:?}");
}
