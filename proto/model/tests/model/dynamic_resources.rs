//! The limits and the quota usage of ResourceClaims and ResourceSlices. The differential tests cover their other rules.

use model::kinds::dynamic_resources::count_devices;
use model::object;
use model::read::manifests;

use crate::helpers::assert_single_error;

fn manifest(kind: &str, spec: &str) -> String {
    format!("{{apiVersion: resource.k8s.io/v1, kind: {kind}, metadata: {{name: a}}, spec: {spec}}}\n")
}

#[test]
fn quota_counts_the_largest_alternative_of_each_class() {
    let spec = "{devices: {requests: [
        {name: a, exactly: {deviceClassName: gpu, count: 2}},
        {name: b, firstAvailable: [
            {name: a, deviceClassName: gpu, count: 1},
            {name: b, deviceClassName: gpu, count: 4},
            {name: c, deviceClassName: nic, allocationMode: All}]}]}}";
    let parsed = manifests("f.yaml", manifest("ResourceClaim", spec).as_bytes()).unwrap();
    let claim = object::of(&parsed[0].object).unwrap();
    assert_eq!(
        ["gpu", "nic", "other"].map(|class| count_devices(claim, class)),
        [6, 32, 0]
    );
}

#[test]
fn lists_and_strings_end_at_the_limits_of_kubernetes() {
    let slice = |devices: &str| {
        let spec = format!(
            "{{driver: d, allNodes: true, pool: {{name: p, resourceSliceCount: 1}}, devices: [{devices}]}}"
        );
        manifest("ResourceSlice", &spec)
    };
    let claim = |requests: &str| {
        manifest(
            "ResourceClaim",
            &format!("{{devices: {{requests: [{requests}]}}}}"),
        )
    };
    let class = manifest("DeviceClass", "{selectors: [{cel: {expression: 'trueITEMS'}}]}");
    for (template, item, max, path) in [
        (
            claim("ITEMS"),
            "{name: r#, exactly: {deviceClassName: c}},",
            32,
            "spec.devices.requests",
        ),
        (
            claim("{name: r, firstAvailable: [ITEMS]}"),
            "{name: r#, deviceClassName: c},",
            8,
            "spec.devices.requests[0].firstAvailable",
        ),
        (slice("ITEMS"), "{name: d#},", 128, "spec.devices"),
        (
            slice("{name: d, attributes: {ITEMS}}"),
            "a#: {int: 1},",
            32,
            "spec.devices[0]",
        ),
        (
            slice("{name: d, attributes: {a: {string: ITEMS}}}"),
            "x",
            64,
            "spec.devices[0].attributes[a].string",
        ),
        (class, " ", 10 * 1024 - 4, "spec.selectors[0].cel.expression"),
    ] {
        let with = |count: u32| {
            let items = (0..count).map(|index| item.replace('#', &index.to_string()));
            template.replace("ITEMS", &String::from_iter(items))
        };
        manifests("f.yaml", with(max).as_bytes()).unwrap();
        assert_single_error(&with(max + 1), path, "must have at most");
    }
}
