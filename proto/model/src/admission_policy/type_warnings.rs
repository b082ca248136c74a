//! Checks the validations of a policy against the schemas of the kinds that it matches (Kubernetes, plugin/policy/validating/typechecking.go).

use std::collections::BTreeMap;

use proto::v1::{ExpressionWarning, ValidatingAdmissionPolicySpec};

use super::policy::compile_validating;
use super::program::{PARAMS_INDEX, PREDEFINED, Program};
use crate::Kind;
use crate::admission::GroupVersionKind;
use crate::crd::rule::type_check::{Purpose, StaticType, infer_type};
use crate::crd::{Definition, Definitions};

/// Maximum number of kinds that a policy is checked against, as in Kubernetes.
const KINDS_MAX: usize = 10;

/// Returns a warning for each expression that fails for a matched kind. Rules with wildcards and unknown resources are skipped.
pub fn type_warnings(
    spec: &ValidatingAdmissionPolicySpec,
    definitions: &Definitions,
) -> Vec<ExpressionWarning> {
    let programs = compile_validating(spec);
    let params = spec.param_kind.as_ref().and_then(|kind| {
        let parsed = GroupVersionKind::new(&kind.api_version, &kind.kind);
        match definitions.find_by_kind(&parsed.group, &parsed.kind) {
            Some(definition) => custom_type(definition, &parsed.version),
            None => Kind::from_manifest(&kind.api_version, &kind.kind)
                .ok()
                .map(StaticType::from_kind),
        }
    });
    // The messages by the index of the validation and the name of the field.
    let mut messages: BTreeMap<(usize, &str), Vec<String>> = BTreeMap::new();
    for (name, object) in matched_kinds(spec, definitions) {
        let mut types = vec![StaticType::Unknown; PREDEFINED.len()];
        types[..2].fill(object); // `object` and `oldObject`
        types[PARAMS_INDEX] = params.clone().unwrap_or(StaticType::Unknown);
        for variable in &programs.variables {
            types.push(infer(variable, &types).unwrap_or(StaticType::Unknown));
        }
        for (index, validation) in programs.validations.iter().enumerate() {
            let fields = [
                ("expression", Some(&validation.condition)),
                ("messageExpression", validation.message_expression.as_ref()),
            ];
            for (field, program) in fields {
                if let Some(Err(cause)) = program.map(|program| infer(program, &types)) {
                    messages
                        .entry((index, field))
                        .or_default()
                        .push(format!("{name}: ERROR: {cause}"));
                }
            }
        }
    }
    let warnings = messages
        .into_iter()
        .map(|((index, field), lines)| ExpressionWarning {
            field_ref: format!("spec.validations[{index}].{field}"),
            warning: lines.join("\n"),
        });
    warnings.collect()
}

fn infer<'a>(program: &Program, types: &[StaticType<'a>]) -> Result<StaticType<'a>, String> {
    infer_type(
        program.expression.as_ref().map_err(String::clone)?,
        types.to_vec(),
        Purpose::Warning,
    )
}

fn custom_type<'a>(definition: &'a Definition, version: &str) -> Option<StaticType<'a>> {
    definition.version(version).map(|version| StaticType::WithSchema {
        schema: version.schema(),
        is_resource: true,
    })
}

/// Returns the kinds that the policy's rules name, such as `apps/v1, Kind=Deployment`, with their types. It iterates over the existing kinds,
/// because the combinations of a rule's groups, versions and resources are unbounded.
fn matched_kinds<'a>(
    spec: &ValidatingAdmissionPolicySpec,
    definitions: &'a Definitions,
) -> Vec<(String, StaticType<'a>)> {
    let is_named = |group: &str, version: &str, plural: &str| {
        let has = |list: &[String], value: &str| list.iter().any(|it| it == value);
        let mut rules = spec.match_constraints.iter().flat_map(|it| &it.resource_rules);
        rules.any(|rule| {
            has(&rule.resources, plural) && has(&rule.api_groups, group) && has(&rule.api_versions, version)
        })
    };
    let built_in = Kind::ALL.into_iter().filter_map(|kind| {
        let (group, version) = (kind.group(), kind.api_version().rsplit('/').next()?);
        is_named(group, version, kind.plural()).then(|| {
            (
                format!("{group}/{version}, Kind={kind}"),
                StaticType::from_kind(kind),
            )
        })
    });
    let custom = definitions.established().flat_map(|definition| {
        let (group, names) = (definition.group(), definition.names());
        let versions = definition.versions().into_iter().map(|version| version.name());
        let versions = versions.filter(move |version| is_named(group, version, &names.plural));
        versions.filter_map(move |version| {
            Some((
                format!("{group}/{version}, Kind={}", names.kind),
                custom_type(definition, version)?,
            ))
        })
    });
    built_in.chain(custom).take(KINDS_MAX).collect()
}
