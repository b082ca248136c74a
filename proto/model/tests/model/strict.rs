//! Strict manifest parsing: the inputs that are rejected, with the position and text of each error.

mod bounds;

use model::read::manifests;

/// Returns the lines of the error output.
fn error_lines(text: &str) -> Vec<String> {
    error_lines_for_bytes(text.as_bytes())
}

fn error_lines_for_bytes(bytes: &[u8]) -> Vec<String> {
    match manifests("f.yaml", bytes) {
        Ok(read) => panic!("nothing refused, {} objects read", read.len()),
        Err(refusals) => refusals.to_string().lines().map(str::to_owned).collect(),
    }
}

fn accepted(text: &str) -> Vec<model::read::Manifest> {
    manifests("f.yaml", text.as_bytes()).unwrap_or_else(|refusals| panic!("{refusals}\nin\n{text}"))
}

/// Builds a pod with these extra lines in its container.
fn pod(lines: &str) -> String {
    let mut text = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n  - name: web\n    image: nginx:1\n".to_owned();
    for line in lines.lines() {
        text.push_str("    ");
        text.push_str(line);
        text.push('\n');
    }
    text
}

#[track_caller]
fn assert_errors(text: &str, lines: &[&str]) {
    assert_eq!(error_lines(text), lines, "\n{text}");
}

#[test]
fn unknown_field_error_has_position_path_and_suggestion() {
    assert_errors(
        &pod("imge: nginx"),
        &["f.yaml:9:5: spec.containers[0].imge: unknown field; did you mean `image`?"],
    );
}

#[test]
fn unsupported_kubernetes_field_is_reported_as_such() {
    assert_errors(
        &pod("securityContext: {windowsOptions: {hostProcess: true}}"),
        &["f.yaml:9:23: spec.containers[0].securityContext.windowsOptions: not supported yet: remove it"],
    );
    accepted(&pod("lifecycle: null\nrestartPolicyRules: []"));
}

/// If explicit defaults were stored, a manifest that was applied with an earlier release would require newer agents and recreate its pods.
#[test]
fn explicit_default_parses_like_an_unset_field() {
    let with = |spec: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\nspec: {{containers: [{{name: a, image: b}}]{spec}}}\n"
        )
    };
    let plain = accepted(&with(""));
    let explicit = accepted(&with(
        ", dnsPolicy: ClusterFirst, dnsConfig: {}, subdomain: '', hostAliases: [], setHostnameAsFQDN: false",
    ));
    assert_eq!(explicit[0].object, plain[0].object);
    let paths = [
        "dnsPolicy",
        "dnsConfig",
        "subdomain",
        "hostAliases",
        "setHostnameAsFQDN",
    ];
    assert_eq!(
        explicit[0].empty,
        paths.map(|path| format!("spec.{path}")),
        "they replace what was there"
    );
    assert_ne!(accepted(&with(", dnsPolicy: Default"))[0].object, plain[0].object);
}

#[test]
fn kubernetes_defaults_without_effect_are_accepted() {
    let with = |spec: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\nspec: {{containers: [{{name: a, image: b}}], {spec}}}\n"
        )
    };
    accepted(&with(
        "dnsPolicy: \"ClusterFirst\", schedulerName: default-scheduler, enableServiceLinks: true, priority: 0",
    ));
    let links = |explicit: bool| {
        accepted(&with(&format!("enableServiceLinks: {explicit}")))
            .remove(0)
            .object
    };
    assert_ne!(links(true), links(false));
    assert_eq!(
        links(true),
        accepted(&with("subdomain: ''")).remove(0).object,
        "it is the default"
    );
    accepted(&with("serviceAccountName: api, serviceAccount: api"));
    let [old, new] = ["serviceAccount: api", "serviceAccountName: api"].map(|name| accepted(&with(name)));
    assert_eq!(old[0].object, new[0].object, "the old name of it");
    accepted(&with(
        "affinity: {}, dnsConfig: {}, priorityClassName: \"\", schedulerName: \"\", serviceAccount: \"\", subdomain: ''",
    ));
    accepted(&pod(
        "stdin: false\nstdinOnce: false\ntty: false\nterminationMessagePolicy: File",
    ));
    accepted("apiVersion: v1\nkind: Namespace\nmetadata: {name: a}\nspec: {finalizers: [kubernetes]}\n");
    let refused = error_lines(&with("schedulingGroup: {podGroupName: mine}"));
    let message = "schedulingGroup: not supported yet: remove it";
    assert!(refused.len() == 1 && refused[0].ends_with(message), "{refused:?}");
}

#[test]
fn duplicate_key_is_reported_at_its_second_occurrence() {
    assert_errors(
        &pod("image: nginx:2\nimge: nginx"),
        &[
            "f.yaml:9:5: duplicate key `image`",
            "f.yaml:10:5: spec.containers[0].imge: unknown field; did you mean `image`?",
        ],
    );
}

#[test]
fn type_errors_suggest_a_fix() {
    assert_errors(
        &pod(
            "command: sleep 10\nargs: [1, true, \"2\"]\nworkingDir: {a: b}\nports: {containerPort: 80}\nsecurityContext: {windowsOptions: {hostProcess: true}}",
        ),
        &[
            "f.yaml:9:14: spec.containers[0].command: must be a list, is a single value; write it as `- ` and the value, or in [ ]",
            "f.yaml:10:12: spec.containers[0].args[0]: must be a string, is a number: write \"1\" with quotes",
            "f.yaml:10:15: spec.containers[0].args[1]: must be a string, is a boolean: write \"true\" with quotes",
            "f.yaml:11:17: spec.containers[0].workingDir: must be a string, is a mapping",
            "f.yaml:12:12: spec.containers[0].ports: must be a list, is a mapping; put `- ` in front",
            "f.yaml:13:23: spec.containers[0].securityContext.windowsOptions: not supported yet: remove it",
        ],
    );
    assert_errors(
        &pod("ports:\n- containerPort: \"80\"\n- containerPort: 1.5\n- containerPort: 99999999999"),
        &[
            "f.yaml:10:22: spec.containers[0].ports[0].containerPort: must be a number, is a string: write 80 without quotes",
            "f.yaml:11:22: spec.containers[0].ports[1].containerPort: must be a whole number, is `1.5`",
            "f.yaml:12:22: spec.containers[0].ports[2].containerPort: 99999999999 is out of range: from -2147483648 to 2147483647",
        ],
    );
}

#[test]
fn yaml_1_1_booleans_are_rejected() {
    assert_errors(
        &pod("securityContext:\n  privileged: yes\n  runAsNonRoot: \"true\"\nenv:\n- name: A\n  value: on"),
        &[
            "f.yaml:10:19: spec.containers[0].securityContext.privileged: must be true or false: write true instead of yes",
            "f.yaml:11:21: spec.containers[0].securityContext.runAsNonRoot: must be true or false, is a string: write true without quotes",
            "f.yaml:14:14: spec.containers[0].env[0].value: must be a string, is a boolean: write \"on\" with quotes",
        ],
    );
}

#[test]
fn unquoted_number_is_rejected_as_a_label_value() {
    assert_errors(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: a\n  labels:\n    ver: 1.10\n",
        &["f.yaml:6:10: metadata.labels[ver]: must be a string, is a number: write \"1.10\" with quotes"],
    );
}

#[test]
fn invalid_quantity_error_suggests_a_suffix() {
    assert_errors(
        &pod("resources:\n  limits:\n    memory: 128MB\n    cpu: half"),
        &[
            "f.yaml:11:17: spec.containers[0].resources.limits[memory]: `128MB` is not a quantity such as 500m, 0.5, 2 or 1Gi; did you mean Mi or M?",
            "f.yaml:12:14: spec.containers[0].resources.limits[cpu]: `half` is not a quantity such as 500m, 0.5, 2 or 1Gi",
        ],
    );
}

#[test]
fn tab_indentation_is_reported_with_its_position() {
    assert_errors(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n\tname: a\n",
        &["f.yaml:4:2: a tab cannot indent YAML: use spaces"],
    );
    assert_errors(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: a\n  \tlabels: {}\n",
        &["f.yaml:5:3: a tab cannot indent YAML: use spaces"],
    );
}

#[test]
fn alias_expands_to_its_anchor() {
    let read = accepted(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, labels: &l {app: web}, annotations: *l}\ndata: *l\n",
    );
    assert_eq!(model::object::meta(&read[0].object).annotations["app"], "web");
    assert_errors(
        "a: &a [*a]\n",
        &["f.yaml:1:8: the alias is inside the node that it refers to"],
    );
    assert_errors("a: *b\n", &["f.yaml:1:4: an alias to an undefined anchor"]);
}

#[test]
fn invalid_utf8_is_reported_with_its_position() {
    assert_eq!(
        error_lines_for_bytes(b"apiVersion: v1\nkind: \xff"),
        ["f.yaml:2:7: invalid UTF-8: byte 0xff; save the file as UTF-8"]
    );
    assert_eq!(
        error_lines_for_bytes(b"\xff\xfea"),
        ["f.yaml:1:1: the file is damaged UTF-16; save it as UTF-8"]
    );
    assert_eq!(
        error_lines_for_bytes(b"kind: Pod\0\nwhat: follows"),
        ["f.yaml:1:10: control character 0x00 is not allowed; is this a text file?"]
    );
}

#[test]
fn name_that_is_not_a_dns_label_is_rejected() {
    assert_errors(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: My_Team\n",
        &[
            "f.yaml:4:9: metadata.name: `My_Team` is not a DNS-1123 label: lower case letters, digits and `-`, a letter or digit at both ends; for example `my-team`",
        ],
    );
}

#[test]
fn kind_errors_distinguish_unsupported_unknown_and_missing() {
    assert_errors(
        "apiVersion: v1\nkind: LeaseCandidate\nmetadata: {name: a}\n",
        &[
            "f.yaml:2:7: kind: LeaseCandidate is not supported yet; take this object out to apply the rest, as `ctl apply --skip-unsupported` does",
        ],
    );
    assert_errors(
        "apiVersion: v1\nkind: Pood\n",
        &["f.yaml:2:7: kind: unknown kind `Pood`; did you mean `Pod`?"],
    );
    assert_errors(
        "apiVersion: extensions/v1beta1\nkind: Deployment\n",
        &["f.yaml:1:13: apiVersion: Deployment has apiVersion apps/v1, not `extensions/v1beta1`"],
    );
    assert_errors(
        "kind: Pod\n",
        &["f.yaml:1:1: apiVersion: is missing; a Pod has v1"],
    );
    assert_errors(
        "apiVersion: v1\nind: Pod\n",
        &["f.yaml:2:1: kind: is missing; is `ind` meant?"],
    );
    assert_errors(
        "hello\n",
        &["f.yaml:1:1: an object is a mapping with apiVersion, kind and metadata; this is a single value"],
    );
}

#[test]
fn unquoted_password_with_yaml_punctuation_is_not_quoted_in_errors() {
    for value in "!X !!X !X!a !<X> *X &X,a @X %X `X {X {X} [X [X] |X >X \"X 'X".split(' ') {
        let value = value.replace('X', "HUNTER2");
        let text =
            format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: a}}\nstringData:\n  a: {value}\n");
        let refused = error_lines(&text).join("\n");
        assert!(
            !refused.is_empty() && !refused.contains("HUNTER2"),
            "{value}: {refused}"
        );
    }
}

#[test]
fn yaml_tags_and_merge_keys_are_rejected() {
    let refused = error_lines(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  <<: {a: b}\n  c: !!str 5\n  on: x\n",
    );
    assert_eq!(
        refused,
        [
            "f.yaml:5:3: merge keys (`<<`) are not supported: write the fields out",
            "f.yaml:6:12: tags are not supported: remove `!!str`; use quotes for a string",
            "f.yaml:7:3: the key `on` must be quoted: YAML takes it for a boolean",
        ]
    );
}

#[test]
fn errors_of_all_documents_are_reported_at_once() {
    let text = format!(
        "{}---\napiVersion: v1\nkind: [\n---\n{}---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: ok}}\n",
        pod("imge: a"),
        pod("imagePullPolicy: Allways"),
    );
    let refused = error_lines(&text);
    assert_eq!(refused.len(), 4, "{refused:#?}");
    assert!(refused[0].starts_with("f.yaml:9:5: "), "{refused:#?}");
    assert!(refused[1].contains("not valid YAML"), "{refused:#?}");
    assert_eq!(
        refused[3],
        "f.yaml:22:22: spec.containers[0].imagePullPolicy: must be Always, IfNotPresent or Never, is `Allways`; did you mean `Always`?"
    );
}

#[test]
fn an_unrendered_template_is_recognised() {
    let refused = error_lines("apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {{ .Values.name }}\n");
    assert!(
        refused[0].contains("template that was not rendered"),
        "{refused:?}"
    );
}

#[test]
fn duplicate_object_is_rejected() {
    let one = "apiVersion: v1\nkind: Namespace\nmetadata: {name: a}\n";
    assert_errors(
        &format!("{one}---\n{one}"),
        &["f.yaml:7:18: metadata.name: namespace/a is written twice; the first is at f.yaml:1"],
    );
}

#[test]
fn octal_modes_are_read_as_kubernetes_reads_them() {
    for mode in ["0644", "0o644", "420", "420.0"] {
        let text = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\nspec:\n  containers: [{{name: a, image: b}}]\n  volumes: [{{name: v, configMap: {{name: c, defaultMode: {mode}}}}}]\n"
        );
        let read = accepted(&text);
        let json = model::write::json(&read[0].object);
        assert_eq!(
            json["spec"]["volumes"][0]["configMap"]["defaultMode"], 420,
            "{mode}"
        );
    }
    let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec:\n  containers: [{name: a, image: b}]\n  volumes: [{name: v, configMap: {name: c, defaultMode: \"0644\"}}]\n";
    assert_errors(
        text,
        &[
            "f.yaml:6:57: spec.volumes[0].configMap.defaultMode: must be a number, is a string: write 420 without quotes",
        ],
    );
}

#[test]
fn kubectl_list_output_is_accepted() {
    let read = accepted(
        "\u{feff}apiVersion: v1\r\nkind: List\r\nmetadata: {resourceVersion: \"\"}\r\nitems:\r\n- apiVersion: v1\r\n  kind: ConfigMap\r\n  metadata:\r\n    name: a\r\n    creationTimestamp: null\r\n  data:\r\n    empty:\r\n  binaryData: {x: aGk=}\r\n- apiVersion: apps/v1\r\n  kind: Deployment\r\n  metadata: {name: d, creationTimestamp: \"2026-01-31T10:00:00Z\"}\r\n  spec:\r\n    selector: {matchLabels: {a: b}}\r\n    template: {metadata: {creationTimestamp: null, labels: {a: b}}, spec: {containers: [{name: c, image: i}]}}\r\n  status: {}\r\n",
    );
    assert_eq!(read.len(), 2);
    assert_eq!((read[0].line, read[1].line), (5, 13));
}

#[test]
fn empty_documents_and_comments_are_ignored() {
    assert!(accepted("").is_empty());
    assert!(accepted("# nothing\n---\n---\n# here\n...\n").is_empty());
    assert_eq!(
        accepted("---\n# a\napiVersion: v1\nkind: Namespace\nmetadata: {name: a}\n---\n").len(),
        1
    );
}

#[test]
fn json_is_read_also_with_tabs() {
    let text = "{\n\t\"apiVersion\": \"v1\",\n\t\"kind\": \"ConfigMap\",\n\t\"metadata\": {\"name\": \"a\"},\n\t\"data\": {\"k\": \"a\\/b \\ud83d\\ude00\"}\n}\n";
    let read = accepted(text);
    assert_eq!(model::write::json(&read[0].object)["data"]["k"], "a/b \u{1f600}");
}

#[test]
fn misplaced_field_error_suggests_the_right_path() {
    assert_errors(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: a}\nspec:\n  containers: []\n  selector: {matchLabels: {a: b}}\n",
        &["f.yaml:5:3: spec.containers: unknown field; did you mean `spec.template.spec.containers`?"],
    );
}

#[test]
fn namespace_field_of_a_namespace_is_cleared() {
    let read = accepted("apiVersion: v1\nkind: Namespace\nmetadata: {name: a, namespace: b}\n");
    assert_eq!(model::object::meta(&read[0].object).namespace, "");
}

#[test]
fn helm_directive_is_recognized_on_any_line() {
    for text in [
        "{{- if .Values.enabled }}\napiVersion: v1\n{{- end }}\n",
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  labels:\n    {{- include \"labels\" . | nindent 4 }}\n",
    ] {
        let refused = error_lines(text);
        assert!(
            refused[0].contains("template that was not rendered"),
            "{refused:?}"
        );
    }
}

#[test]
fn typed_list_items_may_omit_their_kind() {
    let read = accepted(
        "apiVersion: v1\nkind: ConfigMapList\nitems:\n- metadata: {name: a}\n- apiVersion: v1\n  kind: ConfigMap\n  metadata: {name: b}\n",
    );
    assert_eq!(read.len(), 2);
    assert_errors(
        "apiVersion: v1\nkind: List\nitems:\n- metadata: {name: a}\n",
        &[
            "f.yaml:4:3: kind: is missing",
            "f.yaml:4:3: apiVersion: is missing",
        ],
    );
}

#[test]
fn json_objects_one_after_another_are_read() {
    let one = |name: &str| {
        format!(
            "{{\"apiVersion\": \"v1\", \"kind\": \"Namespace\", \"metadata\": {{\"name\": \"{name}\"}}}}\n"
        )
    };
    assert_eq!(accepted(&format!("{}{}", one("a"), one("b"))).len(), 2);
    assert_errors(
        &format!("{}{}", one("a"), one("b").replace("name", "nmae")),
        &["f.yaml:2:56: metadata.nmae: unknown field; did you mean `name`?"],
    );
}

#[test]
fn scalars_that_kubernetes_would_coerce_are_rejected() {
    let keys = [
        ("y", "a boolean"),
        ("N", "a boolean"),
        ("1.0", "a number"),
        ("010", "a number"),
        ("0x1f", "a number"),
        ("1e3", "a number"),
        ("Null", "nothing"),
    ];
    for (key, what) in keys {
        assert_errors(
            &format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata:\n  {key}: v\n"),
            &[&format!(
                "f.yaml:5:3: the key `{key}` must be quoted: YAML takes it for {what}"
            )],
        );
    }
    let read = accepted(
        "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata:\n  8080: v\n  \"1.0\": w\n  1.2.3: x\n",
    );
    assert_eq!(
        model::write::json(&read[0].object)["data"],
        serde_json::json!({"8080": "v", "1.0": "w", "1.2.3": "x"})
    );
    assert_errors(
        &pod("env:\n- name: A\n  value: y\n- name: B\n  value: 123e4567"),
        &[
            "f.yaml:11:14: spec.containers[0].env[0].value: must be a string, is a boolean: write \"y\" with quotes",
        ],
    );
    assert_errors(
        &pod("resources: {limits: {cpu: 010}}"),
        &[
            "f.yaml:9:31: spec.containers[0].resources.limits[cpu]: YAML takes `010` for the octal number 8: write 8, or without the leading 0",
        ],
    );
}

#[test]
fn ambiguous_strings_are_quoted_and_round_trip() {
    let text = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\ndata: {\"y\": \"n\", \"1.0\": \"010\", \"null\": \"~\", \"on\": \"1_000.5\", \"0x1f\": \"\", a: \"<<\", b: \"=\", c: \"!x\", d: \"12:30\", e: \"a\\tb\\r\\n c \\u2028 \\u0085 \"}\n";
    let read = accepted(text);
    let again = accepted(&model::write::yaml(&read[0].object));
    assert_eq!(again[0].object, read[0].object);
}

#[test]
fn empty_list_is_ignored_only_for_list_fields() {
    let volume = |source: &str| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: a}}\nspec: {{containers: [{{name: a, image: b}}], tolerations: [], volumes: [{{name: v, {source}}}]}}\n"
        )
    };
    accepted(&volume("flocker: null"));
    assert_errors(
        &volume("flocker: []"),
        &["f.yaml:4:80: spec.volumes[0].flocker: not supported yet: remove the volume and its mounts"],
    );
}

#[test]
fn rejected_item_does_not_hide_or_shift_later_errors() {
    assert_errors(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec:\n  containers:\n  - 5\n  - name: b\n    image: [c]\n    imagePullPolicy: Sometimes\n  - name: C\n    image: d\n",
        &[
            "f.yaml:6:5: spec.containers[0]: must be a mapping of fields, is a single value",
            "f.yaml:8:12: spec.containers[1].image: must be a string, is a list",
            "f.yaml:9:22: spec.containers[1].imagePullPolicy: must be Always, IfNotPresent or Never, is `Sometimes`",
            "f.yaml:10:11: spec.containers[2].name: `C` is not a DNS-1123 label: lower case letters, digits and `-`, a letter or digit at both ends; for example `c`",
        ],
    );
}

#[test]
fn unusual_containers_valid_in_kubernetes_are_accepted() {
    accepted(&pod(
        "ports: [{containerPort: 80, name: http}, {containerPort: 80, name: metrics}]",
    ));
    accepted(&pod("resources: {requests: {memory: 100m}}"));
    let read = accepted(&pod(
        "securityContext: {capabilities: {drop: [all], add: [net_admin]}}",
    ));
    let mut object = read[0].object.clone();
    model::default::apply_defaults(&mut object);
    let sets = &model::write::json(&object)["spec"]["containers"][0]["securityContext"]["capabilities"];
    assert_eq!(*sets, serde_json::json!({"add": ["NET_ADMIN"], "drop": ["ALL"]}));
}

#[test]
fn unknown_resource_names_are_rejected() {
    let refused = error_lines(&pod(
        "resources: {limits: {hugepages-3Mi: 1Gi, example.com/gpu: 1, gpus: 1}}",
    ));
    let starts = [
        "f.yaml:9:26: spec.containers[0].resources.limits[hugepages-3Mi]: no node has pages of this size",
        "f.yaml:9:66: spec.containers[0].resources.limits[gpus]: unknown resource",
    ];
    assert_eq!(refused.len(), starts.len(), "{refused:#?}");
    for (line, start) in refused.iter().zip(starts) {
        assert!(line.starts_with(start), "{line}");
    }
}

#[test]
fn indentation_errors_get_a_hint() {
    for (text, hint) in [
        (
            "a:\n  - b:\n      -name: web\n       image: x\n",
            "write a space after the `-` of line 3",
        ),
        ("a:\n  b: 1\n c: 2\n", "is the line indented as those beside it?"),
    ] {
        let refusals = manifests("f.yaml", text.as_bytes()).unwrap_err().to_string();
        assert!(refusals.contains(hint), "{refusals}");
    }
}
