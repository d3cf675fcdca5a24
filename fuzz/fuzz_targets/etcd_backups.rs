//! See `kv/etcd/src/fuzz.rs`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    etcd::fuzz::etcd_backups(bytes);
});
