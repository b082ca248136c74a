//! `Debug` implementations that redact secrets. The build script generates them for fields with the `secret` option.

include!(concat!(env!("OUT_DIR"), "/debug.rs"));

#[cfg(test)]
mod tests {
    use crate::v1::Secret;

    #[test]
    fn debug_output_shows_secret_keys_but_not_values() {
        let secret = Secret {
            data: [("password".to_owned(), b"hunter2".to_vec())].into(),
            string_data: [("token".to_owned(), "hunter3".to_owned())].into(),
            ..Secret::default()
        };
        let object = crate::v1::Object {
            object: Some(crate::v1::object::Object::Secret(Box::new(secret))),
        };
        let printed = format!("{object:?}");
        assert!(
            printed.contains("password") && printed.contains("token"),
            "{printed}"
        );
        let numbers = |text: &str| format!("{:?}", text.as_bytes());
        for value in ["hunter2", "hunter3"] {
            assert!(
                !printed.contains(value) && !printed.contains(&numbers(value)),
                "{printed}"
            );
        }
    }
}
