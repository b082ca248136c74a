use super::report::{StricterDefault, Verdict};
use super::*;

fn check_files(files: &[&[u8]]) -> Report {
    let sources = files.iter().enumerate().map(|(index, bytes)| Source {
        file: Some(format!("{index}.yaml")),
        bytes: bytes.to_vec(),
    });
    let options = Options {
        namespace: None,
        service_cidr: DEFAULT_SERVICE_CIDR,
    };
    check(&sources.collect::<Vec<_>>(), options).unwrap()
}

fn verdicts(report: &Report) -> Vec<(&str, Verdict)> {
    let objects = report.objects.iter();
    objects
        .map(|object| (object.name.as_str(), object.verdict))
        .collect()
}

/// `spec` and `container` are further fields, each ending with a comma.
fn pod(name: &str, spec: &str, container: &str) -> String {
    format!(
        "---\n{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{{spec} containers: [{{{container} name: c, image: i}}]}}}}\n"
    )
}

#[test]
fn each_item_of_a_list_has_its_own_verdict_and_position() {
    let list = "apiVersion: v1\nkind: List\nitems:\n\
                - {apiVersion: v1, kind: ConfigMap, metadata: {name: bad}, dat: {}}\n\
                - {apiVersion: v1, kind: ConfigMap, metadata: {name: good, namespace: shop}}\n";
    let report = check_files(&[list.as_bytes()]);
    assert_eq!(
        verdicts(&report),
        [("bad", Verdict::Refused), ("good", Verdict::Accepted)]
    );
    let finding = &report.objects[0].findings[0];
    assert_eq!((finding.line, finding.path.as_str()), (Some(4), "dat"));
    assert_eq!(report.assumed_namespaces, ["shop"]);
}

#[test]
fn files_of_other_tools_are_skipped_but_broken_manifests_are_not() {
    let report = check_files(&[
        b"apiVersion: v2\nname: chart\nversion: 1.0.0\n",
        b"kind: Deployment\nreplicaCount: 1\n",
        b"apiVersion: kustomize.config.k8s.io/v1beta1\nkind: Kustomization\nmetadata: {name: a}\n",
        b"// a comment\n{\"compilerOptions\": {,}",
        b"apiVersion: v1\nmetadata: {name: untyped}\n",
        b"apiVersion: v1\nkind: [\n",
    ]);
    assert_eq!(report.other_files, ["0.yaml", "1.yaml", "2.yaml", "3.yaml"]);
    assert_eq!(
        verdicts(&report),
        [("untyped", Verdict::Refused), ("", Verdict::Refused)]
    );
}

#[test]
fn custom_resource_is_validated_by_a_crd_from_a_later_utf16_file() {
    let widgets = "{apiVersion: a.io/v1, kind: Widget, metadata: {name: good}, size: 1}\n---\n\
                   {apiVersion: a.io/v1, kind: Widget, metadata: {name: bad}, size: big}\n---\n\
                   {apiVersion: a.io/v1, kind: Gadget, metadata: {name: unknown}}\n";
    let crd = "\u{feff}{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.a.io}, \
               spec: {group: a.io, scope: Namespaced, names: {plural: widgets, kind: Widget}, versions: [{name: v1, served: true, \
               storage: true, schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}}]}}";
    let crd: Vec<u8> = crd.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let expected = [
        ("good", Verdict::Accepted),
        ("bad", Verdict::Refused),
        ("unknown", Verdict::Refused),
        ("widgets.a.io", Verdict::Accepted),
    ];
    assert_eq!(verdicts(&check_files(&[widgets.as_bytes(), &crd])), expected);
}

#[test]
fn conflicts_are_found_across_requests() {
    let service = |name: &str, port: &str| {
        format!(
            "---\n{{apiVersion: v1, kind: Service, metadata: {{name: {name}}}, spec: {{type: NodePort, ports: [{{{port} port: 80}}]}}}}\n"
        )
    };
    let many: String = (0..60).map(|it| service(&format!("s{it}"), "")).collect();
    let fixed = |name| service(name, "nodePort: 30080,");
    let text = [fixed("first"), many, fixed("second"), service("s0", "")].concat();
    let report = check_files(&[text.as_bytes()]);
    let mut refused = verdicts(&report);
    refused.retain(|(_, verdict)| *verdict == Verdict::Refused);
    assert_eq!(refused, [("second", Verdict::Refused), ("s0", Verdict::Refused)]);
}

#[test]
fn pod_is_affected_only_if_its_manifest_shows_a_conflict_with_a_default() {
    let proc = "volumes: [{name: v, hostPath: {path: /proc}}],";
    let kubectl = "command: [sh, -c, 'kubectl get pods'],";
    let sniffer = "command: [/usr/bin/tcpdump],";
    for (spec, container, fix) in [
        (proc, "", ("hostUsers: true,", "")),
        ("", kubectl, ("automountServiceAccountToken: true,", "")),
        (
            "",
            sniffer,
            ("", "securityContext: {capabilities: {add: [NET_RAW]}},"),
        ),
        (
            "",
            "args: [sudo, id],",
            ("", "securityContext: {allowPrivilegeEscalation: true},"),
        ),
        (
            "",
            "args: [unshare],",
            ("securityContext: {seccompProfile: {type: Unconfined}},", ""),
        ),
    ] {
        let fixed = pod("fixed", &[spec, fix.0].concat(), &[container, fix.1].concat());
        let report = check_files(&[(pod("plain", spec, container) + &fixed).as_bytes()]);
        let expected = [("plain", Verdict::Affected), ("fixed", Verdict::Accepted)];
        assert_eq!(verdicts(&report), expected, "{report:#?}");
    }
}

#[test]
fn binding_for_the_default_account_restores_its_token() {
    let binding = "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: b}, \
                   roleRef: {kind: ClusterRole, name: view}, subjects: [{kind: ServiceAccount, name: default, namespace: default}]}";
    let web = pod("web", "", "");
    let lacks_token = |report: Report| report.objects[0].defaults.contains(&StricterDefault::NoToken);
    assert!(lacks_token(check_files(&[web.as_bytes()])));
    assert!(!lacks_token(check_files(&[web.as_bytes(), binding.as_bytes()])));
}

#[test]
fn report_never_contains_the_value_of_a_secret() {
    let secret = "{apiVersion: v1, kind: Secret, metadata: {name: s}, stringData: {pin: 8675309}, data: {key: 'ab%cd'}}";
    let report = check_files(&[secret.as_bytes()]);
    assert_eq!(report.objects[0].findings.len(), 2);
    let json = serde_json::to_string(&report).unwrap();
    assert!(!json.contains("8675309") && !json.contains('%'), "{json}");
}
