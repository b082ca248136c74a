//! `-o custom-columns=NAME:.metadata.name,NODE:.spec.nodeName`, as in kubectl.

use std::str::FromStr;

use model::display::jsonpath::Template;
use proto::v1::Object;

use crate::custom_resources;
use crate::output::Table;

/// The heading and the JSONPath of each column.
#[derive(Clone, Debug)]
pub(super) struct Columns(Vec<(String, Template)>);

impl FromStr for Columns {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let column = |column: &str| match column.split_once(':') {
            Some((heading, path)) if !heading.is_empty() && !path.is_empty() => {
                // The braces and the leading dot are optional here.
                let path = path.trim_start_matches('{').trim_end_matches('}');
                let template = format!("{{.{}}}", path.trim_start_matches('.')).parse()?;
                Ok((heading.to_owned(), template))
            }
            _ => Err(format!("`{column}` is not HEADING:PATH, as NAME:.metadata.name")),
        };
        text.split(',').map(column).collect::<Result<_, _>>().map(Self)
    }
}

impl Columns {
    /// Returns a table with one row for each object.
    pub(super) fn table(&self, objects: &[Object], has_heading: bool) -> Table {
        let heading = self.0.iter().map(|(heading, _)| match has_heading {
            true => heading.as_str(),
            false => "",
        });
        let mut table = Table::new(heading);
        for object in objects {
            table.row(self.row(object));
        }
        table
    }

    /// Returns the cells for an object. A missing value is `<none>`.
    pub(super) fn row(&self, object: &Object) -> Vec<String> {
        let value = custom_resources::to_json(object);
        let cell = |template: &Template| match template.render_with(&value, ",") {
            Ok(text) if !text.is_empty() => text,
            _ => "<none>".to_owned(),
        };
        self.0.iter().map(|(_, template)| cell(template)).collect()
    }
}

#[cfg(test)]
mod tests {
    use model::{Kind, object};

    use super::*;

    #[test]
    fn braces_and_leading_dot_are_optional() {
        let map = object::with_key(Kind::ConfigMap, "shop", "a");
        let columns: Columns = "NAME:.metadata.name,IN:metadata.namespace,KIND:{.kind},X:.spec.x[*].y"
            .parse()
            .unwrap();
        assert_eq!(columns.row(&map), ["a", "shop", "ConfigMap", "<none>"]);
        let table = columns.table(std::slice::from_ref(&map), true);
        assert_eq!(table.lines()[0], "NAME  IN    KIND       X");
        assert_eq!(columns.table(&[map], false).lines().len(), 1);
        for bad in ["", "NAME", "NAME:", ":.metadata.name", "NAME:.a[,B:.b"] {
            assert!(bad.parse::<Columns>().is_err(), "{bad}");
        }
    }
}
