//! `Debug` implementations that redact tokens and keys. The build script generates them for fields with the `secret` option.

include!(concat!(env!("OUT_DIR"), "/debug.rs"));

#[cfg(test)]
mod tests {
    use crate::v1::{CreateServiceAccountTokenResponse, FetchCaResponse, PodTokenResponse};

    #[test]
    fn debug_output_redacts_tokens_and_keys() {
        let response = CreateServiceAccountTokenResponse {
            token: "hunter2".to_owned(),
            expires: None,
        };
        assert!(!format!("{response:?}").contains("hunter2"));
        let response = PodTokenResponse {
            others: Vec::new(),
            token: "hunter2".to_owned(),
            life_seconds: 600,
        };
        assert!(!format!("{response:?}").contains("hunter2"));
        let response = FetchCaResponse {
            certificate: String::new(),
            key: "hunter2".to_owned(),
        };
        assert!(!format!("{response:?}").contains("hunter2"));
    }
}
