//! Finds the configuration changes that a reload cannot apply.

use crate::config::Config;

/// Returns the names of the settings that differ and take effect only after a restart.
pub(crate) fn settings_requiring_restart(running: &Config, new: &Config) -> Vec<&'static str> {
    let settings = [
        ("cores and buffers", running.cores != new.cores),
        ("log.format", running.log.format != new.log.format),
        ("metrics", running.metrics != new.metrics || running.metrics_token_file != new.metrics_token_file),
        ("traces", running.traces != new.traces),
        ("portals", running.portals != new.portals),
        ("state", running.state_directory != new.state_directory),
        ("encryption", running.keyring != new.keyring),
        ("cluster", running.cluster != new.cluster),
        ("pools and devices", running.pools != new.pools || running.classes != new.classes),
        ("scrub", running.scrub != new.scrub),
        ("rebuild", running.rebuild_after != new.rebuild_after),
        ("snapshots", running.index_bytes != new.index_bytes),
    ];
    settings.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::config::Machine;

    fn changes_from_defaults(text: &str) -> Vec<&'static str> {
        let machine = Machine::with_cpus(vec![0, 1]);
        let parse = |text| Config::parse(Path::new("a"), text, &machine).expect("a valid configuration");
        settings_requiring_restart(&parse(""), &parse(text))
    }

    #[test]
    fn log_level_and_authentication_algorithms_need_no_restart() {
        let text = "[log]\nlevel = \"debug\"\n[dhchap]\nhashes = [\"sha512\"]\n";
        assert_eq!(changes_from_defaults(text), [""; 0]);
    }

    #[test]
    fn other_settings_require_a_restart() {
        let text = "[cores]\ncount = 1\n[metrics]\nenabled = false\n[log]\nformat = \"json\"\n";
        assert_eq!(changes_from_defaults(text), ["cores and buffers", "log.format", "metrics"]);
    }
}
