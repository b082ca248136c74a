//! `ctl describe KIND/NAME`: prints an object, the exit status and termination message of its containers, and its events.

mod ingress;
mod network_policy;
mod pvc;
mod quota;
mod service;

use model::kinds::{node, pod};
use model::{Kind, object, write};
use proto::v1::object::Object as Any;
use proto::v1::{
    Condition, Container, ContainerState, ContainerStatus, Event, Object, Pod, PodSpec, PolicyRule, RoleRef,
    Subject,
};
use rpc::v1::{ContainerEnd, PodRef};

use crate::cluster::{Cluster, Query};
use crate::commands::{events, get};
use crate::error::CtlError;
use crate::output::{Output, Table};
use crate::target::{self, Targets};
use crate::{age, custom_resources};

#[derive(clap::Args)]
pub(crate) struct DescribeArgs {
    /// Objects to describe: KIND/NAME..., KIND NAME..., or a kind for all its objects
    #[arg(required = true, value_name = "KIND/NAME")]
    targets: Vec<String>,
    /// Filter by label, such as app=web,tier!=db
    #[arg(
        short = 'l',
        long,
        value_name = "SELECTOR",
        default_value = "",
        hide_default_value = true
    )]
    selector: String,
}

/// Prints a description of each selected object.
pub(crate) async fn run(args: DescribeArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let mut objects = Vec::new();
    custom_resources::fetch_crds_if_needed(&args.targets, cluster).await?;
    match target::parse(&args.targets)? {
        Targets::Named(_) if !args.selector.is_empty() => {
            let message = "name objects, or give a kind with a selector, not both";
            return Err(CtlError::Usage(message.to_owned()));
        }
        Targets::Named(named) => {
            for (kind, name) in named {
                let key = target::key(kind, &cluster.namespace, name.clone());
                match cluster.find(key).await? {
                    Some(object) => objects.push(object),
                    None => {
                        return Err(CtlError::rejected(get::not_found(
                            kind,
                            &name,
                            &cluster.namespace,
                        )));
                    }
                }
            }
        }
        Targets::Kinds(kinds) => {
            for kind in kinds {
                let namespace = if kind.namespaced() {
                    cluster.namespace.clone()
                } else {
                    String::new()
                };
                let query = Query {
                    kind: kind.as_str().to_owned(),
                    namespace,
                    labels: args.selector.clone(),
                    fields: kind.field_selector(""),
                };
                objects.extend(cluster.list(&query).await?.items);
            }
        }
    }
    if objects.is_empty() {
        out.note("nothing found to describe");
    }
    for (number, object) in objects.iter().enumerate() {
        if number > 0 {
            out.line("")?;
        }
        describe(object, cluster, out).await?;
    }
    Ok(())
}

async fn describe(object: &Object, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let meta = object::meta(object);
    let kind = object::kind(object);
    let name = match kind.is_custom() {
        true => model::crd::split_name(&meta.name).1,
        false => &meta.name,
    };
    print_field(out, "Name", name)?;
    if kind.namespaced() {
        print_field(out, "Namespace", &meta.namespace)?;
    }
    print_map(out, "Labels", &meta.labels)?;
    print_map(out, "Annotations", &meta.annotations)?;
    if let Some(created) = &meta.creation_timestamp {
        print_field(
            out,
            "Created",
            &format!(
                "{} ({} ago)",
                age::format_timestamp(created),
                age::since(Some(created))
            ),
        )?;
    }
    for owner in &meta.owner_references {
        print_field(
            out,
            "Owner",
            &format!("{}/{}", owner.kind.to_lowercase(), owner.name),
        )?;
    }
    if let Some(deleted_at) = &meta.deletion_timestamp {
        print_field(
            out,
            "Deletion",
            &format!("asked for {} ago", age::since(Some(deleted_at))),
        )?;
    }
    if !meta.finalizers.is_empty() {
        print_field(out, "Finalizers", &meta.finalizers.join(", "))?;
    }
    match &object.object {
        Some(Any::Pod(it)) => print_pod(it, cluster, out).await?,
        Some(Any::Service(it)) => service::print_service(it, cluster, out).await?,
        Some(Any::Ingress(it)) => ingress::print_ingress(it, out)?,
        Some(Any::PersistentVolumeClaim(it)) => pvc::print_claim(it, cluster, out).await?,
        Some(Any::NetworkPolicy(it)) => network_policy::print_policy(it, cluster, out).await?,
        Some(Any::ResourceQuota(it)) => quota::print_quota(it, out)?,
        Some(Any::LimitRange(it)) => quota::print_limit_range(it, out)?,
        Some(Any::Node(it)) => {
            print_field(out, "Status", &node::status_text(it))?;
            print_body(object, out)?;
        }
        Some(Any::Secret(it)) => {
            print_field(out, "Type", &it.r#type)?;
            out.line("Data:")?;
            // Only keys and sizes are printed, so that values do not appear on the screen.
            for (key, value) in &it.data {
                out.line(format!("  {key}: {} bytes", value.len()))?;
            }
        }
        Some(Any::Role(it)) => print_rules(out, &it.rules)?,
        Some(Any::ClusterRole(it)) => print_rules(out, &it.rules)?,
        Some(Any::RoleBinding(it)) => print_binding(out, it.role_ref.as_ref(), &it.subjects)?,
        Some(Any::ClusterRoleBinding(it)) => print_binding(out, it.role_ref.as_ref(), &it.subjects)?,
        _ => print_body(object, out)?,
    }
    let fields = format!(
        "involvedObject.kind={},involvedObject.name={}",
        kind.as_str(),
        meta.name
    );
    let query = Query {
        kind: Kind::Event.as_str().to_owned(),
        namespace: meta.namespace.clone(),
        labels: String::new(),
        fields,
    };
    let list = match cluster.list(&query).await {
        Ok(list) => list.items,
        // The user may lack permission to list the events of all namespaces.
        Err(CtlError::Rejected(lines)) => {
            return print_field(out, "Events", &format!("unavailable: {}", lines.join("; ")));
        }
        Err(failed) => return Err(failed),
    };
    let mut list: Vec<Event> = list.into_iter().filter_map(events::into_event).collect();
    list.retain(|event| {
        event
            .involved_object
            .as_ref()
            .is_none_or(|about| about.uid.is_empty() || about.uid == meta.uid)
    });
    events::sort_by_last_seen(&mut list);
    if list.is_empty() {
        return print_field(out, "Events", "none");
    }
    out.line("Events:")?;
    let mut table = Table::new(["  AGE", "TYPE", "REASON", "MESSAGE"]);
    for event in list {
        let last = event.last_timestamp.or(event.first_timestamp);
        let times = if event.count > 1 {
            format!(" (x{})", event.count)
        } else {
            String::new()
        };
        table.row(vec![
            format!("  {}{times}", age::since(last.as_ref())),
            event.r#type,
            event.reason,
            model::suggestion::in_namespace(&event.message, &meta.namespace),
        ]);
    }
    out.table(&table)
}

/// Prints RBAC rules as `kubectl describe` does, with one line for each resource of a rule.
fn print_rules(out: &mut Output, rules: &[PolicyRule]) -> Result<(), CtlError> {
    if rules.is_empty() {
        return print_field(out, "Rules", "none");
    }
    out.line("Rules:")?;
    let listed = |words: &[String]| format!("[{}]", words.join(" "));
    let mut table = Table::new(["  RESOURCES", "NON-RESOURCE URLS", "RESOURCE NAMES", "VERBS"]);
    for rule in rules {
        let mut resources = Vec::new();
        for group in &rule.api_groups {
            // As in kubectl, a subresource follows the group: deployments.apps/scale.
            resources.extend(rule.resources.iter().map(|resource| {
                match (group.as_str(), resource.split_once('/')) {
                    ("", _) => resource.clone(),
                    (group, Some((resource, part))) => format!("{resource}.{group}/{part}"),
                    (group, None) => format!("{resource}.{group}"),
                }
            }));
        }
        if resources.is_empty() {
            resources.push(String::new());
        }
        for resource in resources {
            table.row(vec![
                format!("  {resource}"),
                listed(&rule.non_resource_ur_ls),
                listed(&rule.resource_names),
                listed(&rule.verbs),
            ]);
        }
    }
    out.table(&table)
}

fn print_binding(out: &mut Output, role: Option<&RoleRef>, subjects: &[Subject]) -> Result<(), CtlError> {
    let role = role.map_or_else(String::new, |role| format!("{}/{}", role.kind, role.name));
    print_field(out, "Role", &role)?;
    if subjects.is_empty() {
        return print_field(out, "Subjects", "none");
    }
    out.line("Subjects:")?;
    let mut table = Table::new(["  KIND", "NAME", "NAMESPACE"]);
    for subject in subjects {
        table.row(vec![
            format!("  {}", subject.kind),
            subject.name.clone(),
            subject.namespace.clone(),
        ]);
    }
    out.table(&table)
}

/// Prints an object as YAML, without its type and metadata.
fn print_body(object: &Object, out: &mut Output) -> Result<(), CtlError> {
    if object::kind(object).is_custom() {
        let mut json = custom_resources::to_json(object);
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|name, _| !["apiVersion", "kind", "metadata"].contains(&name.as_str()));
        }
        return out.text(&write::value_yaml(&json));
    }
    let text = write::yaml(object);
    let start = text.lines().position(|line| {
        [
            "spec:",
            "status:",
            "data:",
            "binaryData:",
            "immutable:",
            "automountServiceAccountToken:",
        ]
        .iter()
        .any(|section| line.starts_with(section))
    });
    for line in text.lines().skip(start.unwrap_or(usize::MAX)) {
        out.line(line)?;
    }
    Ok(())
}

async fn print_pod(pod: &Pod, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    let meta = pod.metadata.clone().unwrap_or_default();
    let spec = pod.spec.clone().unwrap_or_default();
    let status = pod.status.clone().unwrap_or_default();
    print_field(out, "Node", &spec.node_name)?;
    let pod::Summary {
        status: word, reason, ..
    } = pod::summarize(pod, age::now());
    print_field(out, "Status", &word)?;
    if !reason.is_empty() {
        print_field(out, "Reason", &reason)?;
    }
    print_field(out, "Pod IP", &status.pod_ip)?;
    print_field(out, "QoS", &status.qos_class)?;
    // The pod's node may be unreachable. The rest of the description is printed regardless.
    let request = PodRef {
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        container: String::new(),
    };
    let ends = match (spec.node_name.is_empty(), cluster.api().describe(request).await) {
        (false, Ok(response)) => response.into_inner().ends,
        (false, Err(status)) => {
            print_field(out, "Terminations", &format!("unavailable: {}", status.message()))?;
            Vec::new()
        }
        (true, _) => Vec::new(),
    };
    print_containers(
        out,
        "Init containers",
        &spec,
        &spec.init_containers,
        &status.init_container_statuses,
        &ends,
    )?;
    print_containers(
        out,
        "Containers",
        &spec,
        &spec.containers,
        &status.container_statuses,
        &ends,
    )?;
    if !spec.ephemeral_containers.is_empty() {
        print_containers(
            out,
            "Ephemeral containers",
            &spec,
            &spec.ephemeral_containers,
            &status.ephemeral_container_statuses,
            &ends,
        )?;
    }
    print_conditions(out, &status.conditions)
}

fn print_conditions(out: &mut Output, conditions: &[Condition]) -> Result<(), CtlError> {
    if conditions.is_empty() {
        return Ok(());
    }
    out.line("Conditions:")?;
    let mut table = Table::new(["  TYPE", "STATUS", "AGE", "REASON", "MESSAGE"]);
    for condition in conditions {
        table.row(vec![
            format!("  {}", condition.r#type),
            condition.status.clone(),
            age::since(condition.last_transition_time.as_ref()),
            condition.reason.clone(),
            condition.message.clone(),
        ]);
    }
    out.table(&table)
}

fn print_containers(
    out: &mut Output,
    title: &str,
    spec: &PodSpec,
    containers: &[Container],
    statuses: &[ContainerStatus],
    ends: &[ContainerEnd],
) -> Result<(), CtlError> {
    if containers.is_empty() {
        return Ok(());
    }
    out.line(format_args!("{title}:"))?;
    for container in containers {
        out.line(format_args!("  {}:", container.name))?;
        print_container_field(out, "Image", &container.image)?;
        if let Some(status) = statuses.iter().find(|status| status.name == container.name) {
            print_container_field(out, "Image ID", &status.image_id)?;
            print_container_field(out, "Container ID", &status.container_id)?;
            print_container_state(out, "State", status.state.as_ref())?;
            print_container_state(out, "Last state", status.last_state.as_ref())?;
            print_container_field(out, "Ready", if status.ready { "yes" } else { "no" })?;
            print_container_field(out, "Restarts", &status.restart_count.to_string())?;
        }
        let words = |quantities: &std::collections::BTreeMap<String, proto::v1::Quantity>| {
            quantities
                .iter()
                .map(|(name, amount)| format!("{name} {}", amount.text))
                .collect::<Vec<_>>()
                .join(", ")
        };
        if let Some(resources) = &container.resources {
            print_container_field(out, "Limits", &words(&resources.limits))?;
            print_container_field(out, "Requests", &words(&resources.requests))?;
        }
        print_container_field(out, "Restart", &container.restart_policy)?;
        for rule in &container.restart_policy_rules {
            let codes = rule.exit_codes.clone().unwrap_or_default();
            let text = format!(
                "{} on exit codes {} {:?}",
                rule.action, codes.operator, codes.values
            );
            print_container_field(out, "Restart rule", &text)?;
        }
        for mount in &container.volume_mounts {
            let access = match model::pod_spec::image::volumes(spec).find(|(name, _)| *name == mount.name) {
                Some((_, image)) => format!("ro, image {}", image.reference),
                None => if mount.read_only { "ro" } else { "rw" }.to_owned(),
            };
            print_container_field(
                out,
                "Mount",
                &format!("{} from {} ({access})", mount.mount_path, mount.name),
            )?;
        }
        for end in ends
            .iter()
            .filter(|end| end.container == container.name && !end.stderr_tail.is_empty())
        {
            out.line(format_args!("    Last of standard error (run {}):", end.attempt))?;
            for line in end.stderr_tail.lines() {
                out.line(format_args!("      {line}"))?;
            }
        }
    }
    Ok(())
}

fn print_container_state(
    out: &mut Output,
    title: &str,
    state: Option<&ContainerState>,
) -> Result<(), CtlError> {
    let Some(state) = state else { return Ok(()) };
    if let Some(waiting) = &state.waiting {
        let next = age::until(waiting.next_try_at.as_ref());
        let next = if next.is_empty() {
            String::new()
        } else {
            format!(" (next try in {next})")
        };
        print_container_field(
            out,
            title,
            &format!("waiting: {}{next} {}", waiting.reason, waiting.message),
        )?;
    }
    if let Some(running) = &state.running {
        print_container_field(
            out,
            title,
            &format!("running for {}", age::since(running.started_at.as_ref())),
        )?;
    }
    if let Some(ended) = &state.terminated {
        print_container_field(
            out,
            title,
            &format!(
                "ended {} ago: {}",
                age::since(ended.finished_at.as_ref()),
                pod::describe_termination(ended)
            ),
        )?;
        if let Some(peak) = &ended.memory_peak {
            print_container_field(out, "Memory peak", &peak.text)?;
        }
    }
    Ok(())
}

/// Prints a top-level `Name: value` line.
fn print_field(out: &mut Output, name: &str, value: &str) -> Result<(), CtlError> {
    let value = if value.is_empty() { "-" } else { value };
    out.line(format_args!("{:<14}{value}", format!("{name}:")))
}

/// Prints an indented `Name: value` line of a container, unless the value is empty.
fn print_container_field(out: &mut Output, name: &str, value: &str) -> Result<(), CtlError> {
    if value.is_empty() {
        return Ok(());
    }
    out.line(format_args!("    {:<14}{}", format!("{name}:"), value.trim_end()))
}

fn print_map(
    out: &mut Output,
    name: &str,
    map: &std::collections::BTreeMap<String, String>,
) -> Result<(), CtlError> {
    for (number, (key, value)) in map.iter().enumerate() {
        let title = if number == 0 {
            format!("{name}:")
        } else {
            String::new()
        };
        out.line(format_args!("{title:<14}{key}={value}"))?;
    }
    Ok(())
}
