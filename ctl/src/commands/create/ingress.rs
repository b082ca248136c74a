//! `ctl create ingress NAME --rule HOST/PATH=SERVICE:PORT`.

use std::collections::BTreeMap;

use model::object;
use proto::v1::{
    HttpIngressPath, HttpIngressRuleValue, Ingress, IngressBackend, IngressRule, IngressServiceBackend,
    IngressSpec, IngressTls, Object, ServiceBackendPort,
};

use super::metadata_with_name;
use crate::create_options::CreateOptions;
use crate::error::CtlError;

#[derive(clap::Args)]
pub(super) struct IngressArgs {
    /// Name of the Ingress
    name: String,
    /// Routing rule. A path that ends with `*` is a prefix, any other path matches exactly; may be repeated
    #[arg(long, value_name = "HOST/PATH=SERVICE:PORT[,tls=SECRET]")]
    rule: Vec<String>,
    /// Backend for requests that match no rule
    #[arg(long, value_name = "SERVICE:PORT")]
    default_backend: Option<String>,
    /// IngressClass [default: the cluster's default class]
    #[arg(long, value_name = "CLASS")]
    class: Option<String>,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

impl IngressArgs {
    /// Builds the object, without a namespace.
    pub(super) fn build(&self) -> Result<Object, CtlError> {
        if self.rule.is_empty() && self.default_backend.is_none() {
            let message = "specify at least one --rule or a --default-backend";
            return Err(CtlError::Usage(message.to_owned()));
        }
        let mut rules: Vec<IngressRule> = Vec::new();
        let mut tls: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for text in &self.rule {
            let wrong = || {
                CtlError::Usage(format!(
                    "--rule `{text}` must be HOST/PATH=SERVICE:PORT[,tls=SECRET]"
                ))
            };
            let (rule, secret) = match text.split_once(",tls=") {
                Some((rule, secret)) => (rule, Some(secret)),
                None => (text.as_str(), None),
            };
            let (place, service) = rule.split_once('=').ok_or_else(wrong)?;
            let slash = place.find('/').ok_or_else(wrong)?;
            let (host, path) = place.split_at(slash);
            let (path, path_type) = match path.strip_suffix('*') {
                Some(path) => (path, "Prefix"),
                None => (path, "Exact"),
            };
            let path = HttpIngressPath {
                path: path.to_owned(),
                path_type: path_type.to_owned(),
                backend: Some(parse_backend(service).ok_or_else(wrong)?),
            };
            match rules.iter_mut().find(|rule| rule.host == host) {
                Some(rule) => rule.http.get_or_insert_default().paths.push(path),
                None => rules.push(IngressRule {
                    host: host.to_owned(),
                    http: Some(HttpIngressRuleValue { paths: vec![path] }),
                }),
            }
            if let Some(secret) = secret {
                let hosts = tls.entry(secret.to_owned()).or_default();
                if !host.is_empty() && !hosts.iter().any(|known| known == host) {
                    hosts.push(host.to_owned());
                }
            }
        }
        let wrong =
            |text: &String| CtlError::Usage(format!("--default-backend `{text}` must be SERVICE:PORT"));
        let default_backend = self.default_backend.as_ref();
        let default_backend = default_backend.map(|text| parse_backend(text).ok_or_else(|| wrong(text)));
        let tls = tls
            .into_iter()
            .map(|(secret_name, hosts)| IngressTls { hosts, secret_name });
        Ok(object::from(Ingress {
            metadata: Some(metadata_with_name(&self.name)),
            spec: Some(IngressSpec {
                default_backend: default_backend.transpose()?,
                tls: tls.collect(),
                rules,
                ingress_class_name: self.class.clone().unwrap_or_default(),
            }),
            ..Ingress::default()
        }))
    }
}

fn parse_backend(text: &str) -> Option<IngressBackend> {
    let (name, port) = text.split_once(':')?;
    let port = match port.parse() {
        Ok(number) => ServiceBackendPort {
            number,
            ..ServiceBackendPort::default()
        },
        Err(_) => ServiceBackendPort {
            name: port.to_owned(),
            ..ServiceBackendPort::default()
        },
    };
    Some(IngressBackend {
        service: Some(IngressServiceBackend {
            name: name.to_owned(),
            port: Some(port),
        }),
    })
}
