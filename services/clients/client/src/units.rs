//! Parsing and formatting of sizes, counts and durations.

use std::time::Duration;

pub use ashlar_proto::size::parse_size;

/// Smallest volume size that may be given without a unit.
const BARE_VOLUME_BYTES_MIN: u64 = 1 << 20;

/// A command line value that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {name} {value:?}; expected {expected}")]
pub struct InvalidValue {
    name: String,
    value: String,
    expected: String,
}

impl InvalidValue {
    pub fn new(name: &str, value: impl ToString, expected: &str) -> Self {
        Self { name: name.to_owned(), value: value.to_string(), expected: expected.to_owned() }
    }
}

/// Parses the size of a volume. A small bare number is refused, because its unit has probably been forgotten.
pub fn parse_volume_size(text: &str) -> Result<u64, String> {
    match text.trim().parse::<u64>() {
        Ok(number @ 1..BARE_VOLUME_BYTES_MIN) => {
            Err(format!("add a unit, such as {number}G, or {number}B for bytes"))
        }
        _ => parse_size(text).map_err(|error| error.to_string()),
    }
}

/// Parses a count such as `1000`, `10k` or `1m`. Suffixes are powers of 1000.
pub fn parse_count(text: &str) -> Result<u64, InvalidValue> {
    let (digits, suffix) = split(text);
    let factor = match suffix.to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        _ => return Err(InvalidValue::new("count", text, "a number with an optional k or m suffix")),
    };
    scaled(digits, factor).ok_or_else(|| InvalidValue::new("count", text, "a number that fits in 64 bits"))
}

/// Parses a span that people also count in days, such as a lifetime. Unlike a timeout, it needs a unit unless it is 0.
pub fn parse_span(text: &str) -> Result<Duration, InvalidValue> {
    match text.trim().parse::<u64>() {
        Ok(n @ 1..) => {
            Err(InvalidValue::new("duration", text, &format!("a unit, as in {n}s, {n}m, {n}h or {n}d")))
        }
        _ => parse_duration(text),
    }
}

/// Parses a duration such as `500ms`, `2m`, `1h30m` or `7d`, ignoring case. A bare number is seconds. The unit `M` is
/// refused, because it means months to some programs and minutes to others.
pub fn parse_duration(text: &str) -> Result<Duration, InvalidValue> {
    if text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") {
        return Err(InvalidValue::new("duration", text, "m for minutes, or days such as 30d for a month"));
    }
    let normalized = text.trim().to_ascii_lowercase();
    let seconds = normalized.parse().map(Duration::from_secs);
    match seconds.or_else(|_| humantime::parse_duration(&normalized)) {
        // The bound keeps deadline arithmetic from overflowing.
        Ok(duration) if u64::try_from(duration.as_millis()).is_ok() => Ok(duration),
        Ok(_) => Err(InvalidValue::new("duration", text, "less than 500 million years")),
        Err(_) => Err(InvalidValue::new("duration", text, "a number with ms, s, m, h, d, w or y")),
    }
}

/// Returns the cron expression for a time of day.
pub fn daily_cron(text: &str) -> Result<String, InvalidValue> {
    match text.split_once(':').map(|(hour, minute)| (hour.parse::<u8>(), minute.parse::<u8>())) {
        Some((Ok(hour @ 0..24), Ok(minute @ 0..60))) => Ok(format!("{minute} {hour} * * *")),
        _ => Err(InvalidValue::new("time of day", text, "00:00 to 23:59")),
    }
}

fn split(text: &str) -> (&str, &str) {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (digits, suffix) = text.split_at(end);
    (digits, suffix.trim_start())
}

fn scaled(digits: &str, factor: u64) -> Option<u64> {
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

/// Formats a size in the largest binary unit that keeps the value at least 1: `4 KiB`, `1.5 GiB`.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    let text = if value.fract() == 0.0 { format!("{value:.0}") } else { format!("{value:.1}") };
    format!("{text} {}", UNITS.get(unit).copied().unwrap_or("EiB"))
}

/// Formats nanoseconds with three significant digits: `8.31 µs`, `146 µs`, `1.21 ms`.
pub fn format_ns(ns: f64) -> String {
    if ns < 1e3 {
        return format!("{ns:.0} ns");
    }
    let (value, unit) = if ns < 999.5e3 {
        (ns / 1e3, "µs")
    } else if ns < 999.5e6 {
        (ns / 1e6, "ms")
    } else {
        (ns / 1e9, "s")
    };
    if value < 9.995 {
        format!("{value:.2} {unit}")
    } else if value < 99.95 {
        format!("{value:.1} {unit}")
    } else {
        format!("{value:.0} {unit}")
    }
}

/// Formats an integer with thousands separators: `1,104,233`.
pub fn format_count(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a rate compactly: `985`, `812k`, `1.10M`.
pub fn format_rate(rate: f64) -> String {
    if rate < 9_999.5 {
        format!("{rate:.0}")
    } else if rate < 999_500.0 {
        format!("{:.0}k", rate / 1e3)
    } else {
        format!("{:.2}M", rate / 1e6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_powers_of_1000() {
        assert_eq!(parse_count("128"), Ok(128));
        assert_eq!(parse_count("100k"), Ok(100_000));
        assert_eq!(parse_count("2M"), Ok(2_000_000));
        assert!(parse_count("1g").is_err());
    }

    #[test]
    fn bare_durations_are_seconds() {
        assert_eq!(parse_duration("10"), Ok(Duration::from_secs(10)));
        assert_eq!(parse_duration("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(parse_duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_duration("1h"), Ok(Duration::from_secs(3600)));
        assert_eq!(parse_duration("7d"), Ok(Duration::from_hours(7 * 24)));
        assert!(parse_duration("soon").is_err());
        assert!(parse_duration("").is_err());
    }

    #[test]
    fn no_unit_of_a_span_is_guessed() {
        let message = |text| parse_span(text).expect_err("span is ambiguous").to_string();
        assert!(message("365").ends_with("365s, 365m, 365h or 365d"));
        for text in ["6M", "6 M", "1y6M"] {
            assert!(message(text).contains("m for minutes"), "{text}");
        }
        assert_eq!(["0", "1H", "15MIN"].map(parse_span), [0, 3600, 900].map(Duration::from_secs).map(Ok));
    }

    #[test]
    fn numbers_are_formatted_with_scaled_units() {
        assert_eq!(format_bytes(0), "0 B");
        assert_eq!(format_bytes(4096), "4 KiB");
        assert_eq!(format_bytes(3 << 29), "1.5 GiB");
        assert_eq!(format_ns(830.0), "830 ns");
        assert_eq!(format_ns(8_310.0), "8.31 µs");
        assert_eq!(format_ns(48_040.0), "48.0 µs");
        assert_eq!(format_ns(146_400.0), "146 µs");
        assert_eq!(format_ns(999_900.0), "1.00 ms");
        assert_eq!(format_ns(2.5e9), "2.50 s");
        assert_eq!(format_count(7), "7");
        assert_eq!(format_count(1_104_233), "1,104,233");
        assert_eq!(format_rate(985.0), "985");
        assert_eq!(format_rate(812_345.0), "812k");
        assert_eq!(format_rate(1_104_233.0), "1.10M");
    }

    #[test]
    fn small_volume_size_needs_a_unit() {
        assert!(parse_volume_size("10").is_err_and(|error| error.contains("10G")));
        assert_eq!(["10B", "10k", "1048576"].map(parse_volume_size), [10, 10 << 10, 1 << 20].map(Ok));
    }

    proptest::proptest! {
        #[test]
        fn parsers_never_panic(text in ".*") {
            let _ = parse_size(&text);
            let _ = parse_count(&text);
            let _ = parse_duration(&text);
        }
    }
}
