//! One thing at a time for each volume: who asks for another meanwhile tries again.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::Status;

/// Volumes that something is being done to, by name or id.
#[derive(Debug, Clone, Default)]
pub(crate) struct Busy(Arc<Mutex<BTreeSet<String>>>);

/// See [`Busy::begin`].
#[derive(Debug)]
pub(crate) struct Turn(Busy, String);

impl Busy {
    /// Nobody else does anything to the volume until this is dropped.
    pub(crate) fn begin(&self, volume: &str) -> Result<Turn, Status> {
        let is_first = self.0.lock().insert(volume.to_owned());
        if is_first {
            return Ok(Turn(self.clone(), volume.to_owned()));
        }
        Err(Status::aborted(format!("something is being done to volume {volume} already: try again")))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Self(busy, volume) = self;
        busy.0.lock().remove(volume);
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn a_volume_has_one_turn_at_a_time() {
        let busy = Busy::default();
        let first = busy.begin("a").expect("nobody else is there");
        assert_eq!(busy.begin("a").map(drop).map_err(|status| status.code()), Err(Code::Aborted));
        assert!(busy.begin("b").is_ok());
        drop(first);
        assert!(busy.begin("a").is_ok());
    }
}
