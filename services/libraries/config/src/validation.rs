//! Converts the parsed TOML into a [`Config`], collecting all validation errors.

use std::net::SocketAddr;
use std::ops::{Range, RangeInclusive};

use toml::Spanned;

use super::document::{Document, PortalTable};
use super::source_map::SourceMap;
use super::{
    Config, LogSettings, METRICS_LISTEN, Machine, Problem, cluster, cores, pools, portals, scrub, security,
};

/// Tables that version 0.4 accepted, and what to do instead.
const REMOVED_TABLES: [(&str, &str); 2] = [
    (
        "subsystem",
        "static subsystems are no longer supported; remove the [[subsystem]] tables, and create volumes with \
         `ashlar volume create`, or from existing data with `ashlar volume import`",
    ),
    (
        "discovery",
        "keys are no longer read from the configuration; remove [discovery], register hosts with \
         `ashlar host create`, and set authenticate_discovery in [cluster]",
    ),
];

/// Parses and validates configuration text.
pub(super) fn validate(text: &str, machine: &Machine) -> Result<Config, Vec<Problem>> {
    let source = SourceMap::new(text);
    let mut removed: Vec<Problem> =
        REMOVED_TABLES.iter().filter_map(|(name, remedy)| source.forbidden_table(name, remedy)).collect();
    if !removed.is_empty() {
        removed.sort();
        return Err(removed);
    }
    if let Some(problem) = source.repeated_table(&[
        "cores",
        "buffers",
        "log",
        "metrics",
        "traces",
        "state",
        "scrub",
        "rebuild",
        "cluster",
        "encryption",
        "dhchap",
    ]) {
        return Err(vec![problem]);
    }
    let document: Document = toml::from_str(text).map_err(|error| vec![source.parse_problem(&error)])?;
    let mut validator = Validator { source, problems: Vec::new() };
    let pools = pools::settings(&mut validator, &document.pool, &document.device);
    let state_directory = pools::state_directory(&mut validator, &document.state);
    let config = Config {
        cores: cores::settings(&mut validator, &document.cores, &document.buffers, machine),
        log: LogSettings { level: document.log.level, format: document.log.format },
        metrics: metrics(&mut validator, &document),
        traces: super::traces::settings(&mut validator, &document.traces),
        portals: portals::settings(&mut validator, &document.portal),
        dhchap: security::algorithms(&mut validator, &document.dhchap),
        keyring: security::keyring(&mut validator, &document.encryption, &state_directory),
        state_directory,
        cluster: cluster::settings(&mut validator, &document),
        pools,
        classes: pools::classes(&mut validator, &document.pool),
        scrub: scrub::settings(&mut validator, &document.scrub),
        rebuild_after: pools::rebuild_after(&mut validator, &document.rebuild),
        index_bytes: pools::index_bytes(&mut validator, &document.snapshots),
    };
    let mut problems = validator.problems;
    if problems.is_empty() {
        return Ok(config);
    }
    problems.sort();
    Err(problems)
}

/// Collects validation errors. Validation continues after an error, using a placeholder value.
pub(super) struct Validator<'a> {
    source: SourceMap<'a>,
    problems: Vec<Problem>,
}

impl Validator<'_> {
    /// Records an error at `span`.
    pub(super) fn reject(&mut self, span: Range<usize>, message: impl Into<String>) {
        self.problems.push(self.source.problem(span, message));
    }

    /// Records an error if `listen` conflicts with a portal's address.
    pub(super) fn reject_portal_conflict(
        &mut self,
        span: Range<usize>,
        listen: SocketAddr,
        portals: &[Spanned<PortalTable>],
        purpose: &str,
    ) {
        let conflict = portals.iter().find(|portal| portals::listens_on(portal.get_ref(), listen));
        if let Some(portal) = conflict {
            let line = self.line(portal.get_ref().listen.span());
            self.reject(
                span,
                format!(
                    "{listen} is already used by a portal (line {line}); choose another port for {purpose}"
                ),
            );
        }
    }

    /// Returns the line number of `span`.
    pub(super) fn line(&self, span: Range<usize>) -> usize {
        self.source.line(span.start)
    }

    /// Validates an optional integer against a range. Returns `default` if it is absent, and the lower bound
    /// as a placeholder if it is invalid.
    pub(super) fn integer(
        &mut self,
        value: Option<&Spanned<i64>>,
        allowed: RangeInclusive<u32>,
        default: u32,
    ) -> u32 {
        let Some(value) = value else { return default };
        let number = *value.get_ref();
        if let Ok(valid) = u32::try_from(number)
            && allowed.contains(&valid)
        {
            return valid;
        }
        let (from, to) = allowed.into_inner();
        self.reject(value.span(), format!("{number} is invalid; expected {from} to {to}"));
        from
    }

    /// Returns the value of `result`, or records its error at `span`.
    pub(super) fn accept<T, E: ToString>(&mut self, span: Range<usize>, result: Result<T, E>) -> Option<T> {
        result.map_err(|error| self.reject(span, error.to_string())).ok()
    }
}

fn metrics(validator: &mut Validator<'_>, document: &Document) -> Option<SocketAddr> {
    let table = &document.metrics;
    let enabled = table.enabled.as_ref().is_none_or(|enabled| *enabled.get_ref());
    let (span, text) = match &table.listen {
        Some(listen) => (listen.span(), listen.get_ref().as_str()),
        None => (0..0, METRICS_LISTEN),
    };
    let listen = validator.accept(span.clone(), portals::address(text, None)).filter(|_| enabled)?;
    validator.reject_portal_conflict(span, listen, &document.portal, "metrics");
    Some(listen)
}
