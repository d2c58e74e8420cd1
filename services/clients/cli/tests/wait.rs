//! Tests of waiting commands without a daemon. Live clusters are tested in `tests/tests/cluster`.

use std::time::{Duration, Instant};

use crate::fixture::{ashlar, fail};

#[test]
fn unreachable_api_is_retried_until_the_timeout() {
    for command in ["cluster init", "cluster join TOKEN", "cluster wait", "volume wait db"] {
        let start = Instant::now();
        let options = ["--api", "/nowhere/api.sock", "--timeout", "300ms"];
        let error = fail(ashlar().args(command.split(' ')).args(options), 6);
        assert!(start.elapsed() >= Duration::from_millis(300), "{command} did not wait");
        assert!(error.contains("timed out after 300ms: API unavailable: /nowhere/api.sock"), "{error}");
    }
}
