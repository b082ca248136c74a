//! Tests the choice of the profile. `tests/vm/platforms/apparmor` tests its effect in a kernel.

use proto::v1::{AppArmorProfile, HostPathVolumeSource, Volume, VolumeMount};
use runtime::capability;
use runtime::seccomp::{Unlisted, restricted_profile};

use super::*;

struct Case {
    pod: Pod,
    spec: PodSpec,
    container: Container,
    seccomp: SeccompFilter,
    target: Option<&'static str>,
    default_profile: Result<(), ProfileError>,
}

impl Case {
    fn new() -> Self {
        Self {
            pod: Pod::default(),
            spec: PodSpec::default(),
            container: Container {
                name: "app".into(),
                ..Container::default()
            },
            seccomp: SeccompFilter::Default,
            target: None,
            default_profile: Ok(()),
        }
    }

    fn choose(&self) -> Result<Choice, SecurityError> {
        let Self {
            pod,
            spec,
            container,
            seccomp,
            default_profile,
            target,
        } = self;
        ProfileInputs {
            pod,
            spec,
            container,
            seccomp,
            target: target.map(Label::parse),
            default_profile,
        }
        .choose()
    }

    fn is_confined(&self) -> bool {
        self.choose().unwrap() == Choice::Profile(DEFAULT_PROFILE.into())
    }

    fn request(&mut self, kind: &str) {
        self.container
            .security_context
            .get_or_insert_default()
            .app_armor_profile = Some(profile(kind));
    }

    fn add_capability(&mut self, name: &str) {
        let context = self.container.security_context.get_or_insert_default();
        context.capabilities.get_or_insert_default().add.push(name.into());
    }

    fn mount(&mut self, host_path: &str, path: &str) {
        let source = volume::Source::HostPath(HostPathVolumeSource {
            path: host_path.into(),
            ..HostPathVolumeSource::default()
        });
        self.spec.volumes = vec![Volume {
            name: "v".into(),
            source: Some(source),
        }];
        self.container.volume_mounts = vec![VolumeMount {
            name: "v".into(),
            mount_path: path.into(),
            ..VolumeMount::default()
        }];
    }
}

fn profile(kind: &str) -> AppArmorProfile {
    AppArmorProfile {
        r#type: kind.into(),
        ..AppArmorProfile::default()
    }
}

#[test]
fn container_overrides_the_annotation_which_overrides_the_pod() {
    let mut case = Case::new();
    assert!(case.is_confined());
    case.spec
        .security_context
        .get_or_insert_default()
        .app_armor_profile = Some(profile("Unconfined"));
    for (container, is_confined) in [("other", false), ("app", true)] {
        let annotations = &mut case.pod.metadata.get_or_insert_default().annotations;
        annotations.insert(format!("{APP_ARMOR_PREFIX}{container}"), "runtime/default".into());
        assert_eq!(case.is_confined(), is_confined, "{container}");
    }
    case.request("Unconfined");
    assert!(!case.is_confined());
}

#[test]
fn container_that_the_profile_would_break_is_exempt() {
    let changes: [fn(&mut Case); 7] = [
        |case| case.target = Some("unconfined"),
        |case| case.add_capability("SYS_ADMIN"),
        |case| case.seccomp = SeccompFilter::None,
        |case| {
            case.seccomp = SeccompFilter::Localhost(
                serde_json::from_str(r#"{"defaultAction": "SCMP_ACT_LOG"}"#).unwrap(),
            )
        },
        |case| case.spec.host_pid = true,
        |case| case.mount("/sys/fs/bpf", "/sys/fs/bpf"),
        |case| {
            case.add_capability("SYS_PTRACE");
            case.target = Some("custom (enforce)");
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut case = Case::new();
        change(&mut case);
        assert!(matches!(case.choose(), Ok(Choice::Exempt(_))), "{index}");
        case.request("RuntimeDefault");
        assert!(matches!(case.choose(), Ok(Choice::Missing(_))), "{index}");
    }
}

#[test]
fn debugger_of_a_container_with_the_default_profile_gets_it_too() {
    let mut case = Case::new();
    case.add_capability("SYS_PTRACE");
    case.target = Some("bulkhead-default (enforce)");
    assert!(case.is_confined());
}

#[test]
fn container_that_shares_a_pid_namespace_can_inspect_other_profiles_and_stays_confined() {
    let changes: [fn(&mut Case); 2] = [
        |case| case.spec.share_process_namespace = Some(true),
        |case| case.target = Some("custom (enforce)"),
    ];
    for change in changes {
        let mut case = Case::new();
        change(&mut case);
        assert_eq!(case.choose().unwrap(), Choice::Profile(SHARED_PID_PROFILE.into()));
    }
}

#[test]
fn baseline_pod_cannot_exempt_itself() {
    let mut case = Case::new();
    case.mount("/srv/claim", "/sys/fs/cgroup");
    for unlisted in [Unlisted::Log, Unlisted::Deny] {
        let learned = restricted_profile(&capability::DEFAULT, &["mount".to_owned()].into(), unlisted);
        case.seccomp = SeccompFilter::Localhost(learned);
        assert!(case.is_confined());
    }
}

#[test]
fn unavailable_profile_is_a_weak_layer_if_it_was_requested_or_failed_to_load() {
    for (error, request, isolated) in [
        (ProfileError::Disabled, Some("RuntimeDefault"), true),
        (ProfileError::NoParser, None, true),
        (ProfileError::NoParser, Some("RuntimeDefault"), false),
        (
            ProfileError::Parser {
                message: "killed".into(),
            },
            None,
            false,
        ),
    ] {
        let mut case = Case::new();
        case.default_profile = Err(error.clone());
        if let Some(kind) = request {
            case.request(kind);
        }
        let mut config = Spec::default();
        case.choose().unwrap().apply(&mut config);
        let mut rows = [IsolationRow {
            layer: "apparmor".into(),
            isolated: true,
            ..IsolationRow::default()
        }];
        explain_row(&mut rows, &config);
        assert_eq!(rows[0].isolated, isolated, "{error}");
        assert!(error == ProfileError::Disabled || rows[0].observed.contains(&error.to_string()));
    }
}

#[test]
fn localhost_profile_named_unconfined_is_a_weak_layer() {
    assert!(matches!(localhost("unconfined"), Ok(Choice::Missing(_))));
}

#[test]
fn localhost_profile_is_rejected_without_apparmor() {
    let mut case = Case::new();
    case.default_profile = Err(ProfileError::Disabled);
    case.request("Localhost");
    assert!(matches!(case.choose(), Err(SecurityError::NoAppArmor)));
}
