//! FlowSchema and PriorityLevelConfiguration (Kubernetes, pkg/apis/flowcontrol/validation). They are validated and stored, but do not
//! affect any request.

use proto::v1::{
    FlowControlStatus, FlowSchema, FlowSubject, LimitResponse, PolicyRulesWithSubjects,
    PriorityLevelConfiguration,
};

use crate::name::{self, NameResult};
use crate::rules::{self, Cell, KindInfo, KindRules, cell};
use crate::validate::Errors;

const API_VERSION: &str = "flowcontrol.apiserver.k8s.io/v1";
const INACTIVE_REASON: &str = "Bulkhead has fixed request limits instead of API Priority and Fairness";
/// The only name of a schema with the precedence 1, or of a level with the type Exempt.
const EXEMPT: &str = "exempt";
const VERBS: [&str; 10] = [
    "*",
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];
/// The highest `matchingPrecedence`, as in Kubernetes.
const PRECEDENCE_MAX: i32 = 10_000;
/// Maximum number of queues of a level, as in Kubernetes.
const QUEUES_MAX: i32 = 10_000_000;
/// The number of hash bits from which Kubernetes selects the queues of a flow.
const HASH_BITS: f64 = 60.0;

impl KindRules for FlowSchema {
    const INFO: KindInfo = KindInfo::inactive(API_VERSION, "flowschemas", INACTIVE_REASON);

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        spec.priority_level_configuration.get_or_insert_default();
        replace_zero(&mut spec.matching_precedence, 1000);
    }

    fn validate(&self, errors: &mut Errors) {
        let (Some(meta), Some(spec)) = (&self.metadata, &self.spec) else {
            return;
        };
        let lowest = if meta.name == EXEMPT { 1 } else { 2 };
        errors.range(
            "spec.matchingPrecedence".to_owned(),
            spec.matching_precedence,
            lowest,
            PRECEDENCE_MAX,
        );
        if let Some(level) = &spec.priority_level_configuration {
            let path = "spec.priorityLevelConfiguration.name".to_owned();
            errors.check_required(path, &level.name, name::validate_dns1123_subdomain);
        }
        for (index, rule) in spec.rules.iter().enumerate() {
            validate_rule(errors, &format!("spec.rules[{index}]"), rule);
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let spec = self.spec.as_ref();
        let level = spec.and_then(|spec| spec.priority_level_configuration.as_ref());
        let method = spec.and_then(|spec| spec.distinguisher_method.as_ref());
        vec![
            rules::name_cell(self),
            cell("PRIORITYLEVEL", level.map_or("", |level| &level.name)),
            number_cell("MATCHINGPRECEDENCE", spec.map(|spec| spec.matching_precedence)),
            cell(
                "DISTINGUISHERMETHOD",
                method.map_or("<none>", |method| &method.r#type),
            ),
            rules::age_cell(self, now),
        ]
    }
}

impl KindRules for PriorityLevelConfiguration {
    const INFO: KindInfo = KindInfo::inactive(API_VERSION, "prioritylevelconfigurations", INACTIVE_REASON);

    fn apply_defaults(&mut self) {
        let spec = self.spec.get_or_insert_default();
        if let Some(exempt) = &mut spec.exempt {
            exempt.nominal_concurrency_shares.get_or_insert(0);
            exempt.lendable_percent.get_or_insert(0);
        }
        let Some(limited) = &mut spec.limited else { return };
        limited.nominal_concurrency_shares.get_or_insert(30);
        limited.lendable_percent.get_or_insert(0);
        if let Some(queuing) = &mut limited.limit_response.get_or_insert_default().queuing {
            replace_zero(&mut queuing.queues, 64);
            replace_zero(&mut queuing.hand_size, 8);
            replace_zero(&mut queuing.queue_length_limit, 50);
        }
    }

    fn validate(&self, errors: &mut Errors) {
        let (Some(meta), Some(spec)) = (&self.metadata, &self.spec) else {
            return;
        };
        errors.one_of("spec.type".to_owned(), &spec.r#type, &["Exempt", "Limited"]);
        if (meta.name == EXEMPT) != (spec.r#type == "Exempt") {
            errors.add(
                "spec.type",
                "must be Exempt for the level named `exempt`, and for no other",
            );
        }
        validate_member(
            errors,
            "spec.limited",
            spec.limited.is_some(),
            "Limited",
            &spec.r#type,
        );
        if let Some(exempt) = &spec.exempt {
            validate_member(errors, "spec.exempt", true, "Exempt", &spec.r#type);
            validate_share(
                errors,
                "spec.exempt",
                exempt.nominal_concurrency_shares(),
                exempt.lendable_percent(),
            );
        }
        if let Some(limited) = &spec.limited {
            let path = "spec.limited";
            validate_share(
                errors,
                path,
                limited.nominal_concurrency_shares(),
                limited.lendable_percent(),
            );
            errors.range(
                format!("{path}.borrowingLimitPercent"),
                limited.borrowing_limit_percent(),
                0,
                i32::MAX,
            );
            if let Some(response) = &limited.limit_response {
                validate_limit_response(errors, response);
            }
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, now: i64) -> Vec<Cell> {
        let limited = self.spec.as_ref().and_then(|spec| spec.limited.as_ref());
        let queuing = limited.and_then(|limited| limited.limit_response.as_ref()?.queuing);
        vec![
            rules::name_cell(self),
            cell("TYPE", self.spec.as_ref().map_or("", |spec| &spec.r#type)),
            number_cell(
                "NOMINALCONCURRENCYSHARES",
                limited.and_then(|it| it.nominal_concurrency_shares),
            ),
            number_cell("QUEUES", queuing.map(|it| it.queues)),
            number_cell("HANDSIZE", queuing.map(|it| it.hand_size)),
            number_cell("QUEUELENGTHLIMIT", queuing.map(|it| it.queue_length_limit)),
            rules::age_cell(self, now),
        ]
    }
}

rules::status_with_conditions!(FlowControlStatus);

fn replace_zero(number: &mut i32, default: i32) {
    if *number == 0 {
        *number = default;
    }
}

fn number_cell(column: &'static str, number: Option<i32>) -> Cell {
    number.map_or_else(|| cell(column, "<none>"), |number| cell(column, number))
}

/// Validates a member of a union, which must be set exactly if its `case` is the `selected` one.
fn validate_member(errors: &mut Errors, path: &str, is_set: bool, case: &str, selected: &str) {
    if is_set && case != selected {
        errors.add_forbidden(path, format!("is allowed only with {case}"));
    } else if !is_set && case == selected {
        errors.add_required(path, format!("is required with {case}"));
    }
}

fn validate_rule(errors: &mut Errors, path: &str, rule: &PolicyRulesWithSubjects) {
    for (index, subject) in rule.subjects.iter().enumerate() {
        validate_subject(errors, &format!("{path}.subjects[{index}]"), subject);
    }
    if rule.resource_rules.is_empty() && rule.non_resource_rules.is_empty() {
        errors.add_required(path, "needs resourceRules or nonResourceRules");
    }
    for (index, rule) in rule.resource_rules.iter().enumerate() {
        let path = format!("{path}.resourceRules[{index}]");
        validate_verbs(errors, &path, &rule.verbs);
        validate_patterns(errors, &format!("{path}.apiGroups"), &rule.api_groups, |_| Ok(()));
        validate_patterns(errors, &format!("{path}.resources"), &rule.resources, |_| Ok(()));
        let path = format!("{path}.namespaces");
        validate_patterns(errors, &path, &rule.namespaces, name::validate_dns1123_label);
        if rule.namespaces.is_empty() && !rule.cluster_scope {
            errors.add_required(path, "is required without clusterScope");
        }
    }
    for (index, rule) in rule.non_resource_rules.iter().enumerate() {
        let path = format!("{path}.nonResourceRules[{index}]");
        validate_verbs(errors, &path, &rule.verbs);
        validate_patterns(
            errors,
            &format!("{path}.nonResourceURLs"),
            &rule.non_resource_ur_ls,
            validate_url,
        );
    }
}

fn validate_subject(errors: &mut Errors, path: &str, subject: &FlowSubject) {
    for (field, case, is_set) in [
        ("user", "User", subject.user.is_some()),
        ("group", "Group", subject.group.is_some()),
        (
            "serviceAccount",
            "ServiceAccount",
            subject.service_account.is_some(),
        ),
    ] {
        validate_member(errors, &format!("{path}.{field}"), is_set, case, &subject.kind);
    }
    let Some(account) = &subject.service_account else {
        return;
    };
    let path = format!("{path}.serviceAccount");
    errors.check_required(
        format!("{path}.namespace"),
        &account.namespace,
        name::validate_dns1123_label,
    );
    if account.name != "*" {
        errors.check_required(
            format!("{path}.name"),
            &account.name,
            name::validate_dns1123_subdomain,
        );
    }
}

fn validate_verbs(errors: &mut Errors, rule: &str, verbs: &[String]) {
    let path = format!("{rule}.verbs");
    validate_patterns(errors, &path, verbs, |_| Ok(()));
    if let Some(unknown) = verbs.iter().find(|verb| !VERBS.contains(&verb.as_str())) {
        errors.one_of(path, unknown, &VERBS);
    }
}

/// Validates a list that has either a single `*`, or items that `validate` accepts.
fn validate_patterns(errors: &mut Errors, path: &str, items: &[String], validate: fn(&str) -> NameResult) {
    for (index, item) in items.iter().enumerate() {
        if item != "*" {
            errors.check(format!("{path}[{index}]"), validate(item));
        } else if items.len() > 1 {
            return errors.add(path, "cannot have other items together with `*`");
        }
    }
}

fn validate_url(url: &str) -> NameResult {
    let prefix = url.strip_suffix("/*").unwrap_or(url);
    match url.starts_with('/') && !url.contains("//") && !prefix.contains([' ', '*']) {
        true => Ok(()),
        false => {
            Err("must be an absolute path without spaces or `//`, with `*` only as its last segment".into())
        }
    }
}

fn validate_share(errors: &mut Errors, path: &str, shares: i32, lendable_percent: i32) {
    errors.range(format!("{path}.nominalConcurrencyShares"), shares, 0, i32::MAX);
    errors.range(format!("{path}.lendablePercent"), lendable_percent, 0, 100);
}

fn validate_limit_response(errors: &mut Errors, response: &LimitResponse) {
    let path = "spec.limited.limitResponse.queuing";
    validate_member(
        errors,
        path,
        response.queuing.is_some(),
        "Queue",
        &response.r#type,
    );
    let Some(queuing) = response.queuing else { return };
    errors.range(
        format!("{path}.queueLengthLimit"),
        queuing.queue_length_limit,
        1,
        i32::MAX,
    );
    errors.range(format!("{path}.queues"), queuing.queues, 1, QUEUES_MAX);
    let queues = f64::from(queuing.queues.max(1));
    let largest_hand = queues.min(HASH_BITS / queues.log2()) as i32;
    errors.range(format!("{path}.handSize"), queuing.hand_size, 1, largest_hand);
}
