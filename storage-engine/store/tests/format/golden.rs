//! Golden-file tests: the current code must decode and exactly reproduce the committed sample blocks.
//!
//! Each file is a hex dump with 32 bytes per line and all-zero lines omitted. `ASHLAR_WRITE_GOLDEN=1` regenerates the
//! files; use it only for structures that have not been released.

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;

use crate::format::samples::{self, Decoded};

/// Bytes per line in a golden file.
const LINE_BYTES: usize = 32;

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(format!("{name}.hex"))
}

fn to_text(bytes: &[u8]) -> String {
    let mut text = format!("{} bytes\n", bytes.len());
    for (index, line) in bytes.chunks(LINE_BYTES).enumerate().filter(|(_, line)| line.iter().any(|b| *b != 0))
    {
        write!(text, "{:05x}:", index * LINE_BYTES).expect("write to string");
        for byte in line {
            write!(text, " {byte:02x}").expect("write to string");
        }
        text.push('\n');
    }
    text
}

fn from_text(text: &str) -> Vec<u8> {
    let mut lines = text.lines();
    let length =
        lines.next().and_then(|line| line.strip_suffix(" bytes")).expect("first line contains the length");
    let mut bytes = vec![0; length.parse().expect("the length is a number")];
    for line in lines {
        let (offset, line) = line.split_once(':').expect("a line begins with its offset");
        let offset = usize::from_str_radix(offset, 16).expect("an offset is a hexadecimal number");
        for (index, byte) in line.split_whitespace().enumerate() {
            bytes[offset + index] = u8::from_str_radix(byte, 16).expect("a byte is a hexadecimal number");
        }
    }
    bytes
}

/// Checks that `bytes` equal the golden file `name`, and returns the contents of that file.
pub(crate) fn check(name: &str, bytes: &[u8]) -> Vec<u8> {
    let path = path(name);
    if std::env::var_os("ASHLAR_WRITE_GOLDEN").is_some() {
        fs::write(&path, to_text(bytes)).expect("write golden file");
    }
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    // Compare as text so that a failure shows the offset.
    assert_eq!(to_text(bytes), text, "encoding of {name} changed");
    from_text(&text)
}

#[test]
fn golden_blocks_round_trip() {
    for sample in samples::all() {
        let golden = check(sample.name, &sample.bytes);
        assert_eq!((sample.open)(&golden), Decoded::Same, "the golden {} opens", sample.name);
    }
}
