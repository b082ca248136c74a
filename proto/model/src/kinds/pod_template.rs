//! PodTemplate: a stored pod template. As in Kubernetes, no controller reads it.

use proto::v1::PodTemplate;

use crate::kinds::workload;
use crate::name;
use crate::rules::{self, BuiltinRole, Cell, CreatedBy, CreationOrder, KindInfo, KindRules, Scope, cell};
use crate::validate::{Errors, pod};

impl KindRules for PodTemplate {
    const INFO: KindInfo = KindInfo {
        api_version: "v1",
        plural: "podtemplates",
        short_names: &[],
        categories: &[],
        scope: Scope::Namespaced,
        validate_name: name::validate_dns1123_subdomain,
        created_by: CreatedBy::Users,
        pruned: true,
        // Kubernetes' roles `view`, `edit` and `admin` omit this kind.
        read_by: BuiltinRole::ClusterAdmin,
        written_by: BuiltinRole::ClusterAdmin,
        stored: true,
        rank: CreationOrder::Referenced,
        inactive_reason: None,
    };

    fn apply_defaults(&mut self) {
        workload::default_template(&mut self.template);
    }

    fn validate(&self, errors: &mut Errors) {
        match &self.template {
            Some(template) => pod::validate_template(errors, "template", template),
            None => errors.missing("template"),
        }
    }

    fn validate_update(&self, _: &Self, _: &mut Errors) {}

    rules::passive_kind!();

    fn table_row(&self, _: i64) -> Vec<Cell> {
        let template = self.template.as_ref();
        let [containers, images, _] = workload::cells(template, None);
        let meta = template.and_then(|template| template.metadata.as_ref());
        let labels = meta.into_iter().flat_map(|meta| &meta.labels);
        let labels = Vec::from_iter(labels.map(|(key, value)| format!("{key}={value}")));
        let labels = match labels.is_empty() {
            true => "<none>".to_owned(),
            false => labels.join(","),
        };
        vec![
            rules::name_cell(self),
            cell("CONTAINERS", containers.text),
            cell("IMAGES", images.text),
            cell("POD LABELS", labels),
        ]
    }
}
