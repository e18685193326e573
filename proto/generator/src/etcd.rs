//! Generates the code for etcd's API.

use std::path::Path;

use prost::Message;

use crate::Result;

/// Generates only the messages and clients, because `kvorum-etcd` has its own dispatcher for gRPC and JSON.
pub fn generate(out: &Path) -> Result<()> {
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files([
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
    ])?;
    let descriptors = compiler.file_descriptor_set();
    std::fs::write(out.join("etcd.bin"), descriptors.encode_to_vec())?;

    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    tonic_prost_build::configure()
        .out_dir(out)
        .build_server(false)
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
