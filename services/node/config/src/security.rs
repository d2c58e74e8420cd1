//! Validates the `[encryption]` and `[dhchap]` tables.

use std::path::{Path, PathBuf};

use ashlar_auth::Hash;
use ashlar_auth::dhchap::{Algorithms, DhGroup};
use toml::Spanned;

use crate::document::{DhchapTable, EncryptionTable};
use crate::validator::Validator;

/// Default keyring file. It need not exist.
const KEYRING: &str = "/etc/ashlar/keyring";

/// Returns the path of the keyring. The node reads it periodically, and starts even if it is missing (ENCRYPTION E10).
pub(super) fn keyring(
    validator: &mut Validator<'_>,
    table: &EncryptionTable,
    state_directory: &Path,
) -> PathBuf {
    let Some(text) = &table.keyring else { return KEYRING.into() };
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

#[cfg(test)]
mod tests {
    use ashlar_auth::DhchapKey;

    use super::*;
    use crate::{Config, ConfigError, Machine};

    fn parse(text: &str) -> Result<Config, ConfigError> {
        Config::parse(Path::new("a"), text, &Machine::with_cpus(vec![0, 1]))
    }

    #[test]
    fn algorithms_keep_their_order() {
        let config = parse("[dhchap]\ndh_groups = [\"ffdhe4096\", \"null\"]\n").expect("parse");
        assert_eq!(config.dhchap.groups, [DhGroup::Ffdhe4096, DhGroup::Null]);
    }

    #[test]
    fn invalid_settings_are_rejected_without_quoting_keys() {
        let secret = DhchapKey::generate().expect("generate key").expose_text();
        for (text, expected) in [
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
