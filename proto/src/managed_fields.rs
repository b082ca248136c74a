//! An entry of `metadata.managedFields` that the clones of an object share. Every write and every read clones the object several times, and
//! the entries are often half of its size.

use crate::v1::Json;
use crate::{Shared, Timestamp};

/// The `ManagedFieldsEntry` message of `schema/meta.proto`. It dereferences to a [`ManagedFieldsContent`], which is copied on write.
pub type ManagedFieldsEntry = Shared<ManagedFieldsContent>;

/// The fields that one manager owns through one type of operation.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ManagedFieldsContent {
    /// The name of the field manager.
    #[prost(string, tag = "1")]
    pub manager: String,
    /// `Apply` or `Update`.
    #[prost(string, tag = "2")]
    pub operation: String,
    /// The API version that the manager wrote.
    #[prost(string, tag = "3")]
    pub api_version: String,
    /// The time of the manager's last change.
    #[prost(message, optional, tag = "4")]
    pub time: Option<Timestamp>,
    /// Always `FieldsV1`.
    #[prost(string, tag = "6")]
    pub fields_type: String,
    /// The owned fields.
    #[prost(message, optional, tag = "7")]
    pub fields_v1: Option<Json>,
    /// The subresource that the manager wrote, or empty.
    #[prost(string, tag = "8")]
    pub subresource: String,
}

#[cfg(test)]
mod tests {
    /// This type is hand-written, so a field that is added only to the schema would be dropped.
    #[test]
    fn hand_written_type_matches_the_schema() {
        let files: prost_types::FileDescriptorSet = prost::Message::decode(crate::DESCRIPTORS).unwrap();
        let mut messages = files.file.iter().flat_map(|file| &file.message_type);
        let message = messages.find(|it| it.name() == "ManagedFieldsEntry").unwrap();
        let numbers: Vec<_> = message.field.iter().map(|it| it.number()).collect();
        assert_eq!(numbers, [1, 2, 3, 4, 6, 7, 8]);
    }
}
