//! The migration of roles from before Kubernetes' RBAC verbs.

use model::Kind;
use state::rbac::{Access, RbacUser, legacy_verbs};
use testkit_state::{TestState, parse, put};

const ROLE: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: reader, namespace: default}
rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]
";
const BINDING: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: ann, namespace: default}
roleRef: {kind: Role, name: reader}
subjects: [{kind: User, name: ann}]
";

#[test]
fn roles_are_marked_only_by_an_upgrade_that_skips_the_levels_17_to_20() {
    let ann = RbacUser::authenticated("ann", &[]);
    for (levels, is_marked) in [
        ([15, 21, 21], true),
        ([15, 16, 21], true),
        ([15, 20, 20], false),
        ([15, 20, 21], false),
        ([6, 21, 21], false),
        ([21, 21, 21], false),
    ] {
        let mut cluster = TestState::at_level(0, levels[0]);
        cluster.write(put(parse(ROLE)));
        cluster.write(put(parse(BINDING)));
        cluster.raise_level(levels[1]);
        cluster.raise_level(levels[2]);
        let state = cluster.into_state();
        let allows = |verb, namespace| {
            legacy_verbs::allows(&state, &ann, &Access::for_object(verb, Kind::Pod, namespace, "a"))
        };
        assert_eq!(allows("get", "default"), is_marked, "{levels:?}");
        assert!(!allows("list", "default") && !allows("get", "other"));
    }
}
