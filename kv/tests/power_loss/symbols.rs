//! Replaces the C functions that the standard library, and therefore sled, uses to access files. Each function makes
//! the same system call as the original, through rustix, and reports it to the recorder.
//!
//! `rename` and `sync_file_range` are not here, because the store replaces them itself (`kv::store::power_safe`). Its
//! `rename` calls `renameat` and `fsync` from this file. Its `sync_file_range` always fails.

#![expect(unsafe_code, reason = "C functions can only be defined with unsafe code")]

use std::ffi::{CStr, OsStr, c_char, c_int, c_uint, c_void};
use std::os::fd::{BorrowedFd, IntoRawFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;

use crate::recorder::{self, Ignore};

unsafe extern "C" {
    fn __errno_location() -> *mut c_int;
}

/// Converts a result to C's convention: on an error, sets `errno` and returns -1.
fn to_c(result: Result<isize, Errno>) -> isize {
    result.unwrap_or_else(|errno| {
        // SAFETY: the C library returns the address of this thread's errno, which is always valid.
        unsafe { *__errno_location() = errno.raw_os_error() };
        -1
    })
}

/// The same for functions that return 0 on success.
fn to_c_status(result: Result<(), Errno>) -> c_int {
    to_c(result.map(|()| 0)) as c_int
}

/// Converts a file descriptor to the type that rustix needs.
fn borrowed<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: the caller of the C function keeps it open, and never passes -1.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

fn path<'a>(name: *const c_char) -> &'a Path {
    // SAFETY: the caller of the C function passes a C string that is valid during the call.
    Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(name) }.to_bytes()))
}

fn open(dir: RawFd, name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    let path = path(name);
    let oflags = OFlags::from_bits_retain(flags as u32);
    let result = recorder::open(dir, path, flags, || {
        let mode = Mode::from_raw_mode(mode);
        let opened = if dir == AT_FDCWD || path.is_absolute() {
            rustix::fs::openat(CWD, path, oflags, mode)
        } else {
            rustix::fs::openat(borrowed(dir), path, oflags, mode)
        };
        opened.map(IntoRawFd::into_raw_fd)
    });
    to_c(result.map(|fd| fd as isize)) as c_int
}

const AT_FDCWD: RawFd = -100;

// In C, `mode` is a variadic argument. On Linux, it is passed in the same way as an ordinary one.
#[unsafe(no_mangle)]
extern "C" fn open64(name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    open(AT_FDCWD, name, flags, mode)
}

#[unsafe(no_mangle)]
extern "C" fn openat64(dir: c_int, name: *const c_char, flags: c_int, mode: c_uint) -> c_int {
    open(dir, name, flags, mode)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn close(fd: c_int) -> c_int {
    recorder::close(fd, || {
        // SAFETY: the caller owns the descriptor.
        unsafe { rustix::io::close(fd) };
    });
    0
}

fn bytes<'a>(data: *const c_void, length: usize) -> &'a [u8] {
    // SAFETY: the caller of the C function passes that many readable bytes.
    unsafe { std::slice::from_raw_parts(data.cast(), length) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn write(fd: c_int, data: *const c_void, length: usize) -> isize {
    let data = bytes(data, length);
    let offset = || rustix::fs::tell(borrowed(fd)).unwrap_or(0);
    to_c(recorder::write(fd, data, offset, || rustix::io::write(borrowed(fd), data)).map(|n| n as isize))
}

#[unsafe(no_mangle)]
extern "C" fn pwrite64(fd: c_int, data: *const c_void, length: usize, offset: i64) -> isize {
    let (data, at) = (bytes(data, length), offset as u64);
    to_c(recorder::write(fd, data, || at, || rustix::io::pwrite(borrowed(fd), data, at)).map(|n| n as isize))
}

#[unsafe(no_mangle)]
extern "C" fn ftruncate64(fd: c_int, length: i64) -> c_int {
    to_c_status(recorder::set_len(fd, length as u64, || rustix::fs::ftruncate(borrowed(fd), length as u64)))
}

// Recorded files are not really synced: their power loss is simulated, so a real sync would only take time.
#[unsafe(no_mangle)]
extern "C" fn fsync(fd: c_int) -> c_int {
    to_c_status(recorder::sync(fd, || rustix::fs::fsync(borrowed(fd))))
}

#[unsafe(no_mangle)]
extern "C" fn fdatasync(fd: c_int) -> c_int {
    to_c_status(recorder::sync(fd, || rustix::fs::fdatasync(borrowed(fd))))
}

#[unsafe(no_mangle)]
extern "C" fn mkdir(name: *const c_char, mode: c_uint) -> c_int {
    let path = path(name);
    to_c_status(recorder::make_dir(path, || rustix::fs::mkdirat(CWD, path, Mode::from_raw_mode(mode))))
}

fn remove(dir: RawFd, name: *const c_char, flags: AtFlags, single: bool) -> c_int {
    let path = path(name);
    let result = recorder::remove(dir, path, single, |ignore| match ignore {
        Ignore::Yes => Ok(()),
        Ignore::No if dir == AT_FDCWD || path.is_absolute() => rustix::fs::unlinkat(CWD, path, flags),
        Ignore::No => rustix::fs::unlinkat(borrowed(dir), path, flags),
    });
    to_c_status(result)
}

#[unsafe(no_mangle)]
extern "C" fn unlink(name: *const c_char) -> c_int {
    remove(AT_FDCWD, name, AtFlags::empty(), true)
}

#[unsafe(no_mangle)]
extern "C" fn rmdir(name: *const c_char) -> c_int {
    remove(AT_FDCWD, name, AtFlags::REMOVEDIR, false)
}

#[unsafe(no_mangle)]
extern "C" fn unlinkat(dir: c_int, name: *const c_char, flags: c_int) -> c_int {
    remove(dir, name, AtFlags::from_bits_retain(flags as u32), false)
}

#[unsafe(no_mangle)]
extern "C" fn renameat(from_dir: c_int, from: *const c_char, to_dir: c_int, to: *const c_char) -> c_int {
    let (from, to) = (path(from), path(to));
    assert!(from_dir == AT_FDCWD && to_dir == AT_FDCWD, "the store must rename by absolute paths");
    to_c_status(recorder::rename(from, to, || rustix::fs::renameat(CWD, from, CWD, to)))
}
