//! Marks the pods that a node may run in the host's user namespace if a volume cannot be idmapped. Pure.

use model::object;
use model::pod_security::{SETTINGS_NAMESPACE, host_users};
use proto::Feature;
use proto::v1::{ObjectMeta, Pod, PodSpec};
use state::State;

/// Sets `allowsHostUsers` or `hostUsersDenial`. This must precede the resolution of claims, because Pod Security allows a claim whose
/// PersistentVolume is a hostPath or an NFS export.
pub(super) fn resolve_fallback(state: &State, mut pod: Pod) -> Pod {
    if let (Some(meta), Some(spec)) = (&pod.metadata, &mut pod.spec)
        && host_users::may_need_fallback(spec)
        // Below this level, a node may return to an agent that would not report the fallback.
        && state.supports(Feature::HostUsersFallback)
    {
        let denial = find_denial(state, meta, spec);
        spec.allows_host_users = denial.is_none();
        spec.host_users_denial = denial.unwrap_or_default();
    }
    pod
}

fn find_denial(state: &State, meta: &ObjectMeta, spec: &PodSpec) -> Option<String> {
    let namespace = meta.namespace.as_str();
    if state.namespace(namespace).is_none() {
        return Some(format!(
            "the Pod Security level of namespace {namespace} is unknown"
        ));
    }
    for name in [SETTINGS_NAMESPACE, namespace] {
        let settings = state.namespace(name).and_then(|it| it.metadata.as_ref());
        if settings.is_some_and(|it| host_users::is_forbidden(&it.annotations)) {
            return Some(format!(
                "the annotation {} of namespace {name} forbids that; use another volume, or recreate the pod once the annotation is removed",
                host_users::FALLBACK
            ));
        }
    }
    host_users::find_denial(state.pod_security(namespace).enforce, Some(meta), spec).or_else(|| {
        let manifest = state.find_manifest_denying_host_users(&meta.uid)?;
        Some(format!(
            "the manifest of {} {} sets hostUsers: false; remove that field and recreate the pod, or use another volume",
            object::kind(&manifest),
            object::meta(&manifest).name
        ))
    })
}

#[cfg(test)]
mod tests {
    use model::{Kind, client_view, read};
    use proto::state::v1::Apply;
    use proto::state::v1::operation::Operation as Op;
    use testkit_state::{TestState, parse, put};

    use super::*;

    const BASELINE: &str = "name: shop, labels: {pod-security.kubernetes.io/enforce: baseline}";

    /// Returns the permission and the denial for a pod in the namespace `shop` whose ephemeral container has this security context.
    fn resolve(level: u32, namespace: &str, context: &str) -> (bool, String) {
        let mut state = TestState::at_level(0, level);
        state.write(put(parse(&format!(
            "{{apiVersion: v1, kind: Namespace, metadata: {{{namespace}}}}}"
        ))));
        let pod = parse(&format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: web, namespace: shop}}, spec: {{\
             volumes: [{{name: data, persistentVolumeClaim: {{claimName: data}}}}], \
             containers: [{{name: main, image: web}}, {{name: debug, image: web, securityContext: {{{context}}}}}]}}}}"
        ));
        let mut pod = object::into::<Pod>(pod).unwrap();
        let spec = pod.spec.as_mut().unwrap();
        spec.ephemeral_containers = spec.containers.split_off(1);
        let spec = resolve_fallback(&state, pod).spec.unwrap();
        (spec.allows_host_users, spec.host_users_denial)
    }

    #[test]
    fn fallback_is_allowed_only_at_its_schema_level() {
        let level = Feature::HostUsersFallback.level();
        assert_eq!(resolve(level, BASELINE, ""), (true, String::new()));
        assert_eq!(resolve(level - 1, BASELINE, ""), (false, String::new()));
    }

    #[test]
    fn host_users_that_an_early_release_applied_denies_the_fallback() {
        const SPEC: &str =
            "volumes: [{name: data, hostPath: {path: /data}}], containers: [{name: main, image: web}]";
        for (field, is_allowed) in [("hostUsers: false,", false), ("", true)] {
            let yaml = format!(
                "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: web, namespace: default}}, spec: {{\
                 selector: {{matchLabels: {{app: web}}}}, template: {{metadata: {{labels: {{app: web}}}}, spec: {{{field} {SPEC}}}}}}}}}"
            );
            let mut manifest = read::manifests("web.yaml", yaml.as_bytes())
                .unwrap()
                .remove(0)
                .object;
            let mut stored = parse(&yaml);
            client_view::clear(&mut manifest);
            client_view::clear(&mut stored);
            let mut state = TestState::at_level(0, 15);
            state.write(Op::Apply(Box::new(Apply {
                object: Some(stored),
                manager: "ctl".to_owned(),
                said: Some(manifest),
            })));
            state.raise_level(proto::SCHEMA_LEVEL);
            state.write(put(parse(&format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: web-1, namespace: default, ownerReferences: [{{\
                 apiVersion: apps/v1, kind: DaemonSet, name: web, uid: uid-web, controller: true}}]}}, spec: {{{SPEC}}}}}"
            ))));
            let pod = object::into::<Pod>(state.object(Kind::Pod, "web-1")).unwrap();
            let spec = resolve_fallback(&state, pod).spec.unwrap();
            assert_eq!(spec.allows_host_users, is_allowed, "{}", spec.host_users_denial);
            assert_eq!(
                spec.host_users_denial
                    .contains("DaemonSet web sets hostUsers: false"),
                !is_allowed
            );
        }
    }

    #[test]
    fn fallback_is_denied_unless_the_namespace_accepts_the_pod_with_host_users() {
        let forbidding = format!("name: shop, annotations: {{{}: 'false'}}", host_users::FALLBACK);
        for (namespace, context, cause) in [
            ("name: other", "", "is unknown"),
            (forbidding.as_str(), "", "namespace shop forbids"),
            (
                BASELINE,
                "capabilities: {add: [SYS_ADMIN]}",
                "violate PodSecurity",
            ),
            ("name: shop", "procMount: Unmasked", "procMount"),
        ] {
            let (is_allowed, denial) = resolve(proto::SCHEMA_LEVEL, namespace, context);
            assert!(!is_allowed && denial.contains(cause), "{cause}: {denial}");
        }
    }
}
