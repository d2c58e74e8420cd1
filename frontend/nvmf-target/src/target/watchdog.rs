//! Per-core watchdog: detects core stalls, keep-alive expiry and connections that make no progress. It uses one timer
//! per core, none per command, and runs only while hosts are connected.

use std::rc::Rc;
use std::time::Duration;

use ashlar_reactor::{Instant, first, sleep_until};

use crate::backend::OpenBackend;
use crate::inventory::AnaState;
use crate::limits::{Limits, OVERDRAFT_PROGRESS};
use crate::target::black_hole::Sample;
use crate::target::core_state::CoreState;
use crate::transport::queue::{CloseReason, Queue};

/// Interval between stall checks. A stall of [`Limits::stall_max`] plus this is always noticed. 40
/// wake-ups per second cost an idle core about 0.1%.
const PERIOD: Duration = Duration::from_millis(25);

/// Number of ticks between timeout checks (200 ms).
const TIMEOUT_CHECK_TICKS: u32 = 8;

/// Delay that lets the reactor dispatch input that has already arrived.
const INPUT_DISPATCH_DELAY: Duration = Duration::from_millis(1);

/// Runs the watchdog until the target or the core stops.
pub(crate) async fn run_watchdog<F: OpenBackend>(state: Rc<CoreState<F>>) {
    let mut ticks = 0;
    while !state.is_stopped() {
        if ashlar_reactor::is_stopping() {
            // The cores are stopping without `Target::stop` having been called, so clean up here.
            state.stop().await;
            return;
        }
        if state.is_empty() {
            // Either event triggers another check.
            let _ = first(state.changed.notified(), ashlar_reactor::stop_requested()).await;
            continue;
        }
        state.sleep_and_check_stall(PERIOD).await;
        ticks += 1;
        if ticks >= TIMEOUT_CHECK_TICKS {
            ticks = 0;
            state.check_queue_timeouts(ashlar_reactor::now());
            // Process pending input before checking keep-alive (NVME N7).
            state.sleep_and_check_stall(INPUT_DISPATCH_DELAY).await;
            state.check_keep_alive(ashlar_reactor::now());
        }
    }
}

impl<F: OpenBackend> CoreState<F> {
    /// Sleeps, then checks for a stall. The reactor fires timers before it handles input in the same iteration, so
    /// commands that arrived during a stall have not started yet (PROTOCOL R9).
    async fn sleep_and_check_stall(&self, time: Duration) {
        let due = ashlar_reactor::now() + time;
        sleep_until(due).await;
        self.check_stall(due);
    }

    /// If more than [`Limits::stall_max`] has passed since `due`, closes the I/O queues whose hosts may have retried
    /// their commands elsewhere. Their admin queues follow.
    pub(crate) fn check_stall(&self, due: Instant) {
        let due = due.max(self.stall_handled.get());
        let now = ashlar_reactor::clock::read();
        if now.since(due) <= self.shared.limits.stall_max {
            return;
        }
        self.stall_handled.set(now);
        let since = Instant::from_ns(due.as_ns().saturating_sub(PERIOD.as_nanos() as u64));
        let mut closed_queues = 0;
        for queue in self.queues.borrow().iter().filter(|queue| !queue.qid.is_admin() && !queue.is_closed()) {
            // Input can wait for up to `stall_max` before a stall is noticed.
            if queue.is_idle_for(now.since(since) + self.shared.limits.stall_max) {
                continue;
            }
            if !queue.controller.path.survives_stall(since) || !queue.stream.is_established() {
                queue.controller.abandon();
                queue.close(CloseReason::CoreStalled);
                closed_queues += 1;
            }
        }
        if closed_queues > 0 {
            let late_ms = now.since(due).as_millis();
            tracing::warn!(
                core = %self.context.id, late_ms, closed_queues,
                "core stalled; closed connections that may be abandoned"
            );
        }
    }

    fn check_queue_timeouts(&self, now: Instant) {
        let Limits { receive_progress, send_progress, .. } = self.shared.limits;
        let limit_max = if self.context.buffers.is_overdrawn() { OVERDRAFT_PROGRESS } else { Duration::MAX };
        let receive_progress = receive_progress.min(limit_max);
        let send_progress = send_progress.min(limit_max);
        // Closing a queue only wakes its tasks, which remove it later.
        for queue in self.queues.borrow().iter().filter(|queue| !queue.is_closed()) {
            let older = |since: Option<Instant>, limit| since.is_some_and(|since| now.since(since) > limit);
            let partial_since = queue.partial_since.get();
            let r2t_stalled_since = queue.transfers.stalled_since(receive_progress);
            if older(partial_since, receive_progress) || older(r2t_stalled_since, receive_progress) {
                queue.close(CloseReason::ReceiveStalled);
            } else if older(queue.outbox.stalled_since(), send_progress) {
                queue.close(CloseReason::SendStalled);
            } else if !queue.qid.is_admin() {
                let awaits_data = partial_since.is_some() || r2t_stalled_since.is_some();
                self.check_black_hole(queue, now, awaits_data);
            }
        }
    }

    fn check_black_hole(&self, queue: &Queue<F>, now: Instant, awaits_data: bool) {
        let mut detector = queue.black_hole.borrow_mut();
        let controller = &queue.controller;
        if !detector.is_due(now) {
            return;
        }
        let Ok(tcp) = queue.stream.tcp_status() else { return };
        detector.update(Sample { at: now, tcp, awaits_data, host_activity: controller.last_activity() });
        let is_serving =
            self.context.inventory().subsystems.get(&controller.subsystem).is_some_and(|subsystem| {
                subsystem.namespaces.values().any(|namespace| namespace.ana_state != AnaState::Inaccessible)
            });
        if let Some(mut black_holes) = self.shared.black_holes.try_lock() {
            black_holes.record(&controller.subsystem, &controller.host_nqn, &detector, is_serving);
        }
        // An ANA change does not make a host resend its commands. A FIN would wait behind the data that is stuck.
        if detector.is_blocked() && !is_serving {
            queue.stream.abort();
            queue.close(CloseReason::BlackHole);
        }
    }

    fn check_keep_alive(&self, now: Instant) {
        // Ending an association only wakes its tasks, which remove it later.
        for association in self.associations.borrow().values() {
            if association.controller.shared().is_abandoned() {
                association.end(CloseReason::CoreStalled);
            } else if association.controller.expires_at().is_some_and(|expiry| expiry <= now) {
                association.end(CloseReason::KeepAlive);
            }
        }
    }
}
