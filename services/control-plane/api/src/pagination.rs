//! Cuts listings into pages.

/// Keeps the first `size` items. If that drops any, returns the last one kept, after which the next page starts.
pub(crate) fn truncate_page<T>(items: &mut Vec<T>, size: usize) -> Option<&T> {
    if items.len() <= size {
        return None;
    }
    items.truncate(size);
    items.last()
}
