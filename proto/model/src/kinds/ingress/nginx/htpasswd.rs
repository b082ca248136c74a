//! The users and password hashes in a Secret, as `htpasswd` writes them (Apache HTTP Server, "Password Formats").

use std::collections::BTreeMap;

use proto::v1::Secret;

/// The key of the htpasswd file in a Secret.
const FILE_KEY: &str = "auth";
/// The highest costs. Any client can make a node compute a hash, and these take about a quarter of a second.
const BCRYPT_COST_MAX: u32 = 12;
const SHA_CRYPT_ROUNDS_MAX: u32 = 200_000;

/// The layout of a Secret with passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretFormat {
    /// The key `auth` contains an htpasswd file.
    File,
    /// Each key is a user name, and its value is a hash.
    Map,
}

/// A hash algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// `$apr1$`, the default of `htpasswd`, and `$1$`, which differs only in this prefix.
    Md5Crypt,
    /// `$2y$`, `$2a$` and `$2b$`: `htpasswd -B`.
    Bcrypt,
    /// `$5$` and `$6$`: `htpasswd -2` and `-5`.
    ShaCrypt,
    /// `{SHA}`: `htpasswd -s`.
    Sha1,
}

/// A password hash whose cost is bounded.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash {
    /// The algorithm.
    pub algorithm: Algorithm,
    /// The whole hash, including its prefix and salt.
    pub text: String,
}

/// The contents of a Secret with passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Passwords {
    /// The users who can sign in.
    pub users: BTreeMap<String, PasswordHash>,
    /// The first reason why a user, or every user, cannot sign in. It contains no part of the Secret.
    pub problem: Option<String>,
}

impl Passwords {
    /// Parses a Secret. An unusable entry locks out only its own user.
    pub fn parse(secret: &Secret, format: SecretFormat) -> Self {
        let mut passwords = Self::default();
        for (number, (user, hash)) in (1_u32..).zip(entries(secret, format)) {
            match PasswordHash::parse(hash) {
                // nginx uses the first line of a user.
                Ok(hash) => drop(passwords.users.entry(user.to_owned()).or_insert(hash)),
                Err(problem) if passwords.problem.is_none() => {
                    passwords.problem = Some(format!("the password of user {number} {problem}"));
                }
                Err(_) => {}
            }
        }
        if passwords.users.is_empty() && passwords.problem.is_none() {
            passwords.problem = Some(match format {
                SecretFormat::File => format!("it has no key `{FILE_KEY}` with lines of the form USER:HASH"),
                SecretFormat::Map => "it has no keys".to_owned(),
            });
        }
        passwords
    }
}

impl PasswordHash {
    fn parse(text: &str) -> Result<Self, String> {
        let mut fields = text.split('$');
        let is_within = |number: &str, most: u32| number.parse().is_ok_and(|number: u32| number <= most);
        let algorithm = match [fields.next(), fields.next(), fields.next()] {
            [Some(""), Some("apr1" | "1"), Some(_)] => Algorithm::Md5Crypt,
            [Some(""), Some("2y" | "2a" | "2b"), Some(cost)] if is_within(cost, BCRYPT_COST_MAX) => {
                Algorithm::Bcrypt
            }
            [Some(""), Some("2y" | "2a" | "2b"), _] => {
                return Err(format!(
                    "has a bcrypt cost above {BCRYPT_COST_MAX}: hash it with `htpasswd -B -C 10`"
                ));
            }
            [Some(""), Some("5" | "6"), Some(field)] => match field.strip_prefix("rounds=") {
                Some(rounds) if !is_within(rounds, SHA_CRYPT_ROUNDS_MAX) => {
                    return Err(format!(
                        "has more than {SHA_CRYPT_ROUNDS_MAX} rounds: hash it with `htpasswd -B`"
                    ));
                }
                _ => Algorithm::ShaCrypt,
            },
            _ if text.starts_with("{SHA}") => Algorithm::Sha1,
            _ => return Err("is not a bcrypt, MD5 or SHA hash: hash it with `htpasswd -B`".to_owned()),
        };
        Ok(Self {
            algorithm,
            text: text.to_owned(),
        })
    }
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:?}(..)", self.algorithm)
    }
}

/// Whether a Secret contains a usable password hash in either format.
pub fn has_passwords(secret: &Secret) -> bool {
    let mut all = entries(secret, SecretFormat::File).chain(entries(secret, SecretFormat::Map));
    all.any(|(_, hash)| PasswordHash::parse(hash).is_ok())
}

/// Returns each user with its hash. A line of a file is `USER:HASH` or `USER:HASH:COMMENT`.
fn entries(secret: &Secret, format: SecretFormat) -> Box<dyn Iterator<Item = (&str, &str)> + '_> {
    match format {
        SecretFormat::Map => {
            let all = secret.data.iter();
            Box::new(all.filter_map(|(user, hash)| Some((user.as_str(), str::from_utf8(hash).ok()?.trim()))))
        }
        SecretFormat::File => {
            let file = secret.data.get(FILE_KEY).into_iter();
            let lines = file.flat_map(|file| file.split(|byte| *byte == b'\n'));
            Box::new(lines.filter_map(|line| {
                let mut fields = str::from_utf8(line).ok()?.trim().split(':');
                Some((
                    fields.next().filter(|user| !user.starts_with('#'))?,
                    fields.next()?,
                ))
            }))
        }
    }
}
