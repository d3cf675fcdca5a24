//! Compiles the definitions in this directory to Rust. Needs no `protoc`.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut compiler = protox::Compiler::new(["."])?;
    compiler.include_imports(true).open_files([
        "rpc.proto",
        "lock.proto",
        "election.proto",
        "condition.proto",
        "follow.proto",
        "health.proto",
        "history.proto",
        "journal.proto",
        "peers.proto",
        "upgrade.proto",
        "usage.proto",
    ])?;
    compiler.files().for_each(|file| println!("cargo:rerun-if-changed={}", file.name()));
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    // A further method in the generated trait `Kv` would break the programs that implement it.
    let mut files = compiler.file_descriptor_set();
    let services = files.file.iter_mut().flat_map(|file| &mut file.service);
    services.for_each(|service| service.method.retain(|method| method.name() != "RangeStream"));
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .codec_path("crate::codec::MessageCodec")
        .compile_fds(files)?;
    Ok(())
}
