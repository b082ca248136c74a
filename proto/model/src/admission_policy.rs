//! Admission policies, which validate and mutate requests with CEL expressions, and the match conditions of webhooks (Kubernetes,
//! apiserver/pkg/admission/plugin/policy).

mod program;
pub(crate) mod validation;

pub(crate) use validation::validate_match_conditions;
