//! Named API endpoints in the user's configuration directory, like kubectl contexts.
//!
//! ```text
//! $XDG_CONFIG_HOME/ashlar/     or ~/.config/ashlar/
//!   contexts/NAME              a credential file, or a symlink to a node's API socket
//!   current                    the name of the current context
//! ```

use std::env;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use crate::exit::{Exit, Failure, Outcome};

/// Maximum length of a context name, the same as for credential names.
pub const NAME_MAX: usize = 63;

/// The directory in which contexts are stored.
#[derive(Debug, Clone)]
pub struct Contexts(PathBuf);

impl Contexts {
    /// Returns the current user's contexts, or `None` if the user has no configuration directory.
    pub fn for_current_user() -> Option<Self> {
        let env_path = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let directory = env_path("XDG_CONFIG_HOME").or_else(|| Some(env_path("HOME")?.join(".config")));
        directory.map(|directory| Self(directory.join("ashlar")))
    }

    /// Returns where the credential or the link of a context is stored.
    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join("contexts").join(name)
    }

    /// Returns the file that holds the name of the current context.
    pub fn current_file(&self) -> PathBuf {
        self.0.join("current")
    }

    /// Returns the name of the current context.
    pub fn current(&self) -> io::Result<Option<String>> {
        match fs::read_to_string(self.current_file()) {
            Ok(name) if is_valid_name(name.trim()) => Ok(Some(name.trim().to_owned())),
            Ok(_) => Ok(None),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the socket or credential path of the named context.
    pub fn find(&self, name: &str) -> Outcome<PathBuf> {
        let path = self.path(name);
        if is_valid_name(name) && path.symlink_metadata().is_ok() {
            return Ok(path);
        }
        let failure = Failure::new(Exit::NotFound, format!("loading context {name}"), "context not found");
        Err(failure.hint("run `ashlar context list` to see all contexts, or `ashlar context add` to add one"))
    }

    /// Returns the socket or credential path of the current context, if one is set.
    pub fn current_endpoint(&self) -> Outcome<Option<PathBuf>> {
        let current = self.current().map_err(|error| Failure::file("reading the current context", &error))?;
        current.map(|name| self.find(&name)).transpose()
    }

    /// Returns the names of all contexts, sorted.
    pub fn names(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(self.0.join("contexts")) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names: Vec<String> = names.collect::<io::Result<_>>()?;
        names.retain(|name| is_valid_name(name));
        names.sort();
        Ok(names)
    }

    /// Creates the directories with owner-only access, because they hold private keys.
    pub fn create_directories(&self) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.join("contexts"))
    }
}

/// Returns whether a name has 1 to [`NAME_MAX`] lowercase letters, digits and hyphens.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}
