//! The fields `dataSource` and `dataSourceRef`, which name the same object (Kubernetes, pkg/api/persistentvolumeclaim).

use proto::v1::{PersistentVolumeClaimSpec, TypedLocalObjectReference, TypedObjectReference};

use crate::validate::Errors;
use crate::{Kind, name};

/// The API group, kind and name of a data source.
type Reference<'a> = (&'a str, &'a str, &'a str);

/// Returns the data source from either field. A claim that was created from a template may have only one of them.
pub(super) fn find(spec: &PersistentVolumeClaimSpec) -> Option<Reference<'_>> {
    references(spec).into_iter().flatten().next()
}

/// Copies the field that is set to the other one, because a provisioner may read either.
pub(super) fn mirror(spec: &mut PersistentVolumeClaimSpec) {
    match (spec.data_source.clone(), spec.data_source_ref.clone()) {
        (Some(source), None) => {
            let TypedLocalObjectReference {
                api_group,
                kind,
                name,
            } = *source;
            spec.data_source_ref = Some(Box::new(TypedObjectReference {
                api_group,
                kind,
                name,
            }));
        }
        (None, Some(source)) => {
            let TypedObjectReference {
                api_group,
                kind,
                name,
            } = *source;
            spec.data_source = Some(Box::new(TypedLocalObjectReference {
                api_group,
                kind,
                name,
            }));
        }
        (None, None) | (Some(_), Some(_)) => {}
    }
}

/// Kubernetes drops a `dataSource` of an unknown kind and provisions an empty volume. Bulkhead never drops one.
pub(super) fn validate(errors: &mut Errors, path: &str, spec: &PersistentVolumeClaimSpec) {
    let (field, (group, kind, _)) = match references(spec) {
        [None, None] => return,
        [Some(one), Some(other)] if one != other => {
            errors.add(
                format!("{path}.dataSource"),
                "must name the same object as dataSourceRef",
            );
            return;
        }
        [Some(source), _] => ("dataSource", source),
        [None, Some(source)] => ("dataSourceRef", source),
    };
    if !group.is_empty() {
        errors.check(
            format!("{path}.{field}.apiGroup"),
            name::validate_dns1123_subdomain(group),
        );
    } else if kind != Kind::PersistentVolumeClaim.as_str() {
        let message =
            "needs an apiGroup, such as snapshot.storage.k8s.io, unless its kind is PersistentVolumeClaim";
        errors.add(format!("{path}.{field}"), message);
    }
}

fn references(spec: &PersistentVolumeClaimSpec) -> [Option<Reference<'_>>; 2] {
    let (source, reference) = (spec.data_source.as_ref(), spec.data_source_ref.as_ref());
    [
        source.map(|it| (it.api_group(), it.kind.as_str(), it.name.as_str())),
        reference.map(|it| (it.api_group(), it.kind.as_str(), it.name.as_str())),
    ]
}
