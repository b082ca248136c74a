//! `ctl ui`: serves the web console on loopback, and opens it in a browser.

use std::process::Stdio;

use console::{Console, Notice};
use rpc::v1::WhoAmIRequest;
use tokio::process::Command;

use crate::cluster::Cluster;
use crate::error::CtlError;
use crate::output::Output;

#[derive(clap::Args)]
pub(crate) struct UiArgs {
    /// Port on 127.0.0.1; 0 selects a free port [default: 7380, or a free port if that is in use]
    #[arg(short, long, value_name = "PORT")]
    port: Option<u16>,
    /// Only print the link; do not open a browser
    #[arg(long)]
    no_browser: bool,
}

/// Serves until the process is interrupted. Standard output has only sign-in links, one per line.
pub(crate) async fn run(
    args: UiArgs,
    cluster: Cluster,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let user = cluster
        .call(WhoAmIRequest {}, async |mut api, request| {
            api.who_am_i(request).await
        })
        .await
        .map_err(|status| cluster.convert_status(status))?;
    let identity = format!("context {} as {}", cluster.context, user.name);
    let failure = format!(
        "cannot listen on 127.0.0.1:{}",
        args.port.unwrap_or(console::DEFAULT_PORT)
    );
    let console = Console::bind(
        cluster,
        namespace.unwrap_or_default(),
        args.port,
        Box::new(print_notice),
    )
    .await
    .map_err(CtlError::io(failure))?;
    out.note(format_args!(
        "Serving the console for {identity}. Press CTRL-C to stop. This link signs one browser in:"
    ));
    out.line(console.link())?;
    if is_set("SSH_CONNECTION") {
        let port = console.port();
        out.note(format_args!(
            "To use it from your own machine, forward the port first: ssh -N -L {port}:127.0.0.1:{port} HOST"
        ));
    }
    if let Some(browser) = find_browser().filter(|_| !args.no_browser) {
        let link = console
            .launch_link()
            .map_err(CtlError::io("failed to create a sign-in link"))?;
        tokio::spawn(open_browser(browser, link));
    }
    match console.serve().await {}
}

fn print_notice(notice: Notice) {
    let mut out = Output::new();
    match notice {
        Notice::Link(link) => {
            out.note("A browser has signed in. The link for another browser is:");
            if let Err(error) = out.line(link) {
                out.note(format_args!("warning: {error}"));
            }
        }
        Notice::Warning(message) => out.note(format_args!("warning: {message}")),
    }
}

fn is_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| !value.is_empty())
}

/// Returns the first program in `$BROWSER`, or else `xdg-open`. Without a display, that would start a text browser in this terminal.
fn find_browser() -> Option<String> {
    let list = std::env::var("BROWSER").unwrap_or_default();
    let named = list.split(':').next().filter(|program| !program.is_empty());
    let has_display = is_set("DISPLAY") || is_set("WAYLAND_DISPLAY");
    named.or(has_display.then_some("xdg-open")).map(str::to_owned)
}

async fn open_browser(program: String, link: String) {
    let mut command = Command::new(&program);
    // In its own process group, the browser survives the CTRL-C that stops the console.
    command
        .arg(link)
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let cause = match command.status().await {
        Ok(status) if status.success() => return,
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Output::new().note(format_args!(
        "warning: `{program}` failed ({cause}); open the link yourself"
    ));
}
