//! Quality of service: decides when I/O may start (PROTOCOL Q1, Q3, docs/design/qos.md).
//!
//! | module | contents |
//! |---|---|
//! | `fair_queue` | a bounded queue that orders requests fairly by cost |
//! | `contention` | how the queues of different cores learn that they compete |
//! | `window` | how much a contended queue keeps in flight |
//! | `token_bucket` | a configured rate that all cores share |
//! | `schedule` | how background I/O is spaced at a rate |
//! | `throttle` | the rate of background I/O on one device |
//! | `network` | a node's traffic, and the throttle of its background part |
//! | `link_rate` | the rate of background traffic in one direction |
//!
//! State that is shared between cores is in atomics with relaxed ordering. It affects only timing, so a lost update is
//! harmless.

mod contention;
mod fair_queue;
mod link_rate;
mod network;
#[cfg(test)]
mod network_tests;
mod schedule;
#[cfg(test)]
mod tests;
mod throttle;
#[cfg(test)]
mod throttle_tests;
mod token_bucket;
mod window;

pub use contention::{Contention, FlowId};
pub use fair_queue::{Cost, FairQueue, Permit, Scope};
pub use network::{Direction, NetworkThrottle, TrafficClass};
pub use schedule::{Reservation, Urgency};
pub use throttle::{BackgroundShare, BackgroundThrottle};
pub use token_bucket::TokenBucket;

/// Times are in nanoseconds, because `Duration` arithmetic is too slow for the request path.
const MILLISECOND_NS: u64 = 1_000_000;
const SECOND_NS: u64 = 1000 * MILLISECOND_NS;
