//! Verifies a password against a hash from an htpasswd file. Pure, but slow by design.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use model::kinds::ingress::nginx::htpasswd::{Algorithm, PasswordHash};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use sha_crypt::{PasswordVerifier, ShaCrypt};
use subtle::ConstantTimeEq;

/// The digits of crypt(3)'s base 64.
const CRYPT_DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
/// The bytes of an MD5-crypt digest in the order of their encoding, the least significant first.
const MD5_CRYPT_ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];
const MD5_CRYPT_ROUNDS: usize = 1_000;
const MD5_CRYPT_SALT_MAX: usize = 8;

/// Whether a password matches a hash. A malformed hash matches no password.
pub(super) fn verify(password: &[u8], hash: &PasswordHash) -> bool {
    let text = hash.text.as_str();
    let equals = |computed: String| bool::from(computed.as_bytes().ct_eq(text.as_bytes()));
    match hash.algorithm {
        Algorithm::Bcrypt => bcrypt::verify(password, text).unwrap_or(false),
        Algorithm::ShaCrypt => ShaCrypt::default().verify_password(password, text).is_ok(),
        Algorithm::Sha1 => equals(format!(
            "{{SHA}}{}",
            STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password))
        )),
        Algorithm::Md5Crypt => match text.split('$').collect::<Vec<_>>()[..] {
            ["", id, salt, _] if salt.len() <= MD5_CRYPT_SALT_MAX => {
                let prefix = format!("${id}${salt}");
                equals(format!(
                    "{prefix}${}",
                    encode_md5_crypt(md5_crypt(password, &prefix, salt))
                ))
            }
            _ => false,
        },
    }
}

/// Poul-Henning Kamp's MD5-crypt, as in Apache's `apr_md5_encode`. `prefix` is `$ID$SALT`. No maintained crate has the `apr1` variant.
fn md5_crypt(password: &[u8], prefix: &str, salt: &str) -> [u8; 16] {
    let salt = salt.as_bytes();
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let alternate = md5(&[password, salt, password]);
    let mut padding: Vec<u8> = alternate.into_iter().cycle().take(password.len()).collect();
    let mut bits = password.len();
    while bits > 0 {
        padding.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let first = md5(&[password, prefix.as_bytes(), &padding]);
    (0..MD5_CRYPT_ROUNDS).fold(first, |previous, round| {
        let (start, end) = match round % 2 {
            1 => (password, &previous[..]),
            _ => (&previous[..], password),
        };
        let unless_multiple = |divisor: usize, part| if round % divisor == 0 { &[][..] } else { part };
        md5(&[start, unless_multiple(3, salt), unless_multiple(7, password), end])
    })
}

fn encode_md5_crypt(digest: [u8; 16]) -> String {
    let bits = u128::from_le_bytes(MD5_CRYPT_ORDER.map(|index| digest[index]));
    let digit = |shift: u32| char::from(CRYPT_DIGITS[((bits >> shift) & 63) as usize]);
    (0..u128::BITS).step_by(6).map(digit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "sésame open, a password longer than one block";

    /// The output of `htpasswd -m`, `openssl passwd -1`, and `htpasswd` with `-B -C 4`, `-2 -r 1000`, `-5 -r 1000` and `-s`.
    #[test]
    fn hashes_of_htpasswd_match_only_their_password() {
        for (algorithm, text) in [
            (Algorithm::Md5Crypt, "$apr1$QOknq4T3$xgrd.MVzPswV6hKYjoWih0"),
            (Algorithm::Md5Crypt, "$1$y2yiqOil$yB8QpgFVm5wF3vtoYf0pN1"),
            (
                Algorithm::Bcrypt,
                "$2y$04$o46qGXJrWtVWfhZBv0Q4d.xQmXZQKjuEpHlZ7DPos3/Hy2Mpf8GWq",
            ),
            (
                Algorithm::ShaCrypt,
                "$5$rounds=1000$OZxxSSwEoqwcoSbu$QcjYwNNqm0pK/Zpk6F2uNmBjacpg47cz/FZhtyjLYJC",
            ),
            (
                Algorithm::ShaCrypt,
                "$6$rounds=1000$iY6NbQUmHoZ/TrM2$mdIHYpRXHm7EFOCSWqKckH7FHYnhLjZFHnUZxQm/zTEDnGrw//x63b3on5wLKdyqifQqrY42RjJhj8csZy9Sl.",
            ),
            (Algorithm::Sha1, "{SHA}tdI/x25onPpPcrTF77al9UqGxQI="),
        ] {
            let hash = |text: &str| PasswordHash {
                algorithm,
                text: text.to_owned(),
            };
            assert!(verify(PASSWORD.as_bytes(), &hash(text)), "{text}");
            assert!(!verify(b"", &hash(text)), "{text}");
            let (truncated, _) = text.split_at(text.rfind(['$', '}']).unwrap() + 1);
            assert!(!verify(PASSWORD.as_bytes(), &hash(truncated)), "{truncated}");
        }
    }
}
