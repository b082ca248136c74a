//! Warns the writer of a TLS Secret, or of an Ingress that references one, if the ingress proxy cannot serve the Secret.

use model::kinds::ingress::TLS_SECRET;
use model::{Kind, object};
use proto::v1::{Ingress, Object, Secret};
use rpc::key_pair;
use state::State;
use state::rbac::{self, Access, RbacUser};
use state::warnings::ApplyWarning;

/// Maximum number of private keys that one request validates. Validating an RSA key takes up to a millisecond; `ctl why` reports the
/// remaining Secrets.
const KEYS_MAX: usize = 16;

/// Returns the warnings for objects that were just applied.
pub(super) fn check(state: &State, who: &RbacUser, applied: &[Option<&Object>]) -> Vec<ApplyWarning> {
    let objects = applied.iter().enumerate();
    let objects = objects.filter_map(|(item, object)| Some((item, (*object)?)));
    let secrets = objects.flat_map(|(item, object)| {
        let secrets = tls_secrets(state, who, object);
        secrets.map(move |(path, secret)| (item, path, secret))
    });
    let warnings = secrets.take(KEYS_MAX).filter_map(|(item, path, secret)| {
        let error = key_pair::load(&secret).err()?;
        let message = format!("the built-in ingress controller cannot serve this certificate: {error}");
        Some(ApplyWarning { item, path, message })
    });
    warnings.collect()
}

/// Returns the TLS Secrets that `object` is or references, each with the path of the field.
fn tls_secrets<'a>(
    state: &'a State,
    who: &'a RbacUser,
    object: &'a Object,
) -> impl Iterator<Item = (String, Secret)> {
    // Charts create empty TLS Secrets that an issuer fills later.
    let own = object::of::<Secret>(object)
        .filter(|secret| secret.r#type == TLS_SECRET && secret.data.values().any(|value| !value.is_empty()));
    let own = own.map(|secret| ("data".to_owned(), secret.clone()));
    let served = object::of::<Ingress>(object).filter(|ingress| state.check_ingress_served(ingress).is_ok());
    let spec = served.and_then(|ingress| ingress.spec.as_ref());
    let entries = spec.into_iter().flat_map(|spec| spec.tls.iter().enumerate());
    let referenced = entries.take(KEYS_MAX).filter_map(move |(index, tls)| {
        let namespace = &object::meta(object).namespace;
        rbac::authorize(
            state,
            who,
            &Access::for_object("get", Kind::Secret, namespace, &tls.secret_name),
        )?;
        let found = state.get(&object::make_key(Kind::Secret, namespace, &tls.secret_name));
        let secret = found.and_then(object::into::<Secret>)?;
        (secret.r#type == TLS_SECRET).then(|| (format!("spec.tls[{index}].secretName"), secret))
    });
    own.into_iter().chain(referenced)
}
