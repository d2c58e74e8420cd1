//! Statistics for benchmarks.

/// Returns the lower median of `value` over `points`, or NaN if there are none.
pub fn median<T>(points: &[T], value: impl Fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = points.iter().map(value).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(f64::NAN)
}
