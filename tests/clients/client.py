"""Exercises the official Kubernetes Python client. tests/scenarios/kubectl runs it.

The cluster must run the pod `echo` and the Deployment `web`, and have the objects of kinds.yaml. The client deserializes each response into
a class, and rejects a whole list if one required field is missing.
"""

import re
from datetime import datetime, timezone

from kubernetes import client, config, dynamic, stream, watch

config.load_kube_config()
core, apps = client.CoreV1Api(), client.AppsV1Api()


def error_status(call, *arguments):
    try:
        call(*arguments)
    except client.ApiException as error:
        return error.status
    raise AssertionError(f"{call.__name__} was not refused")


def every_kind_is_listed():
    versions = ["v1"] + [version.group_version for group in client.ApisApi().get_api_versions().groups for version in group.versions]
    listed = 0
    for version in versions:
        group, _, number = version.rpartition("/")
        if group in ("metrics.k8s.io", "networking.bulkhead.io", "storage.bulkhead.io", "example.com", "idle.example.com"):  # they have no classes
            continue
        if group == "events.k8s.io":  # the client rejects Events without an eventTime, as it does with kube-apiserver
            continue
        words = (group or "core").removesuffix(".k8s.io").split(".") + [number]
        api = getattr(client, "".join(word.capitalize() for word in words) + "Api")()
        for resource in api.get_api_resources().resources:
            if "list" in resource.verbs:
                name = re.sub("(?<=.)(?=[A-Z][a-z])|(?<=[a-z])(?=[A-Z])", "_", resource.kind).lower()  # api_service, service_cidr
                call = getattr(api, f"list_{name}_for_all_namespaces" if resource.namespaced else f"list_{name}")
                assert call().kind == resource.kind + "List"
                listed += 1
    assert listed > 25, listed


def writes_appear_in_a_watch():
    since = core.list_namespaced_config_map("default").metadata.resource_version
    created = core.create_namespaced_config_map("default", client.V1ConfigMap(metadata=client.V1ObjectMeta(name="a"), data={"k": "1"}))
    assert core.patch_namespaced_config_map("a", "default", {"data": {"k": "2"}}).data == {"k": "2"}
    assert error_status(core.replace_namespaced_config_map, "a", "default", created) == 409
    core.delete_namespaced_config_map("a", "default", propagation_policy="Background")
    assert error_status(core.read_namespaced_config_map, "a", "default") == 404
    events = watch.Watch().stream(core.list_namespaced_config_map, "default", resource_version=since, timeout_seconds=1)
    seen = [(event["type"], event["object"].data["k"]) for event in events]
    assert seen == [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")], seen


def read_objects_can_be_replaced():
    pod = core.read_namespaced_pod("echo", "default")
    pod.metadata.labels["seen"] = "yes"
    pod.metadata.resource_version = None
    assert core.replace_namespaced_pod("echo", "default", pod).metadata.labels["seen"] == "yes"
    assert apps.patch_namespaced_deployment_scale("web", "default", {"spec": {"replicas": 0}}).metadata.name == "web"
    assert apps.read_namespaced_deployment("web", "default").spec.replicas == 0
    apps.delete_namespaced_deployment("web", "default", propagation_policy="Foreground")


def logs_exec_and_port_forward_work():
    assert core.read_namespaced_pod_log("echo", "default", tail_lines=1).strip() == "three"
    command = ["sh", "-c", "read word; echo $word; exit 3"]
    running = stream.stream(
        core.connect_get_namespaced_pod_exec, "echo", "default", command=command, stdin=True, stdout=True, stderr=True, _preload_content=False
    )
    running.write_stdin("heard\n")
    running.run_forever(timeout=50)
    assert (running.read_stdout(), running.returncode) == ("heard\n", 3)
    forwarded = stream.portforward(core.connect_get_namespaced_pod_portforward, "echo", "default", ports="7000").socket(7000)
    forwarded.sendall(b"there\n")
    assert forwarded.makefile().readline() == "there\n"
    forwarded.close()


def service_account_records_events():
    rbac, account = client.RbacAuthorizationV1Api(), {"kind": "ServiceAccount", "name": "default", "namespace": "default"}
    named = {"metadata": {"name": "recorder"}}
    rbac.create_namespaced_role("default", named | {"rules": [{"apiGroups": ["", "events.k8s.io"], "resources": ["events"], "verbs": ["create", "patch"]}]})
    rbac.create_namespaced_role_binding("default", named | {"roleRef": {"kind": "Role", "name": "recorder"}, "subjects": [account]})
    program = client.ApiClient(header_name="Impersonate-User", header_value="system:serviceaccount:default:default")
    about, now = client.V1ObjectReference(kind="Pod", namespace="default", name="echo"), datetime.now(timezone.utc)
    older = client.CoreV1Event(metadata=client.V1ObjectMeta(name="a"), involved_object=about, reason="Seen", message="once", first_timestamp=now)
    client.CoreV1Api(program).create_namespaced_event("default", older)
    assert client.CoreV1Api(program).patch_namespaced_event("a", "default", {"count": 2}).count == 2
    newer = client.EventsV1Event(metadata=client.V1ObjectMeta(name="b"), regarding=about, reason="Seen", note="twice", event_time=now,
                                 type="Normal", action="Look", reporting_controller="example.com/python", reporting_instance="one")
    assert client.EventsV1Api(program).create_namespaced_event("default", newer).event_time == now
    assert [event.message for event in core.list_namespaced_event("default", field_selector="reason=Seen").items] == ["once", "twice"]


def kinds_are_discovered():
    secrets = dynamic.DynamicClient(client.ApiClient()).resources.get(api_version="v1", kind="Secret")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "stringData": {"k": "v"}}
    assert secrets.server_side_apply(body=secret, namespace="default", field_manager="python").data.k == "dg=="


assert "+bulkhead" in client.VersionApi().get_code().git_version
every_kind_is_listed()
writes_appear_in_a_watch()
read_objects_can_be_replaced()
logs_exec_and_port_forward_work()
service_account_records_events()
kinds_are_discovered()
print("done")
