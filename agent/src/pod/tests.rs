//! Tests of `pod`.

mod claim;
mod dns;
mod extreme_pods;
mod idmap;
mod image_volumes;
mod mounts;
mod restart_rules;
mod shutdown;
pub(crate) mod test_image;
mod volumes;

/// Returns a test pod with this spec, which is the content of a YAML flow mapping.
fn pod_with_spec(spec: &str) -> proto::v1::Pod {
    let text = format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: p}}, spec: {{terminationGracePeriodSeconds: 0, {spec}}}}}"
    );
    let mut object = model::read::manifests("pod", text.as_bytes())
        .unwrap()
        .remove(0)
        .object;
    model::default::apply_defaults(&mut object);
    proto::v1::Pod {
        spec: model::client_view::pod_spec(&object).cloned(),
        ..super::lifecycle::tests::pod("")
    }
}
