//! Selectors: labels (`app=web,tier in (a,b),!old`) and fields (`status.phase=Running`).

mod nodes;

pub use nodes::{NODE_NAME_FIELD, NodeMatcher};

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use proto::v1::{Event, LabelSelector, Object, Secret};
use serde_json::Value;

use crate::{Kind, crd, name, schema, text, write};

/// Maximum length of a selector, far above that of real command lines.
const TEXT_MAX: usize = 64 * 1024;

/// An invalid selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct SelectorError {
    /// The problem.
    pub reason: String,
}

fn selector_error(reason: impl Into<String>) -> SelectorError {
    SelectorError {
        reason: reason.into(),
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Requirement {
    key: String,
    test: Predicate,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Predicate {
    In(Vec<String>),
    /// Also matches if the label is absent, as in Kubernetes.
    NotIn(Vec<String>),
    Exists,
    Absent,
    /// An integer above this value. Like `LessThan`, it applies only to nodes.
    GreaterThan(i64),
    LessThan(i64),
}

impl Predicate {
    /// Parses an operator that every label selector supports.
    fn parse(operator: &str, values: &[String]) -> Result<Predicate, SelectorError> {
        match (operator, values) {
            ("In" | "NotIn", []) => Err(selector_error("In and NotIn need values")),
            ("In", values) => Ok(Predicate::In(values.to_vec())),
            ("NotIn", values) => Ok(Predicate::NotIn(values.to_vec())),
            ("Exists", []) => Ok(Predicate::Exists),
            ("DoesNotExist", []) => Ok(Predicate::Absent),
            ("Exists" | "DoesNotExist", _) => Err(selector_error("Exists and DoesNotExist take no values")),
            (other, _) => Err(selector_error(format!(
                "unknown operator `{other}`: In, NotIn, Exists or DoesNotExist"
            ))),
        }
    }

    /// Evaluates the test for the value of a label, or for its absence.
    fn matches(&self, value: Option<&str>) -> bool {
        let is_one = |values: &[String]| value.is_some_and(|value| values.iter().any(|one| one == value));
        let number = || value.and_then(|value| value.parse::<i64>().ok());
        match self {
            Predicate::In(values) => is_one(values),
            Predicate::NotIn(values) => !is_one(values),
            Predicate::Exists => value.is_some(),
            Predicate::Absent => value.is_none(),
            Predicate::GreaterThan(least) => number().is_some_and(|number| number > *least),
            Predicate::LessThan(most) => number().is_some_and(|number| number < *most),
        }
    }
}

/// A label selector. All requirements must hold; an empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels {
    requirements: Vec<Requirement>,
}

impl Labels {
    /// Parses `a=b,c==d,e!=f,g in (x,y),h notin (z),i,!j`. An empty string matches everything.
    pub fn parse(text: &str) -> Result<Labels, SelectorError> {
        if text.len() > TEXT_MAX {
            return Err(selector_error(format!("a selector has at most {TEXT_MAX} bytes")));
        }
        let mut requirements = Vec::new();
        for part in split_requirements(text)? {
            requirements.push(parse_requirement(part)?);
        }
        Ok(Labels { requirements })
    }

    /// Converts a workload's selector. An empty one matches everything, as in Kubernetes; `validate` rejects it where that would be a
    /// mistake.
    pub fn from_selector(selector: &LabelSelector) -> Result<Labels, SelectorError> {
        let mut requirements: Vec<Requirement> = selector
            .match_labels
            .iter()
            .map(|(key, value)| Requirement {
                key: key.clone(),
                test: Predicate::In(vec![value.clone()]),
            })
            .collect();
        for expression in &selector.match_expressions {
            requirements.push(Requirement {
                key: expression.key.clone(),
                test: Predicate::parse(&expression.operator, &expression.values)?,
            });
        }
        Ok(Labels { requirements })
    }

    /// Adds the requirement that a label has, or does not have, this value.
    #[must_use]
    pub fn and(mut self, key: &str, value: &str, has: bool) -> Labels {
        let value = vec![value.to_owned()];
        self.requirements.push(Requirement {
            key: key.to_owned(),
            test: if has {
                Predicate::In(value)
            } else {
                Predicate::NotIn(value)
            },
        });
        self
    }

    /// Returns the labels and values that every matching object has.
    pub fn required_labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.requirements
            .iter()
            .filter_map(|requirement| match &requirement.test {
                Predicate::In(values) if values.len() == 1 => {
                    Some((requirement.key.as_str(), values[0].as_str()))
                }
                _ => None,
            })
    }

    /// Returns whether the selector matches everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Returns whether these labels match.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let value = |key: &str| labels.get(key).map(String::as_str);
        let mut requirements = self.requirements.iter();
        requirements.all(|requirement| requirement.test.matches(value(&requirement.key)))
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let key = &self.key;
        match &self.test {
            Predicate::In(values) if values.len() == 1 => write!(f, "{key}={}", values[0]),
            Predicate::In(values) => write!(f, "{key} in ({})", values.join(",")),
            Predicate::NotIn(values) if values.len() == 1 => write!(f, "{key}!={}", values[0]),
            Predicate::NotIn(values) => write!(f, "{key} notin ({})", values.join(",")),
            Predicate::Exists => f.write_str(key),
            Predicate::Absent => write!(f, "!{key}"),
            Predicate::GreaterThan(least) => write!(f, "{key}>{least}"),
            Predicate::LessThan(most) => write!(f, "{key}<{most}"),
        }
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        for (index, requirement) in self.requirements.iter().enumerate() {
            if index > 0 {
                f.write_str(",")?;
            }
            write!(f, "{requirement}")?;
        }
        Ok(())
    }
}

/// Splits at commas outside parentheses.
fn split_requirements(text: &str) -> Result<Vec<&str>, SelectorError> {
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let (mut parts, mut start, mut inside) = (Vec::new(), 0, false);
    for (index, c) in text.char_indices() {
        match c {
            '(' if inside => return Err(selector_error("`(` inside of `(`")),
            '(' => inside = true,
            ')' if !inside => return Err(selector_error("`)` without `(`")),
            ')' => inside = false,
            ',' if !inside => {
                parts.push(text[start..index].trim());
                start = index + 1;
            }
            _ => {}
        }
    }
    if inside {
        return Err(selector_error("`(` without `)`"));
    }
    parts.push(text[start..].trim());
    Ok(parts)
}

fn parse_requirement(part: &str) -> Result<Requirement, SelectorError> {
    let checked = |key: &str, test: Predicate| {
        name::validate_label_key(key).map_err(|reason| selector_error(format!("label key: {reason}")))?;
        if let Predicate::In(values) | Predicate::NotIn(values) = &test {
            for value in values {
                name::validate_label_value(value)
                    .map_err(|reason| selector_error(format!("label value: {reason}")))?;
            }
        }
        Ok(Requirement {
            key: key.to_owned(),
            test,
        })
    };
    if part.is_empty() {
        return Err(selector_error(
            "an empty requirement: two commas, or one at the end",
        ));
    }
    if let Some(key) = part.strip_prefix('!') {
        return checked(key.trim(), Predicate::Absent);
    }
    if let Some((left, values)) = part.strip_suffix(')').and_then(|part| part.split_once('(')) {
        let values = values.split(',').map(|value| value.trim().to_owned()).collect();
        let mut words = left.split_whitespace();
        return match (words.next(), words.next(), words.next()) {
            (Some(key), Some("in"), None) => checked(key, Predicate::In(values)),
            (Some(key), Some("notin"), None) => checked(key, Predicate::NotIn(values)),
            _ => Err(selector_error(format!(
                "`{}`: before `(` there must be a key and `in` or `notin`",
                left.trim()
            ))),
        };
    }
    for (sign, equal) in [("!=", false), ("==", true), ("=", true)] {
        if let Some((key, value)) = part.split_once(sign) {
            let value = vec![value.trim().to_owned()];
            return checked(
                key.trim(),
                if equal {
                    Predicate::In(value)
                } else {
                    Predicate::NotIn(value)
                },
            );
        }
    }
    checked(part, Predicate::Exists)
}

/// A field selector, such as `metadata.name=x,status.phase!=Running`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// Each term has a path, a flag that is true for `=` and false for `!=`, and a value.
    terms: Vec<(Vec<String>, bool, String)>,
}

impl Fields {
    /// Parses a comma-separated list of `path=value`, `path==value` and `path!=value`.
    pub fn parse(text: &str) -> Result<Fields, SelectorError> {
        if text.len() > TEXT_MAX {
            return Err(selector_error(format!("a selector has at most {TEXT_MAX} bytes")));
        }
        let mut terms = Vec::new();
        for part in text.split(',').map(str::trim).filter(|_| !text.trim().is_empty()) {
            let (path, equal, value) = [("!=", false), ("==", true), ("=", true)]
                .iter()
                .find_map(|(sign, equal)| part.split_once(sign).map(|(path, value)| (path, *equal, value)))
                .ok_or_else(|| {
                    selector_error(format!("`{part}` is not of the form path=value or path!=value"))
                })?;
            let path: Vec<String> = path.trim().split('.').map(str::to_owned).collect();
            if path.iter().any(String::is_empty) {
                return Err(selector_error(format!("`{part}` has no valid path")));
            }
            terms.push((path, equal, value.trim().to_owned()));
        }
        Ok(Fields { terms })
    }

    /// Checks that every path is a scalar field of this kind. Otherwise a misspelled path would silently match nothing or everything.
    pub fn validate_for_kind(&self, kind: Kind) -> Result<(), SelectorError> {
        self.terms.iter().try_for_each(|(path, ..)| {
            if kind.is_custom()
                && path
                    .first()
                    .is_some_and(|first| first == "spec" || first == "status")
            {
                return Ok(()); // only the CRD knows these fields
            }
            let path = resolve_alias(kind, path);
            let mut message = schema::MessageInfo::find(&kind.message_name());
            for (step, name) in path.iter().enumerate() {
                let Some(field) = message.and_then(|message| message.field(name)) else {
                    let names = message
                        .iter()
                        .flat_map(|message| message.fields)
                        .map(|field| field.name);
                    let hint = schema::did_you_mean(schema::closest_name(name, names).as_deref());
                    let path = text::excerpt(&path.join("."));
                    return Err(selector_error(format!("a {kind} has no field `{path}`{hint}")));
                };
                let inner = field.value_type.message();
                // The last step of a path into a map is a key.
                if field.cardinality == schema::Cardinality::Map && step + 2 == path.len() {
                    return Ok(());
                }
                let single = field.cardinality == schema::Cardinality::One;
                let scalar = inner.is_none_or(|inner| schema::is_scalar(inner.full_name));
                if step + 1 == path.len() && !(single && scalar) || step + 1 < path.len() && !single {
                    let path = text::excerpt(&path.join("."));
                    return Err(selector_error(format!(
                        "`{path}` of a {kind} is not a single value"
                    )));
                }
                message = inner.filter(|_| !scalar);
            }
            Ok(())
        })
    }

    /// Returns whether the selector matches everything.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Returns the name that the selector requires, if any.
    pub fn name(&self) -> Option<&str> {
        self.required(&["metadata", "name"])
    }

    /// Returns the value that the selector requires of a field, if it has such a term.
    pub fn required(&self, field: &[&str]) -> Option<&str> {
        let term = self.terms.iter().find(|(path, equal, _)| *equal && path == field);
        term.map(|(_, _, value)| value.as_str())
    }

    /// Evaluates the selector with the field values that `known` returns. Returns `None` if the result depends on a field for which `known`
    /// has no value.
    pub fn matches_known<'a>(&self, known: impl Fn(&[&str]) -> Option<Cow<'a, str>>) -> Option<bool> {
        let mut result = Some(true);
        for (path, equal, wanted) in &self.terms {
            match known(&Vec::from_iter(path.iter().map(String::as_str))) {
                Some(value) if (value == *wanted) != *equal => return Some(false),
                Some(_) => {}
                None => result = None,
            }
        }
        result
    }

    /// Returns whether an object matches. An absent field equals the empty string, and an absent number or boolean also equals its zero
    /// value.
    pub fn matches(&self, object: &Object) -> bool {
        if self.terms.is_empty() {
            return true;
        }
        let Some(kind) = crate::object::try_kind(object) else {
            return false;
        };
        let meta = crate::object::meta(object);
        // Common fields are compared without converting the object to JSON.
        let mut tree = None;
        let pod = crate::object::of::<proto::v1::Pod>(object);
        let secret = crate::object::of::<Secret>(object);
        let involved = crate::object::of::<Event>(object).and_then(|event| event.involved_object.as_ref());
        self.terms.iter().all(|(path, equal, wanted)| {
            let path = resolve_alias(kind, path);
            let found = match (path.as_slice(), pod) {
                (["metadata", "name"], _) => meta.name == *wanted || belongs_to_crd(object, wanted),
                (["metadata", "namespace"], _) => meta.namespace == *wanted,
                (["metadata", "uid"], _) => meta.uid == *wanted,
                (["spec", "nodeName"], Some(pod)) => {
                    pod.spec.as_ref().map_or("", |spec| &spec.node_name) == wanted
                }
                (["status", "phase"], Some(pod)) => {
                    pod.status.as_ref().map_or("", |status| &status.phase) == wanted
                }
                (["type"], _) if let Some(secret) = secret => secret.r#type == *wanted,
                (["source", "component"], _) if let Some(event) = crate::object::of::<Event>(object) => {
                    crate::kinds::event::reporter(event) == wanted
                        || crate::kinds::event::kubernetes_reporter(event) == wanted
                }
                (["involvedObject", "name"], _) if let Some(involved) = involved => involved.name == *wanted,
                (["involvedObject", "namespace"], _) if let Some(involved) = involved => {
                    involved.namespace == *wanted
                }
                (["involvedObject", "kind"], _) if let Some(involved) = involved => involved.kind == *wanted,
                (["involvedObject", "uid"], _) if let Some(involved) = involved => involved.uid == *wanted,
                (path, _) => {
                    let text = text_at(tree.get_or_insert_with(|| write::json(object)), path);
                    text == *wanted || (text.is_empty() && zero_value(kind, path) == Some(wanted))
                }
            };
            found == *equal
        })
    }
}

/// Resolves the few fields that have another name in selectors (Kubernetes, "Field Selectors", supported fields).
fn resolve_alias(kind: Kind, path: &[String]) -> Vec<&str> {
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    match (kind, path.as_slice()) {
        (Kind::Job, ["status", "successful"]) => vec!["status", "succeeded"],
        (Kind::Event, ["source"]) => vec!["source", "component"],
        _ => path,
    }
}

/// Returns the zero value of a boolean or number field that JSON omits. Returns `None` for other types, and for fields where unset differs
/// from zero.
fn zero_value(kind: Kind, path: &[&str]) -> Option<&'static str> {
    use schema::Type;

    let (last, around) = path.split_last()?;
    let mut message = schema::MessageInfo::find(&kind.message_name())?;
    for name in around {
        message = message.field(name)?.value_type.message()?;
    }
    match message
        .field(last)
        .filter(|field| !field.has_presence)?
        .value_type
    {
        Type::Bool => Some("false"),
        Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 => Some("0"),
        Type::String | Type::Bytes | Type::Message(_) | Type::Other => None,
    }
}

/// Returns whether `wanted` is the name prefix of a CRD and the object belongs to that CRD.
fn belongs_to_crd(object: &Object, wanted: &str) -> bool {
    let is_custom = crate::object::try_kind(object).is_some_and(Kind::is_custom);
    is_custom && wanted.ends_with(crd::SEPARATOR) && crate::object::meta(object).name.starts_with(wanted)
}

fn text_at(value: &Value, path: &[&str]) -> String {
    let found = path.iter().try_fold(value, |value, name| value.get(*name));
    match found {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::Bool(flag)) => flag.to_string(),
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object;
    use proto::v1::{ObjectMeta, Pod, PodSpec};

    fn labels(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn label_selectors_parse_match_and_round_trip() {
        let web = labels(&[("app", "web"), ("tier", "a")]);
        for (text, hit) in [
            ("", true),
            ("app=web", true),
            ("app==web,tier!=b", true),
            ("app in (web, db)", true),
            ("app notin (db)", true),
            ("tier", true),
            ("!tier", false),
            ("!old,missing!=x", true),
            ("app=db", false),
            ("app in (web),tier in (b,c)", false),
        ] {
            let selector = Labels::parse(text).unwrap();
            assert_eq!(selector.matches(&web), hit, "{text}");
            assert_eq!(Labels::parse(&selector.to_string()), Ok(selector), "{text}");
        }
    }

    #[test]
    fn invalid_selectors_are_rejected() {
        for text in [
            "app=web,",
            "app in web",
            "app in (",
            "in (a)",
            "a b",
            "=x",
            "app=a b",
            "app>1",
            "((a))",
            "a)",
        ] {
            assert!(Labels::parse(text).is_err(), "{text}");
        }
        assert!(Fields::parse("metadata.name").is_err());
    }

    #[test]
    fn unknown_or_non_scalar_field_is_rejected() {
        let error_for = |kind, text: &str| {
            Fields::parse(text)
                .unwrap()
                .validate_for_kind(kind)
                .unwrap_err()
                .to_string()
        };
        for (kind, text) in [
            (Kind::Pod, ""),
            (
                Kind::Pod,
                "metadata.name=x,spec.nodeName!=n1,status.phase=Running",
            ),
            (Kind::Pod, "metadata.creationTimestamp=x,metadata.labels.app=web"),
            (Kind::Event, "involvedObject.name=x"),
            (Kind::Secret, "type=Opaque"),
        ] {
            assert_eq!(
                Fields::parse(text).unwrap().validate_for_kind(kind),
                Ok(()),
                "{text}"
            );
        }
        assert_eq!(
            error_for(Kind::Pod, "spec.nodename=n1"),
            "a Pod has no field `spec.nodename`; did you mean `nodeName`?"
        );
        assert!(error_for(Kind::ConfigMap, "status.phase=x").contains("no field"));
        for text in [
            "spec.containers=x",
            "spec.containers.name=x",
            "spec=x",
            "metadata.labels=x",
        ] {
            assert!(
                error_for(Kind::Pod, text).contains("not a single value"),
                "{text}"
            );
        }
    }

    #[test]
    fn unset_bool_or_number_matches_its_zero_value() {
        for (kind, text, hit) in [
            (Kind::Node, "spec.unschedulable=false", true),
            (Kind::Node, "spec.unschedulable!=false", false),
            (Kind::Node, "spec.unschedulable=true", false),
            (Kind::Pod, "spec.hostNetwork=false", true),
            (Kind::Pod, "spec.hostname=false", false),
            (Kind::Pod, "spec.activeDeadlineSeconds=0", false),
            (Kind::ReplicaSet, "status.readyReplicas=0", true),
            (Kind::Job, "status.successful=0", true),
            (Kind::Job, "status.successful=1", false),
            (Kind::Event, "source=", true),
        ] {
            let fields = Fields::parse(text).unwrap();
            assert_eq!(fields.validate_for_kind(kind), Ok(()), "{text}");
            assert_eq!(fields.matches(&object::with_key(kind, "", "a")), hit, "{text}");
        }
    }

    #[test]
    fn fields_are_looked_up_by_path() {
        let pod = object::from(Pod {
            metadata: Some(ObjectMeta {
                name: "web".to_owned(),
                ..Default::default()
            }),
            spec: Some(PodSpec {
                node_name: "n1".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        });
        for (text, hit) in [
            ("", true),
            ("metadata.name=web,spec.nodeName=n1", true),
            ("spec.nodeName!=n1", false),
            ("status.phase=", true),
        ] {
            assert_eq!(Fields::parse(text).unwrap().matches(&pod), hit, "{text}");
        }
    }
}
