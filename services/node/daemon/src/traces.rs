//! Exports traces of management API calls and sampled host writes (docs/how-to/monitoring.md).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use ashlar_io::trace::{ChangeId, Stage, Step};
use ashlar_reactor::{Instant, trace};
use ashlar_telemetry::{Exporter, FinishedSpan, KeyValue, Settings, SpanKind, StartError};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::config::TraceSettings;
use crate::metrics::Exemplar;

/// Interval for draining the data cores' span queue.
const EXPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Lifetime of a slow-write exemplar, long enough to span several scrapes.
const EXEMPLAR_TTL: Duration = Duration::from_mins(2);

/// Exemplars by volume ID. Process-wide, like the span queue.
static EXEMPLARS: Mutex<BTreeMap<String, Exemplar>> = Mutex::new(BTreeMap::new());

/// Starts the span exporter for the node with this name.
///
/// # Errors
/// The collector endpoint is invalid.
pub fn start_exporter(settings: &TraceSettings, instance: String) -> Result<Exporter, StartError> {
    let endpoint = settings.endpoint.clone();
    Exporter::start(Settings { endpoint, sample_ratio: sample_ratio(settings), service: "ashlard", instance })
}

fn sample_ratio(settings: &TraceSettings) -> f64 {
    1.0 / f64::from(settings.sample_every.get())
}

/// Enables sampling on the data cores and spawns the task that exports their spans.
pub fn sample_writes(settings: &TraceSettings) {
    trace::set_sample_ratio(sample_ratio(settings));
    tokio::spawn(async {
        loop {
            ashlar_control_server::timers::tick(EXPORT_INTERVAL).await;
            let now = SystemTime::now();
            let monotonic_now = ashlar_reactor::clock::read();
            let time = |at: Instant| now.checked_sub(monotonic_now.since(at)).unwrap_or(now);
            for record in trace::drain_steps() {
                let span = to_span(&record, time);
                if record.stage == Stage::Host {
                    record_exemplar(&record.change, &span);
                }
                span.export();
            }
        }
    });
}

/// Makes a write its volume's exemplar if the current exemplar is faster or has expired.
fn record_exemplar(change: &ChangeId, span: &FinishedSpan) {
    let latency = span.end.duration_since(span.start).unwrap_or_default();
    let new = Exemplar { trace: span.trace_id, latency, ended: span.end };
    let mut exemplars = EXEMPLARS.lock();
    exemplars.retain(|_, current| !is_expired(current, span.end));
    let current = exemplars.entry(Uuid::from_u128(change.volume).to_string()).or_insert(new);
    if new.latency > current.latency {
        *current = new;
    }
}

fn is_expired(exemplar: &Exemplar, now: SystemTime) -> bool {
    now.duration_since(exemplar.ended).is_ok_and(|age| age > EXEMPLAR_TTL)
}

/// Returns the slowest recently traced write of each volume, by volume ID.
pub fn exemplars() -> BTreeMap<String, Exemplar> {
    let now = SystemTime::now();
    let mut exemplars = EXEMPLARS.lock().clone();
    exemplars.retain(|_, current| !is_expired(current, now));
    exemplars
}

/// A write's trace ID, and the IDs of its `write` and `replicate` spans.
struct TraceIds {
    trace: u128,
    host: u64,
    replicate: u64,
}

/// All nodes derive the same IDs, so no trace context is sent to replicas.
fn trace_ids(change: &ChangeId) -> TraceIds {
    let ChangeId { volume, segment, shard, epoch, sequence } = change;
    let name = format!("{segment}/{shard}/{epoch}/{sequence}");
    let trace = Uuid::new_v5(&Uuid::from_u128(*volume), name.as_bytes());
    let (host, replicate) = Uuid::new_v5(&trace, b"steps").as_u64_pair();
    TraceIds { trace: trace.as_u128(), host: host.max(1), replicate: replicate.max(1) }
}

fn to_span(record: &Step, time: impl Fn(Instant) -> SystemTime) -> FinishedSpan {
    let ChangeId { volume, segment, shard, epoch, sequence } = record.change;
    let TraceIds { trace, host, replicate } = trace_ids(&record.change);
    let random_span_id = || Uuid::new_v4().as_u64_pair().0.max(1);
    let (name, span, parent, kind) = match record.stage {
        Stage::Host => ("write", host, None, SpanKind::Server),
        Stage::Shard => ("replicate", replicate, Some(host), SpanKind::Internal),
        Stage::Replica(_) => ("replica", random_span_id(), Some(replicate), SpanKind::Client),
        Stage::Store => ("store", random_span_id(), Some(replicate), SpanKind::Internal),
    };
    let mut attributes = vec![
        KeyValue::new("ashlar.volume", Uuid::from_u128(volume).to_string()),
        KeyValue::new("ashlar.shard", format!("{segment}/{shard}")),
        KeyValue::new("ashlar.version", format!("{epoch}.{sequence}")),
        KeyValue::new("ashlar.bytes", i64::from(record.bytes)),
    ];
    if let Stage::Replica(replica) = record.stage {
        attributes.push(KeyValue::new("ashlar.replica", Uuid::from_u128(replica).to_string()));
    }
    FinishedSpan {
        name,
        trace_id: trace,
        span_id: span,
        parent,
        kind,
        start: time(record.began),
        end: time(record.ended),
        attributes,
    }
}

#[cfg(test)]
mod tests {
    use ashlar_io::PrimaryEpoch;

    use super::*;

    #[test]
    fn trace_ids_are_derived_without_propagation() {
        let change = ChangeId { volume: 7, segment: 0, shard: 3, epoch: PrimaryEpoch(2), sequence: 99 };
        let at = |ns| Instant::from_ns(ns);
        let record = |stage| Step { change, stage, began: at(5), ended: at(9), bytes: 4096 };
        let time = |at: Instant| SystemTime::UNIX_EPOCH + Duration::from_nanos(at.as_ns());
        let [host, shard, replica, store] = [Stage::Host, Stage::Shard, Stage::Replica(4), Stage::Store]
            .map(|stage| to_span(&record(stage), time));
        assert_eq!(host.parent, None);
        assert_eq!(shard.parent, Some(host.span_id));
        for child in [&replica, &store] {
            assert_eq!(child.parent, Some(shard.span_id));
            assert_eq!(child.trace_id, host.trace_id);
        }
        assert_eq!(host.end.duration_since(host.start).ok(), Some(Duration::from_nanos(4)));
        let next = ChangeId { sequence: 100, ..change };
        assert_ne!(trace_ids(&next).trace, trace_ids(&change).trace);
    }
}
