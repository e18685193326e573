//! Generates the code for kvorum's own API.

use std::path::Path;

use prost::Message;

use crate::Result;

pub fn generate(out: &Path) -> Result<()> {
    let protos = [
        "kvorum/v1/kv.proto",
        "kvorum/v1/changelog.proto",
        "kvorum/v1/index.proto",
        "kvorum/v1/saga.proto",
        "kvorum/v1/cluster.proto",
        "kvorum/v1/access.proto",
        "kvorum/v1/lease.proto",
        "kvorum/v1/activity.proto",
        "kvorum/internal/v1/node.proto",
    ];
    let descriptors = protox::compile(protos, ["proto"])?;
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    // Decode `bytes` fields as `Bytes`, which shares the buffer of the message instead of copying.
    let mut config = prost_build::Config::new();
    config.bytes(["."]);
    // Box large fields that are rarely set. Otherwise, every reply would reserve memory for these fields.
    config.boxed(".kvorum.v1.Error.conflict");
    config.boxed(".kvorum.v1.Error.moved");
    config.boxed(".kvorum.v1.SessionReply.reply.changes_page");
    config.boxed(".kvorum.v1.SessionReply.reply.saga");
    config.boxed(".kvorum.v1.SessionRequest.request.saga");
    // A node encodes the rows of a page while it reads them.
    config.extern_path(
        ".kvorum.v1.ScanPageReply",
        "crate::page_reply::ScanPageReply",
    );
    // `Debug` must not print passwords and tokens.
    config.skip_debug(
        [
            "LoginRequest",
            "LoginReply",
            "CreateUser",
            "ChangeAccessRequest",
        ]
        .map(|name| format!(".kvorum.v1.{name}")),
    );
    config
        .out_dir(out)
        .service_generator(Box::new(ServiceStubs))
        .compile_fds(descriptors)?;
    Ok(())
}

/// Generates the client of every service, but only the servers that are used. A node serves its public API with
/// `kvorum-gateway`. The tests of the client library implement `Kv` and `Cluster`.
struct ServiceStubs;

impl prost_build::ServiceGenerator for ServiceStubs {
    fn generate(&mut self, service: prost_build::Service, code: &mut String) {
        let mut generator = tonic_prost_build::configure()
            .build_server(matches!(&*service.name, "Node" | "Kv" | "Cluster"))
            .server_mod_attribute(".", r#"#[cfg(feature = "server")]"#)
            .service_generator();
        generator.generate(service, code);
        generator.finalize(code);
    }
}
