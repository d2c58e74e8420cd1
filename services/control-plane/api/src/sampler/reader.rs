//! Reads the cumulative counters of this node.

use std::sync::Arc;
use std::time::Duration;

use ashlar_agent::{AgentError, AgentHandle};
use ashlar_control::ids::VolumeId;
use ashlar_control_server::{clock, timers};
use ashlar_reactor::CoresHandle;
use ashlar_store::qos::{Direction, NetworkThrottle, TrafficClass};
use ashlar_target::target::Metrics;
use parking_lot::Mutex;

use super::recent::Recent;
use super::sample::{PayloadCounts, Sample, VolumeTimings};
use crate::context::target_view::TargetView;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Delay before a sample is added again while a handler is reading the history.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Takes samples on request and periodically.
pub struct Sampler {
    cores: CoresHandle,
    target: Box<dyn TargetView>,
    network: NetworkThrottle,
    agent: AgentHandle,
    pub(super) recent: Mutex<Recent>,
}

impl Sampler {
    /// Starts the periodic samples, which continue until the runtime shuts down.
    pub fn start(
        cores: CoresHandle,
        target: Box<dyn TargetView>,
        network: NetworkThrottle,
        agent: AgentHandle,
    ) -> Arc<Self> {
        let sampler = Arc::new(Self { cores, target, network, agent, recent: Mutex::default() });
        tokio::spawn(Arc::clone(&sampler).sample_periodically());
        sampler
    }

    async fn sample_periodically(self: Arc<Self>) {
        let mut before = self.read(|target| target.active_metrics());
        loop {
            timers::tick(SAMPLE_INTERVAL).await;
            let after = self.read(|target| target.active_metrics());
            // This task shares the wakeups of the failover runtime, so it must not block on a handler (CONTROL C78).
            while self
                .recent
                .try_lock()
                .map(|mut recent| recent.add(&before, &after, clock::now_ms()))
                .is_none()
            {
                tokio::time::sleep(LOCK_RETRY_DELAY).await;
            }
            before = after;
        }
    }

    /// Reads the counters of all namespaces. Waits for neither the cores nor the agent.
    pub fn sample(&self) -> Sample {
        self.read(|target| target.metrics())
    }

    /// Also reads the timings. Waits for every core, and fails during shutdown.
    pub(super) async fn sample_with_timings(&self, volume: VolumeId) -> Result<Sample, AgentError> {
        let cores = self.agent.timings(volume).await?;
        Ok(Sample { timings: Some(VolumeTimings { volume, cores }), ..self.sample() })
    }

    fn read(&self, read_target: fn(&dyn TargetView) -> Metrics) -> Sample {
        Sample {
            at: ashlar_reactor::clock::read(),
            cores: self.cores.ids().map(|core| self.cores.counters(core)).collect(),
            threads: self.cores.thread_counters(),
            stages: self.cores.stages(),
            payload: PayloadCounts {
                hosts_sent: self.network.total_bytes(Direction::Sent, TrafficClass::Hosts),
                hosts_received: self.network.total_bytes(Direction::Received, TrafficClass::Hosts),
                background_sent: self.network.total_bytes(Direction::Sent, TrafficClass::Background),
                background_received: self.network.total_bytes(Direction::Received, TrafficClass::Background),
            },
            target: read_target(&*self.target),
            devices: self.agent.device_counters(),
            timings: None,
        }
    }
}
