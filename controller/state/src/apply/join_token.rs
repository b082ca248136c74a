//! Creates, uses and revokes join tokens.

use std::sync::Arc;

use proto::Message;
use proto::state::v1::token_change::Change;
use proto::state::v1::{Token, TokenChange, TokenUser, UseToken};

use super::{ApplyContext, Rejection, RejectionReason, reject};
use crate::record::millis;

/// Most stored tokens; more than any cluster has joins in an hour. At the limit, expired tokens are dropped.
const TOKENS_MAX: usize = 10_000;
/// Largest token, which has an id, a hash and a name.
const TOKEN_BYTES_MAX: usize = 1024;
/// Most machines that one token records as its users; the same as its maximum number of uses. Above it, the oldest machine can no longer
/// retry its join with the token.
const USERS_MAX: usize = 1000;
/// Largest user record: the longest name and a hash.
const USER_BYTES_MAX: usize = 512;
/// The prefix of a node's name in its certificate.
const NODE_IDENTITY_PREFIX: &str = "system:node:";

impl ApplyContext {
    pub(super) fn apply_token_change(&mut self, change: &TokenChange) -> Result<(), Rejection> {
        match &change.change {
            Some(Change::Create(token)) => self.create_token(token),
            Some(Change::Use(usage)) => self.use_token(usage),
            Some(Change::Revoke(id)) => match self.state.tokens.remove(id) {
                Some(_) => Ok(()),
                None => reject(RejectionReason::NotFound, "the token does not exist"),
            },
            None => reject(RejectionReason::Invalid, "the token change is empty"),
        }
    }

    fn create_token(&mut self, token: &Token) -> Result<(), Rejection> {
        let role = matches!(token.role.as_str(), "member" | "node");
        if token.id.is_empty() || token.secret_hash.is_empty() || !role {
            return reject(
                RejectionReason::Invalid,
                "a token needs an id, a hash and the role member or node",
            );
        }
        let bytes = token.encoded_len();
        if bytes > TOKEN_BYTES_MAX {
            let message =
                format!("the token has {bytes} bytes with its names; the limit is {TOKEN_BYTES_MAX}");
            return reject(RejectionReason::Invalid, message);
        }
        if self.state.tokens.contains_key(&token.id) {
            return reject(RejectionReason::AlreadyExists, "the token exists already");
        }
        if self.state.tokens.len() >= TOKENS_MAX {
            let now = millis(Some(&self.time));
            self.state.tokens = std::mem::take(&mut self.state.tokens)
                .into_iter()
                .filter(|(_, token)| !is_expired(token, now))
                .collect();
            if self.state.tokens.len() >= TOKENS_MAX {
                return reject(
                    RejectionReason::Forbidden,
                    format!("there are {TOKENS_MAX} tokens; revoke some"),
                );
            }
        }
        self.state
            .tokens
            .insert(token.id.clone(), Arc::new(token.clone()));
        Ok(())
    }

    fn use_token(&mut self, usage: &UseToken) -> Result<(), Rejection> {
        let Some(token) = self.state.tokens.get(&usage.id).cloned() else {
            return reject(RejectionReason::NotFound, "the token is unknown or was revoked");
        };
        if is_expired(&token, millis(Some(&self.time))) {
            return reject(RejectionReason::Expired, "the token has expired");
        }
        let user = TokenUser {
            name: usage.name.clone(),
            machine: usage.machine.clone(),
        };
        if !user.machine.is_empty() && user.encoded_len() > USER_BYTES_MAX {
            let bytes = user.encoded_len();
            let message = format!(
                "the name and machine id of the joining machine have {bytes} bytes; the limit is {USER_BYTES_MAX}"
            );
            return reject(RejectionReason::Invalid, message);
        }
        let again = !user.machine.is_empty() && token.users.contains(&user);
        if token.uses_left == 0 && !again {
            return reject(RejectionReason::Forbidden, "the token has been used");
        }
        if token.role != usage.role {
            return reject(
                RejectionReason::Forbidden,
                format!("the token is for a {}, not for a {}", token.role, usage.role),
            );
        }
        if !token.name.is_empty() && token.name != usage.name {
            return reject(
                RejectionReason::Forbidden,
                format!("the token is for {}, not for {}", token.name, usage.name),
            );
        }
        if !again {
            let name = &usage.name;
            // Taking over an existing node needs a token that was issued for that name.
            if usage.join.is_some() && token.name.is_empty() && self.state.node(name).is_some() {
                return reject(
                    RejectionReason::AlreadyExists,
                    format!("there already is a node {name}"),
                );
            }
            if let Some(revocation) = &usage.revocation {
                self.revoke(revocation)?;
            }
            self.forget_token_user(&usage.role, name);
            let mut used = token.as_ref().clone();
            used.uses_left -= 1;
            used.users.retain(|user| user.name != *name);
            if !user.machine.is_empty() {
                let beyond = (used.users.len() + 1).saturating_sub(USERS_MAX);
                used.users.drain(..beyond);
                used.users.push(user);
            }
            self.state.tokens.insert(usage.id.clone(), Arc::new(used));
        }
        match &usage.join {
            Some(join) => self.join(join),
            None => Ok(()),
        }
    }

    /// Stops earlier users of this name from reusing their tokens, because the name was taken over or deleted.
    pub(super) fn forget_token_user(&mut self, role: &str, name: &str) {
        let is_theirs =
            |token: &Token| token.role == role && token.users.iter().any(|user| user.name == name);
        let theirs: Vec<Token> = self
            .state
            .tokens()
            .filter(|token| is_theirs(token))
            .cloned()
            .collect();
        for mut token in theirs {
            token.users.retain(|user| user.name != name);
            self.state.tokens.insert(token.id.clone(), Arc::new(token));
        }
    }

    /// Like `forget_token_user`, for an identity whose certificates are revoked.
    pub(super) fn forget_token_identity(&mut self, identity: &str) {
        if let Some(node) = identity.strip_prefix(NODE_IDENTITY_PREFIX) {
            self.forget_token_user("node", node);
        }
    }
}

/// A token without an expiry time never expires.
fn is_expired(token: &Token, now: i64) -> bool {
    token.expires.as_ref().is_some_and(|end| millis(Some(end)) <= now)
}
