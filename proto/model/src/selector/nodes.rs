//! Matches nodes by label and name against a `nodeAffinity` term.

use std::fmt;

use proto::v1::{NodeSelectorRequirement, NodeSelectorTerm, ObjectMeta};

use super::{Predicate, Requirement, SelectorError, selector_error};

/// The only node field that `matchFields` supports (Kubernetes, pkg/apis/core/validation: `nodeFieldSelectorValidators`).
pub const NODE_NAME_FIELD: &str = "metadata.name";

/// A parsed node selector term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeMatcher {
    labels: Vec<Requirement>,
    /// Requirements on the node's name.
    fields: Vec<Requirement>,
}

impl NodeMatcher {
    /// Parses a term.
    pub fn from_term(term: &NodeSelectorTerm) -> Result<NodeMatcher, SelectorError> {
        let all = |list: &[NodeSelectorRequirement]| -> Result<Vec<Requirement>, SelectorError> {
            list.iter().map(requirement).collect()
        };
        Ok(NodeMatcher {
            labels: all(&term.match_expressions)?,
            fields: all(&term.match_fields)?,
        })
    }

    /// Whether a node matches. As in Kubernetes, an empty term matches no node.
    pub fn matches(&self, node: &ObjectMeta) -> bool {
        let is_empty = self.labels.is_empty() && self.fields.is_empty();
        !is_empty && self.unmet_requirements(node).next().is_none()
    }

    /// Returns the requirements that a node does not meet.
    pub fn unmet_requirements<'a>(
        &'a self,
        node: &'a ObjectMeta,
    ) -> impl Iterator<Item = impl fmt::Display + 'a> + 'a {
        let labels = self.labels.iter().filter(|requirement| {
            let value = node.labels.get(&requirement.key);
            !requirement.test.matches(value.map(String::as_str))
        });
        let fields = self.fields.iter();
        labels.chain(fields.filter(|requirement| !requirement.test.matches(Some(&node.name))))
    }
}

fn requirement(written: &NodeSelectorRequirement) -> Result<Requirement, SelectorError> {
    let number = |text: &String| {
        text.parse::<i64>()
            .map_err(|_| selector_error("Gt and Lt need a whole number"))
    };
    let test = match (written.operator.as_str(), written.values.as_slice()) {
        ("Gt", [least]) => Predicate::GreaterThan(number(least)?),
        ("Lt", [most]) => Predicate::LessThan(number(most)?),
        ("Gt" | "Lt", _) => return Err(selector_error("Gt and Lt need one value")),
        (operator, values) => Predicate::parse(operator, values)?,
    };
    Ok(Requirement {
        key: written.key.clone(),
        test,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn requirement(key: &str, operator: &str, values: &[&str]) -> NodeSelectorRequirement {
        NodeSelectorRequirement {
            key: key.to_owned(),
            operator: operator.to_owned(),
            values: values.iter().map(|value| (*value).to_owned()).collect(),
        }
    }

    #[test]
    fn node_matches_only_if_all_requirements_hold() {
        let labels = [("disk", "ssd"), ("cores", "16")];
        let node = ObjectMeta {
            name: "n1".to_owned(),
            labels: labels
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            ..ObjectMeta::default()
        };
        let term = |expressions: &[(&str, &str, &[&str])], fields: &[(&str, &[&str])]| NodeSelectorTerm {
            match_expressions: expressions
                .iter()
                .map(|(key, operator, values)| requirement(key, operator, values))
                .collect(),
            match_fields: fields
                .iter()
                .map(|(operator, values)| requirement(NODE_NAME_FIELD, operator, values))
                .collect(),
        };
        for (term, missing) in [
            (term(&[("disk", "In", &["ssd", "nvme"])], &[("In", &["n1"])]), ""),
            (
                term(&[("cores", "Gt", &["8"]), ("cores", "Lt", &["17"])], &[]),
                "",
            ),
            (
                term(&[("zone", "NotIn", &["a"]), ("zone", "DoesNotExist", &[])], &[]),
                "",
            ),
            (term(&[("cores", "Gt", &["16"])], &[]), "cores>16"),
            (term(&[("disk", "Lt", &["3"])], &[]), "disk<3"),
            (term(&[("zone", "Gt", &["3"])], &[]), "zone>3"),
            (
                term(&[("disk", "In", &["ssd"]), ("zone", "Exists", &[])], &[]),
                "zone",
            ),
            (term(&[], &[("NotIn", &["n1"])]), "metadata.name!=n1"),
        ] {
            let nodes = NodeMatcher::from_term(&term).unwrap();
            let lacks: Vec<String> = nodes
                .unmet_requirements(&node)
                .map(|one| one.to_string())
                .collect();
            assert_eq!(lacks.join(","), missing, "{term:?}");
            assert_eq!(nodes.matches(&node), missing.is_empty(), "{term:?}");
        }
        assert!(!NodeMatcher::from_term(&term(&[], &[])).unwrap().matches(&node));
        for wrong in [
            ("cores", "Gt", &["many"][..]),
            ("cores", "Gt", &["1", "2"]),
            ("a", "Is", &[]),
        ] {
            assert!(NodeMatcher::from_term(&term(&[wrong], &[])).is_err(), "{wrong:?}");
        }
    }
}
