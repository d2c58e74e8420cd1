//! The Kubernetes events that explain to operators what Ashlar does with a node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_client::exit::Outcome;

use super::client::{Client, EventKind};

/// Interval at which an unchanged event is repeated. Kubernetes deletes events after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);

/// The last event of each node.
#[derive(Debug, Default)]
pub(super) struct Events(BTreeMap<String, (String, Instant)>);

impl Events {
    /// Logs and records an event, unless it repeats a recent one.
    pub(super) fn record(
        &mut self,
        client: &Client,
        node: &str,
        kind: EventKind,
        message: String,
    ) -> Outcome {
        self.0.retain(|_, (_, recorded)| recorded.elapsed() < REPEAT_INTERVAL);
        if self.0.get(node).is_none_or(|(last, _)| *last != message) {
            tracing::info!("node {node}: {message}");
            client.record_event(node, kind, &message)?;
            self.0.insert(node.to_owned(), (message, Instant::now()));
        }
        Ok(())
    }

    /// Makes the node's next event count as new.
    pub(super) fn forget(&mut self, node: &str) {
        self.0.remove(node);
    }
}
