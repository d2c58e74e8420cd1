//! Generated code for the subset of the Container Storage Interface that `ashlar-csi` implements (`proto/csi.proto`).

/// The `csi.v1` package.
#[allow(missing_docs, unreachable_pub, clippy::all)]
pub mod v1 {
    tonic::include_proto!("csi.v1");
}
