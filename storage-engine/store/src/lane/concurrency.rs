//! Bounded concurrency for metadata I/O.

use std::cell::RefCell;

use futures_util::future::try_join4;

/// Runs `work` on `items` and stops at the first error. Sixteen run at a time, which keeps a device busy and bounds
/// memory use. They are part of the returned future, so nothing is allocated.
pub(super) async fn try_for_each_concurrent<T, E>(
    items: impl IntoIterator<Item = T>,
    work: impl AsyncFn(T) -> Result<(), E>,
) -> Result<(), E> {
    let items = RefCell::new(items.into_iter().fuse());
    let next = || items.borrow_mut().next();
    let one = || async {
        while let Some(item) = next() {
            work(item).await?;
        }
        Ok::<(), E>(())
    };
    let four = || try_join4(one(), one(), one(), one());
    try_join4(four(), four(), four(), four()).await.map(drop)
}
