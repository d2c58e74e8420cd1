//! The Kubernetes events that explain to operators what Ashlar does with a node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use ashlar_client::exit::Outcome;

use super::client::{Client, EventKind};

/// Interval at which an unchanged event is repeated. Kubernetes deletes events after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_mins(10);

/// The last event of each node.
#[derive(Debug, Default)]
pub(super) struct Events {
    last_by_node: BTreeMap<String, Event>,
}

#[derive(Debug)]
struct Event {
    message: String,
    recorded: Instant,
}

impl Events {
    /// Logs and records an event, unless it repeats a recent one.
    pub(super) fn record(
        &mut self,
        client: &Client,
        node: &str,
        kind: EventKind,
        message: String,
    ) -> Outcome {
        self.last_by_node.retain(|_, event| event.recorded.elapsed() < REPEAT_INTERVAL);
        if self.last_by_node.get(node).is_none_or(|last| last.message != message) {
            tracing::info!("node {node}: {message}");
            client.record_event(node, kind, &message)?;
            self.last_by_node.insert(node.to_owned(), Event { message, recorded: Instant::now() });
        }
        Ok(())
    }

    /// Makes the node's next event count as new.
    pub(super) fn forget(&mut self, node: &str) {
        self.last_by_node.remove(node);
    }
}
