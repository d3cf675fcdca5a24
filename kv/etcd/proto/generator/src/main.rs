//! Compiles the definitions in `kv/etcd/proto` to Rust, into the empty directory that its argument names. Needs no `protoc`.
//!
//! `cargo xtask generate` runs it. The result is checked in, so that no other build has to compile this program.

use std::error::Error;
use std::fs;
use std::path::PathBuf;

const DEFINITIONS: [&str; 13] = [
    "rpc.proto",
    "lock.proto",
    "election.proto",
    "condition.proto",
    "follow.proto",
    "fronts.proto",
    "health.proto",
    "health_reports.proto",
    "history.proto",
    "journal.proto",
    "peers.proto",
    "upgrade.proto",
    "usage.proto",
];

const CODEC: &str = "crate::codec::MessageCodec::default()";

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(std::env::args_os().nth(1).ok_or("name a directory for the code")?);
    let mut compiler = protox::Compiler::new([concat!(env!("CARGO_MANIFEST_DIR"), "/..")])?;
    compiler.include_imports(true).open_files(DEFINITIONS)?;
    // A further method in the generated trait `Kv` would break the programs that implement it.
    let mut files = compiler.file_descriptor_set();
    let services = files.file.iter_mut().flat_map(|file| &mut file.service);
    services.for_each(|service| service.method.retain(|method| method.name() != "RangeStream"));
    tonic_prost_build::configure()
        .bytes(".")
        .build_transport(false)
        .codec_path("crate::codec::MessageCodec")
        .out_dir(&out)
        .compile_fds(files)?;
    for file in fs::read_dir(&out)? {
        let path = file?.path();
        fs::write(&path, share_unary_calls(&fs::read_to_string(&path)?))?;
    }
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    Ok(())
}

/// Makes all unary methods use the codec in `src/unary.rs`. tonic's generator has only one codec for all methods.
fn share_unary_calls(code: &str) -> String {
    const CLIENT_CALL: &str = "self.inner.unary(req, path, codec).await";
    const SHARED_CLIENT_CALL: &str =
        "crate::unary::decode_response(self.inner.unary(req.map(crate::unary::erase), path, codec).await?)";
    const SERVER_CALL: &str = "grpc.unary(method, req)";
    const SHARED_SERVER_CALL: &str = "grpc.unary(crate::unary::Method::new(method), req)";

    // Each method creates its codec, and then makes its call.
    let mut parts = code.split(CODEC);
    let mut shared = parts.next().unwrap_or_default().to_owned();
    for method in parts {
        let is_unary = method.contains(CLIENT_CALL) || method.contains(SERVER_CALL);
        shared += if is_unary { "crate::unary::UnaryCodec" } else { CODEC };
        shared += &method.replace(CLIENT_CALL, SHARED_CLIENT_CALL).replace(SERVER_CALL, SHARED_SERVER_CALL);
    }
    shared
}
