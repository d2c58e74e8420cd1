//! Validates the `[[volume]]` tables, which define standalone volumes.

use std::collections::BTreeMap;
use std::ops::Range;

use ashlar_nvme::ids::{Nqn, Nsid};
use ashlar_proto::size::parse_size;
use toml::Spanned;

use super::document::{ReplicasValue, VolumeTable};
use super::validation::Validator;
use super::{
    BackendSettings, DeviceSource, Name, NamespaceSettings, Replicas, SubsystemSettings, VolumeSettings,
    identity, subsystems,
};

/// Maximum number of replicas per segment (design §7).
const REPLICAS_MAX: usize = 3;

/// Volume sizes must be a multiple of the store's block size.
const VOLUME_UNIT: u64 = 4096;

/// Maximum volume size (256 TiB). Bounded because all shards stay open and every metadata change rewrites the state of
/// all segments.
const VOLUME_BYTES_MAX: u64 = 256 << 40;

/// Namespace of a volume in its subsystem.
const NSID: Nsid = Nsid(1);

/// Prefix of a volume's default NQN.
const NQN_PREFIX: &str = "nqn.2026-01.io.ashlar:volume:";

/// A volume as hosts see it: a subsystem with one namespace.
pub(super) struct Export {
    pub(super) nqn: Nqn,
    /// Source span, for error reporting.
    pub(super) span: Range<usize>,
    pub(super) subsystem: SubsystemSettings,
}

pub(super) fn settings(
    validator: &mut Validator<'_>,
    tables: &[Spanned<VolumeTable>],
    pools: &BTreeMap<Name, Vec<DeviceSource>>,
) -> (BTreeMap<Name, VolumeSettings>, Vec<Export>) {
    let mut names: BTreeMap<Name, Range<usize>> = BTreeMap::new();
    let (mut volumes, mut exports) = (BTreeMap::new(), Vec::new());
    for table in tables {
        let table = table.get_ref();
        let Some(name) = validator.accept(table.name.span(), Name::parse(table.name.get_ref())) else {
            continue;
        };
        if let Some(before) = names.insert(name.clone(), table.name.span()) {
            let line = validator.line(before);
            validator.reject(table.name.span(), format!("volume {name} is already defined (line {line})"));
            continue;
        }
        let replicas = replicas(validator, &table.replicas, pools);
        let Some(bytes) = size(validator, &table.size) else { continue };
        exports.extend(export(validator, &name, bytes, table));
        if let Some(replicas) = replicas {
            let failure_domain = table.failure_domain.unwrap_or_default();
            volumes.insert(name, VolumeSettings { bytes, replicas, failure_domain });
        }
    }
    (volumes, exports)
}

fn size(validator: &mut Validator<'_>, text: &Spanned<String>) -> Option<u64> {
    let bytes = validator.accept(text.span(), parse_size(text.get_ref()))?;
    if bytes == 0 || !bytes.is_multiple_of(VOLUME_UNIT) {
        let value = text.get_ref();
        validator.reject(
            text.span(),
            format!("{value:?} is invalid; expected a nonzero multiple of {VOLUME_UNIT} B"),
        );
        return None;
    }
    if bytes > VOLUME_BYTES_MAX {
        validator.reject(text.span(), format!("{:?} is too large: at most 256 TiB", text.get_ref()));
        return None;
    }
    Some(bytes)
}

fn replicas(
    validator: &mut Validator<'_>,
    value: &Spanned<ReplicasValue>,
    pools: &BTreeMap<Name, Vec<DeviceSource>>,
) -> Option<Replicas> {
    let span = value.span();
    let before = validator.problem_count();
    let replicas = match value.get_ref() {
        ReplicasValue::Count(number) => {
            match usize::try_from(*number) {
                Ok(count) if (1..=REPLICAS_MAX).contains(&count) => {
                    if count > pools.len() {
                        let available = pools.len();
                        validator.reject(
                        span,
                        format!("{count} replicas require {count} pools, but the configuration has {available}"),
                    );
                    }
                    Replicas::Count(count)
                }
                _ => {
                    validator.reject(span, format!("{number} is invalid; expected 1 to {REPLICAS_MAX}"));
                    return None;
                }
            }
        }
        ReplicasValue::Pools(texts) => {
            if texts.is_empty() || texts.len() > REPLICAS_MAX {
                let count = texts.len();
                validator.reject(
                    span.clone(),
                    format!("{count} pools are listed; expected 1 to {REPLICAS_MAX}, one per replica"),
                );
            }
            let mut listed: Vec<Name> = Vec::new();
            for text in texts {
                let Some(name) = validator.accept(span.clone(), Name::parse(text)) else { continue };
                if !pools.contains_key(&name) {
                    validator.reject(span.clone(), format!("there is no [[pool]] with name = \"{name}\""));
                }
                if listed.contains(&name) {
                    validator.reject(
                        span.clone(),
                        format!("pool {name} is listed twice; replicas must be in different pools"),
                    );
                }
                listed.push(name);
            }
            Replicas::Pools(listed)
        }
    };
    (validator.problem_count() == before).then_some(replicas)
}

fn export(validator: &mut Validator<'_>, name: &Name, bytes: u64, table: &VolumeTable) -> Option<Export> {
    let (span, text) = match &table.nqn {
        Some(nqn) => (nqn.span(), nqn.get_ref().clone()),
        None => (table.name.span(), format!("{NQN_PREFIX}{name}")),
    };
    let nqn = validator.accept(span.clone(), Nqn::parse(&text))?;
    let uuid = match &table.uuid {
        None => identity::namespace_uuid(&nqn, NSID),
        Some(text) => subsystems::uuid(validator, text)?,
    };
    let (serial, model) =
        subsystems::identification(validator, Some(&nqn), table.serial.as_ref(), table.model.as_ref());
    let hosts = subsystems::hosts(validator, &table.hosts, table.allow_any_host.as_ref());
    let block_size = subsystems::block_size(validator, table.block_size.as_ref())?;
    let backend = BackendSettings::Volume { name: name.clone(), bytes };
    let namespaces = BTreeMap::from([(NSID, NamespaceSettings { uuid, block_size, backend })]);
    Some(Export { nqn, span, subsystem: SubsystemSettings { serial, model, hosts, namespaces } })
}
