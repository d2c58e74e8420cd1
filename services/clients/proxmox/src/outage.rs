//! Waits for the cluster during an activation. Proxmox starts each guest once at boot and does not try again, but after
//! a power cut, the storage servers may take longer to boot than the node.

use std::fs;
use std::time::{Duration, Instant};

use ashlar_client::api::is_outcome_unknown;
use ashlar_client::output;
use tonic::Status;

/// How long after the node's boot the cluster may appear. It is not counted for each guest, because Proxmox starts them
/// in turn, and those on other storage must get their turn.
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);

/// How long each activation waits at least. It covers a failover, or a restart of the cluster's services.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(3);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A new volume opens within this time, which deserves no warning.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);

const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Returns how long an activation that starts now may wait.
pub(crate) fn wait_limit() -> Duration {
    limit_for_uptime(&fs::read_to_string("/proc/uptime").unwrap_or_default())
}

fn limit_for_uptime(text: &str) -> Duration {
    let seconds = text.split('.').next().and_then(|seconds| seconds.parse().ok());
    let uptime = seconds.map_or(Duration::MAX, Duration::from_secs);
    BOOT_TIMEOUT.saturating_sub(uptime).max(OUTAGE_TIMEOUT)
}

/// Repeats `attempt` while the cluster or the volume is unavailable. No attempt starts after `limit`.
pub(crate) async fn retry(
    limit: Duration,
    attempt: impl AsyncFn() -> Result<(), Status>,
) -> Result<(), Status> {
    let start = Instant::now();
    let mut next_warning = FIRST_WARNING_DELAY;
    loop {
        let status = match Box::pin(attempt()).await {
            Err(status) if is_outcome_unknown(&status) => status,
            result => return result,
        };
        let cause = status.message();
        let waited = start.elapsed();
        let Some(left) = limit.checked_sub(waited) else {
            let seconds = waited.as_secs();
            return Err(Status::unavailable(format!(
                "gave up after {seconds} s: {cause}; try again when `ashlar status` shows no outage"
            )));
        };
        if waited >= next_warning {
            output::note(&format!(
                "ashlar: warning: waiting up to {} s for the disk: {cause}",
                left.as_secs()
            ));
            next_warning = waited + WARNING_INTERVAL;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn wait_is_longer_only_after_a_boot() {
        assert_eq!(limit_for_uptime("60.25 110.50\n"), Duration::from_mins(14));
        for text in ["840.00 1.00\n", "86400.00 1.00\n", ""] {
            assert_eq!(limit_for_uptime(text), OUTAGE_TIMEOUT, "{text}");
        }
    }

    #[tokio::test]
    async fn wait_ends_at_the_limit_or_with_a_refusal() {
        let outage = retry(RETRY_DELAY, async || Err(Status::unavailable("no quorum"))).await;
        let outage = outage.expect_err("the outage does not end");
        assert!(
            outage.message().starts_with("gave up") && outage.message().contains("no quorum"),
            "{outage}"
        );

        let refusal = retry(Duration::MAX, async || Err(Status::not_found("no disk"))).await;
        assert_eq!(refusal.map_err(|status| status.code()), Err(Code::NotFound));
    }
}
