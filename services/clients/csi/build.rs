//! Generates Rust from the .proto file.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto/csi.proto");
    tonic_prost_build::configure().compile_protos(&["proto/csi.proto"], &["."])?;
    Ok(())
}
