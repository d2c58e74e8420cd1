//! Validates `[encryption]`, `[dhchap]`, `[discovery]` and the `[[subsystem.key]]` tables, and reads the host keys.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use ashlar_auth::dhchap::{Algorithms, DhGroup};
use ashlar_auth::{DhchapKeys, Hash, KeyError, Requirement, SecurityPolicy};
use ashlar_nvme::Nqn;
use ashlar_target::inventory::HostAccess;
use toml::Spanned;

use super::document::{DhchapTable, Document, EncryptionTable, KeyTable, SubsystemTable};
use super::validation::Validator;

/// Keys per host and mechanism: the current one, and the previous one during a rotation.
const KEYS_MAX: usize = 2;

/// Returns the path of the keyring. The node reads it periodically, and starts even if it is missing (ENCRYPTION E10).
pub(super) fn keyring(
    validator: &mut Validator<'_>,
    table: &EncryptionTable,
    state_directory: &Path,
) -> PathBuf {
    let Some(text) = &table.keyring else { return crate::KEYRING.into() };
    let path = PathBuf::from(text.get_ref());
    if !path.is_absolute() {
        // The value is not quoted, in case it is the key itself.
        validator.reject(text.span(), "expected the absolute path of a keyring file");
    } else if path.starts_with(state_directory) {
        validator.reject(
            text.span(),
            "the keyring must not be in the state directory, which has the keys that it wraps",
        );
    }
    path
}

pub(super) fn algorithms(validator: &mut Validator<'_>, table: &DhchapTable) -> Algorithms {
    let default = Algorithms::default();
    Algorithms {
        hashes: preference(validator, table.hashes.as_ref(), default.hashes, Hash::name),
        groups: preference(validator, table.dh_groups.as_ref(), default.groups, DhGroup::name),
    }
}

/// Validates a list of names from `all`, which is also the default.
fn preference<T: Copy>(
    validator: &mut Validator<'_>,
    listed: Option<&Spanned<Vec<Spanned<String>>>>,
    all: Vec<T>,
    name: fn(T) -> &'static str,
) -> Vec<T> {
    let Some(listed) = listed else { return all };
    let names = all.iter().copied().map(name).collect::<Vec<_>>().join(", ");
    if listed.get_ref().is_empty() {
        validator.reject(listed.span(), format!("the list is empty; expected one or more of {names}"));
    }
    let parse = |text: &Spanned<String>| {
        let found = all.iter().copied().find(|&known| name(known) == text.get_ref());
        let invalid = || format!("{:?} is invalid; expected one of {names}", text.get_ref());
        validator.accept(text.span(), found.ok_or_else(invalid))
    };
    listed.get_ref().iter().filter_map(parse).collect()
}

pub(super) fn discovery(validator: &mut Validator<'_>, document: &Document) -> Arc<SecurityPolicy> {
    let Some(table) = &document.discovery else { return Arc::default() };
    if document.cluster.is_some() || !document.pool.is_empty() {
        let message = "not allowed on a cluster node, where discovery uses the keys of the cluster's hosts";
        validator.reject(table.span(), message);
    }
    let table = table.get_ref();
    let authentication = requirement(table.require_authentication);
    Arc::new(SecurityPolicy { authentication, ..keys(validator, &table.key, &HostAccess::any_read_write()) })
}

pub(super) fn subsystem(
    validator: &mut Validator<'_>,
    table: &SubsystemTable,
    hosts: &HostAccess,
) -> Arc<SecurityPolicy> {
    let authentication = requirement(table.require_authentication);
    let tls = requirement(table.require_tls);
    Arc::new(SecurityPolicy { authentication, tls, ..keys(validator, &table.key, hosts) })
}

fn requirement(is_required: bool) -> Requirement {
    if is_required { Requirement::Required } else { Requirement::Optional }
}

/// Returns a policy that has the keys and requires nothing else.
fn keys(validator: &mut Validator<'_>, tables: &[KeyTable], allowed: &HostAccess) -> SecurityPolicy {
    let mut policy = SecurityPolicy::default();
    for table in tables {
        let span = table.host.span();
        let Some(host) = validator.accept(span.clone(), Nqn::parse(table.host.get_ref())) else { continue };
        // A misspelled NQN would leave the intended host without a key.
        if !allowed.allows(&host) {
            validator.reject(span.clone(), format!("host {host} is not listed in the subsystem's hosts"));
        }
        let keys = Arc::make_mut(policy.hosts.entry(host).or_default());
        let controller = table.dhchap_controller_key_file.as_ref().and_then(|path| read_key(validator, path));
        let host = table.dhchap_key_file.as_ref().and_then(|path| read_key(validator, path));
        keys.dhchap.extend(host.map(|host| DhchapKeys { host, controller }));
        keys.tls.extend(table.tls_key_file.as_ref().and_then(|path| read_key(validator, path)));
        match (&table.dhchap_key_file, &table.dhchap_controller_key_file, &table.tls_key_file) {
            (None, Some(controller), _) => validator.reject(controller.span(), "requires dhchap_key_file"),
            (None, None, None) => validator.reject(span.clone(), "expected dhchap_key_file or tls_key_file"),
            _ => {}
        }
        if keys.dhchap.len().max(keys.tls.len()) > KEYS_MAX {
            validator.reject(
                span,
                format!("a host can have at most {KEYS_MAX} keys: the current and the previous"),
            );
        }
    }
    policy
}

fn read_key<K: FromStr<Err = KeyError>>(validator: &mut Validator<'_>, text: &Spanned<String>) -> Option<K> {
    let path = Path::new(text.get_ref());
    let key = match path.is_absolute() {
        true => ashlar_auth::keys::read_file(path)
            .map_err(|error| format!("failed to read key file {}: {error}", path.display())),
        // The value is not quoted, in case it is the key itself.
        false => Err("expected the absolute path of a file that contains the key".to_owned()),
    };
    validator.accept(text.span(), key)
}

#[cfg(test)]
mod tests {
    use ashlar_auth::DhchapKey;

    use super::*;
    use crate::{Config, ConfigError, Machine};

    const HOST: &str = "nqn.2026-01.io.x:h";

    /// Parses a subsystem for [`HOST`], followed by `text`, which starts on line 6.
    fn parse(text: &str) -> Result<Config, ConfigError> {
        let head = "[[portal]]\nlisten = \"127.0.0.1:0\"\n[[subsystem]]\nnqn = \"nqn.2026-01.io.x:a\"";
        let text = format!("{head}\nhosts = [\"{HOST}\"]\n{text}");
        Config::parse(Path::new("a"), &text, &Machine { cpus: vec![0, 1] })
    }

    fn key_table(parent: &str, host: &str, path: &Path) -> String {
        format!("[[{parent}.key]]\nhost = \"{host}\"\ndhchap_key_file = {path:?}\n")
    }

    fn key_file(directory: &Path, name: &str) -> (DhchapKey, std::path::PathBuf) {
        let key = DhchapKey::generate().expect("generate key");
        let path = directory.join(name);
        std::fs::write(&path, key.expose_text() + "\n").expect("write key");
        (key, path)
    }

    #[test]
    fn keys_are_read_from_files_in_order() {
        let directory = tempfile::tempdir().expect("create directory");
        let [current, controller, previous] = ["a", "b", "c"].map(|name| key_file(directory.path(), name));
        let text = [
            "require_authentication = true\n",
            &key_table("subsystem", HOST, &current.1),
            &format!("dhchap_controller_key_file = {:?}\n", controller.1),
            &key_table("subsystem", HOST, &previous.1),
            &key_table("discovery", HOST, &previous.1),
            "[dhchap]\ndh_groups = [\"ffdhe4096\", \"null\"]\n",
        ];
        let config = parse(&text.concat()).expect("parse");
        let host = Nqn::parse(HOST).expect("parse NQN");
        let policy = &config.subsystems.values().next().expect("one subsystem").security;
        let current = DhchapKeys { host: current.0, controller: Some(controller.0) };
        let previous = DhchapKeys { host: previous.0, controller: None };
        assert_eq!(policy.dhchap_keys(&host), [current, previous.clone()]);
        assert_eq!(policy.authentication, Requirement::Required);
        assert_eq!(config.discovery_security.dhchap_keys(&host), [previous]);
        assert_eq!(config.discovery_security.authentication, Requirement::Optional);
        assert_eq!(config.dhchap.groups, [DhGroup::Ffdhe4096, DhGroup::Null]);
    }

    #[test]
    fn invalid_settings_are_rejected_without_quoting_keys() {
        let directory = tempfile::tempdir().expect("create directory");
        let (key, path) = key_file(directory.path(), "a");
        let damaged = directory.path().join("b");
        let secret = key.expose_text();
        std::fs::write(&damaged, secret.replace(":01:", ":09:")).expect("write key");
        for (text, expected) in [
            (
                key_table("subsystem", HOST, Path::new(&secret)),
                "a:8: subsystem.key.dhchap_key_file: expected",
            ),
            (key_table("subsystem", HOST, &damaged), "invalid key: unsupported hash function"),
            (key_table("discovery", HOST, &path.with_extension("x")), "failed to read key file"),
            (key_table("subsystem", "nqn.2026-01.io.x:g", &path), "not listed in the subsystem's hosts"),
            (key_table("subsystem", HOST, &path).repeat(3), "at most 2 keys"),
            (key_table("discovery", HOST, &path) + "[cluster]", "not allowed on a cluster node"),
            (
                key_table("subsystem", HOST, &path).replace("dhchap_key", "tls_key"),
                "invalid key: wrong prefix",
            ),
            (
                key_table("subsystem", HOST, &path).replace("dhchap_", "dhchap_controller_"),
                "requires dhchap_key_file",
            ),
            (format!("[[subsystem.key]]\nhost = {HOST:?}"), "expected dhchap_key_file or tls_key_file"),
            (format!("[encryption]\nkeyring = {secret:?}"), "expected the absolute path of a keyring"),
            ("[encryption]\nkeyring = \"/var/lib/ashlar/keys\"".to_owned(), "not be in the state directory"),
            ("[dhchap]\nhashes = []".to_owned(), "the list is empty"),
            ("[dhchap]\nhashes = [\"md5\"]".to_owned(), "expected one of sha256, sha384, sha512"),
        ] {
            let error = parse(&text).expect_err(expected).to_string();
            assert!(error.contains(expected) && !error.contains(&secret[10..30]), "{error}");
        }
    }
}
