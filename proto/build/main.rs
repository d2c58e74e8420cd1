//! Generates Rust from the .proto files.

mod services;

use std::error::Error;
use std::path::Path;

/// The .proto files to compile.
const FILES: &[&str] = &[
    "ashlar/v1/attachment.proto",
    "ashlar/v1/backup.proto",
    "ashlar/v1/backup_recovery.proto",
    "ashlar/v1/cluster.proto",
    "ashlar/v1/credential.proto",
    "ashlar/v1/device.proto",
    "ashlar/v1/event.proto",
    "ashlar/v1/health.proto",
    "ashlar/v1/host.proto",
    "ashlar/v1/image.proto",
    "ashlar/v1/integrity.proto",
    "ashlar/v1/key.proto",
    "ashlar/v1/latency.proto",
    "ashlar/v1/limits.proto",
    "ashlar/v1/node.proto",
    "ashlar/v1/notification.proto",
    "ashlar/v1/operation.proto",
    "ashlar/v1/policy.proto",
    "ashlar/v1/project.proto",
    "ashlar/v1/snapshot.proto",
    "ashlar/v1/statistics.proto",
    "ashlar/v1/trash.proto",
    "ashlar/v1/volume.proto",
    "ashlar/control/v1/layer.proto",
    "ashlar/control/v1/load.proto",
    "ashlar/control/v1/member.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    for file in FILES {
        println!("cargo::rerun-if-changed={file}");
    }
    let out = std::env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?;
    let mut config = prost_build::Config::new();
    config.file_descriptor_set_path(Path::new(&out).join("ashlar.bin"));
    // Versions of protoc before 3.15 need this for `optional` fields.
    config.protoc_arg("--experimental_allow_proto3_optional");
    config.enable_type_names();
    config.bytes([".ashlar.v1.DataRange.data"]);
    config.skip_debug([".ashlar.v1.HostKeys", ".ashlar.v1.BackupSecrets", ".ashlar.v1.ReceiverSecrets"]);
    config.service_generator(Box::new(services::Generator));
    config.compile_protos(FILES, &["."])?;
    Ok(())
}
