//! The command line that is equivalent to an action.

use std::fmt;

#[derive(Debug, Clone)]
pub(super) struct Command {
    subcommand: &'static str,
    arguments: Vec<String>,
    options: Vec<String>,
    next: Option<Box<Self>>,
}

impl Command {
    /// Starts with a subcommand such as `volume create`.
    pub(super) fn new(subcommand: &'static str) -> Self {
        Self { subcommand, arguments: Vec::new(), options: Vec::new(), next: None }
    }

    /// Appends a command that runs if those before it succeed.
    pub(super) fn and_then(mut self, last: Self) -> Self {
        let next = match self.next.take() {
            Some(next) => next.and_then(last),
            None => last,
        };
        Self { next: Some(Box::new(next)), ..self }
    }

    /// Adds a positional argument. It never becomes an option, although a link can fill in its value.
    pub(super) fn argument(mut self, value: &str) -> Self {
        self.arguments.push(value.to_owned());
        self
    }

    pub(super) fn flag(mut self, name: &'static str) -> Self {
        self.options.push(name.to_owned());
        self
    }

    /// Adds an option that names the file with a field's contents, unless those are empty.
    pub(super) fn file(self, name: &'static str, file: &str, contents: &str) -> Self {
        if contents.is_empty() { self } else { self.option(name, file) }
    }

    /// Adds an option, unless its value is empty.
    pub(super) fn option(mut self, name: &'static str, value: &str) -> Self {
        match value {
            "" => {}
            _ if value.starts_with('-') => self.options.push(format!("{name}={value}")),
            _ => self.options.extend([name.to_owned(), value.to_owned()]),
        }
        self
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = if self.arguments.iter().any(|argument| argument.starts_with('-')) {
            [self.options.as_slice(), &["--".to_owned()], &self.arguments].concat()
        } else {
            [self.arguments.as_slice(), &self.options].concat()
        };
        write!(f, "ashlar {}", self.subcommand)?;
        for word in words {
            // Quotes do not keep a terminal from interpreting a pasted control character.
            let word = word.replace(char::is_control, "\u{fffd}");
            write!(f, " {}", shlex::try_quote(&word).expect("NUL is a control character"))?;
        }
        match &self.next {
            Some(next) => write!(f, " && {next}"),
            None => Ok(()),
        }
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
    fn argument_never_becomes_an_option() {
        let line = Command::new("volume resize").argument("db").argument("--help").flag("--yes");
        assert_eq!(line.to_string(), "ashlar volume resize --yes -- db --help");
    }

    #[test]
    fn control_characters_never_reach_the_clipboard() {
        let line = Command::new("volume create").argument("a\n\0\u{3}\u{1b}b").to_string();
        assert!(!line.contains(char::is_control), "{line:?}");
    }
}
