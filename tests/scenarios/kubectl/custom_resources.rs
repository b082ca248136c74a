//! CustomResourceDefinitions and custom resources, with kubectl and `ctl`.

use tests::{Cluster, Release, Tools, can_run, timeout_flag};

const WIDGET_CRD: &str = "\
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets, shortNames: [wd]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}, scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}}
    additionalPrinterColumns: [{name: Size, type: integer, jsonPath: .spec.size}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            description: What a widget should be.
            properties: {size: {type: integer, maximum: 9}, color: {type: string, default: red}}
          status: {type: object, properties: {size: {type: integer}}}
        x-kubernetes-validations:
        - rule: self.spec.color == oldSelf.spec.color || !has(self.status)
          message: is fixed once the widget is built
          fieldPath: .spec.color
          reason: FieldValueForbidden
        - rule: self.?status.size.orValue(0) <= self.spec.size
          messageExpression: self.metadata.name + ' would have more than it should'
";
const WIDGET: &str = "apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: one}\nspec: {size: 3}\n";

/// Follows the steps of installing and using an operator.
#[test]
fn kubectl_and_ctl_manage_custom_resources() {
    let test = "kubectl_and_ctl_manage_custom_resources";
    if !can_run(test, &["ip", "nft", "python3"]) || !Release::New.ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let tools = Tools::new(&cluster, Release::New);
    let kubectl = |words: &str| tools.kubectl(words);
    cluster.write_file("crd.yaml", WIDGET_CRD);
    cluster.write_file("widget.yaml", WIDGET);

    assert!(kubectl("apply -f crd.yaml").contains("created"));
    kubectl(&format!(
        "wait --for=condition=established crd/widgets.example.com {}",
        timeout_flag(50)
    ));
    assert!(kubectl("apply -f widget.yaml").contains("widget.example.com/one created"));
    assert!(kubectl("apply -f widget.yaml").contains("unchanged"));
    let table = kubectl("get wd");
    let rows: Vec<Vec<&str>> = table
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(rows, [["NAME", "SIZE"], ["one", "3"]]);
    assert!(kubectl("explain widget.spec").contains("What a widget should be."));
    assert!(kubectl("describe widget one").contains("Color:  red"));
    kubectl("scale widget/one --replicas=5");
    cluster.write_file("widget.yaml", &WIDGET.replace("size: 3", "size: 3, color: blue"));
    assert!(kubectl("apply -f widget.yaml").contains("configured"));
    kubectl("apply --server-side --force-conflicts -f widget.yaml");
    kubectl(r#"patch widget one --subresource=status --type=merge -p {"status":{"size":3}}"#);
    kubectl(&format!(
        "wait --for=jsonpath={{.status.size}}=3 widget/one {}",
        timeout_flag(50)
    ));
    tools.assert_fails(
        r#"patch widget one --type=merge -p {"spec":{"size":10}}"#,
        "must be at most 9",
    );
    // CEL rules see the status on writes to the object and to each subresource.
    let green = r#"patch widget one --type=merge -p {"spec":{"color":"green"}}"#;
    tools.assert_fails(green, "spec.color: Forbidden: is fixed once the widget is built");
    tools.assert_fails(&format!("{green} -v=8"), "FieldValueForbidden");
    tools.assert_fails(
        "scale widget/one --replicas=2",
        "one would have more than it should",
    );
    tools.assert_fails(
        r#"patch widget one --subresource=status --type=merge -p {"status":{"size":4}}"#,
        "one would have more",
    );

    assert!(cluster.ctl_ok(&["get", "widgets"]).contains("one"));
    assert!(
        cluster
            .ctl_ok(&["describe", "widget/one"])
            .contains("color: blue")
    );
    assert!(
        cluster
            .ctl_ok(&["explain", "widget.spec.size"])
            .contains("size <integer>")
    );
    kubectl(&format!("delete crd widgets.example.com {}", timeout_flag(50)));
    assert_eq!(tools.run("get widgets").code, 1);

    // `ctl` applies a CRD and its custom resource from one file, in any order.
    let both = cluster.write_file("both.yaml", &format!("{WIDGET}---\n{WIDGET_CRD}"));
    cluster.ctl_ok(&["apply", both.to_str().expect("a path")]);
    cluster.ctl_ok(&["delete", "widget/one"]);

    // The example in the manual applies twice, with both clients.
    let page = include_str!("../../../docs/guides/operators.md");
    let mut blocks = page
        .split("```yaml\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    let example = cluster.write_file("example.yaml", blocks.next().expect("an example"));
    cluster.ctl_ok(&["apply", example.to_str().expect("a path")]);
    let again = cluster.ctl_ok(&["apply", example.to_str().expect("a path")]);
    assert_eq!(again.matches("unchanged").count(), 2, "{again}");
    kubectl("apply --server-side -f example.yaml");
    assert_eq!(
        kubectl("get gate/front -o jsonpath={.spec.ports[*].protocol}"),
        "TCP"
    );
}

/// Releases up to schema level 20 lacked the first three kinds, and accepted these CRDs.
#[test]
fn custom_kinds_work_beside_built_in_kinds_of_the_same_name() {
    let test = "custom_kinds_work_beside_built_in_kinds_of_the_same_name";
    if !can_run(test, &["ip", "nft", "python3"]) || !Release::New.ensure_downloaded(test) {
        return;
    }
    let cluster = Cluster::up_with(1, 1, &[]);
    let tools = Tools::new(&cluster, Release::New);
    for (group, kind, plural, name) in [
        (
            "resource.k8s.io",
            "ResourceClaim",
            "resourceclaims",
            "resourceclaims",
        ),
        (
            "flowcontrol.apiserver.k8s.io",
            "FlowSchema",
            "flowschemas",
            "flowschemas",
        ),
        ("example.com", "IPAddress", "ipaddresses", "ipaddresses"),
        ("example.org", "Service", "services", "services.example.org"),
    ] {
        let apply = |file: &str, text: &str| {
            let text = text
                .replace("example.com", group)
                .replace("Widget", kind)
                .replace("widgets", plural);
            let path = cluster.write_file(file, &text);
            cluster.ctl_ok(&["apply", path.to_str().expect("a path")]);
        };
        let approved = "metadata: {annotations: {api-approved.kubernetes.io: unapproved}, ";
        apply("crd.yaml", &WIDGET_CRD.replace("metadata: {", approved));
        tools.kubectl(&format!(
            "wait --for=condition=established crd/{plural}.{group} {}",
            timeout_flag(50)
        ));
        apply("object.yaml", WIDGET);
        assert!(
            cluster
                .ctl_ok(&["get", name, "one", "-o", "yaml"])
                .contains("color: red"),
            "{kind}"
        );

        // This command refreshes kubectl's discovery cache.
        let resources = tools.kubectl(&format!("api-resources -o name --api-group={group}"));
        assert_eq!(resources.trim(), format!("{plural}.{group}"));
        tools.kubectl("apply --server-side -f object.yaml");
        assert_eq!(
            tools.kubectl(&format!("get {plural}.{group} one -o jsonpath={{.spec.size}}")),
            "3"
        );
        let schema = tools.kubectl(&format!("explain {plural}.spec --api-version={group}/v1"));
        assert!(schema.contains("What a widget should be."), "{schema}");
    }
    assert!(
        cluster
            .ctl_ok(&["explain", "ipaddresses.spec.size"])
            .contains("size <integer>")
    );
    assert!(tools.kubectl("get services").contains("kubernetes"));
    assert!(
        !cluster
            .ctl_ok(&["get", "ipaddresses.networking.k8s.io"])
            .contains("one")
    );

    tools.kubectl(&format!(
        "delete crd resourceclaims.resource.k8s.io {}",
        timeout_flag(50)
    ));
    assert!(
        tools
            .kubectl("api-resources --api-group=resource.k8s.io")
            .contains("deviceclasses")
    );
}
