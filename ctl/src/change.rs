//! Changing one object as it is now: read, change, replace if nobody came between, else again. So nobody's change is lost.

use model::{object, read};
use proto::state::v1::Key;
use proto::v1::Object;
use tonic::Code;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;
use crate::target::shown;
use crate::verb::apply;

/// How often it is begun anew: statuses change an object too, several times while a rollout goes on.
const ATTEMPTS_MAX: u32 = 16;
/// The mode of an apply that puts one whole object in the place of another.
const REPLACE: &str = "REPLACE";

/// The mode of an apply, and what the history calls it.
type How<'a> = (&'a str, &'a str);

/// Makes `change` of the object and writes it; whether anything differs by it.
pub(crate) async fn one(
    cluster: &Cluster,
    key: &Key,
    verb: &str,
    dry_run: bool,
    change: impl Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<bool, CtlError> {
    in_mode(cluster, key, (REPLACE, verb), dry_run, change).await
}

/// The same of a pod whose containers get other amounts of cpu and memory.
pub(crate) async fn size(
    cluster: &Cluster,
    key: &Key,
    dry_run: bool,
    change: impl Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<bool, CtlError> {
    in_mode(cluster, key, ("RESIZE", "resize"), dry_run, change).await
}

async fn in_mode(
    cluster: &Cluster,
    key: &Key,
    how: How<'_>,
    dry_run: bool,
    change: impl Fn(&mut Object) -> Result<(), CtlError>,
) -> Result<bool, CtlError> {
    for _ in 0..ATTEMPTS_MAX {
        let there = cluster.get(key.clone()).await?;
        let mut changed = there.clone();
        change(&mut changed)?;
        if changed == there {
            return Ok(false);
        }
        if write(cluster, changed, how, dry_run).await? {
            return Ok(true);
        }
    }
    Err(CtlError::refused(format!(
        "{} kept changing; try again",
        shown(key)
    )))
}

/// Replaces an object that was read; false when it has changed since.
pub(crate) async fn replace(
    cluster: &Cluster,
    object: Object,
    verb: &str,
    dry_run: bool,
) -> Result<bool, CtlError> {
    write(cluster, object, (REPLACE, verb), dry_run).await
}

async fn write(
    cluster: &Cluster,
    mut object: Object,
    (mode, verb): How<'_>,
    dry_run: bool,
) -> Result<bool, CtlError> {
    // It is the cluster's, and the resourceVersion says that nothing of it has changed.
    object::clear_status(&mut object);
    match apply::send(cluster, vec![object], mode, verb, dry_run).await {
        Ok(response) => {
            apply::warn(&[], &response, &mut Output::new());
            Ok(true)
        }
        Err(status) if status.code() == Code::Aborted => Ok(false),
        Err(status) => Err(cluster.error(status)),
    }
}

/// One object as somebody wrote it, in `file`; it must be the one that is changed, `before`.
pub(crate) fn manifest(file: &str, bytes: &[u8], before: &Object) -> Result<Object, CtlError> {
    let refused = |refusals: read::Refusals| {
        let lines = refusals.to_string();
        CtlError::Refused(lines.lines().map(str::to_owned).collect())
    };
    let manifests = read::changed(file, bytes, before).map_err(refused)?;
    let [manifest] = manifests.as_slice() else {
        let message = format!("one object is {file}, not {}", manifests.len());
        return Err(CtlError::refused(message));
    };
    let mut object = manifest.object.clone();
    model::default::object(&mut object);
    let key = object::key(before);
    if object::key(&object) != key {
        let message = format!("kind, namespace and name stay: this is not {}", shown(&key));
        return Err(CtlError::refused(message));
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_changed_stays_one_object_of_its_name() {
        let before = object::named(model::Kind::ConfigMap, "default", "a");
        let key = object::key(&before);
        let map = |name: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\n");
        let read = |text: &str| manifest("edited", text.as_bytes(), &before);
        assert_eq!(object::key(&read(&map("a")).unwrap()), key);
        assert!(read(&map("b")).is_err());
        assert!(read(&format!("{}---\n{}", map("a"), map("c"))).is_err());
        let refused = read(&map("a").replace("name:", "nmae:")).unwrap_err().to_string();
        assert!(
            refused.contains("did you mean") && refused.contains("edited:3:"),
            "{refused}"
        );
    }
}
