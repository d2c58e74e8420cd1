//! The exclusive and shared space of snapshots.

use ashlar_agent::{AgentError, ViewSpace};
use ashlar_io::BLOCK_BYTES;
use futures_util::future::join3;

use super::moves::on_agent;
use crate::harness::Harness;

/// A primary runs two measurements of a volume at a time, and accepts more once they have ended.
pub(super) async fn space_measurements_are_limited(h: &Harness) {
    h.overwrite().await;
    let id = h.snapshot().await.volume;
    h.write_block(0).await;
    h.settle().await;
    let exclusive_bytes = BLOCK_BYTES as u64;
    let expected = ViewSpace { exclusive_bytes, shared_bytes: h.volume().bytes - exclusive_bytes };
    let ((first, second, third), later) = on_agent(h, h.primary().await, async move |agent| {
        let measure = || agent.view_usage(id);
        (join3(measure(), measure(), measure()).await, measure().await)
    })
    .await;
    h.ensure(matches!(third, Err(AgentError::MeasurementBusy)), "a third measurement was admitted").await;
    for views in [first, second, later] {
        let is_correct = views.as_ref().is_ok_and(|views| views.values().eq(&[expected; 2]));
        h.ensure(is_correct, &format!("measured {views:?}, expected {expected:?} for both views")).await;
    }
}
