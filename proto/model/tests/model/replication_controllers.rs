//! Defaults of ReplicationControllers.

use model::{default, object, read};
use proto::v1::ReplicationController;

fn read(spec: &str) -> Result<ReplicationController, String> {
    let text = format!(
        "{{apiVersion: v1, kind: ReplicationController, metadata: {{name: a}}, spec: {{{spec}template: {{metadata: {{labels: {{app: a}}}}, \
         spec: {{containers: [{{name: a, image: a:1}}]}}}}}}}}"
    );
    let mut read = read::manifests("a.yaml", text.as_bytes()).map_err(|refusals| refusals.to_string())?;
    let mut object = read.remove(0).object;
    default::apply_defaults(&mut object);
    Ok(object::into(object).unwrap())
}

#[test]
fn selector_and_labels_default_to_the_template_labels() {
    let labels = [("app".to_owned(), "a".to_owned())].into();
    let controller = read("").unwrap();
    assert_eq!(controller.spec.unwrap().selector, labels);
    assert_eq!(controller.metadata.unwrap().labels, labels);
    let refusal = read("selector: {app: b}, ").unwrap_err();
    assert!(refusal.contains("spec.template.metadata.labels"), "{refusal}");
}
