//! The command line that is equivalent to an action.

use std::fmt;

#[derive(Debug, Clone)]
pub(super) struct Command {
    words: Vec<String>,
}

impl Command {
    /// Starts with a subcommand such as `volume create`.
    pub(super) fn new(subcommand: &'static str) -> Self {
        Self { words: subcommand.split(' ').map(str::to_owned).collect() }
    }

    pub(super) fn argument(mut self, value: &str) -> Self {
        // Quotes do not keep a terminal from interpreting a pasted control character.
        self.words.push(value.replace(char::is_control, "\u{fffd}"));
        self
    }

    /// Adds an option, unless its value is empty.
    pub(super) fn option(self, name: &'static str, value: &str) -> Self {
        match value {
            "" => self,
            _ if value.starts_with('-') => self.argument(&format!("{name}={value}")),
            _ => self.argument(name).argument(value),
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = shlex::try_join(self.words.iter().map(String::as_str)).expect("no word contains NUL");
        write!(f, "ashlar {line}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_stays_one_word() {
        let hostile = "it's $(reboot); `id` \"!\"";
        let line = Command::new("node drain").argument(hostile).option("--a", "").option("--b", "-1");
        let words = shlex::split(&line.to_string()).expect("split the command");
        assert_eq!(words, ["ashlar", "node", "drain", hostile, "--b=-1"]);
    }

    #[test]
    fn control_characters_never_reach_the_clipboard() {
        let line = Command::new("volume create").argument("a\n\0\u{3}\u{1b}b").to_string();
        assert!(!line.contains(char::is_control), "{line:?}");
    }
}
