//! Operation locks for named objects. A concurrent call fails with `ABORTED` and is retried by the caller.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;

/// The names or IDs of the objects that have an operation in progress.
#[derive(Debug, Clone, Default)]
pub struct OperationLocks(Arc<Mutex<BTreeSet<String>>>);

/// Releases the lock taken by [`OperationLocks::try_acquire`] when dropped.
#[derive(Debug)]
pub struct OperationGuard {
    locks: OperationLocks,
    key: String,
}

impl OperationLocks {
    /// Locks an object until the guard is dropped. Fails with `ABORTED` if it is already locked.
    pub fn try_acquire(&self, key: &str) -> Result<OperationGuard, Status> {
        let acquired = self.0.lock().insert(key.to_owned());
        if acquired {
            return Ok(OperationGuard { locks: self.clone(), key: key.to_owned() });
        }
        Err(Status::aborted(format!("an operation on {key} is already in progress; retry later")))
    }
}

impl Drop for OperationGuard {
    fn drop(&mut self) {
        self.locks.0.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn lock_is_exclusive_per_volume() {
        let locks = OperationLocks::default();
        let first = locks.try_acquire("a").expect("acquire lock");
        assert_eq!(locks.try_acquire("a").map(drop).map_err(|status| status.code()), Err(Code::Aborted));
        assert!(locks.try_acquire("b").is_ok());
        drop(first);
        assert!(locks.try_acquire("a").is_ok());
    }
}
