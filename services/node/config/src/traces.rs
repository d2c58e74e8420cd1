//! Validates the `[traces]` table.

use std::num::NonZeroU32;

use crate::document::TracesTable;
use crate::validator::Validator;

/// By default, one in this many requests is traced.
const DEFAULT_SAMPLE_EVERY: u32 = 1000;

/// Maximum value of `sample_every`.
const SAMPLE_EVERY_MAX: u32 = 1_000_000_000;

/// `[traces]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TraceSettings {
    /// The collector: `http://HOST:PORT`.
    pub endpoint: String,
    /// Sampling rate: one in this many requests is traced.
    pub sample_every: NonZeroU32,
}

pub(super) fn settings(validator: &mut Validator<'_>, table: &TracesTable) -> Option<TraceSettings> {
    let sample_every =
        validator.integer(table.sample_every.as_ref(), 1..=SAMPLE_EVERY_MAX, DEFAULT_SAMPLE_EVERY);
    let endpoint = table.endpoint.as_ref()?;
    let text = endpoint.get_ref();
    let rest = text.strip_prefix("http://").unwrap_or_default();
    if !rest.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        validator.reject(endpoint.span(), format!("{text:?} is invalid; expected http://HOST:PORT"));
    }
    Some(TraceSettings { endpoint: text.clone(), sample_every: NonZeroU32::new(sample_every)? })
}
