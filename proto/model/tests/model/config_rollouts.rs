//! The references that configuration rollouts copy, and the annotation that redirects them.

use model::config_rollout::{self, ABSENT, Need, Source, VERSIONS_ANNOTATION, Versions, Workload};
use model::name::validate_dns1123_subdomain;
use model::pod_spec::references::referenced_objects;
use model::{Kind, read};
use proto::v1::{Pod, PodTemplateSpec};

const DEPLOYMENT: &str = "apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      imagePullSecrets: [{name: registry}]
      initContainers:
      - {name: init, image: i, envFrom: [{configMapRef: {name: a}}, {secretRef: {name: a, optional: true}}]}
      containers:
      - name: main
        image: i
        env:
        - {name: B, valueFrom: {configMapKeyRef: {name: b, key: k, optional: true}}}
        - {name: C, valueFrom: {secretKeyRef: {name: b, key: k}}}
      volumes:
      - {name: one, configMap: {name: b}}
      - {name: two, secret: {secretName: c}}
      - name: three
        projected: {sources: [{configMap: {name: d}}, {secret: {name: d}}, {configMap: {name: kube-root-ca.crt}}]}
";

fn template() -> PodTemplateSpec {
    let manifests = read::manifests("f.yaml", DEPLOYMENT.as_bytes()).unwrap();
    Workload::from_object(&manifests[0].object)
        .unwrap()
        .template
        .clone()
}

fn secret(name: &str) -> Source {
    Source {
        kind: Kind::Secret,
        name: name.to_owned(),
    }
}

#[test]
fn every_reference_except_pull_secrets_and_the_root_ca_is_redirected() {
    let sources = config_rollout::sources(&template());
    let optional = sources.iter().filter(|(_, need)| **need == Need::Optional);
    assert_eq!(
        optional.map(|(source, _)| source).collect::<Vec<_>>(),
        [&secret("a")]
    );
    let versions: Versions = sources
        .into_keys()
        .map(|source| (source, "x7k2p".to_owned()))
        .collect();
    let mut template = config_rollout::with_versions(&template(), &versions);
    assert_eq!(config_rollout::versions(&template), versions);
    config_rollout::use_copies(&mut template);
    let pod = Pod {
        spec: template.spec.clone(),
        ..Pod::default()
    };
    let names = referenced_objects(&pod).into_iter().map(|(_, name)| name);
    let (copies, shared): (Vec<_>, Vec<_>) = names.partition(|name| name.ends_with("-rev-x7k2p"));
    assert_eq!(copies.len(), 7, "{copies:?}");
    assert_eq!(shared, ["/kube-root-ca.crt", "/registry"]);
}

#[test]
fn malformed_versions_redirect_nothing() {
    let mut template = template();
    let text = "secret/a=admin-token,secret/b=,pod/c=x7k2p,secret=x7k2p,,secret/d=../..,secret/c=absent";
    let annotations = &mut template.metadata.get_or_insert_default().annotations;
    annotations.insert(VERSIONS_ANNOTATION.to_owned(), text.to_owned());
    assert_eq!(
        config_rollout::versions(&template),
        Versions::from([(secret("c"), ABSENT.to_owned())])
    );
}

#[test]
fn copy_of_a_long_name_has_a_valid_name() {
    for length in 230..252 {
        let source = secret(&format!("{}.{}", "a".repeat(length), "b".repeat(252 - length)));
        assert_eq!(validate_dns1123_subdomain(&source.copy_name(ABSENT)), Ok(()));
    }
}
