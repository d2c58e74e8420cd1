//! Per-file lint rules.

use super::finding::{Finding, Rule};
use super::source::{QUOTED, Source, block_end, line_of, words};

/// Fits two files side by side. rustfmt wraps code at 110 columns but cannot wrap comments or strings.
const LINE_COLUMNS_MAX: usize = 120;
/// Longer files should be split.
const FILE_LINES_MAX: usize = 1_000;
/// About three screens. A tighter limit rewards packing several statements into one.
const FUNCTION_LINES_MAX: usize = 150;
/// Words too generic for a file or module name.
const VAGUE_NAMES: &[&str] =
    &["manager", "managers", "helper", "helpers", "util", "utils", "common", "misc", "handler2"];
/// The only crate with unsafe code.
const UNSAFE_CRATE: &str = "storage-engine/reactor/";
/// The only other file with unsafe code: OpenSSL functions that have no safe wrapper.
const UNSAFE_FILE: &str = "frontend/auth/src/tls/callbacks.rs";
/// Markers of unfinished work, split so that this file does not match itself.
const MARKERS: &[&str] =
    &[concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X"), concat!("HA", "CK")];
/// Path prefixes specific to a developer's or build machine.
const MACHINE_PATHS: &[&str] =
    &[concat!("/ho", "me/"), concat!("/ro", "ot/"), concat!("/wo", "rk/"), concat!("/Us", "ers/")];

/// APIs that are forbidden under the given directories, because they would bypass the simulator or add I/O to a
/// sans-I/O crate.
const FORBIDDEN_APIS: &[(&[&str], &[&str])] = &[
    (
        &["storage-engine/store/src/", "storage-engine/replication/"],
        &[
            "tokio",
            "io_uring",
            "std::net",
            "std::thread",
            "std::fs",
            "Instant::now",
            "SystemTime::now",
            "thread_rng",
        ],
    ),
    (
        &["frontend/nvme/src/", "storage-engine/io/"],
        &["ashlar_reactor", "tokio", "io_uring", "std::net", "std::fs", "std::thread"],
    ),
    // The reactor's `net` module is TCP.
    (&["frontend/backend/src/"], &["net"]),
    // The NVMe command layer works with any transport.
    (
        &["frontend/nvmf-target/src/io/", "frontend/nvmf-target/src/controller/"],
        &[
            "crate::transport",
            "crate::target",
            "ashlar_reactor::net",
            "pdu",
            "TransportType::Tcp",
            "TcpSecurity",
        ],
    ),
];

pub(super) fn findings(source: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut report = |rule, line, message: String| {
        findings.push(Finding { rule, path: source.path().to_owned(), line, message });
    };
    name(source, &mut report);
    for (number, line) in source.text().lines().enumerate() {
        machine_path(line, number + 1, &mut report);
    }
    if source.is_code() {
        length(source, &mut report);
        markers(source, &mut report);
    }
    if source.is_rust() {
        module_doc(source, &mut report);
        functions(source, &mut report);
        unsafe_code(source, &mut report);
        forbidden_apis(source, &mut report);
    }
    findings
}

fn name(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    let stem = source.path().trim_end_matches(".rs");
    for word in stem.split(['/', '_', '-', '.']) {
        if VAGUE_NAMES.contains(&word) {
            report(
                Rule::VagueName,
                0,
                format!("'{word}' is too generic for a file name; name the file after its contents"),
            );
        }
    }
    if !source.is_rust() {
        return;
    }
    for at in words(source.code(), "mod") {
        let module: String = source.code()[at + 3..]
            .trim_start()
            .chars()
            .take_while(|c| c.is_ascii_alphanumeric() || *c == '_')
            .collect();
        if module.split('_').any(|word| VAGUE_NAMES.contains(&word)) {
            let line = line_of(source.code(), at);
            report(
                Rule::VagueName,
                line,
                format!("module name '{module}' is too generic; name the module after its contents"),
            );
        }
    }
}

fn machine_path(line: &str, number: usize, report: &mut impl FnMut(Rule, usize, String)) {
    for path in MACHINE_PATHS {
        // Ignore matches in the middle of a longer path.
        let whole = line.match_indices(path).any(|(at, _)| {
            !line[..at]
                .ends_with(|c: char| c.is_ascii_alphanumeric() || ['_', '-', '.', '}', '~'].contains(&c))
        });
        if whole {
            report(Rule::MachinePath, number, format!("'{path}' is a machine-specific path"));
        }
    }
}

fn length(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    for (number, (line, code)) in source.text().lines().zip(source.code().lines()).enumerate() {
        let columns = if source.is_rust() { unquoted_columns(line, code) } else { line.chars().count() };
        if columns > LINE_COLUMNS_MAX {
            let message = format!("line has {columns} columns; the limit is {LINE_COLUMNS_MAX}");
            report(Rule::LongLine, number + 1, message);
        }
    }
    let lines = source.text().lines().count();
    if lines > FILE_LINES_MAX {
        let message = format!("file has {lines} lines; the limit is {FILE_LINES_MAX}");
        report(Rule::LongFile, 0, message);
    }
}

/// Counts the columns outside string literals. Messages stay on one line so that they can be searched for.
fn unquoted_columns(line: &str, code: &str) -> usize {
    line.char_indices().filter(|(at, _)| code.as_bytes().get(*at) != Some(&QUOTED)).count()
}

fn markers(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    for marker in MARKERS {
        for at in words(source.text(), marker) {
            let message = format!("'{marker}': finish it or file an issue");
            report(Rule::Marker, line_of(source.text(), at), message);
        }
    }
}

fn module_doc(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    // This also applies to build scripts and fuzz targets.
    let first = source.text().lines().next().unwrap_or_default();
    if first.strip_prefix("//!").is_none_or(|module_doc| module_doc.trim().is_empty()) {
        report(
            Rule::MissingModuleDoc,
            1,
            "the first line must be a //! comment that describes the file".to_owned(),
        );
    }
}

fn functions(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    let code = source.code();
    for at in words(code, "fn") {
        // A function pointer's type has no name.
        if !code[at + 2..].trim_start().starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
            continue;
        }
        let Some(end) = block_end(code, at) else { continue };
        let first = line_of(code, at);
        let last = line_of(code, end);
        let lines = last - first + 1;
        if lines > FUNCTION_LINES_MAX {
            let message = format!("function has {lines} lines; the limit is {FUNCTION_LINES_MAX}");
            report(Rule::LongFunction, first, message);
        }
    }
}

fn unsafe_code(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    if source.path().starts_with(UNSAFE_CRATE) || source.path() == UNSAFE_FILE {
        return;
    }
    for at in words(source.code(), "unsafe") {
        let message = format!("unsafe code is only allowed in {UNSAFE_CRATE} and {UNSAFE_FILE}");
        report(Rule::Unsafe, line_of(source.code(), at), message);
    }
}

fn forbidden_apis(source: &Source, report: &mut impl FnMut(Rule, usize, String)) {
    for (directories, names) in FORBIDDEN_APIS {
        if !directories.iter().any(|directory| source.path().starts_with(directory)) {
            continue;
        }
        for name in *names {
            for at in words(source.code(), name) {
                let message = format!(
                    "'{name}' is not allowed in this directory (docs/design/architecture.md, section 4)"
                );
                report(Rule::ForbiddenApi, line_of(source.code(), at), message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "//! An idea.\n";

    /// Returns the rule and line of each violation in `text`.
    fn violations(path: &str, text: &str) -> Vec<(Rule, usize)> {
        findings(&Source::new(path, text.to_owned())).into_iter().map(|f| (f.rule, f.line)).collect()
    }

    /// Like `violations`, for a Rust file in the target crate with a valid module comment.
    fn rust_violations(text: &str) -> Vec<(Rule, usize)> {
        violations("frontend/nvmf-target/src/queue.rs", &format!("{HEAD}{text}"))
    }

    #[test]
    fn clean_file_has_no_violations() {
        assert_eq!(rust_violations("fn f(x: &str) -> usize {\n    x.len()\n}\n"), []);
    }

    #[test]
    fn long_line_is_found_in_code_but_not_in_markdown() {
        let line = format!("// {}\n", "x".repeat(LINE_COLUMNS_MAX));
        assert_eq!(rust_violations(&line), [(Rule::LongLine, 2)]);
        assert_eq!(violations("docs/page.md", &line), []);
        let widest = format!("// {}\n", "ü".repeat(LINE_COLUMNS_MAX - 3));
        assert_eq!(rust_violations(&widest), []);
        assert_eq!(rust_violations(&format!("fn f() {{ g({line:?}) }}\n")), []);
    }

    #[test]
    fn long_file_is_found() {
        assert_eq!(rust_violations(&"\n".repeat(FILE_LINES_MAX - 1)), []);
        assert_eq!(rust_violations(&"\n".repeat(FILE_LINES_MAX)), [(Rule::LongFile, 0)]);
    }

    #[test]
    fn function_length_ignores_braces_in_strings_and_comments() {
        let body = "    let x = \"{\"; // {\n".repeat(FUNCTION_LINES_MAX - 2);
        assert_eq!(rust_violations(&format!("fn f(a: [u8; 2]) {{\n{body}}}\n")), []);
        assert_eq!(rust_violations(&format!("fn f(a: [u8; 2]) {{\n{body}\n}}\n")), [(Rule::LongFunction, 2)]);
    }

    #[test]
    fn missing_module_doc_is_found() {
        assert_eq!(
            violations("frontend/nvmf-target/src/queue.rs", "use x;\n"),
            [(Rule::MissingModuleDoc, 1)]
        );
        assert_eq!(violations("frontend/nvmf-target/src/queue.rs", "//!\n"), [(Rule::MissingModuleDoc, 1)]);
    }

    #[test]
    fn markers_are_found_in_comments_and_code() {
        for marker in MARKERS {
            assert_eq!(rust_violations(&format!("// {marker}: later\n")), [(Rule::Marker, 2)]);
            assert_eq!(violations("ops/x.sh", &format!("# {marker}\n")), [(Rule::Marker, 1)]);
        }
    }

    #[test]
    fn unsafe_is_found_outside_the_reactor() {
        let text = format!("{HEAD}fn f() {{ unsafe {{ g() }} }}\n");
        assert_eq!(violations("frontend/nvmf-target/src/queue.rs", &text), [(Rule::Unsafe, 2)]);
        assert_eq!(violations("storage-engine/reactor/src/ring.rs", &text), []);
        assert_eq!(rust_violations("#![forbid(unsafe_code)]\n"), []);
    }

    #[test]
    fn vague_file_and_module_names_are_found() {
        assert_eq!(violations("frontend/nvmf-target/src/utils.rs", HEAD), [(Rule::VagueName, 0)]);
        assert_eq!(violations("frontend/common/src/queue.rs", HEAD), [(Rule::VagueName, 0)]);
        assert_eq!(rust_violations("pub mod queue_manager;\n"), [(Rule::VagueName, 2)]);
        assert_eq!(rust_violations("pub mod commonly_used;\n"), []);
    }

    #[test]
    fn machine_paths_are_found() {
        for path in MACHINE_PATHS {
            assert_eq!(rust_violations(&format!("// see {path}x\n")), [(Rule::MachinePath, 2)]);
            assert_eq!(violations("docs/page.md", &format!("see {path}x\n")), [(Rule::MachinePath, 1)]);
            assert_eq!(rust_violations(&format!("// a relative one: frame{path}x\n")), []);
        }
    }

    #[test]
    fn forbidden_apis_are_found_in_deterministic_crates() {
        for (path, text) in [
            ("storage-engine/store/src/lane.rs", "use tokio::sync;\n"),
            ("storage-engine/replication/src/shard.rs", "let t = Instant::now();\n"),
            ("frontend/nvme/src/pdu.rs", "use ashlar_reactor::File;\n"),
        ] {
            let text = format!("{HEAD}{text}");
            assert_eq!(violations(path, &text), [(Rule::ForbiddenApi, 2)], "{path}");
            assert_eq!(violations("services/node/daemon/src/x.rs", &text), []);
        }
    }
}
