//! Selects the configuration: a file, or the defaults with a few command-line settings.

use std::fmt;
use std::path::{Path, PathBuf};

use clap::Args;
use toml::{Table, Value};

use crate::config::{Config, validate};
use crate::error::ConfigError;
use crate::machine::Machine;

/// The file that is read if it exists and no option selects another source.
const DEFAULT_FILE: &str = "/etc/ashlar/ashlard.toml";

/// Command-line options that select the configuration.
#[derive(Debug, Clone, Args)]
pub struct ConfigArgs {
    /// Configuration file (TOML; see docs/reference/configuration.md) [default: /etc/ashlar/ashlard.toml, if it exists]
    #[arg(long, value_name = "FILE", conflicts_with = "FlagSettings")]
    config: Option<PathBuf>,
    #[command(flatten)]
    flags: FlagSettings,
}

/// Settings for running without a configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub struct FlagSettings {
    /// State directory, instead of a configuration file [default: /var/lib/ashlar]
    #[arg(long, value_name = "DIR", value_parser = absolute_path)]
    state_dir: Option<String>,
    /// NVMe/TCP address for hosts, instead of a configuration file [default: 127.0.0.1:4420]
    #[arg(long, value_name = "IP[:PORT]")]
    portal: Option<String>,
    /// Address for other nodes, instead of a configuration file [default: 127.0.0.1:4421]
    #[arg(long, value_name = "IP[:PORT]")]
    cluster_listen: Option<String>,
    /// Metrics address, instead of a configuration file [default: 127.0.0.1:9420]
    #[arg(long, value_name = "IP:PORT")]
    metrics_listen: Option<String>,
    /// Keyring with the master keys, instead of a configuration file [default: /etc/ashlar/keyring]
    #[arg(long, value_name = "FILE", value_parser = absolute_path)]
    keyring: Option<String>,
    /// Node name, instead of a configuration file [default: the hostname]
    #[arg(long)]
    name: Option<String>,
}

fn absolute_path(text: &str) -> std::io::Result<String> {
    Ok(std::path::absolute(text)?.display().to_string())
}

/// The origin of a node's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigSource {
    /// A TOML file.
    File(PathBuf),
    /// The defaults, overridden by command-line options.
    Flags(FlagSettings),
}

impl ConfigArgs {
    /// Returns the selected source.
    pub fn source(&self) -> ConfigSource {
        self.source_or(Path::new(DEFAULT_FILE))
    }

    fn source_or(&self, default_file: &Path) -> ConfigSource {
        // An inaccessible file must be an error, or an installed node would silently start with other addresses.
        let use_default_file =
            self.flags == FlagSettings::default() && default_file.try_exists().unwrap_or(true);
        match &self.config {
            Some(path) => ConfigSource::File(path.clone()),
            None if use_default_file => ConfigSource::File(default_file.to_owned()),
            None => ConfigSource::Flags(self.flags.clone()),
        }
    }
}

impl ConfigSource {
    /// Loads the configuration and validates it against this machine.
    ///
    /// # Errors
    /// Fails if the file is unreadable or a setting is invalid.
    pub fn load(&self) -> Result<Config, ConfigError> {
        match self {
            Self::File(path) => Config::load(path),
            Self::Flags(flags) => validate(&flags.to_toml(), &Machine::detect())
                .map_err(|problems| ConfigError::Flags { problems }),
        }
    }
}

impl fmt::Display for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Flags(_) => f.write_str("the command-line configuration"),
        }
    }
}

impl FlagSettings {
    /// Renders the equivalent file, so that options and files share their defaults and validation.
    fn to_toml(&self) -> String {
        let table = |keys: &[(&str, &Option<String>)]| -> Table {
            let set = keys.iter().filter_map(|(key, value)| Some((*key, value.as_deref()?)));
            set.map(|(key, value)| (key.to_owned(), Value::from(value))).collect()
        };
        format!(
            "[state]\n{}[encryption]\n{}[metrics]\n{}[cluster]\n{}{}{}",
            table(&[("directory", &self.state_dir)]),
            table(&[("keyring", &self.keyring)]),
            table(&[("listen", &self.metrics_listen)]),
            table(&[("listen", &self.cluster_listen), ("name", &self.name)]),
            if self.portal.is_some() { "[[portal]]\n" } else { "" },
            table(&[("listen", &self.portal)]),
        )
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        args: ConfigArgs,
    }

    fn source(line: &str, default_file: &str) -> Result<ConfigSource, clap::Error> {
        let parsed = CommandLine::try_parse_from(["ashlard"].into_iter().chain(line.split_whitespace()))?;
        Ok(parsed.args.source_or(Path::new(default_file)))
    }

    fn load(line: &str) -> Result<Config, ConfigError> {
        source(line, "/nowhere").expect("parse options").load()
    }

    #[test]
    fn defaults_listen_on_loopback_and_export_nothing() {
        let config = load("").expect("load defaults");
        let portals: Vec<_> = config.portals.iter().map(|portal| portal.listen.to_string()).collect();
        assert_eq!(portals, ["127.0.0.1:4420"]);
        assert_eq!(config.cluster.listen[0].to_string(), "127.0.0.1:4421");
        assert!(config.pools.is_empty());
    }

    #[test]
    fn options_override_defaults() {
        let config = load("--state-dir a\"b --portal 192.0.2.1 --cluster-listen 192.0.2.1:7 --name n1");
        let config = config.expect("load options");
        assert!(config.state_directory.is_absolute() && config.state_directory.ends_with("a\"b"));
        assert_eq!(config.portals[0].listen.to_string(), "192.0.2.1:4420");
        let cluster = config.cluster;
        assert_eq!(cluster.listen[0].port(), 7);
        assert_eq!(cluster.name.expect("name is set").as_str(), "n1");
    }

    #[test]
    fn invalid_option_names_the_setting() {
        let error = load("--portal nonsense").expect_err("invalid address").to_string();
        assert!(error.starts_with("invalid option for portal.listen: \"nonsense\""), "{error}");
    }

    #[test]
    fn default_file_is_used_only_without_options() {
        let file = |path: &str| Some(ConfigSource::File(path.into()));
        assert_eq!(source("", "/dev/null").ok(), file("/dev/null"));
        assert_eq!(source("--config /a", "/dev/null").ok(), file("/a"));
        assert!(matches!(source("--name a", "/dev/null"), Ok(ConfigSource::Flags(_))));
        assert!(source("--config /a --name a", "/dev/null").is_err());
    }
}
