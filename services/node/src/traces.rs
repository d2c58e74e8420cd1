//! Sends traces, if the configuration wants it: what the management API was asked, and single writes of hosts on their
//! way through this node (docs/traces.md).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use ashlar_io::follow::{ChangeId, Stage, Step as Told};
use ashlar_reactor::{Instant, follow};
use ashlar_telemetry::{Exporter, FinishedSpan, KeyValue, Settings, SpanKind, StartError};
use parking_lot::Mutex;
use uuid::Uuid;

use crate::config::TraceSettings;
use crate::metrics::Example;

/// How often the data cores' queue is emptied.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// How long a slow write is shown as an example: several looks of whoever collects metrics.
const EXAMPLE_LASTS: Duration = Duration::from_mins(2);

/// For the whole process, as what is followed is.
static EXAMPLES: Mutex<BTreeMap<String, Example>> = Mutex::new(BTreeMap::new());

/// Starts the span exporter for the node with this name.
///
/// # Errors
/// The collector endpoint is invalid.
pub fn start_exporter(settings: &TraceSettings, instance: String) -> Result<Exporter, StartError> {
    let endpoint = settings.endpoint.clone();
    Exporter::start(Settings { endpoint, sample_ratio: sample_ratio(settings), service: "ashlard", instance })
}

fn sample_ratio(settings: &TraceSettings) -> f64 {
    1.0 / f64::from(settings.one_in.get())
}

/// Enables sampling on the data cores and spawns the task that exports their spans.
pub fn sample_writes(settings: &TraceSettings) {
    follow::follow(sample_ratio(settings));
    tokio::spawn(async {
        loop {
            tokio::time::sleep(LOOK_AGAIN).await;
            let (now, then) = (SystemTime::now(), ashlar_reactor::clock::read());
            let time = |at: Instant| now.checked_sub(then.since(at)).unwrap_or(now);
            follow::told().for_each(|told| {
                let step = step(&told, time);
                if told.stage == Stage::Host {
                    keep(&told.change, &step);
                }
                step.export();
            });
        }
    });
}

/// Remembers a write as an example, if it took longer than the one before or that is old.
fn keep(change: &ChangeId, step: &FinishedSpan) {
    let (began, ended) = step.time;
    let took = ended.duration_since(began).unwrap_or_default();
    let new = Example { trace: step.trace_id, took, ended };
    let mut examples = EXAMPLES.lock();
    examples.retain(|_, kept| !is_over(kept, ended));
    let kept = examples.entry(Uuid::from_u128(change.volume).to_string()).or_insert(new);
    if new.took > kept.took {
        *kept = new;
    }
}

fn is_over(example: &Example, now: SystemTime) -> bool {
    now.duration_since(example.ended).is_ok_and(|age| age > EXAMPLE_LASTS)
}

/// Of each volume that this node serves a slow write that was followed lately, by the volume's id.
pub fn examples() -> BTreeMap<String, Example> {
    let now = SystemTime::now();
    let mut examples = EXAMPLES.lock().clone();
    examples.retain(|_, kept| !is_over(kept, now));
    examples
}

/// Ids that every node gives to a change: its trace, and the steps that others are parts of.
fn ids(change: &ChangeId) -> (u128, u64, u64) {
    let ChangeId { volume, segment, shard, epoch, sequence } = change;
    let name = format!("{segment}/{shard}/{epoch}/{sequence}");
    let trace = Uuid::new_v5(&Uuid::from_u128(*volume), name.as_bytes());
    let (host, order) = Uuid::new_v5(&trace, b"steps").as_u64_pair();
    (trace.as_u128(), host.max(1), order.max(1))
}

fn step(told: &Told, time: impl Fn(Instant) -> SystemTime) -> FinishedSpan {
    let ChangeId { volume, segment, shard, epoch, sequence } = told.change;
    let (trace, host, order) = ids(&told.change);
    let other = || Uuid::new_v4().as_u64_pair().0.max(1);
    let (name, span, parent, kind) = match told.stage {
        Stage::Host => ("write", host, None, SpanKind::Server),
        Stage::Shard => ("replicate", order, Some(host), SpanKind::Internal),
        Stage::Replica(_) => ("replica", other(), Some(order), SpanKind::Client),
        Stage::Store => ("store", other(), Some(order), SpanKind::Internal),
    };
    let mut attributes = vec![
        KeyValue::new("ashlar.volume", Uuid::from_u128(volume).to_string()),
        KeyValue::new("ashlar.shard", format!("{segment}/{shard}")),
        KeyValue::new("ashlar.version", format!("{epoch}.{sequence}")),
        KeyValue::new("ashlar.bytes", i64::from(told.bytes)),
    ];
    if let Stage::Replica(replica) = told.stage {
        attributes.push(KeyValue::new("ashlar.replica", Uuid::from_u128(replica).to_string()));
    }
    FinishedSpan {
        name,
        trace_id: trace,
        span_id: span,
        parent,
        kind,
        time: (time(told.began), time(told.ended)),
        attributes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_agree_on_a_trace_without_a_word() {
        let change = ChangeId { volume: 7, segment: 0, shard: 3, epoch: 2, sequence: 99 };
        let at = |ns| Instant::from_ns(ns);
        let told = |stage| Told { change, stage, began: at(5), ended: at(9), bytes: 4096 };
        let time = |at: Instant| SystemTime::UNIX_EPOCH + Duration::from_nanos(at.as_ns());
        let [host, shard, replica, store] = [Stage::Host, Stage::Shard, Stage::Replica(4), Stage::Store]
            .map(|stage| step(&told(stage), time));
        assert_eq!((host.parent, shard.parent), (None, Some(host.span_id)));
        for part in [&replica, &store] {
            assert_eq!((part.parent, part.trace_id), (Some(shard.span_id), host.trace_id));
        }
        assert_eq!(host.time.1.duration_since(host.time.0).ok(), Some(Duration::from_nanos(4)));
        let next = ChangeId { sequence: 100, ..change };
        assert_ne!(ids(&next).0, ids(&change).0);
    }
}
