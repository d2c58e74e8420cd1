//! Which of a volume's controllers on this node existed before a loss of writes (PROTOCOL R37).
//!
//! A loss is recorded long after it has happened, when a host that went down with the nodes may have connected again.
//! A controller therefore counts only if a primary is known to have served the volume after it was created.

use ashlar_io::{ControllerSerial, PrimaryEpoch};

/// See the [module documentation](self). A loss is identified by its epoch.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Survivors {
    /// The latest loss that preceded a primary of which this node knows.
    loss: Option<PrimaryEpoch>,
    /// The newest controller that existed before that loss.
    before_loss: ControllerSerial,
    /// The newest controller that has existed while the volume was served.
    newest: ControllerSerial,
}

impl Survivors {
    /// Records that the controllers up to `newest` existed while a primary served the volume, after the loss `loss`.
    #[must_use]
    pub(crate) fn with(self, loss: Option<PrimaryEpoch>, newest: ControllerSerial) -> Self {
        Self {
            loss: self.loss.max(loss),
            before_loss: if loss > self.loss { self.newest } else { self.before_loss },
            newest: self.newest.max(newest),
        }
    }

    pub(crate) fn loss(self) -> Option<PrimaryEpoch> {
        self.loss
    }

    pub(crate) fn before_loss(self) -> ControllerSerial {
        self.before_loss
    }

    pub(crate) fn newest(self) -> ControllerSerial {
        self.newest
    }
}
