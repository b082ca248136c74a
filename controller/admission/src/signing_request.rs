//! Parses the PEM content of a CertificateSigningRequest: the PKCS #10 request (RFC 2986) and the issued certificates.

use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::error::X509Error;
use x509_parser::pem::Pem;
use x509_parser::prelude::FromDer;
use x509_parser::x509::AttributeTypeAndValue;

/// The parts of a request that the built-in signer uses.
pub struct SigningRequest {
    /// The SubjectPublicKeyInfo in DER. `None` if Bulkhead lacks the signature algorithm, and so could not verify the request.
    pub verified_key: Option<Vec<u8>>,
    /// The common names of the subject.
    pub common_names: Vec<String>,
    /// The organizations of the subject.
    pub organizations: Vec<String>,
}

/// Why a request or a certificate is invalid.
#[derive(Debug, thiserror::Error)]
pub enum PemError {
    /// The first PEM block is missing or has another type.
    #[error("PEM block type must be CERTIFICATE REQUEST")]
    NoRequest,
    /// The DER content of the request is malformed.
    #[error("is not a valid PKCS #10 request")]
    Request,
    /// The signature of the request is invalid.
    #[error("is not signed by its own key, or that key is too short")]
    Signature,
    /// The PEM blocks of a certificate chain are missing or have another type.
    #[error("must contain at least one CERTIFICATE PEM block, and no other blocks")]
    NoCertificate,
    /// The DER content of a certificate is malformed.
    #[error("has a CERTIFICATE PEM block that is not an X.509 certificate")]
    Certificate,
}

impl SigningRequest {
    /// Parses the first PEM block and verifies its signature. A signature with an algorithm that Bulkhead lacks is left to the signer.
    pub fn parse(pem: &[u8]) -> Result<Self, PemError> {
        let block = Pem::iter_from_buffer(pem).next().and_then(Result::ok);
        let block = block.filter(|block| block.label == "CERTIFICATE REQUEST");
        let der = block.ok_or(PemError::NoRequest)?.contents;
        let Ok(([], request)) = X509CertificationRequest::from_der(&der) else {
            return Err(PemError::Request);
        };
        let info = &request.certification_request_info;
        let verified_key = match request.verify_signature() {
            Ok(()) => Some(info.subject_pki.raw.to_vec()),
            Err(X509Error::SignatureUnsupportedAlgorithm) => None,
            Err(_) => return Err(PemError::Signature),
        };
        let common_names = strings(info.subject.iter_common_name())?;
        let organizations = strings(info.subject.iter_organization())?;
        Ok(Self {
            verified_key,
            common_names,
            organizations,
        })
    }
}

/// Validates the PEM string that a signer writes to `status.certificate`.
pub(crate) fn validate_certificates(pem: &[u8]) -> Result<(), PemError> {
    let mut count = 0;
    for block in Pem::iter_from_buffer(pem) {
        let block = block.ok().filter(|block| block.label == "CERTIFICATE");
        let block = block.ok_or(PemError::NoCertificate)?;
        block.parse_x509().map_err(|_| PemError::Certificate)?;
        count += 1;
    }
    match count {
        0 => Err(PemError::NoCertificate),
        _ => Ok(()),
    }
}

fn strings<'a, 'der: 'a>(
    attributes: impl Iterator<Item = &'a AttributeTypeAndValue<'der>>,
) -> Result<Vec<String>, PemError> {
    let strings = attributes.map(|attribute| attribute.as_str().map(str::to_owned));
    strings.collect::<Result<_, _>>().map_err(|_| PemError::Request)
}
