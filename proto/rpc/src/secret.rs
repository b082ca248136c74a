//! `Debug` implementations that redact tokens and keys. The build script generates them for fields with the `secret` option.

include!(concat!(env!("OUT_DIR"), "/debug.rs"));

#[cfg(test)]
mod tests {
    use crate::v1::{CreateServiceAccountTokenResponse, FetchCaResponse, PodTokenResponse};

    #[test]
    fn a_debug_print_has_no_token_and_no_key() {
        let answer = CreateServiceAccountTokenResponse {
            token: "hunter2".to_owned(),
            expires: None,
        };
        assert!(!format!("{answer:?}").contains("hunter2"));
        let answer = PodTokenResponse {
            others: Vec::new(),
            token: "hunter2".to_owned(),
            life_seconds: 600,
        };
        assert!(!format!("{answer:?}").contains("hunter2"));
        let answer = FetchCaResponse {
            certificate: String::new(),
            key: "hunter2".to_owned(),
        };
        assert!(!format!("{answer:?}").contains("hunter2"));
    }
}
