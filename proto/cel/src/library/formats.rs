//! Kubernetes' named string formats. `format.dns1123Label().validate(self)` returns the errors, or no value if the string is valid.

use super::Signatures;
use crate::Value::{Format, Text};
use crate::name::{self, NameResult};
use crate::{CostMeter, EvalResult, Type, Value, no_overload};
use crate::{InvalidValue, format};

const FORMAT_CONSTRUCTORS: &str = "format.dns1123Label/0 format.dns1123Subdomain/0 format.dns1035Label/0 format.qualifiedName/0 \
    format.dns1123LabelPrefix/0 format.dns1123SubdomainPrefix/0 format.dns1035LabelPrefix/0 format.labelValue/0 \
    format.uri/0 format.uuid/0 format.byte/0 format.date/0 format.datetime/0";

pub(super) const SIGNATURES: Signatures = &[
    (Some(Type::Format), FORMAT_CONSTRUCTORS),
    (Some(Type::Optional), "format.named/1 .validate/1"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut CostMeter) -> EvalResult {
    let own = |name: &'static str| name.trim_start_matches("format.").trim_end_matches("/0");
    Ok(match (name, arguments) {
        (_, []) => Format(own(name)),
        ("format.named", [Text(wanted)]) => Value::optional(
            FORMAT_CONSTRUCTORS
                .split(' ')
                .map(own)
                .find(|known| **known == **wanted)
                .map(Format),
        ),
        ("validate", [Format(format), Text(text)]) => {
            let causes = validate_format(format, text)
                .err()
                .map(|cause| Value::list(vec![Value::string(&cause.0)]));
            Value::optional(causes)
        }
        _ => return no_overload(name, arguments),
    })
}

fn validate_format(format: &str, text: &str) -> NameResult {
    // A name prefix may end in a hyphen.
    if let Some(format) = format.strip_suffix("Prefix") {
        let begun = text.strip_suffix('-').filter(|begun| !begun.is_empty());
        return validate_format(
            format,
            &begun.map_or_else(|| text.to_owned(), |begun| format!("{begun}a")),
        );
    }
    match format {
        "dns1035Label" if text.starts_with(|c: char| c.is_ascii_digit()) => {
            Err("must begin with a letter".into())
        }
        "dns1035Label" | "dns1123Label" => name::validate_dns1123_label(text),
        "dns1123Subdomain" => name::validate_dns1123_subdomain(text),
        "qualifiedName" => name::validate_label_key(text),
        "labelValue" => name::validate_label_value(text),
        _ => format::describe_mismatch(format, text)
            .map_or(Ok(()), |wanted| Err(InvalidValue(format!("must be {wanted}")))),
    }
}
