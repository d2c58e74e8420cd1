//! Validates the `[[subsystem]]` and `[[subsystem.namespace]]` tables.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_target::inventory::{HostAccess, LbaSize, Permission};
use ashlar_target::limits::NAMESPACES_MAX;
use toml::Spanned;
use uuid::Uuid;

use super::document::{NamespaceTable, SubsystemTable};
use super::validation::Validator;
use super::{BackendSettings, NamespaceSettings, SubsystemSettings, backend, identity, security};

/// Default model number.
const DEFAULT_MODEL: &str = "Ashlar";

/// Bytes of the serial number field (NVMe Base 2.0 §5.17.2.1).
const SERIAL_MAX: usize = 20;

/// Bytes of the model number field (NVMe Base 2.0 §5.17.2.1).
const MODEL_MAX: usize = 40;

/// Values that must be unique in the file, with the span where each was defined.
#[derive(Default)]
struct UniqueValues {
    uuids: BTreeMap<Uuid, Range<usize>>,
    paths: BTreeMap<PathBuf, Range<usize>>,
}

pub(super) fn settings(
    validator: &mut Validator<'_>,
    tables: &[Spanned<SubsystemTable>],
) -> BTreeMap<Nqn, SubsystemSettings> {
    let mut seen = UniqueValues::default();
    let mut spans: BTreeMap<Nqn, Range<usize>> = BTreeMap::new();
    let mut subsystems = BTreeMap::new();
    for table in tables {
        let table = table.get_ref();
        // Validate the remaining keys even if the NQN is invalid.
        let nqn = name(validator, &table.nqn, &mut spans);
        let subsystem = subsystem(validator, nqn.as_ref(), table, &mut seen);
        subsystems.extend(nqn.map(|nqn| (nqn, subsystem)));
    }
    subsystems
}

/// Parses a subsystem NQN and checks that it is unique.
fn name(
    validator: &mut Validator<'_>,
    text: &Spanned<String>,
    spans: &mut BTreeMap<Nqn, Range<usize>>,
) -> Option<Nqn> {
    let nqn = validator.accept(text.span(), Nqn::parse(text.get_ref()))?;
    claim_nqn(validator, &nqn, text.span(), spans);
    Some(nqn)
}

fn claim_nqn(
    validator: &mut Validator<'_>,
    nqn: &Nqn,
    span: Range<usize>,
    spans: &mut BTreeMap<Nqn, Range<usize>>,
) {
    if nqn.is_discovery() {
        validator.reject(span.clone(), "this NQN is reserved for the discovery subsystem");
    }
    if let Some(before) = spans.insert(nqn.clone(), span.clone()) {
        let line = validator.line(before);
        validator.reject(span, format!("subsystem {nqn} is already defined (line {line})"));
    }
}

fn claim_uuid(validator: &mut Validator<'_>, uuid: Uuid, span: Range<usize>, seen: &mut UniqueValues) {
    if let Some(before) = seen.uuids.insert(uuid, span.clone()) {
        let line = validator.line(before);
        validator.reject(span, format!("UUID {uuid} is already used by another namespace (line {line})"));
    }
}

fn subsystem(
    validator: &mut Validator<'_>,
    nqn: Option<&Nqn>,
    table: &SubsystemTable,
    seen: &mut UniqueValues,
) -> SubsystemSettings {
    let (serial, model) = identification(validator, nqn, table.serial.as_ref(), table.model.as_ref());
    let hosts = hosts(validator, &table.hosts, table.allow_any_host.as_ref());
    let security = security::subsystem(validator, table, &hosts);
    let mut spans: BTreeMap<Nsid, Range<usize>> = BTreeMap::new();
    let mut namespaces = BTreeMap::new();
    for table in &table.namespace {
        let table = table.get_ref();
        let nsid = validator.integer_in(&table.nsid, 1..=NAMESPACES_MAX).map(Nsid);
        if let Some(nsid) = nsid
            && let Some(before) = spans.insert(nsid, table.nsid.span())
        {
            let line = validator.line(before);
            validator.reject(table.nsid.span(), format!("namespace {nsid} is already defined (line {line})"));
        }
        let namespace = namespace(validator, nqn.zip(nsid), table, seen);
        namespaces.extend(nsid.zip(namespace));
    }
    SubsystemSettings { serial, model, hosts, security, namespaces }
}

/// Returns a subsystem's serial and model number, applying defaults.
fn identification(
    validator: &mut Validator<'_>,
    nqn: Option<&Nqn>,
    serial: Option<&Spanned<String>>,
    model: Option<&Spanned<String>>,
) -> (String, String) {
    let serial = match serial {
        Some(serial) => printable(validator, serial, SERIAL_MAX),
        None => nqn.map(identity::serial).unwrap_or_default(),
    };
    let model = match model {
        Some(model) => printable(validator, model, MODEL_MAX),
        None => DEFAULT_MODEL.to_owned(),
    };
    (serial, model)
}

/// Validates a serial or model number.
fn printable(validator: &mut Validator<'_>, text: &Spanned<String>, bytes_max: usize) -> String {
    let value = text.get_ref();
    let printable = value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic());
    if value.trim().is_empty() || value.len() > bytes_max || !printable || value.trim() != value {
        validator.reject(
            text.span(),
            format!(
                "{value:?} is invalid; expected 1 to {bytes_max} printable ASCII characters without \
                 leading or trailing spaces"
            ),
        );
    }
    value.clone()
}

/// Validates `hosts` and `allow_any_host`.
fn hosts(
    validator: &mut Validator<'_>,
    listed: &[Spanned<String>],
    any: Option<&Spanned<bool>>,
) -> HostAccess {
    let mut hosts = BTreeSet::new();
    for host in listed {
        let Some(nqn) = validator.accept(host.span(), Nqn::parse(host.get_ref())) else { continue };
        if hosts.contains(&nqn) {
            validator.reject(host.span(), format!("host {nqn} is listed twice"));
        }
        hosts.insert(nqn);
    }
    match any {
        Some(any) if *any.get_ref() => {
            if !listed.is_empty() {
                validator.reject(any.span(), "allow_any_host and hosts are mutually exclusive");
            }
            HostAccess::any_read_write()
        }
        _ => HostAccess::Listed(hosts.into_iter().map(|host| (host, Permission::ReadWrite)).collect()),
    }
}

fn namespace(
    validator: &mut Validator<'_>,
    number: Option<(&Nqn, Nsid)>,
    table: &NamespaceTable,
    seen: &mut UniqueValues,
) -> Option<NamespaceSettings> {
    let (uuid, uuid_span) = match &table.uuid {
        None => (number.map(|(nqn, nsid)| identity::namespace_uuid(nqn, nsid)), table.nsid.span()),
        Some(text) => (uuid(validator, text), text.span()),
    };
    if let Some(uuid) = uuid {
        claim_uuid(validator, uuid, uuid_span, seen);
    }
    let block_size = block_size(validator, table.block_size.as_ref());
    // If the block size is invalid, check the size against the smallest supported one.
    let backend = backend::settings(validator, &table.backend, block_size.unwrap_or(LbaSize::B512))?;
    if let (BackendSettings::Raw { path, .. }, Some(span)) =
        (&backend, table.backend.get_ref().path.as_ref().map(Spanned::span))
        && let Some(before) = seen.paths.insert(path.clone(), span.clone())
    {
        let line = validator.line(before);
        validator
            .reject(span, format!("{} is already used by another namespace (line {line})", path.display()));
    }
    Some(NamespaceSettings { uuid: uuid?, block_size: block_size?, backend })
}

/// Validates a namespace's logical block size.
fn block_size(validator: &mut Validator<'_>, size: Option<&Spanned<i64>>) -> Option<LbaSize> {
    let Some(size) = size else { return Some(LbaSize::B4096) };
    match size.get_ref() {
        4096 => Some(LbaSize::B4096),
        512 => Some(LbaSize::B512),
        other => {
            validator.reject(size.span(), format!("{other} is invalid; expected 4096 or 512"));
            None
        }
    }
}

fn uuid(validator: &mut Validator<'_>, text: &Spanned<String>) -> Option<Uuid> {
    let parsed = Uuid::parse_str(text.get_ref()).ok().filter(|uuid| !uuid.is_nil());
    if parsed.is_none() {
        let message = format!(
            "{:?} is not a valid UUID; expected a nonzero UUID, such as \"2b6f3a52-8d55-4c62-9a0b-4fd0a1b2c3d4\"",
            text.get_ref()
        );
        validator.reject(text.span(), message);
    }
    parsed
}
