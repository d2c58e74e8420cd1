//! Runs the commands in the documentation and checks that the references are complete and current.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use ashlar_tests::built;
use ashlar_tests::command::{ashlar, succeed};

/// Reads a file whose path is relative to `docs`.
pub(crate) fn read_document(document: &str) -> String {
    let path = format!("{}/../docs/{document}", env!("CARGO_MANIFEST_DIR"));
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the contents of a document's `sh` code blocks.
fn shell_blocks(document: &str) -> Vec<String> {
    let text = read_document(document);
    let blocks = text.split("\n```sh\n").skip(1).map(|rest| rest.split("\n```").next().unwrap_or_default());
    blocks.map(str::to_owned).collect()
}

/// Timeout in seconds for a documentation script.
const SCRIPT_TIMEOUT_S: &str = "400";

/// Runs a script in a new directory and in new network and PID namespaces, so that no process outlives it. Returns its
/// stdout and the number of files left behind.
fn run_script(script: &str) -> (String, usize) {
    let daemon = built::binary("ashlard").expect("build binary");
    built::binary("ashlar").expect("build binary");
    let bin_dir = daemon.parent().expect("path has a parent").display().to_string();
    // Devices use direct I/O, which needs a real file system.
    let work_dir = tempfile::tempdir_in(&bin_dir).expect("create temp directory");
    let path = std::env::var("PATH").unwrap_or_default();
    let script_file = tempfile::NamedTempFile::new().expect("create temp file");
    fs::write(script_file.path(), format!("set -eu\nip link set lo up\n{script}")).expect("write file");
    let mut shell = Command::new("timeout");
    shell.args([
        "--signal=KILL",
        SCRIPT_TIMEOUT_S,
        "unshare",
        "--map-root-user",
        "--net",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "bash",
    ]);
    shell.arg(script_file.path());
    shell.current_dir(work_dir.path()).env("PATH", format!("{bin_dir}:{path}")).env("HOME", work_dir.path());
    shell.env_remove("ASHLAR_API");
    let stdout = succeed(&mut shell);
    (stdout, fs::read_dir(work_dir.path()).expect("list directory").count())
}

#[test]
fn tutorial_builds_a_cluster_that_survives_node_failure() {
    let (stdout, leftovers) = run_script(&shell_blocks("tutorial.md").join("\n"));
    for expected in ["volume db created", "\nverified", "previous primary went down", "healthy"] {
        assert!(stdout.contains(expected), "{expected}:\n{stdout}");
    }
    assert_eq!(leftovers, 0, "the tutorial left files behind");
}

#[test]
fn single_node_guide_builds_a_mirror_in_four_commands() {
    let blocks = shell_blocks("how-to/small-clusters.md");
    assert_eq!(blocks[0].lines().count(), 4, "{}", blocks[0]);
    // The test has no root, so files replace the disks, and a user-space host replaces the mount.
    let substitutions = [
        ("/dev/disk/by-id/", ""),
        ("--size 100G", "--size 256M"),
        (
            "attach db --mount /data --mkfs",
            "grant db $ASHLAR_HOST_NQN\nashlar volume wait db\nashlar io verify --volume db",
        ),
        ("DEVICE_UUID", "$(ashlar device list | awk '/auto-file-1/ { print $1 }')"),
    ];
    let mut commands = blocks.join("\n");
    for (documented, tested) in substitutions {
        assert!(commands.contains(documented), "{documented}");
        commands = commands.replace(documented, tested);
    }
    let setup = "truncate --size 2G DISK1 DISK2 DISK3\n\
        export ASHLAR_API=$PWD/state/api.sock ASHLAR_HOST_NQN=nqn.2026-01.com.example:host\n\
        ashlard --state-dir state 2> ashlard.log &";
    let (stdout, _) = run_script(&format!("{setup}\n{commands}"));
    for expected in ["/auto-file-1", "/auto-file-2", "2 of 2 replicas in sync", "\nverified", " removed ("] {
        assert!(stdout.contains(expected), "{expected}:\n{stdout}");
    }
}

#[test]
fn guides_need_no_retry_loops_or_process_name_matching() {
    for document in ["tutorial.md", "how-to/small-clusters.md"] {
        let script = shell_blocks(document).join("\n");
        let banned =
            script.split_whitespace().find(|word| ["until", "while", "pkill", "pgrep"].contains(word));
        assert_eq!(banned, None, "{document}");
    }
}

/// Returns the paths of the how-to guides, relative to `docs`.
fn guides() -> Vec<String> {
    let entries =
        fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/how-to")).expect("list directory");
    let names = entries.map(|entry| entry.expect("read directory entry").file_name());
    names.map(|name| format!("how-to/{}", name.display())).collect()
}

/// Returns the headings of a document under which there is an `sh` code block.
fn headings_with_commands(document: &str) -> BTreeSet<String> {
    let text = read_document(document);
    let mut headings = BTreeSet::new();
    let mut heading = "";
    for line in text.lines() {
        if line.starts_with("##") {
            heading = line.trim_start_matches(['#', ' ']);
        } else if line.trim_start() == "```sh" {
            headings.insert(heading.to_owned());
        }
    }
    headings
}

/// Returns the parts of the scripts in `packaging` in which the variable `guide` names a document.
fn script_parts_for(document: &str) -> String {
    let file_name = format!("/{}", document.trim_start_matches("how-to/"));
    let mut parts = String::new();
    for entry in
        fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/packaging")).expect("list directory")
    {
        let script = fs::read_to_string(entry.expect("read directory entry").path()).expect("read script");
        for part in script.split("guide=").skip(1) {
            if part.split_whitespace().next().is_some_and(|path| path.ends_with(&file_name)) {
                parts.push_str(part);
            }
        }
    }
    parts
}

#[test]
fn every_shell_block_of_the_guides_is_run_by_a_test() {
    // `single_node_guide_builds_a_mirror_in_four_commands` runs all blocks of this one.
    let documents = guides().into_iter().filter(|guide| guide != "how-to/small-clusters.md");
    let mut untested = Vec::new();
    for document in documents.chain(["getting-started.md".to_owned()]) {
        let scripts = script_parts_for(&document);
        for heading in headings_with_commands(&document) {
            let is_run = |function: &&str| {
                scripts.contains(&format!("{function} '{heading}'"))
                    || scripts.contains(&format!("{function} \"{heading}\""))
            };
            if !["follow", "section"].iter().any(is_run) {
                untested.push(format!("{document}: {heading}"));
            }
        }
    }
    assert!(untested.is_empty(), "add these sections to tests/packaging/guides.sh: {untested:#?}");
}

#[test]
fn guides_use_existing_commands() {
    let mut commands = BTreeSet::new();
    for document in guides().into_iter().chain(["troubleshooting.md".to_owned()]) {
        let text = read_document(&document);
        // The prose of the upgrade guide also names commands that were removed.
        let checked = if document == "how-to/upgrade.md" { "" } else { text.as_str() };
        let prose = checked.split("```").step_by(2);
        let inline = prose.flat_map(|part| part.split('`').skip(1).step_by(2));
        let indented = text.lines().filter(|line| line.starts_with("    ")).map(str::trim_start);
        for code in inline.chain(indented).filter(|code| code.starts_with("ashlar ")) {
            let words = code.split_whitespace().take_while(|word| !["|", "\\|", "&&", "#"].contains(word));
            commands.insert(words.collect::<Vec<_>>().join(" "));
        }
    }
    assert!(commands.len() >= 100, "{commands:?}");
    for command in commands {
        assert_command_exists(&command);
    }
}

/// Returns the valid keys of a configuration table, extracted from the daemon's unknown-key error.
pub(crate) fn configuration_keys_of(table: &str) -> BTreeSet<String> {
    let daemon = built::binary("ashlard").expect("build binary");
    let directory = tempfile::tempdir().expect("create temp directory");
    let file = directory.path().join("ashlard.toml");
    fs::write(&file, format!("{table}\nnonsense = 1\n")).expect("write file");
    let output =
        Command::new(daemon).arg("--config").arg(&file).arg("--check").output().expect("run command");
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let line = stderr.lines().find_map(|line| line.split_once("nonsense: unknown key; "));
    let (_, known) = line.unwrap_or_else(|| panic!("{table}: {stderr}"));
    known.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[test]
fn every_key_of_the_configuration_is_documented() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
    let document = fs::read_to_string(path).expect("read document");
    let mut tables = configuration_keys_of("");
    for section in document.split("\n## ").skip(1).filter(|section| section.starts_with("`[")) {
        let (title, text) = section.split_once('\n').expect("section has a body");
        let named: Vec<&str> =
            title.split('`').skip(1).step_by(2).filter(|name| name.starts_with('[')).collect();
        let known: BTreeSet<String> = named.iter().flat_map(|table| configuration_keys_of(table)).collect();
        // Skip Markdown tables that describe values instead of keys.
        let tables_of_keys = text.split("\n\n").filter(|part| {
            part.trim_start().starts_with("| key |") || part.trim_start().starts_with("| `[[")
        });
        let rows = tables_of_keys.flat_map(str::lines).skip_while(|line| line.is_empty());
        let cells = rows.filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
        let cells = cells.filter(|cell| !cell.starts_with('['));
        let documented = cells.flat_map(|cell| cell.split(['`', ',', ' '])).filter(|key| !key.is_empty());
        assert_eq!(documented.map(str::to_owned).collect::<BTreeSet<_>>(), known, "{title}");
        for name in named {
            tables.remove(name.trim_matches(['[', ']']));
        }
    }
    assert_eq!(tables, BTreeSet::new(), "tables that are not documented");
}

/// Asserts that an `ashlar` command line consists of existing subcommands and options.
fn assert_command_exists(line: &str) {
    let words: Vec<&str> = line.split(' ').skip(1).collect();
    // Subcommands are the leading lowercase words. Any arguments among them do not prevent the help.
    let command = words.iter().take_while(|word| word.starts_with(|first: char| first.is_ascii_lowercase()));
    let help = succeed(ashlar().args(command).arg("--help"));
    for option in words.iter().filter(|word| word.starts_with("--")) {
        let name = option.split('=').next().unwrap_or_default();
        assert!(help.contains(name), "{line}");
    }
}

/// `packaging/getting_started.sh` runs these commands.
#[test]
fn getting_started_guide_has_at_most_twelve_commands_and_edits_no_file() {
    let script = shell_blocks("getting-started.md").join("\n");
    let commands: Vec<&str> = script.lines().filter(|line| !line.starts_with("# On ")).collect();
    assert!((1..=12).contains(&commands.len()), "{commands:#?}");
    for command in commands {
        assert!(!command.contains([';', '&', '|', '>', '$', '`']), "not a single command: {command}");
        if command.starts_with("ashlar ") {
            assert_command_exists(command);
        } else {
            assert!(command.starts_with("scp "), "this command may edit a file: {command}");
        }
    }
}

#[test]
fn first_guides_need_no_reference_page() {
    for document in ["getting-started.md", "troubleshooting.md"] {
        assert!(!read_document(document).contains("(reference/"), "{document}");
    }
}

/// Appends the contents of all Rust files under `directory`.
fn sources(directory: &Path, text: &mut String) {
    for entry in fs::read_dir(directory).expect("list directory") {
        let path = entry.expect("read directory entry").path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        // Modules about the NVMe target have the same name as Cargo's build directory, which is beside a manifest.
        let is_build_output = name.starts_with("target") && directory.join("Cargo.toml").exists();
        if path.is_dir() && !is_build_output && !matches!(name, "node_modules" | ".git") {
            sources(&path, text);
        } else if name.ends_with(".rs") {
            text.push_str(&fs::read_to_string(&path).expect("valid UTF-8"));
        }
    }
}

/// Asserts that the tests exist that a section of the testing guide names.
fn assert_cited_tests_exist(title: &str) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let guide = read_document("how-to/testing.md");
    let section = guide.split("\n## ").find(|section| section.lines().next() == Some(title));
    let names = section.expect("find section").split('`').skip(1).step_by(2);
    // Treat identifiers of four or more words as test names.
    let names: Vec<&str> =
        names.filter(|name| name.matches('_').count() > 2 && !name.contains(['/', ' '])).collect();
    assert!(names.len() > 10, "{names:?}");
    let mut text = String::new();
    sources(&root, &mut text);
    for name in names {
        assert!(
            text.contains(&format!("fn {name}(")),
            "docs/how-to/testing.md cites a test that does not exist: {name}"
        );
    }
}

#[test]
fn tests_cited_by_guarantees_exist() {
    assert_cited_tests_exist("Tests of the guarantees");
}

#[test]
fn tests_cited_by_security_statements_exist() {
    assert_cited_tests_exist("Tests of the security statements");
}
