//! Free ports for tests.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

/// A free port, below those of outgoing connections, which could take the port of a stopped node. No other test of this process
/// gets the same one.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    // Concurrent test processes start at different ports.
    let begin = std::process::id().wrapping_mul(101) % 13_000;
    loop {
        let port = 10_000 + (begin + NEXT.fetch_add(1, Ordering::Relaxed)) % 13_000;
        let port = u16::try_from(port).unwrap();
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
