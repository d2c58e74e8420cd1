//! Holds back a command until the caller has confirmed its consequences (CONTROL C91).

use ashlar_control::consequences::{self, Consequence};
use ashlar_control::{Command, Entry, Rejection, apply};
use ashlar_proto::confirmation::{CONFIRM_ANY, Question};
use tonic::Status;

use crate::client::Client;

/// The number of consequences that are described. They travel in HTTP/2 trailers, which clients limit to 8 KiB.
const DESCRIBED_MAX: usize = 6;

/// Tries a command on a copy of the state, and returns the state machine's verdict. The caller must not propose a
/// command that was rejected, because its consequences in a later state are unknown.
///
/// # Errors
/// Fails with a [`Question`] if the command has consequences that `confirmation` does not accept.
pub async fn review(
    client: &impl Client,
    command: &Command,
    confirmation: &str,
) -> Result<Result<(), Rejection>, Status> {
    if confirmation == CONFIRM_ANY {
        return Ok(Ok(()));
    }
    let before = client.read().await?;
    let mut after = before.clone();
    let entry = Entry { now_ms: client.now_ms(), request: None, command: command.clone() };
    if let Err(rejection) = apply(&mut after, &entry) {
        return Ok(Err(rejection));
    }
    let found = consequences::between(&before, &after);
    let token = consequences::digest(&found);
    if found.is_empty() || confirmation == token {
        return Ok(Ok(()));
    }
    Err(Question { consequences: describe(&found), token }.to_status())
}

fn describe(found: &[Consequence]) -> Vec<String> {
    let (described, rest) = found.split_at(found.len().min(DESCRIBED_MAX));
    let mut texts = Vec::from_iter(described.iter().map(Consequence::to_string));
    let deleted: usize = rest.iter().map(Consequence::deleted_count).sum();
    match (rest.len(), deleted) {
        (0, _) => {}
        (count, 0) => texts.push(format!("the list continues with {count} more")),
        (count, _) => {
            texts.push(format!(
                "the list continues with {count} more, which delete {deleted} snapshots or backups"
            ));
        }
    }
    texts
}
