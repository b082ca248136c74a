//! `ctl create`: creates new objects from manifests or from arguments. It also creates tokens, with which a ServiceAccount
//! authenticates instead of a certificate.

mod acme_issuer;
mod configmap_secret;
mod cron_job;
mod deployment;
mod disruption_budget;
mod ingress;
mod job;
mod priority_class;
mod quota;
mod rbac;
pub(crate) mod service;

use clap::Subcommand;
use model::kinds::storage_class;
use model::{Kind, object};
use proto::v1::{Object, ObjectMeta};
use rpc::apply_mode::ApplyMode;
use rpc::v1::CreateServiceAccountTokenRequest;

use crate::age;
use crate::cluster::Cluster;
use crate::commands::apply;
use crate::create_options::CreateOptions;
use crate::custom_resources;
use crate::error::CtlError;
use crate::manifest_files::ManifestFiles;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    files: ManifestFiles,
    #[command(flatten)]
    made: CreateOptions,
    #[command(subcommand)]
    verb: Option<CreateCommand>,
}

#[derive(Subcommand)]
enum CreateCommand {
    /// Request a token for a ServiceAccount and print it; it cannot be shown again
    Token(TokenArgs),
    /// Create an AcmeIssuer: an account at a certificate authority, for automatic HTTPS
    #[command(name = "acmeissuer")]
    AcmeIssuer(acme_issuer::AcmeIssuerArgs),
    #[command(flatten)]
    Object(ObjectCommand),
}

/// The subcommands that build an object from arguments, with kubectl's names and flags.
#[derive(Subcommand)]
enum ObjectCommand {
    /// Create a Namespace
    #[command(visible_alias = "ns")]
    Namespace(NameOnlyArgs),
    /// Create a ServiceAccount
    #[command(name = "serviceaccount", visible_alias = "sa")]
    Account(NameOnlyArgs),
    /// Create a ConfigMap from literals, files or directories
    #[command(name = "configmap", visible_alias = "cm")]
    Map(configmap_secret::ConfigMapArgs),
    /// Create a Secret
    Secret(configmap_secret::SecretArgs),
    /// Create a StorageClass whose volumes are directories on the node of their first pod
    #[command(name = "storageclass", visible_alias = "sc")]
    Class(NameOnlyArgs),
    /// Create a Deployment that runs an image
    #[command(visible_alias = "deploy")]
    Deployment(deployment::DeploymentArgs),
    /// Create a Job from an image or from a CronJob
    Job(job::JobArgs),
    /// Create a CronJob that runs an image on a schedule
    #[command(name = "cronjob", visible_alias = "cj")]
    CronJob(cron_job::CronJobArgs),
    /// Create a Service that selects the pods with the label app=NAME
    #[command(visible_alias = "svc")]
    Service(service::ServiceArgs),
    /// Create an Ingress that routes HTTP requests to Services by host and path
    #[command(visible_alias = "ing")]
    Ingress(ingress::IngressArgs),
    /// Create a PriorityClass
    #[command(name = "priorityclass", visible_alias = "pc")]
    Priority(priority_class::PriorityArgs),
    /// Create a PodDisruptionBudget, which limits evictions during a drain
    #[command(name = "poddisruptionbudget", visible_alias = "pdb")]
    Budget(disruption_budget::BudgetArgs),
    /// Create a ResourceQuota, which limits the total resources of a namespace
    #[command(name = "quota", visible_alias = "resourcequota")]
    Quota(quota::QuotaArgs),
    /// Create a Role with permissions in one namespace
    Role(rbac::RoleArgs),
    /// Create a ClusterRole
    #[command(name = "clusterrole")]
    ClusterRole(rbac::ClusterRoleArgs),
    /// Grant a role to users, groups and ServiceAccounts in one namespace
    #[command(name = "rolebinding")]
    RoleBinding(rbac::RoleBindingArgs),
    /// Grant a ClusterRole to users, groups and ServiceAccounts in the whole cluster
    #[command(name = "clusterrolebinding")]
    ClusterRoleBinding(rbac::ClusterRoleBindingArgs),
}

/// The arguments for a kind that needs only a name.
#[derive(clap::Args)]
struct NameOnlyArgs {
    /// Name of the new object
    name: String,
    #[command(flatten)]
    made: CreateOptions,
}

#[derive(clap::Args)]
struct TokenArgs {
    /// Name of the ServiceAccount
    name: String,
    /// Lifetime of the token, from 10 minutes to one day
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = age::parse_duration)]
    duration: u64,
    /// Kind of the object whose deletion invalidates the token
    #[arg(long, value_name = "KIND", value_parser = ["Pod"], requires = "bound_object_name")]
    bound_object_kind: Option<String>,
    /// Name of the bound pod, which must run as this ServiceAccount
    #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
    bound_object_name: Option<String>,
    /// UID that the bound pod must have
    #[arg(long, value_name = "UID", requires = "bound_object_name")]
    bound_object_uid: Option<String>,
}

/// Runs `ctl create`.
pub(crate) async fn run(
    args: CreateArgs,
    open: impl Fn() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let Some(verb) = args.verb else {
        if args.files.filename.is_empty() {
            let message =
                "name a manifest: `ctl create -f FILE`, or use a subcommand: see `ctl create --help`";
            return Err(CtlError::Usage(message.to_owned()));
        }
        return create_from_manifests(&args.files, &args.made, open, namespace, out).await;
    };
    let (object, options) = match verb {
        CreateCommand::Token(args) => return create_token(args, &open()?, out).await,
        CreateCommand::AcmeIssuer(args) => return args.run(open, out).await,
        CreateCommand::Object(ObjectCommand::Job(job::JobArgs {
            from: Some(from),
            name,
            made: options,
            ..
        })) => {
            let cluster = open()?;
            let job = cron_job::instantiate(&cluster, &from, &name).await?;
            options
                .create("create", vec![job], || Ok(cluster), namespace, out)
                .await?;
            return Ok(());
        }
        CreateCommand::Object(words) => words.build()?,
    };
    options
        .create("create", vec![object], open, namespace, out)
        .await?;
    Ok(())
}

impl ObjectCommand {
    /// Returns the object, without a namespace, and the dry-run and output flags.
    fn build(self) -> Result<(Object, CreateOptions), CtlError> {
        let bare = |kind, args: NameOnlyArgs| (object::with_key(kind, "", &args.name), args.made);
        Ok(match self {
            Self::Namespace(args) => bare(Kind::Namespace, args),
            Self::Account(args) => bare(Kind::ServiceAccount, args),
            Self::Class(args) => (object::from(storage_class::local_class(&args.name)), args.made),
            Self::Map(args) => (args.build()?, args.made),
            Self::Secret(args) => args.verb.build()?,
            Self::Deployment(args) => (args.build()?, args.made),
            Self::Job(args) => (args.build(), args.made),
            Self::CronJob(args) => (args.build(), args.made),
            Self::Service(args) => args.build()?,
            Self::Ingress(args) => (args.build()?, args.made),
            Self::Priority(args) => (args.build(), args.made),
            Self::Budget(args) => (args.build()?, args.made),
            Self::Quota(args) => (args.build()?, args.made),
            Self::Role(args) => (args.build()?, args.made),
            Self::ClusterRole(args) => (args.build()?, args.made),
            Self::RoleBinding(args) => (args.build()?, args.made),
            Self::ClusterRoleBinding(args) => (args.build()?, args.made),
        })
    }
}

/// Returns metadata that has only a name.
fn metadata_with_name(name: &str) -> ObjectMeta {
    ObjectMeta {
        name: name.to_owned(),
        ..ObjectMeta::default()
    }
}

/// Creates the objects of the manifests in one transaction, which fails if one of them exists.
async fn create_from_manifests(
    files: &ManifestFiles,
    options: &CreateOptions,
    open: impl Fn() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let fetch_crds = async || custom_resources::fetch_crds(&open()?).await;
    let mut manifests = files.read_with_crds(&[], fetch_crds).await?;
    apply::reject_cluster_managed_kinds(&manifests)?;
    apply::assign_namespaces(&mut manifests, namespace)?;
    let objects: Vec<Object> = manifests.iter().map(|manifest| manifest.object.clone()).collect();
    if options.is_client_dry_run() {
        return options.print(&objects, out);
    }
    let cluster = open()?;
    let response = apply::apply_objects(
        &cluster,
        objects,
        ApplyMode::Create,
        "create",
        options.is_server_dry_run(),
    )
    .await;
    let response = response.map_err(|status| apply::error_with_positions(&cluster, &manifests, status))?;
    apply::print_warnings(&manifests, &response, out);
    let created: Vec<Object> = response.results.into_iter().filter_map(|it| it.object).collect();
    options.print(&created, out)
}

async fn create_token(args: TokenArgs, cluster: &Cluster, out: &mut Output) -> Result<(), CtlError> {
    // The server would read 0 as an unset duration.
    if args.duration == 0 {
        return Err(CtlError::Usage("--duration must be greater than 0".to_owned()));
    }
    let request = CreateServiceAccountTokenRequest {
        namespace: cluster.namespace.clone(),
        name: args.name,
        expiration_seconds: u32::try_from(args.duration).unwrap_or(u32::MAX),
        bound_pod: args.bound_object_name.unwrap_or_default(),
        bound_pod_uid: args.bound_object_uid.unwrap_or_default(),
        audiences: Vec::new(),
    };
    // The server stores no tokens, so the call can be retried after a lost response.
    let response = cluster
        .call(request, async |mut api, request| {
            api.create_service_account_token(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    out.line(&response.token)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use serde_json::{Value, json};

    use super::*;

    /// Returns the object that `ctl create` builds from these arguments, as JSON. `~` stands for a space within an argument.
    fn build_object(line: &str) -> Result<Value, String> {
        let words: Vec<OsString> = format!("ctl create {line} --dry-run=client -o yaml")
            .replace(
                " -- sleep 1 --dry-run=client -o yaml",
                " --dry-run=client -o yaml -- sleep 1",
            )
            .split_whitespace()
            .map(|word| OsString::from(word.replace('~', " ")))
            .collect();
        let read = crate::command_line::parse(&words).map_err(|error| error.to_string())?;
        let crate::CtlCommand::Create(CreateArgs {
            verb: Some(CreateCommand::Object(words)),
            ..
        }) = read.verb
        else {
            return Err("the command builds no object".to_owned());
        };
        let (object, options) = words.build().map_err(|error| error.to_string())?;
        assert!(options.is_client_dry_run(), "{line}");
        let text = model::write::yaml(&object);
        let read = model::read::manifests("made", text.as_bytes());
        assert!(read.is_ok(), "{line}: {text}: {}", read.unwrap_err());
        Ok(model::write::json(&object))
    }

    #[test]
    fn subcommands_build_the_same_objects_as_kubectl() {
        let rbac = "rbac.authorization.k8s.io";
        for (line, path, value) in [
            ("ns shop", "/kind", json!("Namespace")),
            ("sa robot", "/kind", json!("ServiceAccount")),
            ("serviceaccount robot", "/metadata/name", json!("robot")),
            ("sc fast", "/provisioner", json!("bulkhead.io/local")),
            ("cm app --from-literal=a=b", "/data", json!({"a": "b"})),
            (
                "secret generic db --from-literal=a=b",
                "/data",
                json!({"a": "Yg=="}),
            ),
            (
                "secret docker-registry pull --docker-username=ann --docker-password=pw",
                "/type",
                json!("kubernetes.io/dockerconfigjson"),
            ),
            (
                "deploy web --image=docker.io/library/nginx:1.27 -r 3",
                "/spec/replicas",
                json!(3),
            ),
            (
                "deployment web --image=reg:5000/a/my_app:1 --port=80 -- sleep 1",
                "/spec/template/spec/containers/0",
                json!({"name": "my-app", "image": "reg:5000/a/my_app:1", "command": ["sleep", "1"], "ports": [{"containerPort": 80}]}),
            ),
            (
                "deployment web --image=a --image=b/a:2",
                "/spec/template/spec/containers/1/name",
                json!("a-2"),
            ),
            (
                "deployment web --image=a",
                "/spec/selector/matchLabels",
                json!({"app": "web"}),
            ),
            (
                "job once --image=a:1 -- sleep 1",
                "/spec/template/spec",
                json!({"containers": [{"name": "a", "image": "a:1", "command": ["sleep", "1"]}], "restartPolicy": "Never"}),
            ),
            (
                "cronjob often --image=a:1 --schedule=*/5~*~*~*~* -- sleep 1",
                "/spec/jobTemplate/spec/template/spec",
                json!({"containers": [{"name": "a", "image": "a:1", "command": ["sleep", "1"]}], "restartPolicy": "OnFailure"}),
            ),
            (
                "cj often --image=a:1 --schedule=@daily --restart=Never",
                "/spec/schedule",
                json!("@daily"),
            ),
            (
                "svc clusterip web --tcp=80:8080 --tcp=443:https",
                "/spec",
                json!({
                    "ports": [
                        {"name": "80-8080", "protocol": "TCP", "port": 80, "targetPort": 8080},
                        {"name": "443-https", "protocol": "TCP", "port": 443, "targetPort": "https"},
                    ],
                    "selector": {"app": "web"},
                    "type": "ClusterIP",
                }),
            ),
            (
                "service clusterip web --clusterip=None",
                "/spec",
                json!({"selector": {"app": "web"}, "clusterIP": "None", "type": "ClusterIP"}),
            ),
            (
                "service nodeport web --tcp=80 --node-port=30080",
                "/spec/ports/0/nodePort",
                json!(30080),
            ),
            (
                "service externalname mail --external-name=mail.example",
                "/spec",
                json!({"type": "ExternalName", "externalName": "mail.example"}),
            ),
            (
                "pc high --value=1000 --global-default --preemption-policy=Never",
                "",
                json!({
                    "apiVersion": "scheduling.k8s.io/v1",
                    "kind": "PriorityClass",
                    "metadata": {"name": "high"},
                    "value": 1000,
                    "globalDefault": true,
                    "preemptionPolicy": "Never",
                }),
            ),
            (
                "pdb web --selector=app=web,tier==a --min-available=50%",
                "/spec",
                json!({"selector": {"matchLabels": {"app": "web", "tier": "a"}}, "minAvailable": "50%"}),
            ),
            (
                "poddisruptionbudget web --selector=app=web --max-unavailable=1",
                "/spec/maxUnavailable",
                json!(1),
            ),
            (
                "role reader --verb=get --verb=list,get --resource=po,deployments.apps,pods/log",
                "/rules",
                json!([
                    {"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods", "pods/log"]},
                    {"verbs": ["get", "list"], "apiGroups": ["apps"], "resources": ["deployments"]},
                ]),
            ),
            (
                "clusterrole all --verb=* --resource=* --resource-name=x",
                "/rules",
                json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "resourceNames": ["x"]}]),
            ),
            (
                "clusterrole sum --aggregation-rule=part=a",
                "/aggregationRule",
                json!({"clusterRoleSelectors": [{"matchLabels": {"part": "a"}}]}),
            ),
            (
                "rolebinding b --clusterrole=view --user=ann --serviceaccount=shop:robot",
                "/subjects",
                json!([
                    {"kind": "User", "apiGroup": rbac, "name": "ann"},
                    {"kind": "ServiceAccount", "name": "robot", "namespace": "shop"},
                ]),
            ),
            (
                "rolebinding b --role=reader --group=dev",
                "/roleRef/kind",
                json!("Role"),
            ),
            (
                "clusterrolebinding b --clusterrole=admin --group=dev",
                "/roleRef",
                json!({"apiGroup": rbac, "kind": "ClusterRole", "name": "admin"}),
            ),
            (
                "ingress web --rule=a.example.com/api*=web:http,tls=cert",
                "/spec/rules",
                json!([{"host": "a.example.com", "http": {"paths": [{
                    "path": "/api",
                    "backend": {"service": {"name": "web", "port": {"name": "http"}}},
                    "pathType": "Prefix",
                }]}}]),
            ),
            (
                "ingress web --rule=a.example.com/=web:80,tls=cert",
                "/spec/tls",
                json!([{"hosts": ["a.example.com"], "secretName": "cert"}]),
            ),
        ] {
            let object = build_object(line).unwrap_or_else(|error| panic!("{line}: {error}"));
            assert_eq!(object.pointer(path), Some(&value), "{line}: {object:#}");
        }
    }

    #[test]
    fn every_supported_kubectl_create_subcommand_exists() {
        // `kubectl create --help`, 1.34
        let words = "clusterrole clusterrolebinding configmap cronjob deployment ingress job namespace poddisruptionbudget \
             priorityclass quota role rolebinding secret service serviceaccount";
        let command = crate::full_command();
        let create = command.find_subcommand("create").unwrap();
        for word in words.split_whitespace() {
            let is_here = Kind::parse(word).is_ok();
            assert_eq!(create.find_subcommand(word).is_some(), is_here, "{word}");
        }
    }

    #[test]
    fn missing_or_unsupported_arguments_are_reported() {
        for (line, word) in [
            ("role reader --verb=get", "--resource"),
            ("pdb web --selector=app=web", "--min-available"),
            ("pdb web --selector=app!=web --min-available=1", "app=web,tier=a"),
            ("rolebinding b --user=ann", "--role"),
            ("rolebinding b --role=r --serviceaccount=robot", "NAMESPACE:NAME"),
            ("deployment web", "--image"),
            ("secret docker-registry pull", "--docker-username"),
            ("job once", "--image"),
            ("job once --image=a --from=cronjob/b", "cannot be used with"),
            ("cronjob often --image=a", "--schedule"),
            ("ingress web", "--rule"),
            (
                "ingress web --rule=a.example.com=web:80",
                "HOST/PATH=SERVICE:PORT",
            ),
            ("svc clusterip web", "--tcp"),
            ("svc externalname mail", "--external-name"),
            ("pod web --image=a", "ctl run"),
        ] {
            let error = build_object(line).unwrap_err();
            assert!(error.contains(word), "{line}: {error}");
        }
    }
}
