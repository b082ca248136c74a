//! Collects the registry credentials of a pod: from its `imagePullSecrets`, or else from those of its ServiceAccount.

use model::Kind;
use proto::v1::Pod;

use crate::configs::Configs;
use agent_image::Credentials;

/// Returns a pod's credentials and the problems with its Secrets. Problems do not prevent the pull, because the image may be public.
pub(super) fn collect(pod: &Pod, configs: &Configs) -> (Credentials, Vec<String>) {
    let mut credentials = Credentials::default();
    let mut problems = Vec::new();
    let namespace = pod.metadata.as_ref().map_or("", |meta| &*meta.namespace);
    for name in pull_secret_names(pod, namespace, configs) {
        let added = match configs.secret(&format!("{namespace}/{name}")) {
            // No controller has sent Secrets yet, so this one may exist. Do not report it as missing.
            None if !configs.is_complete_for(Kind::Secret) => continue,
            None => Err("there is no such Secret".into()),
            Some(secret) => match &*secret.r#type {
                "kubernetes.io/dockerconfigjson" => {
                    let config = secret.data.get(".dockerconfigjson");
                    credentials.add_config(config.map_or(&b""[..], Vec::as_slice))
                }
                "kubernetes.io/dockercfg" => {
                    let places = secret.data.get(".dockercfg");
                    credentials.add_dockercfg(places.map_or(&b""[..], Vec::as_slice))
                }
                other => Err(format!(
                    "its type is {other}: create it with `ctl create secret docker-registry`"
                )
                .into()),
            },
        };
        if let Err(reason) = added {
            problems.push(format!("{name}: {reason}"));
        }
    }
    (credentials, problems)
}

/// Returns the names of the pull Secrets. Those of the ServiceAccount apply only if the pod lists none.
fn pull_secret_names<'a>(pod: &'a Pod, namespace: &str, configs: &'a Configs) -> Vec<&'a str> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    if spec.image_pull_secrets.is_empty() {
        let account = format!("{namespace}/{}", spec.service_account_name);
        return configs
            .pull_secrets_of(&account)
            .iter()
            .map(String::as_str)
            .collect();
    }
    let secrets = spec.image_pull_secrets.iter();
    secrets
        .map(|secret| &*secret.name)
        .filter(|name| !name.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use proto::v1::{LocalObjectReference, ObjectMeta, PodSpec, Secret};

    use super::*;
    use crate::ledger::Change;

    fn secret(name: &str, kind: &str, key: &str, value: &str) -> Secret {
        Secret {
            metadata: Some(ObjectMeta {
                name: name.to_owned(),
                namespace: "shop".to_owned(),
                ..ObjectMeta::default()
            }),
            r#type: kind.to_owned(),
            data: [(key.to_owned(), value.as_bytes().to_vec())].into(),
            ..Secret::default()
        }
    }

    fn pod(secrets: &[&str]) -> Pod {
        let secrets = secrets.iter().map(|name| LocalObjectReference {
            name: (*name).to_owned(),
        });
        Pod {
            metadata: Some(ObjectMeta {
                namespace: "shop".to_owned(),
                ..ObjectMeta::default()
            }),
            spec: Some(PodSpec {
                service_account_name: "robot".to_owned(),
                image_pull_secrets: secrets.collect(),
                ..PodSpec::default()
            }),
            ..Pod::default()
        }
    }

    #[test]
    fn service_account_secrets_apply_if_the_pod_lists_none() {
        let config = r#"{"auths": {"a.example": {"username": "me", "password": "x"}}}"#;
        let places = r#"{"b.example": {"username": "me", "password": "x"}}"#;
        let change = Change {
            secrets: vec![
                secret(
                    "new",
                    "kubernetes.io/dockerconfigjson",
                    ".dockerconfigjson",
                    config,
                ),
                secret("old", "kubernetes.io/dockercfg", ".dockercfg", places),
                secret("other", "Opaque", "key", "value"),
            ],
            pull_secrets: Some([("shop/robot".to_owned(), vec!["old".to_owned()])].into()),
            ..Change::default()
        };
        let configs = Configs::default().with_change(&change).unwrap();
        let places = |pod: &Pod| {
            let (credentials, problems) = collect(pod, &configs);
            (format!("{credentials:?}"), problems)
        };
        let (found, problems) = places(&pod(&[]));
        assert!(found.contains("b.example") && !found.contains("a.example") && problems.is_empty());
        let (found, problems) = places(&pod(&["new"]));
        assert!(found.contains("a.example") && !found.contains("b.example") && problems.is_empty());
        let (found, problems) = places(&pod(&["none", "new", "other"]));
        assert!(found.contains("a.example") && problems.len() == 2, "{problems:?}");
        assert!(
            problems[0].starts_with("none: ") && problems[1].contains("Opaque"),
            "{problems:?}"
        );
        let early = collect(&pod(&["new"]), &Configs::default()).1;
        assert!(early.is_empty(), "no controller has sent Secrets yet");
    }
}
