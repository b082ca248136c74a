//! Table output for custom resources (apiextensions-apiserver, pkg/registry/customresource/tableconvertor).

use proto::Timestamp;
use proto::v1::CustomResourceColumnDefinition;
use serde_json::Value;

use super::Version;
use crate::display::age;
use crate::display::jsonpath::Template;

impl Version<'_> {
    /// Returns the columns after the name: the CRD's `additionalPrinterColumns`, or else the age.
    pub fn columns(&self) -> Vec<CustomResourceColumnDefinition> {
        let own = &self.spec.additional_printer_columns;
        if !own.is_empty() {
            return own.clone();
        }
        vec![CustomResourceColumnDefinition {
            name: "Age".to_owned(),
            r#type: "date".to_owned(),
            json_path: ".metadata.creationTimestamp".to_owned(),
            ..CustomResourceColumnDefinition::default()
        }]
    }

    /// Returns the cells for an object in its client form. A missing value is null. `now` is in Unix seconds.
    pub fn cells(&self, object: &Value, now: i64) -> Vec<Value> {
        let columns = self.columns().into_iter();
        let cells = columns.map(|column| {
            // Errors yield an empty cell: an invalid path was rejected with the CRD, so the object merely lacks the field.
            let template: Option<Template> = format!("{{{}}}", column.json_path).parse().ok();
            let text = template.and_then(|template| template.render(object).ok());
            let text = text.filter(|text| !text.is_empty());
            text.map_or(Value::Null, |text| cell(&column.r#type, text, now))
        });
        cells.collect()
    }
}

fn cell(of: &str, text: String, now: i64) -> Value {
    match of {
        "date" => age::parse(&text).map_or(Value::from("<invalid>"), |seconds| {
            let then = Timestamp { seconds, nanos: 0 };
            age::since(Some(&then), now).into()
        }),
        "integer" | "number" | "boolean" => serde_json::from_str(&text).unwrap_or(Value::Null),
        _ => text.into(),
    }
}
