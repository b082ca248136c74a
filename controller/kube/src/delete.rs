//! DELETE: of one object, or of all that selectors mean, in one transaction.

use std::sync::Arc;

use http::{Response, StatusCode};
use model::object;
use proto::state::v1::{DeleteOp, Evict};
use proto::v1::Object;
use rpc::v1::{DeleteRequest, EvictRequest, ListRequest};
use serde_json::{Value, json};
use tonic::body::Body;

use crate::call::Call;
use crate::failure::{self, Failure};
use crate::place::Target;
use crate::{list, shown};

/// How something is to be deleted.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Options {
    grace_seconds: Option<i32>,
    propagation: String,
    uid: String,
    resource_version: String,
    dry_run: bool,
}

impl Options {
    /// They stand in the body, in the query, or in both.
    pub(crate) fn read(call: &Call, body: Option<Value>) -> Result<Self, Failure> {
        let body = body.unwrap_or_default();
        let text = |name: &str| match body[name].as_str() {
            None | Some("") => call.query.text(name).to_owned(),
            Some(text) => text.to_owned(),
        };
        let dry_run = body["dryRun"].as_array().into_iter().flatten();
        let dry_run = call.dry_run(dry_run.map(|value| value.as_str().unwrap_or("?")))?;
        let grace = match &body["gracePeriodSeconds"] {
            Value::Null => call.query.number("gracePeriodSeconds")?.map(u64::cast_signed),
            value => Some(
                value
                    .as_i64()
                    .ok_or_else(|| failure::bad("gracePeriodSeconds must be a number"))?,
            ),
        };
        let grace_seconds = match grace.map(i32::try_from) {
            None => None,
            Some(Ok(seconds @ 0..)) => Some(seconds),
            Some(_) => {
                return Err(failure::invalid(
                    "gracePeriodSeconds must be a number of seconds from 0 on",
                ));
            }
        };
        let orphan = match &body["orphanDependents"] {
            Value::Null if call.query.text("orphanDependents").is_empty() => None,
            Value::Null => Some(call.query.flag("orphanDependents")?),
            value => value.as_bool(),
        };
        let propagation = match (text("propagationPolicy"), orphan) {
            (policy, None) => policy,
            (policy, Some(_)) if !policy.is_empty() => {
                return Err(failure::invalid(
                    "orphanDependents and propagationPolicy exclude each other",
                ));
            }
            (_, Some(true)) => "Orphan".to_owned(),
            (_, Some(false)) => "Background".to_owned(),
        };
        if !matches!(&*propagation, "" | "Background" | "Foreground" | "Orphan") {
            return Err(failure::invalid(format!(
                "propagationPolicy must be Background, Foreground or Orphan, is `{propagation}`"
            )));
        }
        let precondition = |name: &str| {
            body["preconditions"][name]
                .as_str()
                .unwrap_or_default()
                .to_owned()
        };
        Ok(Self {
            grace_seconds,
            propagation,
            uid: precondition("uid"),
            resource_version: precondition("resourceVersion"),
            dry_run,
        })
    }

    fn of(&self, key: proto::state::v1::Key, uid: &str) -> DeleteOp {
        DeleteOp {
            key: Some(key),
            uid: uid.to_owned(),
            propagation: self.propagation.clone(),
            grace_period_seconds: self.grace_seconds,
        }
    }
}

/// The answer is the object as long as something of it is there. Else it has its uid, by which `kubectl delete` knows that this one is
/// gone.
pub(crate) async fn one(call: &Call, target: &Target, options: &Options) -> Result<Response<Body>, Failure> {
    // Who may delete and not read is not told which one it was. Whether it is there at all is told behind the right to delete it.
    let before = readable(list::get(call, target, false).await)?;
    delete(call, target, options).await?;
    let uid = before.as_ref().map_or("", |before| &object::meta(before).uid);
    let after = readable(list::get(call, target, false).await)?;
    let left = after.filter(|after| object::meta(after).uid == uid);
    if let Some(left) = left {
        return Ok(shown::response(
            StatusCode::OK,
            "application/json",
            target.shown(call, left),
        ));
    }
    let subject = target.subject();
    let details =
        json!({ "name": target.name, "group": subject.group(), "kind": subject.plural(), "uid": uid });
    Ok(success(StatusCode::OK, details))
}

fn readable(object: Result<Object, Failure>) -> Result<Option<Object>, Failure> {
    match object {
        Err(failure) if matches!(failure.code(), StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) => Ok(None),
        object => object.map(Some),
    }
}

/// Deletes one object and says nothing.
pub(crate) async fn delete(call: &Call, target: &Target, options: &Options) -> Result<(), Failure> {
    let request = DeleteRequest {
        targets: vec![options.of(target.key(), &options.uid)],
        dry_run: options.dry_run,
        resource_version: options.resource_version.clone(),
        ..DeleteRequest::default()
    };
    let answer = call.api().delete(call.ask(request)).await;
    answer.map_err(|status| target.subject().failure(status))?;
    Ok(())
}

/// Ends a pod if its budgets let it go. Who is refused asks again a little later, as `kubectl drain` does.
pub(crate) async fn evict(call: &Call, target: &Target, options: &Options) -> Result<(), Failure> {
    if !options.resource_version.is_empty() {
        return Err(failure::bad(
            "an eviction can name the uid of its pod in `preconditions`, and no resourceVersion",
        ));
    }
    let request = EvictRequest {
        pod: Some(Evict {
            pod: Some(target.key()),
            uid: options.uid.clone(),
            grace_period_seconds: options.grace_seconds,
        }),
        dry_run: options.dry_run,
    };
    let answer = call.api().evict(call.ask(request)).await;
    let answer = answer
        .map_err(|status| target.subject().failure(status))?
        .into_inner();
    match answer.kept.is_empty() {
        true => Ok(()),
        false => Err(failure::kept(&answer.kept)),
    }
}

pub(crate) async fn many(
    call: &Arc<Call>,
    target: &Target,
    options: &Options,
) -> Result<Response<Body>, Failure> {
    if target.kind.namespaced() && target.namespace.is_empty() {
        return Err(failure::method(&http::Method::DELETE)); // as in Kubernetes: of one namespace at a time
    }
    let mut targets = Vec::new();
    let mut next = list::request(call, target)?;
    loop {
        let page = list::page(call, target, next.clone()).await?.into_inner();
        targets.extend(page.items.iter().map(|object| {
            let uid = &object::meta(object).uid;
            options.of(object::key(object), uid)
        }));
        if page.r#continue.is_empty() {
            break;
        }
        next = ListRequest {
            r#continue: page.r#continue,
            ..next
        };
    }
    if !targets.is_empty() {
        let request = DeleteRequest {
            targets,
            dry_run: options.dry_run,
            ..DeleteRequest::default()
        };
        call.api().delete(call.ask(request)).await?;
    }
    let subject = target.subject();
    Ok(success(
        StatusCode::OK,
        json!({ "group": subject.group(), "kind": subject.plural() }),
    ))
}

/// That something was done of which nothing is left to show.
pub(crate) fn success(code: StatusCode, details: Value) -> Response<Body> {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details, "code": code.as_u16(),
    });
    shown::json(code, &status)
}
