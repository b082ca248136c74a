//! Describes a ResourceQuota or LimitRange as `kubectl describe` does, with one line for each resource.

use std::collections::{BTreeMap, BTreeSet};

use model::kinds::resource_quota::{scopes, usage_lines};
use proto::v1::{LimitRange, Quantity, ResourceQuota};

use super::print_field;
use crate::error::CtlError;
use crate::output::{Output, Table};

pub(super) fn print_quota(quota: &ResourceQuota, out: &mut Output) -> Result<(), CtlError> {
    let scopes = quota.spec.as_ref().map(scopes).unwrap_or_default();
    if !scopes.is_empty() {
        let shown = scopes.iter().map(|scope| match scope.values.is_empty() {
            true if scope.operator == "Exists" => scope.scope_name.clone(),
            true => format!("{} {}", scope.scope_name, scope.operator),
            false => format!(
                "{} {} [{}]",
                scope.scope_name,
                scope.operator,
                scope.values.join(", ")
            ),
        });
        print_field(out, "Scopes", &shown.collect::<Vec<_>>().join(", "))?;
    }
    let mut table = Table::new(["RESOURCE", "USED", "HARD"]);
    for line in usage_lines(quota) {
        table.row([line.name, line.used, line.hard].map(str::to_owned).to_vec());
    }
    out.table(&table)
}

pub(super) fn print_limit_range(range: &LimitRange, out: &mut Output) -> Result<(), CtlError> {
    let mut table = Table::new([
        "TYPE",
        "RESOURCE",
        "MIN",
        "MAX",
        "DEFAULT REQUEST",
        "DEFAULT LIMIT",
        "MAX LIMIT/REQUEST",
    ]);
    for item in range.spec.iter().flat_map(|spec| &spec.limits) {
        let columns: [&BTreeMap<String, Quantity>; 5] = [
            &item.min,
            &item.max,
            &item.default_request,
            &item.default,
            &item.max_limit_request_ratio,
        ];
        let names: BTreeSet<&String> = columns.iter().flat_map(|amounts| amounts.keys()).collect();
        for name in names {
            let amounts =
                columns.map(|amounts| amounts.get(name).map_or("-", |amount| &amount.text).to_owned());
            let mut row = vec![item.r#type.clone(), name.clone()];
            row.extend(amounts);
            table.row(row);
        }
    }
    out.table(&table)
}
