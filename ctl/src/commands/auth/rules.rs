//! `ctl auth can-i --list`: lists a user's permissions in a namespace.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1::PolicyRule;
use rpc::v1::ReviewRulesRequest;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::{Output, Table};

/// A resource or non-resource path, and the resource names that the rule is limited to.
type ResourceAndNames = (String, String);

pub(super) async fn list(
    user: Option<String>,
    groups: Vec<String>,
    cluster: &Cluster,
    out: &mut Output,
) -> Result<(), CtlError> {
    let request = ReviewRulesRequest {
        namespace: cluster.namespace.clone(),
        user: user.unwrap_or_default(),
        groups,
    };
    let response = cluster
        .call(request, async |mut api, request| api.review_rules(request).await)
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let mut table = Table::new(["RESOURCES", "NAMES", "VERBS"]);
    for ((what, names), verbs) in verbs_by_resource(&response.rules) {
        let verbs = verbs.into_iter().collect::<Vec<_>>().join(",");
        table.row(vec![what, names, verbs]);
    }
    out.table(&table)
}

/// Groups the permitted verbs by resource.
fn verbs_by_resource(rules: &[PolicyRule]) -> BTreeMap<ResourceAndNames, BTreeSet<String>> {
    let mut rows: BTreeMap<ResourceAndNames, BTreeSet<String>> = BTreeMap::new();
    for rule in rules {
        let resources = rule.api_groups.iter().flat_map(|group| {
            let with_group = move |resource: &String| match (group.as_str(), resource.split_once('/')) {
                ("", _) => resource.clone(),
                (group, Some((resource, part))) => format!("{resource}.{group}/{part}"),
                (group, None) => format!("{resource}.{group}"),
            };
            rule.resources.iter().map(with_group)
        });
        for what in resources.chain(rule.non_resource_ur_ls.iter().cloned()) {
            let names = rule.resource_names.join(",");
            rows.entry((what, names))
                .or_default()
                .extend(rule.verbs.iter().cloned());
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbs_of_a_resource_are_merged_into_one_row() {
        let strings = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let rule = |groups: &[&str], resources: &[&str], names: &[&str], verbs: &[&str]| PolicyRule {
            api_groups: strings(groups),
            resources: strings(resources),
            resource_names: strings(names),
            verbs: strings(verbs),
            ..PolicyRule::default()
        };
        let rules = [
            rule(&["apps"], &["deployments", "deployments/scale"], &[], &["get"]),
            rule(&["apps"], &["deployments"], &[], &["delete", "get"]),
            rule(&[""], &["secrets"], &["db"], &["get"]),
        ];
        let rows = verbs_by_resource(&rules).into_iter();
        let rows =
            rows.map(|((what, names), verbs)| format!("{what} {names} {}", Vec::from_iter(verbs).join(",")));
        assert_eq!(
            rows.collect::<Vec<_>>(),
            [
                "deployments.apps  delete,get",
                "deployments.apps/scale  get",
                "secrets db get"
            ]
        );
    }
}
