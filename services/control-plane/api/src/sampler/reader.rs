//! Reads the cumulative counters of this node.

use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::{AgentError, AgentHandle};
use ashlar_control::ids::VolumeId;
use ashlar_control_server::{clock, timers};
use ashlar_reactor::{CoreId, CoresHandle, Instant};
use ashlar_store::qos::{Direction, NetworkThrottle, TrafficClass};
use ashlar_target::target::Metrics;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::recent::Recent;
use super::sample::{CoreSample, PayloadCounts, Sample, VolumeTimings};
use crate::target_view::TargetView;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// How long a sample waits for a core to wake up. One that takes longer is busy, so it has no sleep time to add.
const WAKE_TIMEOUT: Duration = Duration::from_millis(100);

/// Takes samples on request and periodically.
pub struct Sampler {
    cores: CoresHandle,
    cores_started: Instant,
    target: Box<dyn TargetView>,
    network: NetworkThrottle,
    agent: AgentHandle,
    pub(super) recent: Mutex<Recent>,
}

impl Sampler {
    /// Starts the periodic samples, which continue until the runtime shuts down. `cores_started` must precede the start
    /// of the cores, because busy time is the time since then minus all of a core's idle time.
    pub fn start(
        cores: CoresHandle,
        cores_started: Instant,
        target: Box<dyn TargetView>,
        network: NetworkThrottle,
        agent: AgentHandle,
    ) -> Arc<Self> {
        let sampler =
            Arc::new(Self { cores, cores_started, target, network, agent, recent: Mutex::default() });
        tokio::spawn(Arc::clone(&sampler).sample_periodically());
        sampler
    }

    async fn sample_periodically(self: Arc<Self>) {
        let mut before = self.read(|target| target.active_metrics()).await;
        loop {
            timers::tick(SAMPLE_INTERVAL).await;
            let after = self.read(|target| target.active_metrics()).await;
            self.recent.lock().add(&before, &after, clock::now_ms());
            before = after;
        }
    }

    /// Reads the counters of all namespaces. A core that hangs delays this by 100 ms, and the agent not at all.
    pub async fn sample(&self) -> Sample {
        self.read(|target| target.metrics()).await
    }

    /// Also reads the timings. Waits for every core, and fails during shutdown.
    pub(super) async fn sample_with_timings(&self, volume: VolumeId) -> Result<Sample, AgentError> {
        let cores = self.agent.timings(volume).await?;
        Ok(Sample { timings: Some(VolumeTimings { volume, cores }), ..self.sample().await })
    }

    async fn read(&self, read_target: fn(&dyn TargetView) -> Metrics) -> Sample {
        let readings = self.cores.ids().map(|core| read_core(&self.cores, core, self.cores_started));
        let cores = join_all(Vec::from_iter(readings)).await;
        Sample {
            at: ashlar_reactor::clock::read(),
            cores,
            stages: self.cores.stages(),
            payload: PayloadCounts {
                hosts_sent: self.network.total_bytes(Direction::Sent, TrafficClass::Hosts),
                hosts_received: self.network.total_bytes(Direction::Received, TrafficClass::Hosts),
                background_sent: self.network.total_bytes(Direction::Sent, TrafficClass::Background),
                background_received: self.network.total_bytes(Direction::Received, TrafficClass::Background),
            },
            target: read_target(&*self.target),
            timings: None,
        }
    }
}

async fn read_core(cores: &CoresHandle, core: CoreId, cores_started: Instant) -> CoreSample {
    // A core counts its sleep when it wakes up.
    let _ = tokio::time::timeout(WAKE_TIMEOUT, cores.run_on(core, || async {})).await;
    let counters = cores.counters(core);
    let elapsed_ns = ashlar_reactor::clock::read().as_ns().saturating_sub(cores_started.as_ns());
    CoreSample { counters, busy_ns: elapsed_ns.saturating_sub(counters.spin_ns + counters.sleep_ns) }
}

#[cfg(test)]
mod tests {
    use ashlar_reactor::{Cores, CoresConfig};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_time_during_startup_does_not_hide_busy_time() {
        let started = ashlar_reactor::clock::read();
        let cores = Cores::start(&CoresConfig::unpinned(1)).expect("start cores");
        let handle = cores.handle();
        let core = CoreId(0);
        while handle.counters(core).sleep_ns < 200_000_000 {
            let idle = || ashlar_reactor::sleep(Duration::from_millis(50));
            handle.run_on(core, idle).await.expect("run on core");
        }
        assert!(read_core(&handle, core, started).await.busy_ns > 0);
        cores.stop(Duration::from_secs(60)).expect("stop cores");
    }
}
