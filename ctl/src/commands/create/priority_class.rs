//! `ctl create priorityclass`.

use model::object;
use proto::v1::{Object, PriorityClass};

use super::metadata_with_name;
use crate::create_options::CreateOptions;

#[derive(clap::Args)]
pub(super) struct PriorityArgs {
    /// Name of the PriorityClass
    name: String,
    /// Priority; pods with a higher value are scheduled first
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    value: i32,
    /// Use this class for pods that specify none
    #[arg(long)]
    global_default: bool,
    /// Free text that explains when to use this class
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    description: String,
    /// `PreemptLowerPriority`, or `Never` if pods of this class must not preempt other pods
    #[arg(long, value_name = "POLICY", default_value = "PreemptLowerPriority")]
    preemption_policy: String,
    #[command(flatten)]
    pub(super) made: CreateOptions,
}

impl PriorityArgs {
    /// Builds the PriorityClass.
    pub(super) fn build(&self) -> Object {
        object::from(PriorityClass {
            metadata: Some(metadata_with_name(&self.name)),
            value: self.value,
            global_default: self.global_default,
            description: self.description.clone(),
            preemption_policy: self.preemption_policy.clone(),
            ..PriorityClass::default()
        })
    }
}
