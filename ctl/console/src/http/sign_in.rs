//! The token of this run, and the single-use codes for which browsers receive it.
//!
//! URLs appear in the browser's history and in the process list, so they contain only codes. The browser stores the token in
//! localStorage and sends it explicitly. There is no cookie, so a forged request carries no credential.

use std::io;
use std::time::{Duration, Instant};

use subtle::ConstantTimeEq;

/// How long a browser may take to start.
const LAUNCH_CODE_LIFETIME: Duration = Duration::from_secs(120);

pub(super) struct SignIn {
    token: String,
    /// The code in the printed link. Each use replaces it.
    code: String,
    /// The code on the browser's command line, and its expiry.
    launch: Option<(String, Instant)>,
}

/// The code that a browser has presented.
#[derive(Debug, PartialEq)]
pub(super) enum Redeemed {
    Link,
    LaunchCode,
    Nothing,
}

impl SignIn {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            token: generate_secret()?,
            code: generate_secret()?,
            launch: None,
        })
    }

    pub(super) fn token(&self) -> &str {
        &self.token
    }

    pub(super) fn code(&self) -> &str {
        &self.code
    }

    pub(super) fn is_token(&self, token: &str) -> bool {
        is_equal(token, &self.token)
    }

    pub(super) fn issue_launch_code(&mut self, now: Instant) -> io::Result<String> {
        let code = generate_secret()?;
        self.launch = Some((code.clone(), now + LAUNCH_CODE_LIFETIME));
        Ok(code)
    }

    /// Invalidates a code if it is valid. Every user can read the launch code in the process list, so it also requires `is_same_user`.
    pub(super) fn redeem(
        &mut self,
        code: &str,
        now: Instant,
        is_same_user: &dyn Fn() -> io::Result<bool>,
    ) -> io::Result<Redeemed> {
        if is_equal(code, &self.code) {
            self.code = generate_secret()?;
            return Ok(Redeemed::Link);
        }
        let is_launch_code = |(launch, expiry): &(String, Instant)| is_equal(code, launch) && now < *expiry;
        if self.launch.as_ref().is_some_and(is_launch_code) && is_same_user()? {
            self.launch = None;
            return Ok(Redeemed::LaunchCode);
        }
        Ok(Redeemed::Nothing)
    }
}

fn generate_secret() -> io::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| io::Error::other(format!("no random bytes: {error}")))?;
    Ok(hex::encode(bytes))
}

fn is_equal(given: &str, secret: &str) -> bool {
    given.as_bytes().ct_eq(secret.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn launch_code_works_once_in_time_and_only_for_the_same_user() {
        let (mut sign_in, now) = (SignIn::new().unwrap(), Instant::now());
        let code = sign_in.issue_launch_code(now).unwrap();
        let mut redeem = |at, is_same_user| sign_in.redeem(&code, at, &|| Ok(is_same_user)).unwrap();
        assert_eq!(redeem(now, false), Redeemed::Nothing);
        assert_eq!(redeem(now + LAUNCH_CODE_LIFETIME, true), Redeemed::Nothing);
        assert_eq!(redeem(now, true), Redeemed::LaunchCode);
        assert_eq!(redeem(now, true), Redeemed::Nothing);
    }
}
