//! Why a receiver cannot be notified.

use super::{Receiver, ReceiverSecret};
use crate::state::State;

impl Receiver {
    /// Returns why deliveries fail, unless the last one has succeeded and the next one can.
    pub fn describe_failure(&self, state: &State) -> Option<String> {
        if self.settings.secret == Some(ReceiverSecret::Lost) {
            return Some(ReceiverSecret::LOST.to_owned());
        }
        let failure = self.failure.as_ref()?;
        Some(format!("on node {}: {}", state.node_name(failure.node), failure.error))
    }
}
