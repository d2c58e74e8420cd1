//! Finds Rust files that no crate includes, and checks the README for required commands.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, Rule};
use super::source::{Source, words};

/// Commands that the README must mention.
const README_COMMANDS: &[&str] = &["make demo", "make test"];

pub(super) fn findings(sources: &[Source]) -> Vec<Finding> {
    let mut findings = dead_files(sources);
    findings.extend(readme(sources));
    findings
}

fn dead_files(sources: &[Source]) -> Vec<Finding> {
    let rust: BTreeMap<&str, &Source> =
        sources.iter().filter(|source| source.is_rust()).map(|source| (source.path(), source)).collect();
    let manifests: Vec<_> = sources.iter().filter(|source| source.path().ends_with("Cargo.toml")).collect();

    let mut reached = BTreeSet::new();
    let mut open: Vec<String> =
        rust.keys().filter(|path| is_crate_root(path, &manifests)).map(|path| (*path).to_owned()).collect();
    while let Some(path) = open.pop() {
        let Some(source) = rust.get(path.as_str()) else { continue };
        if reached.insert(path.clone()) {
            let is_root = is_crate_root(&path, &manifests);
            open.extend(modules(source).flat_map(|module| module_paths(&path, is_root, &module)));
        }
    }
    rust.keys()
        .filter(|path| !reached.contains(**path))
        .map(|path| Finding {
            rule: Rule::DeadFile,
            path: (*path).to_owned(),
            line: 0,
            message: "no crate includes this file".to_owned(),
        })
        .collect()
}

/// Returns whether cargo compiles this file as the root of a library, binary, test, benchmark or example.
fn is_crate_root(path: &str, manifests: &[&Source]) -> bool {
    let package = manifests
        .iter()
        .map(|manifest| (manifest.path().trim_end_matches("Cargo.toml"), *manifest))
        .filter(|(directory, _)| path.starts_with(directory))
        .max_by_key(|(directory, _)| directory.len());
    let Some((directory, manifest)) = package else { return false };
    let inside = &path[directory.len()..];
    if ["src/lib.rs", "src/main.rs", "build.rs"].contains(&inside) {
        return true;
    }
    let tests = (!manifest.text().contains("autotests = false")).then_some("tests/");
    let by_convention = ["src/bin/", "benches/", "examples/"].into_iter().chain(tests).any(|prefix| {
        inside.strip_prefix(prefix).is_some_and(|rest| !rest.contains('/') || rest.ends_with("/main.rs"))
    });
    // Fuzz targets, build scripts with modules and the like are named in the manifest.
    let by_manifest = manifest.text().lines().any(|line| {
        line.split_once('=').is_some_and(|(key, value)| {
            ["path", "build"].contains(&key.trim()) && value.trim().trim_matches('"') == inside
        })
    });
    by_convention || by_manifest
}

/// A `mod name;` declaration.
struct Module {
    name: String,
    /// Value of the `#[path = "…"]` attribute, if any.
    explicit_path: Option<String>,
}

fn modules(source: &Source) -> impl Iterator<Item = Module> + '_ {
    words(source.code(), "mod").into_iter().filter_map(|at| {
        let rest = source.code()[at + 3..].trim_start();
        let name: String = rest.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
        if !rest[name.len()..].trim_start().starts_with(';') {
            return None;
        }
        let attribute = source.text()[..at]
            .rsplit('\n')
            .take(2)
            .find_map(|line| line.trim().strip_prefix("#[path = \"")?.split('"').next().map(str::to_owned));
        Some(Module { name, explicit_path: attribute })
    })
}

/// Returns the candidate files for a module declared in `path`.
fn module_paths(path: &str, is_root: bool, module: &Module) -> Vec<String> {
    let (directory, file) = path.rsplit_once('/').unwrap_or(("", path));
    if let Some(at) = &module.explicit_path {
        return vec![resolve(directory, at)];
    }
    let below = if is_root || file == "mod.rs" {
        directory.to_owned()
    } else {
        format!("{directory}/{}", file.trim_end_matches(".rs"))
    };
    vec![format!("{below}/{}.rs", module.name), format!("{below}/{}/mod.rs", module.name)]
}

/// Joins `path` to `directory`, resolving `.` and `..`.
pub(super) fn resolve(directory: &str, path: &str) -> String {
    let mut parts: Vec<_> = directory.split_terminator('/').collect();
    for part in path.split('/') {
        match part {
            ".." => drop(parts.pop()),
            "." => {}
            name => parts.push(name),
        }
    }
    parts.join("/")
}

fn readme(sources: &[Source]) -> Vec<Finding> {
    let text = sources.iter().find(|source| source.path() == "README.md").map_or("", Source::text);
    README_COMMANDS
        .iter()
        .filter(|command| !text.contains(*command))
        .map(|command| Finding {
            rule: Rule::Readme,
            path: "README.md".to_owned(),
            line: 0,
            message: format!("does not mention `{command}`"),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[(&str, &str)]) -> Vec<Source> {
        files.iter().map(|(path, text)| Source::new(path, (*text).to_owned())).collect()
    }

    fn dead(files: &[(&str, &str)]) -> Vec<String> {
        dead_files(&tree(files)).into_iter().map(|finding| finding.path).collect()
    }

    #[test]
    fn file_that_no_module_names_is_dead() {
        let files = [
            ("x/Cargo.toml", ""),
            ("x/src/lib.rs", "mod a;\n// mod d;\n"),
            ("x/src/a.rs", "pub mod b;\n#[cfg(test)]\nmod tests;\n"),
            ("x/src/a/b.rs", ""),
            ("x/src/a/tests.rs", ""),
            ("x/src/b.rs", ""),
            ("x/src/d.rs", ""),
        ];
        assert_eq!(dead(&files), ["x/src/b.rs", "x/src/d.rs"]);
    }

    #[test]
    fn tests_benches_programs_and_named_targets_are_roots() {
        let files = [
            ("x/Cargo.toml", "[[bin]]\npath = \"fuzz_targets/pdu.rs\"\n"),
            ("x/tests/t.rs", "mod shared;\n"),
            ("x/tests/shared/mod.rs", ""),
            ("x/benches/b.rs", ""),
            ("x/src/bin/p.rs", ""),
            ("x/fuzz_targets/pdu.rs", ""),
            ("x/fuzz_targets/other.rs", ""),
        ];
        assert_eq!(dead(&files), ["x/fuzz_targets/other.rs"]);
    }

    #[test]
    fn path_attribute_is_followed() {
        let files = [
            ("x/Cargo.toml", ""),
            ("x/src/main.rs", "#[path = \"elsewhere.rs\"]\nmod a;\n#[path = \"../fuzz/b.rs\"]\nmod b;\n"),
            ("x/src/elsewhere.rs", ""),
            ("x/fuzz/b.rs", ""),
        ];
        assert_eq!(dead(&files), Vec::<String>::new());
    }

    #[test]
    fn readme_without_the_commands_is_found() {
        assert_eq!(readme(&tree(&[("README.md", "Run `make demo` first.")])).len(), 1);
        assert_eq!(readme(&tree(&[])).len(), 2);
        assert_eq!(readme(&tree(&[("README.md", "make demo, make test")])), []);
    }
}
