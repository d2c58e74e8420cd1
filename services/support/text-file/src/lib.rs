//! Reads the text files that people save for Ashlar: keys, credentials, certificates and configuration.
//!
//! Editors and shells on Windows add a byte-order mark or write UTF-16, and a mistyped path can name a disk image.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use zeroize::Zeroizing;

/// What a file is expected to contain. `docs/reference/cli.md` states the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kind {
    /// Completes "too large for".
    contents: &'static str,
    kib_max: u64,
}

impl Kind {
    /// A key, a password, a token, a URL or an identifier.
    const VALUE: Self = Self { contents: "a single value", kib_max: 16 };
    pub const KEYRING: Self = Self { contents: "a keyring", kib_max: 64 };
    pub const CREDENTIAL: Self = Self { contents: "a credential", kib_max: 256 };
    const PEM: Self = Self { contents: "certificates or a private key", kib_max: 1024 };
    pub const CONFIGURATION: Self = Self { contents: "a configuration", kib_max: 1024 };
}

/// Returns the text of a file in UTF-8, or in UTF-16 with a byte-order mark. The file may be a pipe.
///
/// # Errors
/// Fails with [`ErrorKind::InvalidData`] if the file is too large for its kind, or is not such a text. No error quotes
/// the path or the contents.
pub fn read(path: &Path, kind: Kind) -> io::Result<Zeroizing<String>> {
    let Kind { contents, kib_max } = kind;
    let bytes_max = kib_max << 10;
    let file = File::open(path)?;
    // A buffer that grows would leave copies of a secret behind.
    let mut bytes = Zeroizing::new(Vec::with_capacity(file.metadata()?.len().min(bytes_max) as usize + 1));
    if file.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(invalid(format!(
            "the file is too large for {contents} (at most {kib_max} KiB); check that it is the right one"
        )));
    }
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    let text = Zeroizing::new(text.into_owned());
    if is_malformed || text.contains('\0') {
        return Err(invalid(
            "the file is not text in UTF-8; check that it is the right one, and save it as UTF-8",
        ));
    }
    Ok(text)
}

/// Returns the one value in a file, such as a key or a URL, without the white space around it.
///
/// # Errors
/// Like [`read`]. An empty file is refused too, because an empty value would turn encryption or authentication off.
pub fn read_value(path: &Path) -> io::Result<Zeroizing<String>> {
    match read(path, Kind::VALUE)?.trim() {
        "" => Err(io::Error::new(ErrorKind::UnexpectedEof, "the file is empty")),
        value if value.contains('\n') => Err(invalid("the file has several lines; keep only the value")),
        value => Ok(Zeroizing::new(value.to_owned())),
    }
}

/// Returns the certificates or keys in a file, without the indentation that a copy from YAML or a mail has.
///
/// # Errors
/// Like [`read_value`], except that there can be several lines.
pub fn read_pem(path: &Path) -> io::Result<Zeroizing<String>> {
    let text = read(path, Kind::PEM)?;
    let lines = Vec::from_iter(text.trim().lines().map(str::trim));
    if lines.is_empty() {
        return Err(io::Error::new(ErrorKind::UnexpectedEof, "the file is empty"));
    }
    Ok(Zeroizing::new(lines.join("\n")))
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;

    fn saved(bytes: impl AsRef<[u8]>) -> NamedTempFile {
        let file = NamedTempFile::new().expect("create file");
        std::fs::write(&file, bytes).expect("write file");
        file
    }

    fn utf16(text: &str, encode: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(encode).collect()
    }

    #[test]
    fn value_is_the_same_however_it_was_saved() {
        for bytes in [
            "pässword".into(),
            "\u{feff}pässword\r\n".into(),
            "\n  pässword \n\n".into(),
            utf16("\u{feff}pässword\r\n", u16::to_le_bytes),
            utf16("\u{feff}pässword\n", u16::to_be_bytes),
        ] {
            assert_eq!(*read_value(saved(&bytes).path()).expect("read value"), "pässword", "{bytes:?}");
        }
    }

    #[test]
    fn refusal_names_the_cause_but_not_the_contents() {
        for (bytes, cause) in [
            (b"hush\xe4".into(), "UTF-8"),
            (utf16("hush", u16::to_le_bytes), "UTF-8"),
            (b"hush\nhush".into(), "several lines"),
            ("\u{feff} \r\n".into(), "empty"),
            ("hush".repeat(5000).into(), "at most 16 KiB"),
        ] {
            let message = read_value(saved(bytes).path()).expect_err(cause).to_string();
            assert!(message.contains(cause) && !message.contains("hush"), "{message}");
        }
    }

    #[test]
    fn endless_file_is_refused() {
        let error = read(Path::new("/dev/zero"), Kind::CONFIGURATION).expect_err("the file has no end");
        assert!(error.to_string().contains("too large for a configuration"), "{error}");
    }

    #[test]
    fn pem_loses_its_indentation() {
        assert_eq!(*read_pem(saved("\r\n  -----A\r\n  b \r\n").path()).expect("read file"), "-----A\nb");
    }
}
