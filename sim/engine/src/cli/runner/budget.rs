//! Reports simulated work to `cargo xtask budget`, which names a file for it in `RAFTKV_COUNTS`.

use std::fs::File;
use std::io::Write;

pub(crate) fn count(what: &str, number: u64) {
    let Some(path) = std::env::var_os("RAFTKV_COUNTS") else { return };
    // One write for the whole line, because many processes append to the file.
    let line = format!("{what} = {number}\n");
    let file = File::options().create(true).append(true).open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        eprintln!("RAFTKV_COUNTS: {}: {error}", path.display());
    }
}
