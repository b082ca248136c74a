//! Detects encoded messages that set two cases of one `oneof`, such as a volume with two sources. The protobuf decoder silently
//! keeps the last case.

use std::collections::HashMap;

use prost_reflect::{FieldDescriptor, MessageDescriptor};

use crate::encoding::wire::{Fields, Value};

/// Returns the path of a `oneof` with two cases, and the names of both: `items[0].object.pod.spec.volumes[1]: emptyDir and
/// hostPath`. Returns `None` for malformed input, which the decoder reports.
pub fn find_conflict(message: &MessageDescriptor, bytes: &[u8]) -> Option<String> {
    ConflictFinder::default().visit_message(message, bytes)
}

#[derive(Default)]
struct ConflictFinder {
    path: String,
    /// The case of each `oneof`, keyed by path, because a message that is encoded in two parts is merged into one.
    seen: HashMap<String, FieldDescriptor>,
}

impl ConflictFinder {
    fn visit_message(&mut self, message: &MessageDescriptor, bytes: &[u8]) -> Option<String> {
        let mut items: HashMap<u32, usize> = HashMap::new();
        for (number, value) in Fields(bytes) {
            let Some(field) = message.get_field(number) else {
                continue;
            };
            if let Some(oneof) = field.containing_oneof().filter(|oneof| !oneof.is_synthetic()) {
                let place = format!("{}.{}", self.path, oneof.name());
                match self.seen.get(&place) {
                    Some(other) if *other != field => {
                        return Some(format!("{}: {} and {}", self.path, other.name(), field.name()));
                    }
                    Some(_) => {}
                    None => {
                        self.seen.insert(place, field.clone());
                    }
                }
            }
            let (kind, Value::Bytes(inner)) = (field.kind(), value) else {
                continue;
            };
            let Some(below) = kind.as_message() else { continue };
            let length = self.path.len();
            if length > 0 {
                self.path.push('.');
            }
            self.path.push_str(field.name());
            if field.is_list() || field.is_map() {
                let index = items.entry(number).or_default();
                self.path.push_str(&format!("[{index}]"));
                *index += 1;
            }
            let found = self.visit_message(below, inner);
            if found.is_some() {
                return found;
            }
            self.path.truncate(length);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use proto::Message;
    use proto::v1::volume::Source;
    use proto::v1::{
        EmptyDirVolumeSource, EnvFromSource, EnvVarSource, HostPathVolumeSource, IntOrString, Pod, PodSpec,
        Probe, SecretEnvSource, SecretKeySelector, SecretVolumeSource, TcpSocketAction, Volume,
        env_from_source, env_var_source, int_or_string, probe,
    };

    use super::*;
    use crate::schema;

    fn volume(name: &str, source: Option<Source>) -> Volume {
        Volume {
            name: name.to_owned(),
            source,
        }
    }

    fn pod(volumes: Vec<Volume>) -> Vec<u8> {
        let spec = PodSpec {
            volumes,
            ..Default::default()
        };
        let pod = Pod {
            spec: Some(spec),
            ..Default::default()
        };
        pod.encode_to_vec()
    }

    #[test]
    fn second_oneof_case_is_found_in_split_messages() {
        let message = schema::message_descriptor("bulkhead.v1.Pod").unwrap();
        let empty = || Some(Source::EmptyDir(EmptyDirVolumeSource::default()));
        let host = || Some(Source::HostPath(HostPathVolumeSource::default()));
        let two = pod(vec![volume("a", empty()), volume("b", host())]);
        assert_eq!(find_conflict(&message, &two), None);

        // One volume, encoded as two concatenated messages, which decoders merge.
        let both = [volume("a", empty()), volume("", host())]
            .map(|part| part.encode_to_vec())
            .concat();
        let field = |number: u8, inner: Vec<u8>| {
            let mut bytes = vec![number << 3 | 2, u8::try_from(inner.len()).unwrap()];
            bytes.extend(inner);
            bytes
        };
        let pod = field(4, field(3, both));
        assert_eq!(Pod::decode(&pod).unwrap().spec.unwrap().volumes.len(), 1);
        let found = find_conflict(&message, &pod);
        assert_eq!(found.as_deref(), Some("spec.volumes[0]: emptyDir and hostPath"));

        // The parts of a singular message field are merged too.
        let message = schema::message_descriptor("bulkhead.v1.EnvVar").unwrap();
        let parts = [field(3, field(1, Vec::new())), field(3, field(2, Vec::new()))].concat();
        let found = find_conflict(&message, &parts);
        assert_eq!(found.as_deref(), Some("valueFrom: configMapKeyRef and fieldRef"));
    }

    #[test]
    fn oneof_cases_encode_like_the_former_plain_fields() {
        let volume = volume(
            "v",
            Some(Source::Secret(SecretVolumeSource {
                secret_name: "s".to_owned(),
                ..Default::default()
            })),
        );
        assert_eq!(volume.encode_to_vec(), b"\x0a\x01v\x2a\x03\x0a\x01s");
        let port = IntOrString {
            value: Some(int_or_string::Value::Number(1)),
        };
        let probe = Probe {
            handler: Some(probe::Handler::TcpSocket(TcpSocketAction {
                port: Some(port),
                host: String::new(),
            })),
            period_seconds: 5,
            ..Default::default()
        };
        assert_eq!(probe.encode_to_vec(), b"\x1a\x04\x0a\x02\x08\x01\x30\x05");
        let variable = EnvVarSource {
            source: Some(env_var_source::Source::SecretKeyRef(SecretKeySelector {
                name: "a".to_owned(),
                key: "b".to_owned(),
                optional: None,
            })),
        };
        assert_eq!(variable.encode_to_vec(), b"\x1a\x06\x0a\x01a\x12\x01b");
        let all = EnvFromSource {
            prefix: "P".to_owned(),
            source: Some(env_from_source::Source::SecretRef(SecretEnvSource {
                name: "a".to_owned(),
                optional: None,
            })),
        };
        assert_eq!(all.encode_to_vec(), b"\x0a\x01P\x1a\x03\x0a\x01a");
    }
}
