//! Validates probes.

use proto::v1::int_or_string::Value;
use proto::v1::probe::Handler;
use proto::v1::{Container, ExecAction, HttpGetAction, IntOrString, Probe};

use super::{Errors, limits};
use crate::name;

/// The type of a probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeType {
    Liveness,
    Readiness,
    Startup,
}

pub(super) fn validate_probe(
    errors: &mut Errors,
    path: &str,
    probe: &Probe,
    purpose: ProbeType,
    container: &Container,
) {
    match &probe.handler {
        Some(Handler::Exec(action)) => validate_exec(errors, &format!("{path}.exec"), action),
        Some(Handler::HttpGet(get)) => validate_http_get(errors, &format!("{path}.httpGet"), get, container),
        Some(Handler::TcpSocket(socket)) => {
            validate_port(
                errors,
                &format!("{path}.tcpSocket"),
                socket.port.as_ref(),
                container,
            );
        }
        Some(Handler::Grpc(grpc)) => {
            let path = format!("{path}.grpc");
            if grpc.port == 0 {
                errors.missing(format!("{path}.port"));
            } else {
                errors.range(format!("{path}.port"), grpc.port, 1, 65_535);
            }
        }
        None => errors.add_required(path, "one of exec, httpGet, tcpSocket and grpc is required"),
    }
    errors.range(
        format!("{path}.initialDelaySeconds"),
        probe.initial_delay_seconds,
        0,
        i32::MAX,
    );
    errors.range(
        format!("{path}.timeoutSeconds"),
        probe.timeout_seconds,
        1,
        i32::MAX,
    );
    errors.range(format!("{path}.periodSeconds"), probe.period_seconds, 1, i32::MAX);
    errors.range(
        format!("{path}.successThreshold"),
        probe.success_threshold,
        1,
        i32::MAX,
    );
    errors.range(
        format!("{path}.failureThreshold"),
        probe.failure_threshold,
        1,
        i32::MAX,
    );
    if purpose != ProbeType::Readiness && probe.success_threshold > 1 {
        errors.add(
            format!("{path}.successThreshold"),
            "must be 1: only a readiness probe may ask for more",
        );
    }
    if let Some(seconds) = probe.termination_grace_period_seconds {
        if purpose == ProbeType::Readiness {
            errors.add_forbidden(
                format!("{path}.terminationGracePeriodSeconds"),
                "a readiness probe never terminates a container",
            );
        }
        errors.range(
            format!("{path}.terminationGracePeriodSeconds"),
            seconds,
            1,
            i32::MAX,
        );
    }
}

/// Validates an `exec` action.
pub(super) fn validate_exec(errors: &mut Errors, path: &str, action: &ExecAction) {
    let path = format!("{path}.command");
    if action.command.is_empty() {
        errors.missing(&path);
    }
    limits::validate_command_size(errors, &path, &action.command);
}

/// Validates an `httpGet` action.
pub(super) fn validate_http_get(errors: &mut Errors, path: &str, get: &HttpGetAction, container: &Container) {
    validate_port(errors, path, get.port.as_ref(), container);
    for (index, header) in get.http_headers.iter().enumerate() {
        let path = format!("{path}.httpHeaders[{index}]");
        let token = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if header.name.is_empty() || !header.name.bytes().all(token) {
            errors.add(
                format!("{path}.name"),
                "is not a name of a header: letters, digits and `-`",
            );
        }
        if header.value.contains(['\r', '\n', '\0']) {
            errors.add(format!("{path}.value"), "must be one line");
        }
    }
    if get.path.contains(|c: char| c.is_ascii_control()) || get.path.contains(' ') {
        errors.add(
            format!("{path}.path"),
            "must not have spaces or control characters",
        );
    }
}

fn validate_port(errors: &mut Errors, path: &str, port: Option<&IntOrString>, container: &Container) {
    let path = format!("{path}.port");
    match port.and_then(|port| port.value.as_ref()) {
        None => errors.missing(path),
        Some(Value::Number(number)) => errors.range(path, *number, 1, 65_535),
        Some(Value::Text(text)) => {
            if let Err(message) = name::validate_port_name(text) {
                errors.add(path, message);
            } else if !container.ports.iter().any(|port| port.name == *text) {
                errors.add(path, format!("the container has no port named `{text}`"));
            }
        }
    }
}
