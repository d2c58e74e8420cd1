//! Checks that a program that follows the documents of an earlier release keeps working.
//!
//! `tests/data/interface-MAJOR.MINOR` records what a release offers. Additions pass. Anything that is gone must be in
//! the changelog, with its upgrade step.

mod api;
mod changelog;
mod programs;
mod schemas;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use self::changelog::{Break, Version};

const DATA: &str = "tests/data";
const DIRECTORY_PREFIX: &str = "interface-";

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("failed to read {}: {error}", path.display()))
}

/// Returns the directory of each recorded release.
fn releases() -> Vec<(Version, PathBuf)> {
    let mut releases = Vec::new();
    for entry in fs::read_dir(repository_path(DATA)).expect("list directory") {
        let entry = entry.expect("read directory entry");
        if let Some(version) = entry.file_name().to_string_lossy().strip_prefix(DIRECTORY_PREFIX) {
            releases.push((Version::parse(version).expect("the directory names a version"), entry.path()));
        }
    }
    assert!(!releases.is_empty(), "{DATA} has no recorded interface");
    releases.sort();
    releases
}

/// Compares the product with the file `name` of each recorded release. `find_breaks` gets the path of that file.
///
/// With `ASHLAR_WRITE_INTERFACE=1`, it first stores `contents` as that file of the current version.
fn check(name: &str, contents: impl Fn() -> Vec<u8>, find_breaks: impl Fn(&Path) -> Vec<Break>) {
    if std::env::var_os("ASHLAR_WRITE_INTERFACE").is_some() {
        let version = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
        let directory = repository_path(&format!("{DATA}/{DIRECTORY_PREFIX}{version}"));
        let contents = contents();
        fs::create_dir_all(&directory).expect("create directory");
        let mut file = File::create_new(directory.join(name)).expect("a release is recorded only once");
        file.write_all(&contents).expect("write file");
    }
    let changelog = read(&repository_path("CHANGELOG.md"));
    for (release, directory) in releases() {
        if let Err(message) = changelog::check(&changelog, release, &find_breaks(&directory.join(name))) {
            panic!("{message}");
        }
    }
}

/// Checks that `current` has every line of the list `name`.
fn check_list(name: &str, current: &BTreeSet<String>) {
    let contents = || current.iter().flat_map(|line| [line, "\n"]).collect::<String>().into_bytes();
    check(name, contents, |list| {
        let recorded = read(list);
        assert!(!recorded.is_empty(), "{} is empty", list.display());
        let gone = recorded.lines().filter(|line| !current.contains(*line));
        gone.map(|line| Break { name: line.to_owned(), problem: format!("It is gone ({name}).") }).collect()
    });
}

#[test]
fn api_is_kept() {
    check("api.binpb", api::image, api::breaks);
}

#[test]
fn commands_and_options_are_kept() {
    check_list("commands.txt", &programs::command_lines());
}

#[test]
fn exit_codes_are_kept() {
    check_list("exit-codes.txt", &programs::exit_codes());
}

#[test]
fn configuration_keys_are_kept() {
    check_list("configuration.txt", &schemas::configuration_keys());
}

#[test]
fn metrics_are_kept() {
    check_list("metrics.txt", &schemas::metrics());
}

#[test]
fn health_conditions_are_kept() {
    check_list("conditions.txt", &schemas::health_conditions());
}

#[test]
fn storage_class_parameters_are_kept() {
    check_list("storage-class.txt", &schemas::storage_class_parameters());
}

#[test]
fn chart_values_are_kept() {
    check_list("chart-values.txt", &schemas::chart_values());
}
