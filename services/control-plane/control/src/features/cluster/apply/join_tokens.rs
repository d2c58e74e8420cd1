//! Commands for join tokens and member addresses (CONTROL C13).

use crate::cluster::JoinToken;
use crate::credentials;
use crate::ids::{DiskId, MemberId, StartToken};
use crate::state::{Rejection, State};

/// Maximum number of unexpired join tokens.
const TOKENS_MAX: usize = 1000;

pub(super) fn add(
    state: &mut State,
    hash: &str,
    expires_at_ms: u64,
    creator: Option<&String>,
) -> Result<(), Rejection> {
    credentials::check_creator(state, creator)?;
    let now_ms = state.now_ms;
    state.tokens.retain(|_, token| token.expires_at_ms > now_ms);
    if state.tokens.len() >= TOKENS_MAX {
        return Err(Rejection::Invalid(format!(
            "limit of {TOKENS_MAX} join tokens reached; wait for some to expire"
        )));
    }
    if state.tokens.contains_key(hash) {
        return Err(Rejection::AlreadyExists("join token".to_owned()));
    }
    state.tokens.insert(hash.to_owned(), JoinToken { expires_at_ms, disk: None, creator: creator.cloned() });
    Ok(())
}

/// Redeems a token. The same disk may redeem it again, because the response may have been lost.
pub(super) fn redeem(state: &mut State, hash: &str, disk: DiskId) -> Result<(), Rejection> {
    let now_ms = state.now_ms;
    let token = state.tokens.get_mut(&hash.to_owned()).filter(|token| token.expires_at_ms > now_ms);
    match token {
        Some(token) if token.disk.is_none_or(|used_by| used_by == disk) => {
            token.disk = Some(disk);
            Ok(())
        }
        _ => Err(Rejection::InvalidToken),
    }
}

/// Updates a member's addresses, unless another copy of its storage has rotated the start token.
pub(super) fn set_address(
    state: &mut State,
    id: MemberId,
    disk: DiskId,
    address: &str,
    fallback_addresses: &[String],
    previous: Option<StartToken>,
    token: StartToken,
) -> Result<(), Rejection> {
    if state.start_tokens.get(&id).is_some_and(|current| Some(*current) != previous && *current != token) {
        return Err(Rejection::StaleInstance);
    }
    let Some(member) = state.members.get_mut(&id).filter(|member| member.disk == disk) else {
        return Err(Rejection::NotFound(format!("member {id}")));
    };
    address.clone_into(&mut member.address);
    fallback_addresses.clone_into(&mut member.fallback_addresses);
    state.start_tokens.insert(id, token);
    state.start_tokens.retain(|id, _| state.members.contains_key(id));
    Ok(())
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::cluster::ClusterCommand;
    use crate::{Command, Entry, apply};

    #[test]
    fn token_admits_one_disk_until_expiry() {
        let mut state = State::new(Uuid::nil());
        let [first, other] = [1, 2].map(|number| DiskId(Uuid::from_u128(number)));
        let mut submit = |now_ms, command| apply(&mut state, &Entry { now_ms, request: None, command }).err();
        let redeem = |disk| Command::Cluster(ClusterCommand::UseToken { hash: "h".to_owned(), disk });
        assert_eq!(submit(5, redeem(first)), Some(Rejection::InvalidToken));
        assert_eq!(
            submit(
                5,
                Command::Cluster(ClusterCommand::AddToken {
                    hash: "h".to_owned(),
                    expires_at_ms: 10,
                    creator: None
                })
            ),
            None
        );
        assert_eq!(submit(6, redeem(first)), None);
        assert_eq!(submit(6, redeem(other)), Some(Rejection::InvalidToken));
        assert_eq!(submit(9, redeem(first)), None);
        assert_eq!(submit(10, redeem(first)), Some(Rejection::InvalidToken));
    }
}
