//! Properties of the manifest reader. An input is a file, whose CRDs apply to its custom resources.

use model::crd::Definitions;
use model::read::{self, ERRORS_MAX};
use model::{default, object, write};
use proto::v1::Object;

/// The number of objects of one file that are written and read again.
const ROUND_TRIPS_MAX: usize = 8;

/// Checks that errors are limited and point into the file, that objects survive serialization, and that defaulting is idempotent.
pub(super) fn check(bytes: &[u8]) {
    let mut definitions = Definitions::default();
    if String::from_utf8_lossy(bytes).contains("CustomResourceDefinition") {
        read::collect_definitions("input", bytes, &mut definitions);
    }
    match read::manifests_with("input", bytes, &definitions) {
        Ok(manifests) => {
            let objects = manifests.into_iter().map(|manifest| manifest.object);
            let built_in = objects.filter(|object| !object::kind(object).is_custom());
            built_in.take(ROUND_TRIPS_MAX).for_each(check_object);
        }
        Err(refused) => {
            assert!((1..=ERRORS_MAX).contains(&refused.errors.len()));
            // The parser reports the end of the file on a line of its own.
            let lines = 2 + bytes.iter().filter(|byte| matches!(byte, b'\n' | b'\r')).count();
            for error in refused.errors {
                assert!(
                    (1..=lines).contains(&(error.line as usize)) && error.column > 0,
                    "{error}"
                );
            }
        }
    }
}

fn check_object(mut object: Object) {
    let json = write::json(&object);
    let texts = [write::value_yaml(&json), write::value_json(&json)];
    for text in texts.iter().filter(|text| text.len() <= read::TEXT_BYTES_MAX) {
        let again = read::partial_manifests("output", text.as_bytes());
        let again = again.unwrap_or_else(|errors| panic!("{errors}\n{text:.2000}"));
        assert_eq!(write::json(&again[0].object), json, "{text:.2000}");
    }
    default::apply_defaults(&mut object);
    let once = object.clone();
    default::apply_defaults(&mut object);
    assert!(object == once, "{}\n{}", write::json(&once), write::json(&object));
}

#[test]
fn corpus_round_trips_or_has_located_errors() {
    testkit::corpus::replay("manifest", check);
}
