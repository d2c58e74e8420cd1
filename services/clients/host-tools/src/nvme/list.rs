//! `ashlar nvme list`: namespaces with size, format and identity.

use std::collections::BTreeMap;
use std::rc::Rc;

use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format};
use ashlar_client::units::format_bytes;
use ashlar_initiator::Controller;
use ashlar_nvme::admin::IdentifyCommand;
use ashlar_nvme::identify::{Cns, NsIdDescriptor, NsIdDescriptors};
use ashlar_nvme::ids::{Eui64, Nguid};
use ashlar_nvme::{Nqn, Nsid};
use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::admin::{parse_subsystem, with_controller};
use super::discover;
use super::fields::hex;
use crate::connect::{ErrorContext, HostArgs};

/// Options of `ashlar nvme list`.
#[derive(Debug, Clone, Args)]
pub struct ListArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Subsystem NQN. Defaults to all subsystems in the discovery log
    #[arg(short = 'n', long, value_name = "NQN")]
    subsystem: Option<String>,
}

/// Identifiers of a namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Identifiers {
    /// Namespace UUID, if reported.
    pub(crate) uuid: Option<String>,
    /// NGUID, if reported.
    pub(crate) nguid: Option<String>,
    /// EUI64, if reported.
    pub(crate) eui64: Option<String>,
    /// Command Set Identifier, if reported.
    pub(crate) csi: Option<u8>,
}

impl Identifiers {
    /// Decodes a Namespace Identification Descriptor list (CNS 03h).
    pub(crate) fn decode(list: &[u8]) -> Self {
        let mut identifiers = Self::default();
        for descriptor in NsIdDescriptors::new(list) {
            match descriptor {
                NsIdDescriptor::Uuid(bytes) => identifiers.uuid = Some(Uuid::from_bytes(bytes).to_string()),
                NsIdDescriptor::Nguid(Nguid(bytes)) => identifiers.nguid = Some(hex(&bytes)),
                NsIdDescriptor::Eui64(Eui64(bytes)) => identifiers.eui64 = Some(hex(&bytes)),
                NsIdDescriptor::Csi(csi) => identifiers.csi = Some(csi),
            }
        }
        identifiers
    }
}

/// One namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Row {
    subsystem: String,
    nsid: u32,
    bytes: u64,
    block_bytes: u32,
    ana_group: u32,
    #[serde(flatten)]
    identifiers: Identifiers,
}

async fn namespaces(controller: Rc<Controller>, subsystem: Nqn) -> Outcome<Vec<Row>> {
    let listing = ErrorContext::new(format!("listing the namespaces of {subsystem}"));
    let nsids = controller.active_namespaces().await.map_err(|error| listing.failed(&error))?;
    let mut rows = Vec::with_capacity(nsids.len());
    for nsid in nsids {
        let identifying = ErrorContext::new(format!("identifying namespace {nsid} of {subsystem}"));
        let namespace = match controller.namespace(nsid).await {
            Ok(namespace) => namespace,
            // The namespace was removed after it was listed.
            Err(ashlar_initiator::HostError::NoNamespace(_)) => continue,
            Err(error) => return Err(identifying.failed(&error)),
        };
        let list = controller
            .identify(IdentifyCommand::new(Cns::NamespaceDescriptors), nsid)
            .await
            .map_err(|error| identifying.failed(&error))?;
        rows.push(Row {
            subsystem: subsystem.to_string(),
            nsid: nsid.0,
            bytes: namespace.blocks.saturating_mul(u64::from(namespace.block_bytes)),
            block_bytes: namespace.block_bytes,
            ana_group: namespace.identify.anagrpid.get(),
            identifiers: Identifiers::decode(&list),
        });
    }
    Ok(rows)
}

/// Returns the addresses to try for each discovered subsystem: `--address` first, then those in the discovery log.
fn discover_subsystems(host: &HostArgs) -> Outcome<BTreeMap<Nqn, Vec<String>>> {
    let mut addresses: BTreeMap<Nqn, Vec<String>> = BTreeMap::new();
    let over_tcp = |entry: &&discover::Entry| entry.is_nvm() && entry.transport == "Tcp";
    for entry in discover::read(host)?.entries.iter().filter(over_tcp) {
        let Ok(subsystem) = Nqn::parse(&entry.subsystem) else { continue };
        let addresses = addresses.entry(subsystem).or_insert_with(|| vec![host.address.clone()]);
        if !addresses.contains(&entry.endpoint()) {
            addresses.push(entry.endpoint());
        }
    }
    Ok(addresses)
}

/// Lists a subsystem's namespaces through the first address that works.
fn list_namespaces(host: &HostArgs, subsystem: &Nqn, addresses: Vec<String>) -> Outcome<Vec<Row>> {
    let mut result = Ok(Vec::new());
    for address in addresses {
        let host = HostArgs { address, ..host.clone() };
        let nqn = subsystem.clone();
        result = with_controller(&host, subsystem, |controller| namespaces(controller, nqn));
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Runs `ashlar nvme list`.
pub(crate) fn run(args: &ListArgs, format: Format) -> Outcome {
    let addresses = match &args.subsystem {
        Some(text) => BTreeMap::from([(parse_subsystem(text)?, vec![args.host.address.clone()])]),
        None => discover_subsystems(&args.host)?,
    };
    let mut rows: Vec<Row> = Vec::new();
    let mut failures = Vec::new();
    for (subsystem, addresses) in addresses {
        match list_namespaces(&args.host, &subsystem, addresses) {
            Ok(found) => rows.extend(found),
            Err(failure) => failures.push(failure),
        }
    }
    // Print partial results even if some subsystems failed.
    if !rows.is_empty() || failures.is_empty() {
        match format {
            Format::Table => output::print(&table(&rows))?,
            Format::Structured => output::print_document(&rows)?,
        }
    }
    match failures.into_iter().next() {
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

/// Renders one table per subsystem, because an NQN and a UUID do not fit together in 80 columns.
fn table(rows: &[Row]) -> String {
    let mut text = String::new();
    for group in rows.chunk_by(|a, b| a.subsystem == b.subsystem) {
        if !text.is_empty() {
            text.push('\n');
        }
        if let Some(first) = group.first() {
            text.push_str(&first.subsystem);
            text.push('\n');
        }
        let mut table = output::table(&[
            Column::Number("nsid"),
            Column::Number("size"),
            Column::Number("block"),
            Column::Number("ANA group"),
            Column::Text("UUID"),
        ]);
        for row in group {
            let identity = row.identifiers.uuid.clone().or_else(|| row.identifiers.nguid.clone());
            table.add_row([
                Nsid(row.nsid).to_string(),
                format_bytes(row.bytes),
                row.block_bytes.to_string(),
                row.ana_group.to_string(),
                identity.unwrap_or_else(|| "-".to_owned()),
            ]);
        }
        text.push_str(&output::render_table(&table));
    }
    if rows.is_empty() {
        text.push_str("no namespaces\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::identify::NsIdWriter;

    use super::*;

    fn row(subsystem: &str, nsid: u32) -> Row {
        let list = NsIdWriter::default()
            .with(NsIdDescriptor::Uuid([0x11; 16]))
            .with(NsIdDescriptor::Nguid(Nguid([0x22; 16])))
            .with(NsIdDescriptor::Csi(0))
            .finish();
        Row {
            subsystem: subsystem.to_owned(),
            nsid,
            bytes: 1 << 30,
            block_bytes: 4096,
            ana_group: 1,
            identifiers: Identifiers::decode(&*list),
        }
    }

    #[test]
    fn namespaces_are_listed_under_their_subsystem() {
        let rows = [
            row("nqn.2024-01.io.ashlar:a", 1),
            row("nqn.2024-01.io.ashlar:a", 4096),
            row("nqn.2024-01.io.ashlar:b", 1),
        ];
        let text = table(&rows);
        assert_eq!(text.matches("nqn.").count(), 2, "{text}");
        assert_eq!(text.matches("11111111-1111-1111-1111-111111111111").count(), 3, "{text}");
        assert!(text.contains("1 GiB") && text.contains("4096"), "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    }

    #[test]
    fn identifiers_are_decoded_from_descriptor_list() {
        let row = row("nqn.2024-01.io.ashlar:a", 1);
        assert_eq!(row.identifiers.nguid.as_deref(), Some("22222222222222222222222222222222"));
        assert_eq!(row.identifiers.csi, Some(0));
        assert_eq!(row.identifiers.eui64, None);
        assert_eq!(Identifiers::decode(&[1, 2, 3]), Identifiers::default());
    }
}
