//! Writes log lines to stderr, without making the program depend on whoever reads them.
//!
//! A line normally is written before the call that logs it returns, so a crash loses none. But stderr can be a file on a full disk, or
//! a pipe whose reader has stalled. A member must keep voting then. So another thread does the writing, and lines that it cannot take
//! or write are dropped.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tracing_subscriber::EnvFilter;

use crate::config::LogFormat;

/// If a line takes longer, nobody waits for the next ones until all are written.
const PATIENCE: Duration = Duration::from_millis(50);
/// How long an exit waits for the last lines.
const EXIT_PATIENCE: Duration = Duration::from_secs(2);
/// With this many bytes unwritten, further lines are dropped.
const BACKLOG_BYTES_MAX: usize = 1 << 20;

struct Backlog {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines`, and of the one that is being written.
    unwritten_bytes: usize,
    is_stalled: bool,
    dropped_lines: u64,
}

static BACKLOG: Mutex<Backlog> =
    Mutex::new(Backlog { lines: VecDeque::new(), unwritten_bytes: 0, is_stalled: false, dropped_lines: 0 });
static BACKLOG_CHANGED: Condvar = Condvar::new();

/// The files that get each line too.
static FILES: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Starts logging to stderr. `RUST_LOG` sets the level. If it is not set, the level is `default`.
pub(crate) fn log(format: LogFormat, default: &str) {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(default));
    let logs = tracing_subscriber::fmt().with_env_filter(filter).with_writer(|| Lines);
    match format {
        LogFormat::Text => logs.with_target(false).with_ansi(io::stderr().is_terminal()).init(),
        LogFormat::Json => logs.json().flatten_event(true).init(),
    }
}

/// Appends all later lines to this file too, unless it gets them already.
pub(crate) fn append_to(path: &str) -> io::Result<()> {
    // A pipe that nobody reads must not hold up the start, or stderr.
    let file = File::options().create(true).append(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    let place = |file: BorrowedFd<'_>| rustix::fs::fstat(file).ok().map(|found| (found.st_dev, found.st_ino));
    let is_same = |other: BorrowedFd<'_>| place(other) == place(file.as_fd());
    let mut files = FILES.lock().unwrap_or_else(PoisonError::into_inner);
    if !is_same(io::stderr().as_fd()) && !files.iter().any(|other| is_same(other.as_fd())) {
        files.push(file);
    }
    Ok(())
}

/// Writes a line that ends with a line break, after all earlier ones.
pub(crate) fn write_line(line: &[u8]) {
    static HAS_WRITER: OnceLock<bool> = OnceLock::new();
    #[expect(
        clippy::disallowed_methods,
        reason = "the program is not simulated, and logs before it has workers"
    )]
    let start_writer = || std::thread::Builder::new().spawn(write_backlog).is_ok();
    if !HAS_WRITER.get_or_init(start_writer) {
        // The line may be the one that explains the lack of memory or threads.
        let _ = io::stderr().write_all(line);
        return;
    }

    let mut backlog = lock();
    if backlog.unwritten_bytes >= BACKLOG_BYTES_MAX {
        backlog.dropped_lines += 1;
        return;
    }
    backlog.unwritten_bytes += line.len();
    backlog.lines.push_back(line.to_vec());
    BACKLOG_CHANGED.notify_all();
    if !backlog.is_stalled {
        let mut backlog = wait_until_written(backlog, PATIENCE);
        backlog.is_stalled = backlog.unwritten_bytes > 0;
    }
}

/// Call this before the program exits.
pub(crate) fn finish() {
    drop(wait_until_written(lock(), EXIT_PATIENCE));
}

fn lock() -> MutexGuard<'static, Backlog> {
    BACKLOG.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wait_until_written(backlog: MutexGuard<'_, Backlog>, timeout: Duration) -> MutexGuard<'_, Backlog> {
    let waited = BACKLOG_CHANGED.wait_timeout_while(backlog, timeout, |it| it.unwritten_bytes > 0);
    waited.unwrap_or_else(PoisonError::into_inner).0
}

fn next_line() -> Vec<u8> {
    let mut backlog = lock();
    loop {
        match backlog.lines.pop_front() {
            Some(line) => return line,
            None => backlog = BACKLOG_CHANGED.wait(backlog).unwrap_or_else(PoisonError::into_inner),
        }
    }
}

fn write_backlog() {
    let mut has_failed = false;
    loop {
        let line = next_line();
        for file in FILES.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            // If the file's disk is full, stderr still gets the line.
            let _ = file.write_all(&line);
        }
        // A failed write may have left half a line.
        let separator: &[u8] = if has_failed { b"\n" } else { b"" };
        has_failed = io::stderr().write_all(&[separator, &line].concat()).is_err();

        let mut backlog = lock();
        backlog.unwritten_bytes -= line.len();
        backlog.dropped_lines += u64::from(has_failed);
        if backlog.unwritten_bytes > 0 {
            continue;
        }
        BACKLOG_CHANGED.notify_all();
        let dropped_lines = if has_failed { 0 } else { std::mem::take(&mut backlog.dropped_lines) };
        // This thread must not wait for its own line.
        backlog.is_stalled = dropped_lines > 0;
        drop(backlog);
        if dropped_lines > 0 {
            tracing::warn!(dropped_lines, "log lines were dropped, because stderr was full or not read");
        }
    }
}

/// Takes one line with each write.
struct Lines;

impl Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        write_line(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
