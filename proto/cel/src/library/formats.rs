//! Kubernetes' named string formats. `format.dns1123Label().validate(self)` returns the errors, or no value if the string is valid.

use super::Listed;
use crate::Value::{Format, Text};
use crate::format;
use crate::name::{self, NameResult};
use crate::{Meter, Outcome, Type, Value, unfit};

const NAMED: &str = "format.dns1123Label/0 format.dns1123Subdomain/0 format.dns1035Label/0 format.qualifiedName/0 \
    format.dns1123LabelPrefix/0 format.dns1123SubdomainPrefix/0 format.dns1035LabelPrefix/0 format.labelValue/0 \
    format.uri/0 format.uuid/0 format.byte/0 format.date/0 format.datetime/0";

pub(super) const LISTED: Listed = &[
    (Some(Type::Format), NAMED),
    (Some(Type::Optional), "format.named/1 .validate/1"),
];

pub(super) fn call(name: &'static str, arguments: &[Value], _: &mut Meter) -> Outcome {
    let own = |name: &'static str| name.trim_start_matches("format.").trim_end_matches("/0");
    Ok(match (name, arguments) {
        (_, []) => Format(own(name)),
        ("format.named", [Text(wanted)]) => Value::optional(
            NAMED
                .split(' ')
                .map(own)
                .find(|known| **known == **wanted)
                .map(Format),
        ),
        ("validate", [Format(format), Text(text)]) => {
            let causes = check(format, text)
                .err()
                .map(|cause| Value::list(vec![Value::text(&cause)]));
            Value::optional(causes)
        }
        _ => return unfit(name, arguments),
    })
}

fn check(format: &str, text: &str) -> NameResult {
    // A name prefix may end in a hyphen.
    if let Some(format) = format.strip_suffix("Prefix") {
        let begun = text.strip_suffix('-').filter(|begun| !begun.is_empty());
        return check(
            format,
            &begun.map_or_else(|| text.to_owned(), |begun| format!("{begun}a")),
        );
    }
    match format {
        "dns1035Label" if text.starts_with(|c: char| c.is_ascii_digit()) => {
            Err("must begin with a letter".to_owned())
        }
        "dns1035Label" | "dns1123Label" => name::dns1123_label(text),
        "dns1123Subdomain" => name::dns1123_subdomain(text),
        "qualifiedName" => name::label_key(text),
        "labelValue" => name::label_value(text),
        _ => format::wrong(format, text).map_or(Ok(()), |wanted| Err(format!("must be {wanted}"))),
    }
}
