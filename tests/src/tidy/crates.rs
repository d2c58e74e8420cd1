//! Enforces the crate dependency rules of design §4.

use super::finding::{Finding, Rule};
use super::source::Source;

/// The workspace crates that each crate may depend on. Unlisted crates are reported, so that a new crate's layer is
/// chosen explicitly.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("ashlar-nvme", &[]),
    ("ashlar-auth", &["ashlar-nvme", "ashlar-tls"]),
    ("ashlar-proto", &["ashlar-text-file"]),
    ("ashlar-io", &[]),
    ("ashlar-backup", &[]),
    ("ashlar-transfer", &["ashlar-backup", "ashlar-io"]),
    ("ashlar-features", &[]),
    ("ashlar-cipher", &[]),
    ("ashlar-tls", &[]),
    ("ashlar-http", &[]),
    ("ashlar-text-file", &[]),
    ("ashlar-reactor", &["ashlar-io", "ashlar-tls"]),
    ("ashlar-store", &["ashlar-io"]),
    ("ashlar-replication", &["ashlar-io", "ashlar-store"]),
    ("ashlar-volume", &["ashlar-cipher", "ashlar-io", "ashlar-store", "ashlar-replication"]),
    (
        "ashlar-agent",
        &[
            "ashlar-cipher",
            "ashlar-io",
            "ashlar-store",
            "ashlar-replication",
            "ashlar-volume",
            "ashlar-control",
            "ashlar-nvme",
        ],
    ),
    ("ashlar-sim", &["ashlar-io", "ashlar-store"]),
    (
        "ashlar-cluster-sim",
        &[
            "ashlar-cipher",
            "ashlar-backup",
            "ashlar-io",
            "ashlar-store",
            "ashlar-volume",
            "ashlar-agent",
            "ashlar-control",
            "ashlar-nvme",
            "ashlar-proto",
            "ashlar-sim",
            "ashlar-workflows",
        ],
    ),
    (
        "ashlar-workflows",
        &[
            "ashlar-cipher",
            "ashlar-backup",
            "ashlar-agent",
            "ashlar-control",
            "ashlar-io",
            "ashlar-nvme",
            "ashlar-proto",
            "ashlar-replication",
            "ashlar-volume",
        ],
    ),
    // Must stay independent of the frontend protocols.
    ("ashlar-backend", &["ashlar-reactor"]),
    ("ashlar-target", &["ashlar-auth", "ashlar-backend", "ashlar-nvme", "ashlar-reactor"]),
    ("ashlar-initiator", &["ashlar-auth", "ashlar-nvme", "ashlar-reactor"]),
    ("ashlar-test-backends", &["ashlar-backend", "ashlar-nvme", "ashlar-reactor", "ashlar-target"]),
    ("ashlar-telemetry", &["ashlar-proto"]),
    ("ashlar-control", &["ashlar-cipher", "ashlar-io", "ashlar-nvme"]),
    ("ashlar-control-store", &["ashlar-control"]),
    (
        "ashlar-control-server",
        &["ashlar-control", "ashlar-io", "ashlar-proto", "ashlar-telemetry", "ashlar-tls"],
    ),
    (
        "ashlar-api",
        &[
            "ashlar-cipher",
            "ashlar-backup",
            "ashlar-agent",
            "ashlar-auth",
            "ashlar-control",
            "ashlar-control-server",
            "ashlar-io",
            "ashlar-nvme",
            "ashlar-proto",
            "ashlar-reactor",
            "ashlar-replication",
            "ashlar-store",
            "ashlar-target",
            "ashlar-telemetry",
            "ashlar-transfer",
            "ashlar-volume",
            "ashlar-workflows",
        ],
    ),
    (
        "ashlar-config",
        &["ashlar-auth", "ashlar-io", "ashlar-proto", "ashlar-reactor", "ashlar-text-file", "ashlar-volume"],
    ),
    (
        "ashlar-data-path",
        &[
            "ashlar-backend",
            "ashlar-nvme",
            "ashlar-io",
            "ashlar-reactor",
            "ashlar-replication",
            "ashlar-store",
            "ashlar-volume",
            "ashlar-agent",
            "ashlar-target",
            "ashlar-control",
            "ashlar-control-server",
            "ashlar-tls",
        ],
    ),
    (
        "ashlar-node",
        &[
            "ashlar-cipher",
            "ashlar-data-path",
            "ashlar-config",
            "ashlar-http",
            "ashlar-text-file",
            "ashlar-api",
            "ashlar-auth",
            "ashlar-nvme",
            "ashlar-proto",
            "ashlar-io",
            "ashlar-reactor",
            "ashlar-store",
            "ashlar-replication",
            "ashlar-volume",
            "ashlar-agent",
            "ashlar-target",
            "ashlar-control",
            "ashlar-control-store",
            "ashlar-control-server",
            "ashlar-telemetry",
            "ashlar-transfer",
        ],
    ),
    ("ashlar-client", &["ashlar-proto", "ashlar-telemetry"]),
    ("ashlar-console", &["ashlar-client", "ashlar-http", "ashlar-proto", "ashlar-text-file"]),
    (
        "ashlar-host-tools",
        &[
            "ashlar-auth",
            "ashlar-client",
            "ashlar-initiator",
            "ashlar-nvme",
            "ashlar-proto",
            "ashlar-reactor",
            "ashlar-text-file",
        ],
    ),
    ("ashlar-attach", &["ashlar-nvme", "ashlar-proto"]),
    ("ashlar-proxmox", &["ashlar-attach", "ashlar-client", "ashlar-proto"]),
    (
        "ashlar-csi",
        &["ashlar-attach", "ashlar-client", "ashlar-proto", "ashlar-telemetry", "ashlar-text-file"],
    ),
    // The CLI inspects offline devices through the store, and decodes their backups of the node state.
    (
        "ashlar-cli",
        &[
            "ashlar-cipher",
            "ashlar-attach",
            "ashlar-backup",
            "ashlar-volume",
            "ashlar-client",
            "ashlar-console",
            "ashlar-nvme",
            "ashlar-proto",
            "ashlar-proxmox",
            "ashlar-io",
            "ashlar-reactor",
            "ashlar-store",
            "ashlar-host-tools",
            "ashlar-text-file",
            "ashlar-telemetry",
        ],
    ),
];

/// Additional dev-dependencies: protocol peers, the simulator and the test support library.
const ALLOWED_DEV_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("ashlar-target", &["ashlar-initiator", "ashlar-test-backends"]),
    ("ashlar-initiator", &["ashlar-target", "ashlar-test-backends"]),
    ("ashlar-node", &["ashlar-initiator", "ashlar-tests"]),
    ("ashlar-cli", &["ashlar-target", "ashlar-test-backends", "ashlar-tests"]),
    ("ashlar-csi", &["ashlar-store"]),
    ("ashlar-store", &["ashlar-sim"]),
    ("ashlar-replication", &["ashlar-sim"]),
];

/// The end-to-end tests and the fuzz targets, which may depend on any other crate.
const TESTS: [&str; 2] = ["ashlar-tests", "ashlar-fuzz"];

/// The crate that unifies the features of external dependencies.
const FEATURES: &str = "ashlar-features";

pub(super) fn findings(sources: &[Source]) -> Vec<Finding> {
    let manifests = sources.iter().filter(|source| source.path().ends_with("/Cargo.toml"));
    let is_features = |source: &&Source| package_name(source.text()).as_deref() == Some(FEATURES);
    let unified = manifests.clone().find(is_features).map_or("", Source::text);
    let check = |source: &Source| {
        let mut findings = manifest(source.path(), source.text());
        findings.extend(missing_from_features(source.text(), unified).map(|message| Finding {
            rule: Rule::Layering,
            path: source.path().to_owned(),
            line: 0,
            message,
        }));
        findings
    };
    manifests.flat_map(check).collect()
}

/// Returns why testing this package alone would compile dependencies again, given the manifest of [`FEATURES`].
fn missing_from_features(text: &str, unified: &str) -> Option<String> {
    let is_external = |line: &&str| line.ends_with(".workspace = true") && !line.starts_with("ashlar-");
    match text.lines().filter(is_external).find(|line| !unified.lines().any(|other| other == *line)) {
        Some(line) => Some(format!("add `{line}` to tests/features/Cargo.toml")),
        None => (!text.contains(FEATURES)).then(|| format!("add {FEATURES} to the dev-dependencies")),
    }
}

fn manifest(path: &str, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut report = |rule, line, message: String| {
        findings.push(Finding { rule, path: path.to_owned(), line, message });
    };
    let Some(name) = package_name(text) else { return findings };
    let inherits_lints =
        section_lines(text).any(|(section, _, line)| section == "lints" && line == "workspace = true");
    // That crate has no code, and must allow its unused dependencies.
    if !inherits_lints && name != FEATURES {
        report(Rule::Lints, 0, "lacks `[lints] workspace = true`".to_owned());
    }
    if TESTS.contains(&name.as_str()) {
        return findings;
    }
    let Some(allowed) = listed(ALLOWED_DEPENDENCIES, &name) else {
        report(Rule::Layering, 0, format!("add {name} to ALLOWED_DEPENDENCIES in tests/src/tidy/crates.rs"));
        return findings;
    };
    let allowed_dev = listed(ALLOWED_DEV_DEPENDENCIES, &name).unwrap_or_default();
    for (section, number, line) in section_lines(text) {
        let Some(dependency) = dependency_of(&section, line) else { continue };
        if !dependency.starts_with("ashlar-") || allowed.contains(&dependency.as_str()) {
            continue;
        }
        if section.contains("dev-dependencies")
            && (dependency == FEATURES || allowed_dev.contains(&dependency.as_str()))
        {
            continue;
        }
        report(
            Rule::Layering,
            number,
            format!("{name} must not depend on {dependency} (docs/design/architecture.md, section 4)"),
        );
    }
    findings
}

fn listed(table: &'static [(&str, &[&str])], name: &str) -> Option<&'static [&'static str]> {
    table.iter().find(|(crate_name, _)| *crate_name == name).map(|(_, known)| *known)
}

fn package_name(text: &str) -> Option<String> {
    section_lines(text)
        .filter(|(section, _, _)| section == "package")
        .find_map(|(_, _, line)| line.strip_prefix("name = ").map(|name| name.trim_matches('"').to_owned()))
}

/// Returns the dependency declared by a manifest line: `name = …`, `name.workspace = …` or a `[dependencies.name]`
/// header.
fn dependency_of(section: &str, line: &str) -> Option<String> {
    if let Some((before, own)) = section.rsplit_once("dependencies.") {
        let is_first = line.starts_with('[');
        return (is_first && !before.contains("workspace")).then(|| own.to_owned());
    }
    if !section.ends_with("dependencies") || section.contains("workspace") {
        return None;
    }
    let key = line.split(['=', '.']).next()?.trim().trim_matches('"');
    (!key.is_empty() && !line.starts_with('[') && !line.starts_with('#')).then(|| key.to_owned())
}

/// Yields `(section, line number, line)`. A header belongs to the section that it opens.
fn section_lines(text: &str) -> impl Iterator<Item = (String, usize, &str)> {
    let mut section = String::new();
    text.lines().enumerate().map(move |(number, line)| {
        let line = line.trim();
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']).to_owned();
        }
        (section.clone(), number + 1, line)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINTS: &str = "[lints]\nworkspace = true\n";

    fn violations(text: &str) -> Vec<(Rule, usize)> {
        manifest("x/y/Cargo.toml", text).into_iter().map(|finding| (finding.rule, finding.line)).collect()
    }

    #[test]
    fn forbidden_dependency_is_reported() {
        for line in ["ashlar-target.workspace = true", "ashlar-target = { path = \"../target\" }"] {
            let text = format!("[package]\nname = \"ashlar-nvme\"\n[dependencies]\n{line}\n{LINTS}");
            assert_eq!(violations(&text), [(Rule::Layering, 4)]);
        }
        let text = format!(
            "[package]\nname = \"ashlar-nvme\"\n[dependencies.ashlar-target]\nworkspace = true\n{LINTS}"
        );
        assert_eq!(violations(&text), [(Rule::Layering, 3)]);
    }

    #[test]
    fn allowed_dependency_is_accepted() {
        let text = format!(
            "[package]\nname = \"ashlar-target\"\n[dependencies]\nashlar-nvme.workspace = true\n{LINTS}"
        );
        assert_eq!(violations(&text), []);
    }

    #[test]
    fn protocol_peer_is_allowed_only_as_dev_dependency() {
        let text = |section: &str| {
            format!(
                "[package]\nname = \"ashlar-target\"\n[{section}]\nashlar-initiator.workspace = true\n{LINTS}"
            )
        };
        assert_eq!(violations(&text("dev-dependencies")), []);
        assert_eq!(violations(&text("dependencies")), [(Rule::Layering, 4)]);
    }

    #[test]
    fn unlisted_crate_is_reported() {
        assert_eq!(violations(&format!("[package]\nname = \"ashlar-new\"\n{LINTS}")), [(Rule::Layering, 0)]);
    }

    #[test]
    fn dependency_with_features_of_its_own_is_reported() {
        let line = "tar.workspace = true\n";
        let features = "ashlar-features.workspace = true\n";
        assert_eq!(missing_from_features(&[line, features].concat(), line), None);
        assert!(missing_from_features(&[line, features].concat(), "").is_some());
        assert!(missing_from_features(line, line).is_some());
    }

    #[test]
    fn missing_workspace_lints_are_reported() {
        assert_eq!(violations("[package]\nname = \"ashlar-nvme\"\n"), [(Rule::Lints, 0)]);
    }
}
