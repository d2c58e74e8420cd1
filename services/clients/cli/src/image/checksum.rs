//! The checksum that the publisher of an image states.

use std::io::{Read, Result};

use ring::digest::{Algorithm, Context, SHA256, SHA512};

use super::{READ_BYTES_MAX, invalid};

/// Value of `--checksum`.
#[derive(Debug, Clone)]
pub(super) struct Checksum {
    algorithm: &'static Algorithm,
    /// In lower case.
    hex: String,
}

impl Checksum {
    /// Parses hexadecimal digits, whose number selects the algorithm. Its name may precede them.
    pub(super) fn parse(text: &str) -> std::result::Result<Self, String> {
        let text = text.to_ascii_lowercase();
        for (prefix, algorithm) in [("sha256:", &SHA256), ("sha512:", &SHA512)] {
            let hex = text.strip_prefix(prefix).unwrap_or(&text);
            if hex.len() == 2 * algorithm.output_len() && hex.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return Ok(Self { algorithm, hex: hex.to_owned() });
            }
        }
        Err("expected the 64 hexadecimal digits of SHA-256, or the 128 of SHA-512".to_owned())
    }

    /// Reads `reader` to its end, and fails if it has another checksum.
    pub(super) fn verify(&self, mut reader: impl Read) -> Result<()> {
        let mut context = Context::new(self.algorithm);
        let mut buffer = vec![0; READ_BYTES_MAX as usize];
        while let count @ 1.. = reader.read(&mut buffer)? {
            context.update(&buffer[..count]);
        }
        let actual = String::from_iter(context.finish().as_ref().iter().map(|byte| format!("{byte:02x}")));
        if actual == self.hex {
            return Ok(());
        }
        Err(invalid(format!(
            "the checksum is {actual}, not {}; fetch the file again, and give its checksum before decompression",
            self.hex
        )))
    }
}
