//! Calls between the agents of a cluster.
//!
//! | module | contents |
//! |---|---|
//! | `agent_calls` | `AgentCalls`: sends and serves the requests |
//! | `history_store` | `HistoryStore`: persists the snapshot lists that a primary is about to act on |
//! | `peer_timeout` | how long to wait for a node that is running, but whose system disk is slow |

pub(crate) mod agent_calls;
pub(crate) mod history_store;
pub(crate) mod peer_timeout;
