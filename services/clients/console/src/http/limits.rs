//! The limits on connections and requests.

use std::time::Duration;

use ashlar_http::{KeepAlive, Limits};

pub(super) const LIMITS: Limits = Limits {
    // A browser opens up to six connections. Half of the usual limit of 1,024 file descriptors remains free.
    connections_max: 512,
    // Longer than the interval between polls.
    header_timeout: Duration::from_secs(15),
    // Covers an action that makes several calls. Also applies to each request for a page.
    request_timeout: Duration::from_secs(90),
    keep_alive: KeepAlive::Until(Duration::from_mins(10)),
};
