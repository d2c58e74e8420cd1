//! Commands that consist of several items.

use crate::command::ITEMS_MAX;
use crate::state::{Outcome, Rejection};

/// Enforces the batch size limit.
pub(crate) fn check_count<T>(items: &[T]) -> Result<(), Rejection> {
    let count = items.len();
    if count > ITEMS_MAX {
        Err(Rejection::Invalid(format!("batch of {count} items exceeds the limit of {ITEMS_MAX}")))
    } else {
        Ok(())
    }
}

/// Applies each item of a batch independently.
pub(crate) fn apply_batch<T>(
    items: &[T],
    apply_item: impl FnMut(&T) -> Result<u64, Rejection>,
) -> Result<Outcome, Rejection> {
    check_count(items)?;
    Ok(Outcome::Items(items.iter().map(apply_item).collect()))
}
