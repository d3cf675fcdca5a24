//! Makes every directory and file that this process creates private, also those of libraries such as sled.

use std::sync::OnceLock;

use rustix::fs::Mode;
use rustix::process::umask;

static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Takes all permissions from the group and from others. Call it before anything is created.
pub(crate) fn restrict() {
    INHERITED.get_or_init(|| umask(Mode::RWXG | Mode::RWXO));
}

/// The mode of a Unix socket. It holds no data, and connecting needs the permission to write. So the umask with which the
/// operator has started the process decides who may connect.
pub(crate) fn socket_mode() -> Mode {
    let others = Mode::WGRP | Mode::WOTH;
    Mode::RWXU | others.difference(INHERITED.get().copied().unwrap_or(others))
}
