//! Master keys, and the file that has one on each line.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::{fmt, fs, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use openssl::sha::Sha256;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{CipherError, Entropy};

/// The first field of a key's text.
const PREFIX: &str = "ashlar-key-1";

const KEY_BYTES: usize = 32;

/// Maximum number of keys in a keyring. Every report of a node lists them.
const KEYS_MAX: usize = 32;

/// The fingerprint of a master key, written as 16 hexadecimal digits. It is not secret.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct KeyId(u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for KeyId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid = text.len() == 16 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
        match u64::from_str_radix(text, 16) {
            Ok(id) if is_valid => Ok(Self(id)),
            _ => Err("a key ID has 16 hexadecimal digits"),
        }
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for KeyId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// A key that wraps other secrets. Clones share its memory.
#[derive(Clone)]
pub struct MasterKey {
    id: KeyId,
    pub(crate) bytes: Arc<Zeroizing<Vec<u8>>>,
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MasterKey").field(&self.id).finish()
    }
}

impl MasterKey {
    fn new(bytes: Zeroizing<Vec<u8>>) -> Self {
        let mut hash = Sha256::new();
        hash.update(PREFIX.as_bytes());
        hash.update(&bytes);
        let id = hash.finish().into_iter().take(8).fold(0, |id, byte| id << 8 | u64::from(byte));
        Self { id: KeyId(id), bytes: Arc::new(bytes) }
    }

    /// Returns a new key.
    ///
    /// # Errors
    /// Fails if `entropy` does.
    pub fn generate(entropy: &dyn Entropy) -> Result<Self, CipherError> {
        let mut bytes = Zeroizing::new(vec![0; KEY_BYTES]);
        entropy.fill(&mut bytes)?;
        Ok(Self::new(bytes))
    }

    /// Returns the fingerprint.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the key's line in a keyring, with the newline.
    pub fn expose_line(&self) -> Zeroizing<String> {
        let secret = Zeroizing::new(STANDARD.encode(&self.bytes[..]));
        Zeroizing::new([PREFIX, ":", &self.id.to_string(), ":", &secret, "\n"].concat())
    }

    fn parse(line: &str) -> Result<Self, &'static str> {
        let [PREFIX, id, secret] = Vec::from_iter(line.split(':'))[..] else {
            return Err("expected a key from `ashlar key generate`");
        };
        const MISMATCH: &str = "the key does not match its ID; copy it again";
        let bytes = Zeroizing::new(STANDARD.decode(secret).map_err(|_| MISMATCH)?);
        if bytes.len() != KEY_BYTES {
            return Err(MISMATCH);
        }
        let key = Self::new(bytes);
        if id.parse::<KeyId>() != Ok(key.id) {
            return Err(MISMATCH);
        }
        Ok(key)
    }
}

/// A keyring file is unusable.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// It cannot be read.
    #[error(transparent)]
    Read(#[from] io::Error),
    /// The line with this number is invalid.
    #[error("line {0}: {1}")]
    Line(usize, &'static str),
    /// It has too many keys.
    #[error("a keyring can have at most {KEYS_MAX} keys; remove unused ones")]
    TooManyKeys,
}

/// Distinct master keys, in the order in which they were added.
#[derive(Debug, Clone, Default)]
pub struct Keyring(Vec<MasterKey>);

impl FromIterator<MasterKey> for Keyring {
    fn from_iter<I: IntoIterator<Item = MasterKey>>(keys: I) -> Self {
        let mut keyring = Self::default();
        for key in keys {
            if keyring.get(key.id).is_err() {
                keyring.0.push(key);
            }
        }
        keyring
    }
}

impl FromStr for Keyring {
    type Err = KeyringError;

    /// Ignores blank lines, and those that start with `#`.
    fn from_str(text: &str) -> Result<Self, KeyringError> {
        let lines = (1..).zip(text.lines().map(str::trim));
        let keys = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let keys = keys
            .map(|(number, line)| MasterKey::parse(line).map_err(|cause| KeyringError::Line(number, cause)));
        keys.collect::<Result<Self, _>>()?.within_limit()
    }
}

impl Keyring {
    /// Returns a warning if all users may read a file.
    pub fn permission_warning(path: &Path) -> Option<String> {
        let is_public = fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o004 != 0);
        is_public.then(|| format!("all users can read keyring {}; run `chmod o-r` on it", path.display()))
    }

    /// Returns the keyring, unless it has more keys than a file may.
    ///
    /// # Errors
    /// Fails with [`KeyringError::TooManyKeys`].
    pub fn within_limit(self) -> Result<Self, KeyringError> {
        if self.0.len() <= KEYS_MAX { Ok(self) } else { Err(KeyringError::TooManyKeys) }
    }

    pub fn keys(&self) -> impl Iterator<Item = MasterKey> {
        self.0.iter().cloned()
    }

    /// Iterates over their fingerprints.
    pub fn ids(&self) -> impl Iterator<Item = KeyId> {
        self.0.iter().map(MasterKey::id)
    }

    /// Looks up a key.
    ///
    /// # Errors
    /// Fails with [`CipherError::MissingKey`].
    pub fn get(&self, id: KeyId) -> Result<&MasterKey, CipherError> {
        self.0.iter().find(|key| key.id == id).ok_or(CipherError::MissingKey(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SystemEntropy;

    fn generate() -> MasterKey {
        MasterKey::generate(&SystemEntropy).expect("generate key")
    }

    #[test]
    fn keyring_keeps_the_order_and_ignores_comments_and_duplicates() {
        let first = generate();
        let second = generate();
        let text = format!("# 2026\r\n {0}\n{1}{0}", *first.expose_line(), *second.expose_line());
        let keyring: Keyring = text.parse().expect("parse keyring");
        assert!(keyring.ids().eq([first.id(), second.id()]));
        let many = String::from_iter((0..=KEYS_MAX).map(|_| generate().expose_line().to_string()));
        assert!(matches!(many.parse::<Keyring>(), Err(KeyringError::TooManyKeys)));
    }

    #[test]
    fn any_typo_is_an_error_that_does_not_quote_the_key() {
        let key = generate();
        let line = key.expose_line().trim().to_owned();
        let secret = &line[line.len() - 30..][..12];
        for at in 0..line.len() {
            let other = if line.as_bytes()[at] == b'0' { "1" } else { "0" };
            for replacement in [other, ""] {
                let typo = format!("\n{}{replacement}{}", &line[..at], &line[at + 1..]);
                let error = typo.parse::<Keyring>().expect_err(&typo).to_string();
                assert!(error.starts_with("line 2: ") && !error.contains(secret), "{error}");
            }
        }
        assert_eq!(format!("{key:?}"), format!("MasterKey({})", key.id()));
    }
}
