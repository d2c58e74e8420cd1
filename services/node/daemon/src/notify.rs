//! systemd readiness and watchdog notifications (sd_notify(3)).

use std::time::Duration;

pub use sd_notify::NotifyState;

/// Delay after a failed check. The next regular one would come too late, so a brief stall would end the process.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Sends a notification if `NOTIFY_SOCKET` is set. A failure is logged.
pub fn send(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(std::slice::from_ref(&state)) {
        tracing::warn!(%state, %error, "failed to notify systemd");
    }
}

/// Pings the watchdog periodically while `is_healthy`. Returns immediately if the watchdog is disabled.
pub async fn run_watchdog(is_healthy: impl AsyncFn() -> bool) {
    let Some(timeout) = sd_notify::watchdog_enabled().filter(|timeout| !timeout.is_zero()) else { return };
    loop {
        if is_healthy().await {
            send(NotifyState::Watchdog);
            // The interval that sd_watchdog_enabled(3) recommends.
            tokio::time::sleep(timeout / 2).await;
        } else {
            tokio::time::sleep(RETRY_DELAY.min(timeout / 2)).await;
        }
    }
}
