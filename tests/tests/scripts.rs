//! Tests the scripts that developers run: their help, the wait for apt's locks, and the linting of new scripts.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use ashlar_tests::command::{succeed, wait_until};
use rustix::fs::{FlockOperation, fcntl_lock};
use tempfile::{TempDir, tempdir};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Writes a file, and creates its directory if necessary.
fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("a file has a directory")).expect("create directory");
    fs::write(path, text).expect("write file");
}

/// Returns a directory for `PATH` that has only these programs.
fn path_with(programs: &[&str]) -> TempDir {
    let directory = tempdir().expect("create directory");
    for program in programs {
        // A version manager's wrapper for Python would need other programs.
        let query = match *program {
            "python3" => "python3 -c 'import sys; print(sys.executable)'",
            _ => "type -P \"$0\"",
        };
        let path = succeed(Command::new("bash").args(["-c", query, program]));
        symlink(path.trim_end(), directory.path().join(program)).expect("link program");
    }
    directory
}

mod help {
    use super::*;

    /// Executables that only dpkg, a test or a benchmark runs.
    const NOT_FOR_PEOPLE: &[&str] =
        &["ops/deb/postinst", "ops/deb/postrm", "ops/deb/prerm", "tests/benches/", "tests/tests/"];

    /// A machine on which nothing can be built, downloaded or installed, because it has little but interpreters.
    struct BareMachine {
        path: TempDir,
        /// The home, temporary and working directory.
        home: TempDir,
    }

    impl BareMachine {
        fn new() -> Self {
            let path = path_with(&["awk", "bash", "dirname", "node", "perl", "python3", "realpath"]);
            Self { path, home: tempdir().expect("create directory") }
        }

        fn command(&self, script: &str) -> Command {
            let mut command = Command::new(repository().join(script));
            command.env_clear().env("PATH", self.path.path()).current_dir(self.home.path());
            command.env("HOME", self.home.path()).env("TMPDIR", self.home.path());
            command
        }

        fn help(&self, script: &str, arguments: &[&str]) -> String {
            let output = self.command(script).args(arguments).output().expect("run script");
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(
                output.status.success() && output.stderr.is_empty() && text.contains("Usage: "),
                "`{script} {}` must only print a text with \"Usage: \"; see ops/scripts/help.bash: {output:?}",
                arguments.join(" ")
            );
            let created: Vec<_> = fs::read_dir(self.home.path()).expect("list directory").collect();
            assert!(created.is_empty(), "the help of {script} created {created:?}");
            text
        }
    }

    fn is_executable(path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    }

    #[test]
    fn every_script_prints_its_usage_and_does_nothing_else() {
        let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let files = succeed(Command::new("git").args(list).current_dir(repository()));
        let scripts: Vec<_> = files
            .split_terminator('\0')
            .filter(|file| !NOT_FOR_PEOPLE.iter().any(|prefix| file.starts_with(prefix)))
            .filter(|file| is_executable(&repository().join(file)))
            .collect();
        assert!(scripts.contains(&"ops/scripts/setup"), "{scripts:?}");

        let machine = BareMachine::new();
        for script in scripts {
            let text = machine.help(script, &["--help"]);
            let name = script.rsplit('/').next().expect("a path has a last component");
            assert!(text.contains(name), "the help of {script} does not name it: {text}");
            assert_eq!(machine.help(script, &["-h"]), text);
        }
    }

    #[test]
    fn bench_describes_the_chosen_benchmark_without_a_build() {
        let machine = BareMachine::new();
        for (benchmark, option) in [
            ("md", "\n  --kernel "),
            ("engine", "--lanes N"),
            ("cluster", "|flood|"),
            ("--devices", "--span MIB"),
        ] {
            let text = machine.help("ops/scripts/bench", &[benchmark, "--help"]);
            assert!(text.contains(option), "{benchmark}: {text}");
        }
    }

    #[test]
    fn bench_lists_every_suite_that_the_benchmark_runs() {
        let text = BareMachine::new().help("ops/scripts/bench", &["--help"]);
        let listed: Vec<_> = text
            .lines()
            .skip_while(|line| *line != "End-to-end suites:")
            .skip(1)
            .map_while(|line| line.split_whitespace().next())
            .collect();
        assert!(listed.contains(&"snapshot-index"), "{text}");

        // The script reads the enum, so compare it with the `match` that runs the suites.
        let mut expected: Vec<_> = include_str!("../benches/product/main.rs")
            .lines()
            .filter_map(|line| line.trim().strip_prefix("Suite::")?.split_once(" =>"))
            .map(|(variant, _)| variant.to_lowercase())
            .collect();
        let mut listed: Vec<_> = listed.iter().map(|suite| suite.replace('-', "")).collect();
        expected.sort();
        listed.sort();
        assert_eq!(listed, expected);
    }

    #[test]
    fn help_after_the_name_of_a_program_reaches_that_program() {
        let mut command = Command::new(repository().join("ops/scripts/conda-program"));
        let text = succeed(command.args(["shellcheck", "--help"]));
        assert!(text.starts_with("Usage: shellcheck"), "{text}");
    }
}

mod apt {
    use super::*;

    const WAITING: &str = "setup: waiting for apt's lock";

    /// Runs `ops/scripts/setup fuzz`, which needs g++, with the real apt-get on a private root directory.
    struct Installation {
        root: TempDir,
        path: TempDir,
        setup: Option<Child>,
    }

    impl Installation {
        /// Prepares a repository that has only `package`. Returns `None` where the script does not use apt.
        fn offering(package: &str) -> Option<Self> {
            let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
            if !release.lines().any(|line| line == "ID=debian") {
                eprintln!("skipped: the script installs packages only on Debian");
                return None;
            }
            let programs =
                ["apt-get", "bash", "cat", "dirname", "env", "grep", "mktemp", "rm", "sed", "sleep", "sort"];
            let path = path_with(&programs);
            symlink("/bin/true", path.path().join("cargo")).expect("link program");
            // The private root needs no privileges.
            symlink("/usr/bin/env", path.path().join("sudo")).expect("link program");
            symlink("/usr/bin/id", path.path().join("id")).expect("link program");

            let root = tempdir().expect("create directory");
            for directory in
                ["etc/apt/apt.conf.d", "var/cache/apt/archives", "var/lib/apt/lists", "var/log/apt"]
            {
                fs::create_dir_all(root.path().join(directory)).expect("create directory");
            }
            let at = root.path().display();
            let bin = path.path().display();
            // A hook stands in for dpkg, so the package needs no contents.
            let config = format!(
                "Dir \"{at}\"; Dir::State::status \"{at}/var/lib/dpkg/status\"; Dir::Bin::dpkg \"/bin/true\";\n\
                 APT::Sandbox::User \"\"; DPkg::Post-Invoke {{ \"/bin/ln -s /bin/true {bin}/g++\"; }};\n"
            );
            let index =
                format!("Package: {package}\nVersion: 1\nArchitecture: all\nFilename: a.deb\nSize: 1\n");
            write(&root.path().join("apt.conf"), &config);
            write(
                &root.path().join("etc/apt/sources.list"),
                &format!("deb [trusted=yes] copy:{at}/mirror ./\n"),
            );
            write(&root.path().join("mirror/Packages"), &format!("{index}SHA256: {NEWLINE_SHA256}\n"));
            write(&root.path().join("mirror/a.deb"), "\n");
            write(&root.path().join("var/lib/dpkg/status"), "");
            Some(Self { root, path, setup: None })
        }

        /// Holds a lock in the way that apt does, until the file is dropped.
        fn lock(&self, path: &str) -> File {
            let file = File::create(self.root.path().join(path)).expect("create lock file");
            fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive).expect("lock file");
            file
        }

        fn start(&mut self) {
            let mut command = Command::new(repository().join("ops/scripts/setup"));
            command.arg("fuzz").env_clear().env("PATH", self.path.path()).env("HOME", self.root.path());
            command.env("APT_CONFIG", self.root.path().join("apt.conf"));
            command.stderr(File::create(self.root.path().join("log")).expect("create log"));
            self.setup = Some(command.spawn().expect("start script"));
        }

        fn log(&self) -> String {
            fs::read_to_string(self.root.path().join("log")).expect("read log")
        }

        fn exit_code(&mut self) -> Option<i32> {
            self.setup.as_mut()?.try_wait().expect("poll script")?.code()
        }

        fn finish(&mut self) -> Option<i32> {
            wait_until("the script exits", || self.exit_code().is_some());
            self.exit_code()
        }
    }

    impl Drop for Installation {
        fn drop(&mut self) {
            if let Some(setup) = &mut self.setup {
                setup.kill().and_then(|()| setup.wait()).expect("stop script");
            }
        }
    }

    /// The checksum of the package's file.
    const NEWLINE_SHA256: &str = "01ba4719c80b6fe911b091a7c05124b64eeece964e09c058ef8f9805daca546b";

    #[test]
    fn setup_waits_for_each_lock_and_then_installs() {
        let Some(mut installation) = Installation::offering("g++") else { return };
        // In the order in which apt-get takes them.
        let paths = [
            "var/lib/apt/lists/lock",
            "var/lib/dpkg/lock-frontend",
            "var/lib/dpkg/lock",
            "var/cache/apt/archives/lock",
        ];
        let locks = paths.map(|path| installation.lock(path));
        installation.start();
        for (path, lock) in paths.into_iter().zip(locks) {
            let message =
                format!("{WAITING} {}. It is held by", installation.root.path().join(path).display());
            wait_until(&message, || {
                assert_eq!(installation.exit_code(), None, "{}", installation.log());
                installation.log().contains(&message)
            });
            drop(lock);
        }
        assert_eq!(installation.finish(), Some(0), "{}", installation.log());
        assert!(installation.path.path().join("g++").exists(), "{}", installation.log());
    }

    #[test]
    fn setup_does_not_retry_an_unknown_package() {
        let Some(mut installation) = Installation::offering("other") else { return };
        installation.start();
        assert_eq!(installation.finish(), Some(100), "{}", installation.log());
        let log = installation.log();
        assert!(log.contains("E: Unable to locate package") && !log.contains(WAITING), "{log}");
    }

    #[test]
    fn setup_does_not_retry_an_unavailable_mirror() {
        let Some(mut installation) = Installation::offering("g++") else { return };
        fs::remove_dir_all(installation.root.path().join("mirror")).expect("remove mirror");
        installation.start();
        assert_eq!(installation.finish(), Some(100), "{}", installation.log());
        let log = installation.log();
        assert!(log.contains("E: Failed to fetch") && !log.contains(WAITING), "{log}");
    }
}

mod lint {
    use super::*;

    /// Has the finding SC2086.
    const OLD_SCRIPT: &str = "#!/bin/sh
echo \"the first line of the old script\" $1
echo \"the second line of the old script\"
echo \"the third line of the old script\"
echo \"the fourth line of the old script\"
";
    const EXEMPT: &str = "old ebc9ce 1d3c56 5560fd 6ffedd\n";

    /// A repository without history, whose only script is the exempt file `old`.
    struct Checkout(TempDir);

    impl Checkout {
        fn new() -> Self {
            let checkout = Self(tempdir().expect("create directory"));
            checkout.write(".gitignore", "/ops\n");
            checkout.write("ops/scripts/exempt-scripts.txt", EXEMPT);
            checkout.write("old", OLD_SCRIPT);
            for tool in ["cache.bash", "check-scripts", "conda-package", "conda-program", "help.bash"] {
                let path = Path::new("ops/scripts").join(tool);
                symlink(repository().join(&path), checkout.0.path().join(&path)).expect("link script");
            }
            succeed(checkout.command("git").args(["init", "--quiet"]));
            succeed(checkout.command("git").args(["add", "old"]));
            checkout
        }

        fn command(&self, program: &str) -> Command {
            let mut command = Command::new(program);
            // Git sets these for its hooks, and they would select the real repository.
            command.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").current_dir(self.0.path());
            command
        }

        fn write(&self, path: &str, text: &str) {
            write(&self.0.path().join(path), text);
        }

        fn remove(&self, path: &str) {
            fs::remove_file(self.0.path().join(path)).expect("remove file");
        }

        /// Returns the output as an error if the check fails.
        fn check(&self) -> Result<(), String> {
            let output = self.command("bash").arg("ops/scripts/check-scripts").output().expect("run script");
            if output.status.success() {
                return Ok(());
            }
            Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
        }

        fn assert_fails_with(&self, texts: &[&str]) {
            let output = self.check().expect_err("the check fails");
            assert!(texts.iter().all(|text| output.contains(text)), "expected {texts:?} in: {output}");
        }
    }

    #[test]
    fn new_shell_files_are_linted_whether_found_by_extension_or_by_interpreter() {
        for (path, first_line) in [
            ("tests/new.sh", "# shellcheck shell=sh"),
            ("new.bash", "# Sourced."),
            ("with space/new", "#!/usr/bin/env bash"),
            ("new.in", "#! /bin/sh -e"),
        ] {
            let checkout = Checkout::new();
            checkout.write(path, &format!("{first_line}\necho \"$1\"\n"));
            assert_eq!(checkout.check(), Ok(()));
            checkout.write(path, &format!("{first_line}\necho $1\n"));
            checkout.assert_fails_with(&[path, "SC2086"]);
        }
    }

    #[test]
    fn executable_without_a_known_interpreter_is_refused() {
        let checkout = Checkout::new();
        checkout.write("new", "\u{feff}#!/bin/bash\necho $1\n");
        succeed(checkout.command("chmod").args(["+x", "new"]));
        checkout.assert_fails_with(&["new: executable of an unknown language"]);
    }

    #[test]
    fn first_file_of_a_language_without_a_linter_names_the_tools_to_add() {
        for (path, text, tool) in [
            ("new.py", "", "ruff"),
            ("new", "#!/usr/bin/env python3\n", "mypy"),
            ("new.mjs", "", "ESLint"),
            ("new", "#!/usr/bin/env -S node --test\n", "tsc --checkJs"),
            ("new.t", "", "perlcritic"),
            ("new", "#!/usr/bin/perl -T\n", "perlcritic"),
        ] {
            let checkout = Checkout::new();
            checkout.write(path, text);
            checkout.assert_fails_with(&[&format!("{path}: "), tool]);
        }
    }

    #[test]
    fn old_file_stays_exempt_after_an_edit_and_a_move() {
        let checkout = Checkout::new();
        let edited = OLD_SCRIPT.replace("second", "2nd").replace("echo", "    echo") + "echo $2\n";
        checkout.write("old", &edited);
        assert_eq!(checkout.check(), Ok(()));
        checkout.remove("old");
        checkout.write("elsewhere/renamed.sh", &edited);
        assert_eq!(checkout.check(), Ok(()));
    }

    #[test]
    fn copy_of_an_old_file_is_new() {
        let checkout = Checkout::new();
        checkout.write("copy", OLD_SCRIPT);
        checkout.assert_fails_with(&["In copy line 2", "SC2086"]);
    }

    #[test]
    fn exemption_of_a_deleted_file_does_not_pass_to_another() {
        let checkout = Checkout::new();
        checkout.remove("old");
        checkout.assert_fails_with(&["old not found; remove its line"]);
        checkout.write("new", "#!/bin/sh\necho \"the first line of the old script\" $1\n");
        checkout.assert_fails_with(&["old not found; remove its line", "In new line 2"]);
    }

    #[test]
    fn new_path_in_the_list_of_exempt_files_is_refused() {
        let checkout = Checkout::new();
        checkout.write("new.py", "");
        checkout.write("ops/scripts/exempt-scripts.txt", &format!("{EXEMPT}new.py\n"));
        checkout.assert_fails_with(&["new.py is not a file of version 0.6"]);
    }
}
