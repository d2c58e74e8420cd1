//! The size syntax shared by command lines and configuration files.

use bytesize::ByteSize;

/// Largest accepted size in bytes: the maximum file offset.
pub const SIZE_BYTES_MAX: u64 = i64::MAX as u64;

/// An invalid size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// The text is not a number with a unit, or a whole number of bytes.
    #[error(
        "invalid size {0:?}: expected a number and a unit, such as 10G or 1.5GiB (binary) or 10GB (decimal)"
    )]
    Syntax(String),
    /// The size exceeds [`SIZE_BYTES_MAX`].
    #[error("size {0:?} is too large: the maximum is {SIZE_BYTES_MAX} B")]
    TooLarge(String),
}

/// Parses a size into bytes, ignoring case. `10G`, `10Gi` and `10GiB` are binary, `10GB` is decimal, `10` is bytes.
/// A fraction such as `1.1G` is rounded up to a whole byte.
///
/// # Errors
/// The text is malformed or the size is too large.
pub fn parse_size(text: &str) -> Result<u64, SizeError> {
    let syntax = || SizeError::Syntax(text.to_owned());
    let too_large = || SizeError::TooLarge(text.to_owned());
    let normalized = text.trim().to_ascii_lowercase();
    let unit = normalized.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = &normalized[..normalized.len() - unit.len()];
    let unit_bytes = parse_unit(unit).ok_or_else(syntax)?;
    let (whole, fraction) = match number.split_once('.') {
        None if !number.is_empty() => (number, ""),
        Some((whole, fraction)) if unit_bytes > 1 && !fraction.is_empty() && !fraction.contains('.') => {
            (whole, fraction)
        }
        _ => return Err(syntax()),
    };
    // Floating point would make 4.35GB one byte too small.
    let decimals = u32::try_from(fraction.len()).map_err(|_| syntax())?;
    let divisor = 10_u128.checked_pow(decimals).ok_or_else(syntax)?;
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| too_large())?;
    let scaled = digits.checked_mul(u128::from(unit_bytes)).ok_or_else(too_large)?;
    match u64::try_from(scaled.div_ceil(divisor)) {
        Ok(bytes @ ..=SIZE_BYTES_MAX) => Ok(bytes),
        _ => Err(too_large()),
    }
}

/// Returns the bytes in a lowercase unit, which may be empty or start with spaces.
fn parse_unit(unit: &str) -> Option<u64> {
    // A bare prefix is binary, as in dd, fio and LVM; `bytesize` would read it as decimal.
    let suffix = if unit.ends_with(['k', 'm', 'g', 't', 'p', 'e']) { "ib" } else { "" };
    format!("1{unit}{suffix}").parse().ok().map(|ByteSize(bytes)| bytes)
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
    fn fractions_are_exact_or_rounded_up() {
        for (text, bytes) in [
            ("1.5G", 3 << 29),
            ("1.50 GiB", 3 << 29),
            (".5k", 512),
            ("4.35GB", 4_350_000_000),
            ("1.1G", 1_181_116_007),
            ("0.0001k", 1),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text:?}");
        }
        for text in ["1.5", "1.5B", "1.G", ".G", "1.2.3G", "1,5G", "-1.5G", "1 k.5"] {
            assert_eq!(parse_size(text), Err(SizeError::Syntax(text.to_owned())), "{text:?}");
        }
    }

    #[test]
    fn malformed_sizes_are_rejected() {
        for text in ["", "k", "GiB", "-1", "-1 GiB", "4x", "4 k k", "10 GiB x", "0x10 B", "٣ B"] {
            assert_eq!(parse_size(text), Err(SizeError::Syntax(text.to_owned())), "{text:?}");
        }
    }

    #[test]
    fn sizes_beyond_the_maximum_file_offset_are_rejected() {
        assert_eq!(parse_size("9223372036854775807 B"), Ok(SIZE_BYTES_MAX));
        for text in ["9223372036854775808 B", "8192 PiB", "8192.5P", "17000000t", "99999999999999999999999 B"]
        {
            assert_eq!(parse_size(text), Err(SizeError::TooLarge(text.to_owned())), "{text:?}");
        }
        assert!(parse_size("99999999999999999999").is_err());
        assert!(parse_size(&format!("0.{}1G", "0".repeat(50))).is_err());
    }
}
