//! `ctl create role`, `clusterrole`, `rolebinding` and `clusterrolebinding`, with the flags of kubectl.

use std::collections::BTreeMap;

use model::object;
use proto::v1::{
    AggregationRule, ClusterRole, ClusterRoleBinding, LabelSelector, Object, PolicyRule, Role, RoleBinding,
    RoleRef, Subject,
};

use super::metadata_with_name;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::target;

/// The API group of roles, users and groups.
const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

#[derive(clap::Args)]
pub(super) struct RoleArgs {
    /// Name of the Role
    name: String,
    #[command(flatten)]
    rules: RuleArgs,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

#[derive(clap::Args)]
pub(super) struct ClusterRoleArgs {
    /// Name of the ClusterRole
    name: String,
    #[command(flatten)]
    rules: RuleArgs,
    /// Aggregate the rules of all ClusterRoles with these labels
    #[arg(long, value_name = "LABEL=VALUE", value_delimiter = ',', conflicts_with_all = ["verbs", "resources", "names"])]
    aggregation_rule: Vec<String>,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

#[derive(clap::Args)]
struct RuleArgs {
    /// Allowed verbs, such as get,list,watch; `*` for all
    #[arg(id = "verbs", long = "verb", value_name = "VERB", value_delimiter = ',')]
    verbs: Vec<String>,
    /// Resources, such as pods,deployments.apps,pods/log; `*` for all
    #[arg(
        id = "resources",
        long = "resource",
        value_name = "RESOURCE",
        value_delimiter = ','
    )]
    resources: Vec<String>,
    /// Limit the rule to objects with this name; may be repeated
    #[arg(
        id = "names",
        long = "resource-name",
        value_name = "NAME",
        value_delimiter = ','
    )]
    names: Vec<String>,
}

#[derive(clap::Args)]
pub(super) struct RoleBindingArgs {
    /// Name of the RoleBinding
    name: String,
    /// Role to grant
    #[arg(
        long,
        value_name = "NAME",
        conflicts_with = "clusterrole",
        required_unless_present = "clusterrole"
    )]
    role: Option<String>,
    /// ClusterRole to grant within the namespace
    #[arg(long, value_name = "NAME")]
    clusterrole: Option<String>,
    #[command(flatten)]
    subjects: SubjectArgs,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

#[derive(clap::Args)]
pub(super) struct ClusterRoleBindingArgs {
    /// Name of the ClusterRoleBinding
    name: String,
    /// ClusterRole to grant
    #[arg(long, value_name = "NAME")]
    clusterrole: String,
    #[command(flatten)]
    subjects: SubjectArgs,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

#[derive(clap::Args)]
struct SubjectArgs {
    /// User to bind; may be repeated
    #[arg(long = "user", value_name = "NAME")]
    users: Vec<String>,
    /// Group to bind; may be repeated
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// ServiceAccount to bind; may be repeated
    #[arg(long = "serviceaccount", value_name = "NAMESPACE:NAME")]
    accounts: Vec<String>,
}

impl RoleArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        Ok(object::from(Role {
            metadata: Some(metadata_with_name(&self.name)),
            rules: self.rules.policy_rules()?,
            ..Role::default()
        }))
    }
}

impl ClusterRoleArgs {
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        let mut role = ClusterRole {
            metadata: Some(metadata_with_name(&self.name)),
            ..ClusterRole::default()
        };
        if self.aggregation_rule.is_empty() {
            role.rules = self.rules.policy_rules()?;
        } else {
            let labels = self
                .aggregation_rule
                .iter()
                .map(|argument| match argument.split_once('=') {
                    Some((label, value)) if !label.is_empty() => Ok((label.to_owned(), value.to_owned())),
                    _ => Err(CtlError::Usage(format!(
                        "--aggregation-rule {argument}: expected LABEL=VALUE"
                    ))),
                });
            let selector = LabelSelector {
                match_labels: labels.collect::<Result<_, _>>()?,
                ..LabelSelector::default()
            };
            role.aggregation_rule = Some(AggregationRule {
                cluster_role_selectors: vec![selector],
            });
        }
        Ok(object::from(role))
    }
}

impl RuleArgs {
    /// Builds one rule for each API group, as kubectl does.
    fn policy_rules(&self) -> Result<Vec<PolicyRule>, CtlError> {
        if self.verbs.is_empty() || self.resources.is_empty() {
            let message = "specify verbs and resources, such as --verb get,list --resource pods";
            return Err(CtlError::Usage(message.to_owned()));
        }
        let mut verbs: Vec<String> = Vec::new();
        for verb in &self.verbs {
            if !verbs.contains(verb) {
                verbs.push(verb.clone());
            }
        }
        if verbs.iter().any(|verb| verb == "*") {
            verbs = vec!["*".to_owned()];
        }
        let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for argument in &self.resources {
            let (resource, part) = match argument.split_once('/') {
                Some((resource, part)) => (resource, format!("/{part}")),
                None => (argument.as_str(), String::new()),
            };
            let parsed = target::parse_rbac_resource(resource);
            let resources = groups.entry(parsed.group).or_default();
            let resource = format!("{}{part}", parsed.resource);
            if !resources.contains(&resource) {
                resources.push(resource);
            }
        }
        let rule = |(group, resources)| PolicyRule {
            verbs: verbs.clone(),
            api_groups: vec![group],
            resources,
            resource_names: self.names.clone(),
            ..PolicyRule::default()
        };
        Ok(groups.into_iter().map(rule).collect())
    }
}

impl RoleBindingArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        let role = match (&self.role, &self.clusterrole) {
            (Some(role), _) => role_ref("Role", role),
            (None, role) => role_ref("ClusterRole", role.as_deref().unwrap_or_default()),
        };
        Ok(object::from(RoleBinding {
            metadata: Some(metadata_with_name(&self.name)),
            role_ref: Some(role),
            subjects: self.subjects.build()?,
            ..RoleBinding::default()
        }))
    }
}

impl ClusterRoleBindingArgs {
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        Ok(object::from(ClusterRoleBinding {
            metadata: Some(metadata_with_name(&self.name)),
            role_ref: Some(role_ref("ClusterRole", &self.clusterrole)),
            subjects: self.subjects.build()?,
            ..ClusterRoleBinding::default()
        }))
    }
}

fn role_ref(kind: &str, name: &str) -> RoleRef {
    RoleRef {
        api_group: RBAC_GROUP.to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
    }
}

impl SubjectArgs {
    fn build(&self) -> Result<Vec<Subject>, CtlError> {
        let person = |kind: &'static str| {
            move |name: &String| Subject {
                kind: kind.to_owned(),
                api_group: RBAC_GROUP.to_owned(),
                name: name.clone(),
                ..Subject::default()
            }
        };
        let mut subjects: Vec<Subject> = self.users.iter().map(person("User")).collect();
        subjects.extend(self.groups.iter().map(person("Group")));
        for argument in &self.accounts {
            let (namespace, name) = match argument.split_once(':') {
                Some((namespace, name)) if !namespace.is_empty() && !name.is_empty() => (namespace, name),
                _ => {
                    let message = format!("--serviceaccount {argument}: expected NAMESPACE:NAME");
                    return Err(CtlError::Usage(message));
                }
            };
            subjects.push(Subject {
                kind: "ServiceAccount".to_owned(),
                name: name.to_owned(),
                namespace: namespace.to_owned(),
                ..Subject::default()
            });
        }
        Ok(subjects)
    }
}
