//! The question before a destructive change. Without a terminal to ask on, the command needs `--yes`.

use std::io::{self, IsTerminal as _};

use ashlar_proto::confirmation::{CONFIRM_ANY, Question};
use ashlar_proto::credential::Channel;
use tonic::Status;

use crate::api::ApiArgs;
use crate::exit::{Exit, Failure, Outcome};
use crate::output;

/// Returns whether a person can see a question and answer it.
pub fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks for `word`, and fails for any other answer.
pub fn ask(action: &str, question: &str, word: &str) -> Outcome {
    output::prompt(&format!("{question} Type \"{word}\": "));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(|error| Failure::new(Exit::Failed, action, error))?;
    if answer.trim() == word {
        Ok(())
    } else {
        Err(Failure::usage(action, "canceled, and nothing was changed"))
    }
}

/// Has the user confirm what a command is about to do, unless `yes` has.
pub fn require(action: &str, yes: bool, consequence: &str) -> Outcome {
    if yes { Ok(()) } else { ask_about(action, &[consequence.to_owned()]) }
}

fn ask_about(action: &str, consequences: &[String]) -> Outcome {
    if !can_ask() {
        return Err(Failure::usage(action, consequences.join("; ")).hint("use --yes to confirm"));
    }
    let list = String::from_iter(consequences.iter().map(|text| format!("  - {text}\n")));
    ask(action, &format!("Before {action}:\n{list}Continue?"), "yes")
}

impl ApiArgs {
    /// Like [`Self::call`], for a request whose consequences the API previews. `work` gets its `confirmation`, and runs
    /// again once the user has given one. With `yes`, the consequences are only printed.
    pub fn call_confirmed<T>(
        &self,
        action: &str,
        yes: bool,
        work: impl AsyncFn(Channel, String) -> Result<T, Status>,
    ) -> Outcome<T> {
        let mut confirmation = String::new();
        loop {
            let response = self.call(action, async |channel| match work(channel, confirmation).await {
                Ok(value) => Ok(Ok(value)),
                Err(status) => Question::from_status(&status).map(Err).ok_or(status),
            })?;
            confirmation = match response {
                Ok(value) => return Ok(value),
                Err(question) if yes => {
                    for consequence in question.consequences {
                        output::note(&format!("ashlar: {consequence}"));
                    }
                    CONFIRM_ANY.to_owned()
                }
                Err(question) => {
                    ask_about(action, &question.consequences)?;
                    question.token
                }
            };
        }
    }
}
