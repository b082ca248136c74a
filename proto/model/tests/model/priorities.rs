//! Validation of PriorityClasses.

use model::{default, object, validate};
use proto::v1::{ObjectMeta, PriorityClass};

#[test]
fn system_names_and_values_are_reserved() {
    let class = |name: &str, value| {
        let mut class = object::from(PriorityClass {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                ..ObjectMeta::default()
            }),
            value,
            ..PriorityClass::default()
        });
        default::apply_defaults(&mut class);
        class
    };
    let paths = |errors: Vec<validate::FieldError>| -> Vec<String> {
        errors.into_iter().map(|error| error.path).collect()
    };
    for (name, value, wrong) in [
        ("web", 1_000_000_000, None),
        ("web", -5, None),
        ("web", 1_000_000_001, Some("value")),
        ("system-mine", 1, Some("metadata.name")),
        ("system-node-critical", 2_000_001_000, None),
        ("system-node-critical", 1, Some("value")),
    ] {
        let found = paths(validate::object(&class(name, value)));
        assert_eq!(found.first().map(String::as_str), wrong, "{name} {value}");
    }
    let changed = validate::update(&class("web", 1), &class("web", 2));
    assert_eq!(paths(changed), ["value"]);
}
