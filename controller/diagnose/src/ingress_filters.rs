//! Checks the objects that the ingress-nginx annotations of an Ingress depend on.

use model::kinds::ingress::nginx::htpasswd::Passwords;
use model::kinds::ingress::nginx::{BasicAuth, NginxOptions};
use model::{Kind, object};
use proto::v1::{Ingress, Secret};
use state::HostOwners;

use crate::{Cause, Diagnoser, Severity, cause};

impl Diagnoser<'_> {
    /// Reports an unusable password Secret, an unreachable authentication service, a shadowed restriction, and canary paths without a main Ingress.
    pub(crate) fn diagnose_filters(&self, subject: &str, namespace: &str, ingress: &Ingress) -> Vec<Cause> {
        let options = NginxOptions::from_ingress(ingress).unwrap_or_default();
        if options.canary.is_some() {
            return Vec::from_iter(self.diagnose_canary(subject, namespace, ingress));
        }
        let passwords = options
            .basic_auth
            .and_then(|auth| self.diagnose_passwords(subject, namespace, &auth));
        let service = options
            .external_auth
            .and_then(|auth| auth.url.host)
            .and_then(|host| {
                let (reason, problem) = self.external_name_problem(namespace, &host)?;
                let message = format!("its auth-url refers to {host}, {problem}: its clients get 500");
                let hint = "use a Service of this namespace, or the public URL of the authentication service";
                Some(cause(Severity::Error, subject, reason, message).hint(hint))
            });
        let shadowed = self
            .state
            .shadowed_restriction(&HostOwners::new(self.state), ingress)
            .map(|message| cause(Severity::Error, subject, "RestrictionShadowed", message));
        passwords.into_iter().chain(service).chain(shadowed).collect()
    }

    fn diagnose_passwords(&self, subject: &str, namespace: &str, auth: &BasicAuth) -> Option<Cause> {
        let name = &auth.secret;
        let secret = self.state.get(&object::make_key(Kind::Secret, namespace, name));
        let message = match secret.and_then(object::into::<Secret>) {
            None => format!("there is no secret {name} in namespace {namespace}: its clients get 503"),
            Some(secret) => format!(
                "secret {name} is unusable: {}",
                Passwords::parse(&secret, auth.format).problem?
            ),
        };
        let hint = format!(
            "`htpasswd -cB auth USER` and `ctl create secret generic {name} --from-file auth -n {namespace}` create one"
        );
        Some(cause(Severity::Error, subject, "NoPasswords", message).hint(hint))
    }

    fn diagnose_canary(&self, subject: &str, namespace: &str, canary: &Ingress) -> Option<Cause> {
        let mut unmatched = paths(canary);
        for other in self
            .state
            .list(Kind::Ingress, Some(namespace), None)
            .filter_map(object::into::<Ingress>)
        {
            if NginxOptions::from_ingress(&other).is_none_or(|options| options.canary.is_none()) {
                let main = paths(&other);
                unmatched.retain(|path| !main.contains(path));
            }
        }
        let (host, path) = unmatched.first()?;
        let message = format!(
            "it is a canary, but no other Ingress of namespace {namespace} has the rule {host}{path}"
        );
        Some(cause(Severity::Error, subject, "NoMainIngress", message))
    }
}

/// Returns the host and path of each rule.
fn paths(ingress: &Ingress) -> Vec<(&str, &str)> {
    let rules = ingress.spec.iter().flat_map(|spec| &spec.rules);
    let each = rules.flat_map(|rule| {
        let paths = rule.http.iter().flat_map(|http| &http.paths);
        paths.map(|path| (rule.host.as_str(), path.path.as_str()))
    });
    each.collect()
}
