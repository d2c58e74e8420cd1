//! The names by which users know volumes, hosts and snapshots, in place of generated ones.
//!
//! The messages of the API name objects as its requests do, such as `volume pvc-18545714-…`. [`Names::apply`] replaces
//! those words, except in backticks: a command needs the generated name.

use std::collections::HashMap;

use ashlar_client::describe::volume::{claim, proxmox_disk};
use ashlar_client::display::{format_time, machine_name};
use ashlar_proto::names::SUBSYSTEM_NQN_PREFIX;
use ashlar_proto::v1::{TrashedVolume, Volume};
use prost_types::Timestamp;

/// The length of the random end of a generated name: the last part of a UUID, or the suffix of a Proxmox VE disk.
const SUFFIX_DIGITS: usize = 12;

/// The length of the start of a UUID, by which it is abbreviated.
const SHORT_UUID_DIGITS: usize = 8;

/// Returns the name that Kubernetes or Proxmox VE has for a volume.
pub(crate) fn alias(volume: &Volume) -> Option<String> {
    claim(volume).or_else(|| proxmox_disk(volume).map(str::to_owned))
}

/// Like [`alias`]. The trash has no labels, so a Proxmox VE disk is recognized by its name.
pub(crate) fn trashed_alias(volume: &TrashedVolume) -> Option<&str> {
    if !volume.claim.is_empty() {
        return Some(&volume.claim);
    }
    let suffix = generated_suffix(&volume.former_name)?;
    let disk = volume.former_name.strip_suffix(suffix)?.strip_suffix('-')?;
    let (guest, _) = disk.strip_prefix("vm-").or_else(|| disk.strip_prefix("base-"))?.split_once('-')?;
    guest.parse::<u32>().is_ok().then_some(disk)
}

/// Returns the name of the machine in a generated NQN. Any other NQN loses its date and domain.
pub(crate) fn host(nqn: &str) -> String {
    let name = machine_name(nqn);
    let name = name.strip_prefix("nqn.").and_then(|rest| rest.split_once(':')).map_or(name, |(_, own)| own);
    match name.strip_prefix("uuid:").and_then(|uuid| uuid.get(..SHORT_UUID_DIGITS)) {
        Some(start) => format!("uuid:{start}…"),
        None => name.to_owned(),
    }
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns `None` for a name that a person has chosen. It could also be a word of a message, or the name of a node.
fn generated_suffix(name: &str) -> Option<&str> {
    name.rsplit_once('-').map(|(_, suffix)| suffix).filter(|suffix| is_hex(suffix, SUFFIX_DIGITS))
}

/// Spells `POLICY-VOLUME_ID-UNIX_TIME` with a readable time and without the ID.
fn policy_snapshot(name: &str) -> Option<String> {
    let (rest, time) = name.rsplit_once('-')?;
    let (policy, volume) = rest.rsplit_once('-')?;
    let seconds = i64::from(time.parse::<u32>().ok()?);
    is_hex(volume, SUFFIX_DIGITS)
        .then(|| format!("{policy} {}", format_time(Some(Timestamp { seconds, nanos: 0 }))))
}

/// Removes the ID from `backup:TARGET:ID`.
fn backup_snapshot(name: &str) -> Option<String> {
    let (rest, id) = name.rsplit_once(':')?;
    (rest.starts_with("backup:") && is_hex(id, SHORT_UUID_DIGITS)).then(|| rest.to_owned())
}

fn is_in_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_./:~…".contains(character)
}

fn count_each(names: impl Iterator<Item = String>) -> HashMap<String, usize> {
    let mut counts = HashMap::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    counts
}

#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The aliases of volumes by their generated names, with and without the project.
    volumes: HashMap<String, String>,
}

impl Names {
    /// An ambiguous alias, such as that of a claim that was created again, keeps the end of the generated name.
    pub(crate) fn new(volumes: &[Volume], trash: &[TrashedVolume]) -> Self {
        let own_names = volumes.iter().map(|volume| volume.display_name.clone());
        let qualified = volumes.iter().map(|volume| format!("{}/{}", volume.project, volume.display_name));
        let uses = count_each(own_names.chain(qualified).chain(volumes.iter().filter_map(alias)));
        let trashed_uses = count_each(trash.iter().filter_map(trashed_alias).map(str::to_owned));
        let mut names = Self::default();
        for volume in trash {
            let Some(alias) = trashed_alias(volume) else { continue };
            let Some(suffix) = generated_suffix(&volume.former_name) else { continue };
            let is_unique = trashed_uses[alias] == 1 && !uses.contains_key(alias);
            let title = if is_unique { alias.to_owned() } else { format!("{alias} (…{suffix})") };
            for name in [&volume.former_name, &volume.display_name] {
                if !uses.contains_key(name) {
                    names.volumes.insert(format!("{}/{name}", volume.project), title.clone());
                    names.volumes.insert(name.clone(), title.clone());
                }
            }
        }
        for volume in volumes {
            let name = &volume.display_name;
            let (Some(alias), Some(suffix)) = (alias(volume), generated_suffix(name)) else { continue };
            let title = if uses[&alias] == 1 { alias } else { format!("{alias} (…{suffix})") };
            if uses[name] == 1 {
                names.volumes.insert(name.clone(), title.clone());
            }
            names.volumes.insert(format!("{}/{name}", volume.project), title);
        }
        names
    }

    /// Replaces the generated names in a message, or in a single name.
    pub(crate) fn apply(&self, text: &str) -> String {
        let mut result = String::with_capacity(text.len());
        let mut is_code = false;
        for part in text.split_inclusive(|character| !is_in_name(character)) {
            let word = part.trim_end_matches(|character| !is_in_name(character) || ".:".contains(character));
            let replacement = if is_code { None } else { self.replacement(word) };
            result += replacement.as_deref().unwrap_or(word);
            result += &part[word.len()..];
            is_code ^= part.ends_with('`');
        }
        result
    }

    fn replacement(&self, word: &str) -> Option<String> {
        if word.starts_with("nqn.") && !word.starts_with(SUBSYSTEM_NQN_PREFIX) {
            return Some(host(word));
        }
        self.volumes.get(word).cloned().or_else(|| policy_snapshot(word)).or_else(|| backup_snapshot(word))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_client::describe::volume::PROXMOX_NAME_LABEL;
    use ashlar_proto::v1::VolumeSpec;
    use ashlar_proto::{PVC_NAME_LABEL, PVC_NAMESPACE_LABEL};

    use super::*;

    const OLD: &str = "pvc-18545714-5d23-40ba-9efc-00000000000a";
    const NEW: &str = "pvc-18545714-5d23-40ba-9efc-00000000000b";

    fn volume(name: &str, labels: &[(&str, &str)]) -> Volume {
        let labels = labels.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        Volume {
            display_name: name.to_owned(),
            project: "apps".to_owned(),
            spec: Some(VolumeSpec { labels, ..VolumeSpec::default() }),
            ..Volume::default()
        }
    }

    fn claimed(name: &str) -> Volume {
        volume(name, &[(PVC_NAMESPACE_LABEL, "shop"), (PVC_NAME_LABEL, "orders")])
    }

    #[test]
    fn generated_names_are_replaced_except_in_commands() {
        let disk = volume("vm-100-disk-0-3f2a9c01d4e7", &[(PROXMOX_NAME_LABEL, "vm-100-disk-0")]);
        let names = Names::new(&[claimed(NEW), disk], &[]);
        assert_eq!(
            names.apply(&format!("for volume apps/{NEW}: run `ashlar volume show {NEW}` ({NEW}@one, ä).")),
            format!("for volume shop/orders: run `ashlar volume show {NEW}` (shop/orders@one, ä).")
        );
        let cases = [
            ("vm-100-disk-0-3f2a9c01d4e7", "vm-100-disk-0"),
            ("host nqn.2026-01.io.ashlar:csi.worker.example.8329ea62… was", "host worker.example was"),
            ("nqn.2026-01.io.ashlar:host.web1.0123456789abcdef.8329ea62…", "web1"),
            ("nqn.2014-08.org.nvmexpress:uuid:8329ea62-dee9-8004-916a-b36cca7c3201", "uuid:8329ea62…"),
            ("nqn.2026-01.com.example:db1", "db1"),
            ("every-hour-3f2a9c01d4e7-1800000000", "every-hour 2027-01-15T08:00:00Z"),
            ("backup:offsite:8329ea62", "backup:offsite"),
            ("before-upgrade-2", "before-upgrade-2"),
        ];
        for (text, expected) in cases {
            assert_eq!(names.apply(text), expected);
        }
    }

    #[test]
    fn disk_in_the_trash_is_recognized_by_its_name() {
        let shown = |name: &str| {
            let trashed = TrashedVolume { former_name: name.to_owned(), ..TrashedVolume::default() };
            Names::new(&[], &[trashed]).apply(name)
        };
        assert_eq!(shown("vm-100-disk-0-3f2a9c01d4e7"), "vm-100-disk-0");
        assert_eq!(shown("vm-images-old-3f2a9c01d4e7"), "vm-images-old-3f2a9c01d4e7");
    }

    #[test]
    fn chosen_name_stays_because_it_may_be_any_word() {
        assert_eq!(Names::new(&[claimed("a")], &[]).apply("node a is down"), "node a is down");
    }

    #[test]
    fn volumes_of_one_claim_can_be_told_apart() {
        let both = format!("{OLD}, {NEW}");
        let names = Names::new(&[claimed(OLD), claimed(NEW)], &[]);
        assert_eq!(names.apply(&both), "shop/orders (…00000000000a), shop/orders (…00000000000b)");
        let trash = [TrashedVolume {
            former_name: OLD.to_owned(),
            display_name: format!("{OLD}~1f0c93ab"),
            claim: "shop/orders".to_owned(),
            ..TrashedVolume::default()
        }];
        assert_eq!(
            Names::new(&[claimed(NEW)], &trash).apply(&both),
            "shop/orders (…00000000000a), shop/orders"
        );
        assert_eq!(Names::new(&[], &trash).apply(OLD), "shop/orders");
    }
}
