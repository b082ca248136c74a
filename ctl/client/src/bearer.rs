//! The bearer token of a call.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;

use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// The length limit of a token, which is the same as the controller's.
const TOKEN_BYTES_MAX: u64 = 4 << 10;

/// The source of a token.
#[derive(Clone)]
pub enum TokenSource {
    /// The token itself.
    Text(String),
    /// A file. It is read for each call, because a renewal replaces it.
    File(PathBuf),
}

/// Adds the client's schema level and the token, if there is one, to each call.
#[derive(Clone)]
pub struct BearerInterceptor(pub(crate) Option<TokenSource>);

impl TokenSource {
    fn read(&self) -> Result<String, Status> {
        let text = match self {
            Self::Text(text) => text.clone(),
            Self::File(path) => {
                let failed = |cause: io::Error| {
                    Status::failed_precondition(format!(
                        "failed to read the token in {}: {cause}",
                        path.display()
                    ))
                };
                let mut text = String::new();
                // Reading one more byte detects a token that is too long.
                let mut file = File::open(path).map_err(failed)?.take(TOKEN_BYTES_MAX + 1);
                file.read_to_string(&mut text).map_err(failed)?;
                text
            }
        };
        let token = text.trim_start_matches('\u{feff}').trim();
        if token.is_empty() || token.len() as u64 > TOKEN_BYTES_MAX {
            let bytes = token.len();
            return Err(Status::failed_precondition(format!(
                "invalid token: it has {bytes} bytes, expected 1 to {TOKEN_BYTES_MAX}"
            )));
        }
        Ok(token.to_owned())
    }
}

impl Interceptor for BearerInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        request
            .metadata_mut()
            .insert(rpc::SCHEMA_LEVEL_HEADER, proto::SCHEMA_LEVEL.into());
        let Some(token) = &self.0 else {
            return Ok(request);
        };
        let value = format!("Bearer {}", token.read()?);
        let mut value = AsciiMetadataValue::try_from(value).map_err(|_| {
            Status::failed_precondition(
                "invalid token: it contains characters that are not allowed in an HTTP header",
            )
        })?;
        value.set_sensitive(true);
        request.metadata_mut().insert("authorization", value);
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn authorization_header(token: TokenSource) -> Result<String, Status> {
        let request = BearerInterceptor(Some(token)).call(Request::new(()))?;
        let value = request.metadata().get("authorization").unwrap();
        Ok(value.to_str().unwrap().to_owned())
    }

    #[test]
    fn call_without_a_token_declares_the_schema_level() {
        let request = BearerInterceptor(None).call(Request::new(())).unwrap();
        assert!(request.metadata().contains_key(rpc::SCHEMA_LEVEL_HEADER));
    }

    #[test]
    fn token_file_is_read_for_each_call() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let file = || authorization_header(TokenSource::File(path.clone()));
        assert!(file().unwrap_err().message().contains("failed to read"));
        for text in ["one", "two\n"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(file().unwrap(), format!("Bearer {}", text.trim()));
        }
        for text in [String::new(), "a".repeat(5000), "a\nb".to_owned()] {
            std::fs::write(&path, text).unwrap();
            assert!(file().is_err());
        }
        assert_eq!(
            authorization_header(TokenSource::Text("three".to_owned())).unwrap(),
            "Bearer three"
        );
    }
}
