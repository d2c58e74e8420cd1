//! The size syntax shared by command lines and configuration files.

use bytesize::ByteSize;

/// Largest accepted size in bytes: the maximum file offset.
pub const SIZE_BYTES_MAX: u64 = i64::MAX as u64;

/// An invalid size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// The text is not a whole number with an optional unit.
    #[error(
        "invalid size {0:?}: expected a whole number and a unit, such as 10G or 10GiB (binary) or 10GB (decimal)"
    )]
    Syntax(String),
    /// The size exceeds [`SIZE_BYTES_MAX`].
    #[error("size {0:?} is too large: the maximum is {SIZE_BYTES_MAX} B")]
    TooLarge(String),
}

/// Parses a size into bytes, ignoring case. `10G`, `10Gi` and `10GiB` are binary, `10GB` is decimal, `10` is bytes.
///
/// # Errors
/// The text is malformed or the size is too large.
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let mut normalized = text.trim().to_ascii_lowercase();
    // A bare prefix is binary, as in dd, fio and LVM; `bytesize` would read it as decimal.
    if normalized.ends_with(['k', 'm', 'g', 't', 'p', 'e']) {
        normalized.push_str("ib");
    }
    // Fractions are rejected because they would be rounded silently.
    if text.contains('.') {
        return Err(SizeError::Syntax(text.to_owned()));
    }
    match normalized.parse() {
        Ok(ByteSize(bytes @ ..=SIZE_BYTES_MAX)) => Ok(bytes),
        Ok(_) => Err(SizeError::TooLarge(text.to_owned())),
        Err(_) => Err(SizeError::Syntax(text.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_case_insensitive_and_only_si_byte_units_are_decimal() {
        for (text, bytes) in [
            ("0", 0),
            ("512", 512),
            (" 512 B ", 512),
            ("4k", 4096),
            ("4 KiB", 4096),
            ("4kB", 4000),
            ("1m", 1 << 20),
            ("10G", 10 << 30),
            ("10Gi", 10 << 30),
            ("10GiB", 10 << 30),
            ("10GB", 10_000_000_000),
            ("1t", 1 << 40),
            ("2 TB", 2_000_000_000_000),
            ("1P", 1 << 50),
        ] {
            for text in [text.to_owned(), text.to_lowercase(), text.to_uppercase()] {
                assert_eq!(parse_size(&text), Ok(bytes), "{text:?}");
            }
        }
    }

    #[test]
    fn malformed_sizes_are_rejected() {
        for text in ["", "k", "GiB", "1.5g", "-1", "-1 GiB", "4x", "4 k k", "10 GiB x", "0x10 B", "٣ B"] {
            assert_eq!(parse_size(text), Err(SizeError::Syntax(text.to_owned())), "{text:?}");
        }
    }

    #[test]
    fn sizes_beyond_the_maximum_file_offset_are_rejected() {
        assert_eq!(parse_size("9223372036854775807 B"), Ok(SIZE_BYTES_MAX));
        for text in ["9223372036854775808 B", "8192 PiB", "17000000t", "99999999999999999999999 B"] {
            assert_eq!(parse_size(text), Err(SizeError::TooLarge(text.to_owned())), "{text:?}");
        }
        assert!(parse_size("99999999999999999999").is_err());
    }
}
