//! Tests of ServiceAccount token claims, and of everything that invalidates a token.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use model::{Kind, object};
use proto::Feature;
use proto::state::v1::command::Kind as Body;
use proto::state::v1::operation::Operation as Op;
use proto::state::v1::{Bind, PodStatusUpdate, StatusBatch};
use proto::v1::{Container, ObjectMeta, Pod, PodSpec, PodStatus, ServiceAccount};
use serde_json::{Value, json};
use testkit_state::{TestState, delete, join, node, put};

use super::encoding::TOKEN_BYTES_MAX;
use super::{AccountKey, AccountTokenError, Claims, IssueError, sign_raw};
use crate::ca::{ADMIN_CERT_LIFETIME, Authority};
use crate::principal::Identity;
use crate::revocations::revocation;

const NOW: u64 = 1_700_000_000;
const ROBOT: &str = "system:serviceaccount:default:robot";

struct Cluster {
    state: TestState,
    key: AccountKey,
}

impl Cluster {
    /// Creates a cluster with the ServiceAccount `robot` and its pod `web` on n1.
    fn new() -> Self {
        let mut cluster = Self {
            state: TestState::new(NOW as i64 * 1000),
            key: AccountKey::derive(b"the CA's key"),
        };
        cluster.state.execute(join(node("n1", "uid-n1")));
        cluster.create_account("uid-robot");
        cluster.create_pod("uid-web");
        cluster
    }

    fn create_account(&mut self, uid: &str) {
        let account = ServiceAccount {
            metadata: meta("robot", uid),
            ..Default::default()
        };
        self.state.write(put(object::from(account)));
    }

    fn create_pod(&mut self, uid: &str) {
        let pod = Pod {
            metadata: meta("web", uid),
            spec: Some(PodSpec {
                service_account_name: "robot".to_owned(),
                containers: vec![Container {
                    name: "main".to_owned(),
                    image: "web:1".to_owned(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        };
        self.state.write(put(object::from(pod)));
        self.state.write(Op::Bind(Bind {
            pod: Some(object::make_key(Kind::Pod, "default", "web")),
            uid: uid.to_owned(),
            node: "n1".to_owned(),
        }));
    }

    fn delete(&mut self, kind: Kind, name: &str) {
        self.state.write(delete(kind, name));
    }

    fn pod(&self) -> Pod {
        object::into(self.state.object(Kind::Pod, "web")).unwrap()
    }

    fn claims(&self, pod: Option<&Pod>) -> Claims {
        Claims::new(&self.state, "default", "robot", pod, 3600, NOW).unwrap()
    }

    fn token(&self) -> String {
        self.key.sign(&self.claims(None))
    }

    fn bound_token(&self) -> String {
        self.key.sign(&self.claims(Some(&self.pod())))
    }

    fn validate_at(&self, token: &str, now: u64) -> Result<Claims, AccountTokenError> {
        let claims = self.key.verify(token.as_bytes())?;
        claims.check(&self.state, now)?;
        Ok(claims)
    }

    fn rejection_at(&self, token: &str, now: u64) -> AccountTokenError {
        self.validate_at(token, now).unwrap_err()
    }
}

fn meta(name: &str, uid: &str) -> Option<ObjectMeta> {
    Some(ObjectMeta {
        name: name.to_owned(),
        namespace: "default".to_owned(),
        uid: uid.to_owned(),
        ..Default::default()
    })
}

fn parts(token: &str) -> [&str; 3] {
    let parts: Vec<&str> = token.split('.').collect();
    parts.try_into().unwrap()
}

fn read(part: &str) -> Value {
    serde_json::from_slice(&BASE64URL.decode(part).unwrap()).unwrap()
}

fn robot_user() -> String {
    ROBOT.to_owned()
}

#[test]
fn token_has_kubernetes_claims_and_identifies_its_bearer() {
    let cluster = Cluster::new();
    let token = cluster.bound_token();
    assert!(token.len() < TOKEN_BYTES_MAX / 4);
    let [header, claims, _] = parts(&token);
    assert_eq!(read(header), json!({"alg": "HS256", "typ": "JWT"}));
    let mut payload = read(claims);
    assert!(!payload["jti"].as_str().unwrap().is_empty());
    payload["jti"] = "id".into();
    assert_eq!(
        payload,
        json!({
            "iss": "bulkhead", "sub": ROBOT, "aud": ["test"],
            "exp": NOW + 3600, "iat": NOW, "nbf": NOW, "jti": "id",
            "kubernetes.io": {
                "namespace": "default",
                "serviceaccount": {"name": "robot", "uid": "uid-robot"},
                "pod": {"name": "web", "uid": "uid-web"},
                "node": {"name": "n1", "uid": "uid-n1"},
            },
        })
    );
    let bearer = cluster.validate_at(&token, NOW).unwrap().authenticated();
    let groups = ["system:serviceaccounts", "system:serviceaccounts:default"];
    let expected = Identity::User {
        name: robot_user(),
        groups: groups.map(str::to_owned).to_vec(),
    };
    assert_eq!(bearer.identity, expected);
    assert_eq!((bearer.not_after, bearer.issued), (NOW + 3600, NOW));
    let payload = read(parts(&cluster.token())[1]);
    assert!(payload["kubernetes.io"].get("pod").is_none());
}

#[test]
fn any_modification_invalidates_a_token() {
    let cluster = Cluster::new();
    let token = cluster.token();
    let [header, claims, signature] = parts(&token);
    let mut admin = read(claims);
    admin["sub"] = "system:serviceaccount:default:admin".into();
    let admin = BASE64URL.encode(admin.to_string());
    let with = |header: &str| BASE64URL.encode(header);
    let none = with(r#"{"alg":"none","typ":"JWT"}"#);
    let other = AccountKey::derive(b"another CA's key").sign(&cluster.claims(None));
    for changed in [
        String::new(),
        "a".to_owned(),
        "..".to_owned(),
        format!("{header}.{claims}"),
        format!("{header}.{claims}."),
        format!("{token}."),
        format!(".{token}"),
        format!("{token}="),
        format!(" {token}"),
        format!("{header}.{admin}.{signature}"),
        format!("{none}.{claims}."),
        format!("{none}.{claims}.{signature}"),
        other,
        // Signed with the correct key, but with a different header.
        sign_raw(&cluster.key, r#"{"alg":"none","typ":"JWT"}"#, &read(claims)),
        sign_raw(&cluster.key, r#"{"alg":"ES256","typ":"JWT"}"#, &read(claims)),
        sign_raw(&cluster.key, r#"{"alg":"HS512","typ":"JWT"}"#, &read(claims)),
        sign_raw(&cluster.key, r#"{"typ":"JWT","alg":"HS256"}"#, &read(claims)),
    ] {
        assert_eq!(
            cluster.rejection_at(&changed, NOW),
            AccountTokenError::Foreign,
            "{changed}"
        );
    }
    for at in 0..token.len() {
        let mut bytes = token.clone().into_bytes();
        bytes[at] ^= 1;
        assert_eq!(
            cluster.key.verify(&bytes).unwrap_err(),
            AccountTokenError::Foreign,
            "byte {at}"
        );
    }
    assert_eq!(
        cluster.rejection_at(&"a".repeat(TOKEN_BYTES_MAX + 1), NOW),
        AccountTokenError::TooLarge {
            bytes: TOKEN_BYTES_MAX + 1
        }
    );
    cluster.validate_at(&token, NOW).unwrap();
}

#[test]
fn claims_are_read_strictly() {
    let cluster = Cluster::new();
    let claims = read(parts(&cluster.token())[1]);
    let with = |change: &dyn Fn(&mut Value)| {
        let mut claims = claims.clone();
        change(&mut claims);
        let token = sign_raw(&cluster.key, r#"{"alg":"HS256","typ":"JWT"}"#, &claims);
        cluster.validate_at(&token, NOW).map(|_| ())
    };
    assert_eq!(with(&|_| {}), Ok(()));
    assert_eq!(with(&|claims| claims["aud"] = json!(["other", "test"])), Ok(()));
    for (change, refused) in [
        (
            &(|claims: &mut Value| claims["aud"] = json!(["other"])) as &dyn Fn(&mut Value),
            AccountTokenError::Audience,
        ),
        (
            &|claims| claims["iss"] = "other".into(),
            AccountTokenError::Audience,
        ),
        (
            &|claims| claims["aud"] = json!("test"),
            AccountTokenError::Foreign,
        ),
        (&|claims| claims["aud"] = json!([]), AccountTokenError::Audience),
        (
            &|claims| claims["exp"] = "later".into(),
            AccountTokenError::Foreign,
        ),
        (&|claims| claims["exp"] = (-1).into(), AccountTokenError::Foreign),
        (
            &|claims| claims["groups"] = json!(["x"]),
            AccountTokenError::Foreign,
        ),
        // `sub` must match the ServiceAccount in the Kubernetes claims.
        (
            &|claims| claims["sub"] = "system:serviceaccount:default:other".into(),
            AccountTokenError::Foreign,
        ),
        (
            &|claims| claims["kubernetes.io"]["namespace"] = "other".into(),
            AccountTokenError::Foreign,
        ),
    ] {
        let mut changed = claims.clone();
        change(&mut changed);
        assert_eq!(with(change), Err(refused), "{changed}");
    }
}

#[test]
fn token_is_valid_only_between_nbf_and_exp() {
    let cluster = Cluster::new();
    let token = cluster.token();
    let expired = AccountTokenError::Expired { name: robot_user() };
    cluster.validate_at(&token, NOW - 60).unwrap(); // a clock that is behind
    assert_eq!(cluster.rejection_at(&token, NOW - 61), AccountTokenError::Early);
    cluster.validate_at(&token, NOW + 3599).unwrap();
    assert_eq!(cluster.rejection_at(&token, NOW + 3600), expired);
    assert_eq!(cluster.rejection_at(&token, u64::MAX - 100), expired);
}

#[test]
fn token_is_invalid_after_its_account_is_deleted_or_recreated() {
    let mut cluster = Cluster::new();
    let token = cluster.token();
    let gone = AccountTokenError::Account { name: robot_user() };
    cluster.delete(Kind::ServiceAccount, "robot");
    assert_eq!(cluster.rejection_at(&token, NOW), gone);
    cluster.create_account("uid-other");
    assert_eq!(cluster.rejection_at(&token, NOW), gone);
    cluster.validate_at(&cluster.token(), NOW).unwrap();
}

#[test]
fn bound_token_is_invalid_after_its_pod_terminates() {
    let ended = AccountTokenError::Pod {
        name: robot_user(),
        pod: "web".to_owned(),
    };
    // A deleted pod can use its token during its grace period.
    let mut cluster = Cluster::new();
    let (token, free) = (cluster.bound_token(), cluster.token());
    cluster.delete(Kind::Pod, "web");
    cluster.validate_at(&token, NOW + 30 + 60).unwrap();
    assert_eq!(cluster.rejection_at(&token, NOW + 30 + 61), ended);
    cluster.validate_at(&free, NOW + 30 + 61).unwrap();
    let status = |phase: &str, gone| {
        Body::Status(StatusBatch {
            pods: vec![PodStatusUpdate {
                uid: "uid-web".to_owned(),
                node: "n1".to_owned(),
                status: Some(PodStatus {
                    phase: phase.to_owned(),
                    ..Default::default()
                }),
                gone,
            }],
            ..Default::default()
        })
    };
    cluster.state.execute(status("Failed", true));
    assert_eq!(cluster.rejection_at(&token, NOW), ended);
    cluster.create_pod("uid-next");
    assert_eq!(cluster.rejection_at(&token, NOW), ended);

    let mut cluster = Cluster::new();
    let token = cluster.bound_token();
    cluster.state.execute(status("Running", false));
    cluster.validate_at(&token, NOW).unwrap();
    cluster.state.execute(status("Succeeded", false));
    assert_eq!(cluster.rejection_at(&token, NOW), ended);
    let again = Claims::new(
        &cluster.state,
        "default",
        "robot",
        Some(&cluster.pod()),
        3600,
        NOW,
    );
    let pod = "web".to_owned();
    assert_eq!(again.unwrap_err(), IssueError::PodTerminated { pod });
}

#[test]
fn revocation_rejects_earlier_tokens_only() {
    let mut cluster = Cluster::new();
    let token = cluster.token();
    cluster
        .state
        .execute(Body::Revocation(revocation(ROBOT, ADMIN_CERT_LIFETIME, NOW)));
    let revoked = AccountTokenError::Revoked { name: robot_user() };
    assert_eq!(cluster.rejection_at(&token, NOW), revoked);
    cluster.validate_at(&cluster.token(), NOW).unwrap();
}

#[test]
fn token_requires_existing_account_and_matching_pod() {
    let mut cluster = Cluster::new();
    let made = |cluster: &Cluster, namespace: &str, name: &str| {
        Claims::new(&cluster.state, namespace, name, Some(&cluster.pod()), 3600, NOW)
    };
    assert!(matches!(
        made(&cluster, "default", "nobody"),
        Err(IssueError::NoAccount { name, .. }) if name == "nobody"
    ));
    assert!(made(&cluster, "other", "robot").is_err());
    let account = ServiceAccount {
        metadata: meta("other", "uid-other"),
        ..Default::default()
    };
    cluster.state.write(put(object::from(account)));
    assert!(matches!(
        made(&cluster, "default", "other"),
        Err(IssueError::AccountMismatch { runs_as, .. }) if runs_as == "robot"
    ));
}

#[test]
fn signing_key_is_derived_from_the_ca_key() {
    let cluster = Cluster::new();
    let claims = cluster.claims(None);
    let one = Authority::generate("test", NOW).unwrap();
    let token = one.account_key().sign(&claims);
    // Load the CA from PEM, as a joining member does.
    let text = format!("\n{}\n", one.key());
    let same = Authority::load(one.certificate(), &text).unwrap();
    assert_eq!(same.account_key().verify(token.as_bytes()), Ok(claims));
    let other = Authority::generate("test", NOW).unwrap();
    assert_eq!(
        other.account_key().verify(token.as_bytes()),
        Err(AccountTokenError::Foreign)
    );
}

#[test]
fn token_with_a_mac_stays_valid_after_the_cluster_signs_with_a_public_key() {
    let mut cluster = Cluster::new();
    let ca = Authority::generate("test", NOW).unwrap();
    let old = ca.sign_token(&cluster.claims(None));
    cluster.state.raise_level(Feature::SignedTokens.level());
    let new = ca.sign_token(&cluster.claims(None));
    let other = Authority::generate("test", NOW).unwrap();
    for (token, algorithm) in [(old, "HS256"), (new, "ES256")] {
        assert_eq!(read(parts(&token)[0])["alg"], algorithm);
        let claims = ca.verify_token(token.as_bytes()).unwrap();
        assert_eq!(claims.check(&cluster.state, NOW), Ok(()));
        assert_eq!(
            other.verify_token(token.as_bytes()),
            Err(AccountTokenError::Foreign)
        );
    }
}
