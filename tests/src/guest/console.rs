//! The line-based protocol on a guest's serial port.
//!
//! Lines that start with `@` are messages to the test (see `init.sh` and `prelude.sh`). All other lines are command
//! output.

/// A line from the guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Line {
    /// The root file system is up and the script begins.
    Booted { release: String },
    /// A check passed.
    Ok { check: String },
    /// A check failed.
    NotOk { problem: String },
    /// The script waits for the test to do something.
    Request(GuestRequest),
    /// The script succeeded. QEMU's exit status alone does not prove that.
    Done,
    /// The script failed with this exit status.
    Failed { status: String },
    /// Output of a command.
    Output(String),
}

/// A request from the guest's script to the test, made with the `request` shell function.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestRequest {
    words: Vec<String>,
}

impl GuestRequest {
    /// Returns the action and its arguments.
    #[must_use]
    pub fn words(&self) -> Vec<&str> {
        self.words.iter().map(String::as_str).collect()
    }
}

/// Results of a successful guest run.
#[derive(Debug)]
pub struct Report {
    /// Kernel release, from `uname -r`.
    pub release: String,
    /// Names of the checks that passed, in order.
    pub checks: Vec<String>,
    /// The commands' output.
    pub lines: Vec<String>,
}

impl Report {
    /// Returns whether the named check ran and passed. Detects checks that were skipped by mistake.
    #[must_use]
    pub fn passed(&self, check: &str) -> bool {
        self.checks.iter().any(|name| name == check)
    }
}

impl Line {
    pub(super) fn parse(line: &str) -> Self {
        let line = line.trim_end_matches(['\r', '\n']);
        let Some(message) = line.strip_prefix('@') else { return Self::Output(line.to_owned()) };
        let (word, rest) = message.split_once(' ').unwrap_or((message, ""));
        let rest = rest.to_owned();
        match word {
            "booted" => Self::Booted { release: rest },
            "ok" => Self::Ok { check: rest },
            "not-ok" => Self::NotOk { problem: rest },
            "request" => {
                Self::Request(GuestRequest { words: rest.split_whitespace().map(str::to_owned).collect() })
            }
            "done" => Self::Done,
            "failed" => Self::Failed { status: rest },
            _ => Self::Output(line.to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_prefixed_with_at_sign_are_messages() {
        assert_eq!(Line::parse("@done\r\n"), Line::Done);
        assert_eq!(Line::parse("done\r\n"), Line::Output("done".to_owned()));
        assert_eq!(Line::parse("@unheard of"), Line::Output("@unheard of".to_owned()));
        assert_eq!(Line::parse("@ok reads back"), Line::Ok { check: "reads back".to_owned() });
        let Line::Request(request) = Line::parse("@request resize 64\r\n") else {
            panic!("expected a request")
        };
        assert_eq!(request.words(), ["resize", "64"]);
    }
}
