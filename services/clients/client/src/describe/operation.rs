//! The progress of long-running operations.

use ashlar_proto::v1::Operation;

use crate::units::format_bytes;

/// Returns a text such as `1 GiB left of 4 GiB, 1 MiB/s`, unless the size is unknown or no data is copied.
pub fn progress(operation: &Operation) -> Option<String> {
    if operation.remaining_bytes == 0 && operation.total_bytes.is_none() {
        return None;
    }
    let mut text = format!("{} left", format_bytes(operation.remaining_bytes));
    if let Some(total) = operation.total_bytes {
        text += &format!(" of {}", format_bytes(total));
    }
    if operation.bytes_per_second > 0 {
        text += &format!(", {}/s", format_bytes(operation.bytes_per_second));
    }
    Some(text)
}
