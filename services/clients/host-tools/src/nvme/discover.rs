//! `ashlar nvme discover`: prints the discovery log and the matching `nvme connect` commands.

use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, Column, Format};
use ashlar_initiator::{DiscoveryLog, HostConfig, discover};
use ashlar_nvme::ids::HostId;
use ashlar_nvme::log::DiscoveryEntry;
use ashlar_nvme::log::discovery::{
    AddressFamily, SecureChannel, SubsystemType, TREQ_DISABLE_SQ_FLOW, TransportType, eflags,
};
use ashlar_nvme::pdu::DigestUse;
use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::admin::admin_config;
use super::fields::ascii;
use crate::connect::{self, ErrorContext, HostArgs};
use crate::data_cores::DataCores;

/// Follows the connect commands. A discovery log does not show whether a subsystem requires authentication.
const KEY_HINT: &str =
    "# For a host that has keys, use the commands from `ashlar volume connect VOLUME --host NQN`.\n";

/// Options of `ashlar nvme discover`.
#[derive(Debug, Clone, Args)]
pub struct DiscoverArgs {
    #[command(flatten)]
    host: HostArgs,
}

/// A decoded discovery log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Entry {
    /// NQN of the subsystem.
    pub(crate) subsystem: String,
    /// SUBTYPE by name.
    pub(crate) kind: String,
    /// TRTYPE by name.
    pub(crate) transport: String,
    /// ADRFAM by name.
    pub(crate) family: String,
    /// TRADDR.
    pub(crate) address: String,
    /// TRSVCID.
    pub(crate) service: String,
    /// PORTID.
    pub(crate) port_id: u16,
    /// TREQ: secure channel by name.
    pub(crate) secure_channel: String,
    /// TREQ: submission queue flow control can be disabled.
    pub(crate) can_disable_sq_flow_control: bool,
    /// EFLAGS: a persistent connection is supported.
    pub(crate) persistent_discovery: bool,
    /// The nvme-cli command for this entry.
    pub(crate) command: String,
}

/// A discovery log, decoded. This is the JSON document of `ashlar nvme discover -o json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct DiscoveryReport {
    /// Host NQN used for discovery. The target lists only the subsystems that this host may access.
    pub(crate) host: String,
    /// GENCTR.
    pub(crate) generation: u64,
    /// Entries in the log's order.
    pub(crate) entries: Vec<Entry>,
}

/// Returns the name of a known code, or the code in hexadecimal.
fn code_name<T: std::fmt::Debug>(code: u8, known: Result<T, impl Sized>) -> String {
    known.map_or_else(|_| format!("{code:#04x}"), |name| format!("{name:?}"))
}

impl Entry {
    fn decode(entry: &DiscoveryEntry, config: &HostConfig) -> Self {
        let subtype = SubsystemType::try_from(entry.subtype);
        let subsystem = ascii(&entry.subnqn);
        let address = ascii(&entry.traddr);
        let service = ascii(&entry.trsvcid);
        let transport = TransportType::try_from(entry.trtype);
        let verb = match subtype {
            Ok(SubsystemType::Nvm) => "connect",
            _ => "discover",
        };
        let command = match transport {
            Ok(TransportType::Tcp) => command(verb, &subsystem, &address, &service, config),
            _ => String::new(),
        };
        Self {
            kind: code_name(entry.subtype, subtype),
            transport: code_name(entry.trtype, transport),
            family: code_name(entry.adrfam, AddressFamily::try_from(entry.adrfam)),
            port_id: entry.portid.get(),
            secure_channel: code_name(entry.treq & 3, SecureChannel::try_from(entry.treq & 3)),
            can_disable_sq_flow_control: entry.treq & TREQ_DISABLE_SQ_FLOW != 0,
            persistent_discovery: entry.eflags.get() & eflags::EPCSD != 0,
            subsystem,
            address,
            service,
            command,
        }
    }

    /// Returns an abbreviation of SUBTYPE for table output.
    fn short_kind(&self) -> &str {
        match self.kind.as_str() {
            "CurrentDiscovery" => "current",
            "DiscoveryReferral" => "referral",
            "Nvm" => "NVM",
            other => other,
        }
    }

    /// Returns `ADDRESS:PORT`, followed by the transport if it is not TCP.
    pub(crate) fn endpoint(&self) -> String {
        let address = if self.address.contains(':') {
            format!("[{}]:{}", self.address, self.service)
        } else {
            format!("{}:{}", self.address, self.service)
        };
        if self.transport == "Tcp" { address } else { format!("{address} {}", self.transport) }
    }

    /// Returns whether the entry is an NVM subsystem.
    pub(crate) fn is_nvm(&self) -> bool {
        self.kind == "Nvm"
    }
}

/// Builds an nvme-cli command line. It includes the host NQN and ID, because targets authorize hosts by NQN.
fn command(verb: &str, subsystem: &str, address: &str, service: &str, config: &HostConfig) -> String {
    let HostId(id) = config.host_id;
    let mut line = format!("nvme {verb} -t tcp -a {} -s {}", shell_quote(address), shell_quote(service));
    if verb == "connect" {
        line += &format!(" -n {}", shell_quote(subsystem));
    }
    line +=
        &format!(" --hostnqn={} --hostid={}", shell_quote(config.host_nqn.as_str()), Uuid::from_bytes(id));
    if config.header_digest == DigestUse::On {
        line += " --hdr-digest";
    }
    if config.data_digest == DigestUse::On {
        line += " --data-digest";
    }
    if verb == "connect" {
        line += &format!(" {}", ashlar_nvme::NVME_CONNECT_OPTIONS);
    }
    line
}

/// Quotes `text` as one shell word. Strings from a target are untrusted.
fn shell_quote(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/%@+,".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

fn decode(log: &DiscoveryLog, config: &HostConfig) -> DiscoveryReport {
    DiscoveryReport {
        host: config.host_nqn.to_string(),
        generation: log.generation,
        entries: log.entries.iter().map(|entry| Entry::decode(entry, config)).collect(),
    }
}

/// Reads the discovery log of the target.
pub(crate) fn read(args: &HostArgs) -> Outcome<DiscoveryReport> {
    let address = connect::resolve(&args.address)?;
    let config = admin_config(args)?;
    let cores = DataCores::start(vec![None])?;
    let core_config = config.clone();
    let log = cores.run(move || async move {
        let action = ErrorContext::new(format!("reading the discovery log of {address}"));
        discover(address, &core_config).await.map_err(|error| action.failed(&error))
    });
    cores.stop();
    Ok(decode(&log?, &config))
}

impl DiscoveryReport {
    fn render(&self) -> String {
        let mut table =
            output::table(&[Column::Text("subsystem"), Column::Text("type"), Column::Text("address")]);
        for entry in &self.entries {
            table.add_row([entry.subsystem.clone(), entry.short_kind().to_owned(), entry.endpoint()]);
        }
        let mut text = format!("{} entries, generation {}\n", self.entries.len(), self.generation);
        text.push_str(&format!("as host {}\n\n", self.host));
        text.push_str(&output::render_table(&table));
        let commands: Vec<_> =
            self.entries.iter().filter(|entry| entry.is_nvm() && !entry.command.is_empty()).collect();
        if !commands.is_empty() {
            text.push_str("\nTo connect from Linux, as root:\n");
            text.extend(commands.iter().map(|entry| format!("{}\n", entry.command)));
            text.push_str(KEY_HINT);
        }
        text
    }
}

/// Prints a decoded log.
pub(crate) fn print(report: &DiscoveryReport, format: Format) -> Outcome {
    match format {
        Format::Table => output::print(&report.render()),
        Format::Structured => output::print_document(report),
    }
}

/// Runs `ashlar nvme discover`.
pub(crate) fn run(args: &DiscoverArgs, format: Format) -> Outcome {
    print(&read(&args.host)?, format)
}

#[cfg(test)]
mod tests {
    use ashlar_nvme::{Nqn, Wire};

    use super::*;

    fn config() -> HostConfig {
        let nqn = Nqn::parse("nqn.2024-01.example:host").expect("parse NQN");
        HostConfig::new(nqn, HostId([7; 16]))
    }

    fn entry(subtype: SubsystemType, nqn: &str) -> DiscoveryEntry {
        let mut entry = DiscoveryEntry::zeroed();
        entry.trtype = TransportType::Tcp.code();
        entry.adrfam = AddressFamily::Ipv4.code();
        entry.subtype = subtype.code();
        entry.treq = TREQ_DISABLE_SQ_FLOW;
        entry.trsvcid = ashlar_nvme::identify::ascii_field("4420");
        entry.traddr = ashlar_nvme::identify::ascii_field("192.0.2.7");
        for (to, from) in entry.subnqn.iter_mut().zip(nqn.bytes()) {
            *to = from;
        }
        entry
    }

    #[test]
    fn each_subsystem_has_a_connect_command() {
        let log = DiscoveryLog {
            generation: 3,
            entries: vec![
                entry(SubsystemType::CurrentDiscovery, "nqn.2014-08.org.nvmexpress.discovery"),
                entry(SubsystemType::Nvm, "nqn.2024-01.io.ashlar:demo"),
            ],
        };
        let text = decode(&log, &config()).render();
        let line = "nvme connect -t tcp -a 192.0.2.7 -s 4420 -n nqn.2024-01.io.ashlar:demo \
                    --hostnqn=nqn.2024-01.example:host --hostid=07070707-0707-0707-0707-070707070707";
        assert!(text.contains(&format!("{line} {}\n", ashlar_nvme::NVME_CONNECT_OPTIONS)), "{text}");
        assert_eq!(text.matches("nvme connect").count(), 1, "{text}");
        assert!(text.ends_with(KEY_HINT), "{text}");
        assert!(text.contains("2 entries, generation 3"), "{text}");
        // The well-known discovery NQN is not wrapped.
        assert!(text.contains(" nqn.2014-08.org.nvmexpress.discovery"), "{text}");
        assert!(text.contains("192.0.2.7:4420\n"), "{text}");
    }

    #[test]
    fn connect_command_includes_requested_digests() {
        let mut config = config();
        config.data_digest = DigestUse::On;
        let entry = Entry::decode(&entry(SubsystemType::Nvm, "nqn.2024-01.io.ashlar:demo"), &config);
        assert!(entry.command.contains(" --data-digest "), "{}", entry.command);
    }

    #[test]
    fn untrusted_nqn_is_shell_quoted() {
        let entry = Entry::decode(&entry(SubsystemType::Nvm, "nqn.2024-01.x:a;reboot $(id) 'q'"), &config());
        assert!(entry.command.contains(r"-n 'nqn.2024-01.x:a;reboot $(id) '\''q'\''' "), "{}", entry.command);
    }

    #[test]
    fn unknown_codes_are_shown_as_numbers() {
        let mut raw = entry(SubsystemType::Nvm, "nqn.2024-01.io.ashlar:demo");
        raw.trtype = 0x77;
        let entry = Entry::decode(&raw, &config());
        assert_eq!(entry.transport, "0x77");
        assert_eq!(entry.command, "");
    }
}
