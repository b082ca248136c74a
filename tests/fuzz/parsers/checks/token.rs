//! Properties of the token parsers. An input is used as a join token, as a bearer token, and as the claims of a validly signed token.

use std::sync::LazyLock;

use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use rpc::token::JoinToken;
use serde_json::Value;

use super::encoding::{AccountKey, HEADER};
use super::signing::SigningKey;

/// The keys are random, so no input has a valid signature.
static KEYS: LazyLock<(AccountKey, SigningKey)> = LazyLock::new(|| {
    let key = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &SystemRandom::new());
    let key = key.expect("a key can be generated");
    let signing = SigningKey::new(key.as_ref(), &[0; 32]).expect("the key is valid");
    (AccountKey::derive(key.as_ref()), signing)
});

pub(super) fn check(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(token) = text.parse::<JoinToken>() {
        assert!(token.to_string().eq_ignore_ascii_case(text.trim()));
        assert!(!format!("{token:?}").contains(&token.secret));
        assert_eq!(token.to_string().parse(), Ok(token));
    }
    assert_rejected(bytes);

    let (mac, signing) = &*KEYS;
    let token = mac.encode_and_sign(HEADER.as_bytes(), bytes);
    if let Ok(claims) = mac.verify(token.as_bytes()) {
        assert_eq!(mac.verify(mac.sign(&claims).as_bytes()), Ok(claims));
        assert!(signing.verify(token.as_bytes()).is_err());
        assert_changes_are_rejected(&token, bytes);
    }
    let Ok(json @ Value::Object(_)) = serde_json::from_slice(bytes) else {
        return;
    };
    let token = signing.sign(&json);
    if let Ok(claims) = signing.verify(token.as_bytes()) {
        assert_eq!(json["sub"], claims.sub);
        assert!(
            json["exp"] == claims.exp || claims.secret.is_some(),
            "only a Secret's token has no expiry"
        );
        assert_eq!(
            signing.verify(token.as_bytes()),
            Ok(claims),
            "the cache changes the result"
        );
        assert!(mac.verify(token.as_bytes()).is_err());
        assert_changes_are_rejected(&token, bytes);
    }
}

/// Truncates, pads and damages a token, at a position that depends on the input.
fn assert_changes_are_rejected(token: &str, input: &[u8]) {
    let sum: usize = input.iter().copied().map(usize::from).sum();
    let (mut changed, at) = (token.as_bytes().to_vec(), sum % token.len());
    assert_rejected(&changed[..at]);
    assert_rejected(format!("{token}=").as_bytes());
    changed[at] ^= 1 << (sum % 7);
    assert_rejected(&changed);
}

fn assert_rejected(token: &[u8]) {
    assert!(KEYS.0.verify(token).is_err() && KEYS.1.verify(token).is_err());
}

#[test]
fn corpus_round_trips_and_forges_no_token() {
    testkit::corpus::replay("token", check);
}
