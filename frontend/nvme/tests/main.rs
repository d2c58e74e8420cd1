//! Integration tests of the NVMe data structures.

mod golden_bytes;
mod golden_layout;
mod properties;
