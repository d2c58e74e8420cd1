//! Maintains this node's report and submits it to the control plane (CONTROL C15).

use std::rc::Rc;
use std::time::Duration;

use ashlar_control::ids::DeviceId;
use ashlar_control::report::{DeviceReport, NodeReport, REPORT_INTERVAL};
use ashlar_volume::Platform;
use ashlar_volume::status::DeviceStatus;

use crate::agent::Agent;
use crate::environment::Environment;
use crate::error::AgentError;

/// Minimum time between submissions, which batches a burst of changes.
const SUBMIT_DELAY: Duration = Duration::from_millis(20);

/// Submits the report whenever it has been updated.
pub(crate) async fn submit_updates<E: Environment>(agent: &Rc<Agent<E>>) {
    agent.report.borrow_mut().summary.instance = Some(agent.local.instance);
    loop {
        agent.report_due.notified().await;
        agent.env.submit_report(agent.local.node, agent.report.borrow().clone());
        agent.platform().sleep(SUBMIT_DELAY).await;
    }
}

/// Refreshes the observations that are polled.
pub(crate) async fn poll<E: Environment>(agent: &Rc<Agent<E>>) {
    loop {
        if let Err(error) = agent.collect().await {
            tracing::debug!(%error, "failed to collect node report");
        }
        agent.platform().sleep(REPORT_INTERVAL).await;
    }
}

fn device_report(status: &DeviceStatus) -> Option<(DeviceId, DeviceReport)> {
    let report = DeviceReport {
        used_bytes: status.used_bytes,
        free_bytes: status.free_bytes,
        failure: status.failure.clone(),
    };
    Some((DeviceId(status.id.parse().ok()?), report))
}

impl<E: Environment> Agent<E> {
    /// Changes this node's report. It is sent to all members on the next Raft tick.
    pub fn update_report(&self, update: impl FnOnce(&mut NodeReport)) {
        update(&mut self.report.borrow_mut());
        self.report_due.notify_one();
    }

    async fn collect(&self) -> Result<(), AgentError> {
        let devices = self.engine.device_statuses().await?;
        self.update_report(|report| {
            report.summary.devices = devices.iter().filter_map(device_report).collect();
        });
        Ok(())
    }
}
