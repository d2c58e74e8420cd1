//! Test support: checks that output with the longest valid names fits a terminal.

use ashlar_client::output::wrap;

const WIDTH: usize = 80;

/// Returns a maximum-length node, pool or volume name that starts with `prefix`.
pub(crate) fn long_name(prefix: &str) -> String {
    format!("{prefix}{}", "x".repeat(63 - prefix.len()))
}

/// Asserts that `text` wraps to 80 columns without splitting any of `names`.
pub(crate) fn assert_fits_with_names(text: &str, names: &[&str]) {
    let text = wrap(text, WIDTH);
    assert!(text.lines().all(|line| line.chars().count() <= WIDTH && line == line.trim_end()), "{text}");
    for name in names {
        assert!(text.contains(name), "{name} in {text}");
    }
}
