//! What ends with a credential (CONTROL C80).

use std::collections::BTreeSet;

use crate::State;

/// The effects of deleting a credential, apart from its logins.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Revocation {
    /// That credential, and those that end with it, directly or through others.
    pub ended: BTreeSet<String>,
    /// The credentials that any of them has created, and that stay.
    pub kept: BTreeSet<String>,
    /// The hashes of the join tokens that any of them has created.
    pub tokens: BTreeSet<String>,
}

impl Revocation {
    /// `successor` stays in any case, with all that it has created.
    pub fn of(state: &State, name: &str, successor: Option<&str>) -> Self {
        let mut revocation = Self { ended: [name.to_owned()].into(), ..Self::default() };
        let mut creators = vec![name];
        while let Some(creator) = creators.pop() {
            for (name, credential) in &state.credentials {
                if credential.creator.as_ref().is_none_or(|own| own.name != creator) {
                    continue;
                }
                if !credential.ends_with_creator() || successor == Some(name) {
                    revocation.kept.insert(name.clone());
                } else if revocation.ended.insert(name.clone()) {
                    creators.push(name);
                }
            }
        }
        for (hash, token) in &state.tokens {
            if token.creator.as_ref().is_some_and(|creator| revocation.ended.contains(creator)) {
                revocation.tokens.insert(hash.clone());
            }
        }
        revocation
    }
}
