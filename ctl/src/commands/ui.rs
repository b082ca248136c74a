//! `ctl ui`: serves the web console on loopback, and opens it in a browser.

mod browser;

use console::{Console, Notice};
use rpc::v1::WhoAmIRequest;

use self::browser::Launcher;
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
    if read_variable("SSH_CONNECTION").is_some() {
        let port = console.port();
        out.note(format_args!(
            "To use it from your own machine, forward the port first: ssh -N -L {port}:127.0.0.1:{port} HOST"
        ));
    }
    if let Some(launcher) = Launcher::find(std::env::consts::OS, read_variable).filter(|_| !args.no_browser) {
        let link = match launcher {
            Launcher::Argument(_) => console
                .launch_link()
                .map_err(CtlError::io("failed to create a sign-in link"))?,
            Launcher::AppleScript(_) => console.link(),
        };
        tokio::spawn(async move {
            if let Err(cause) = launcher.open(&link).await {
                let program = launcher.program();
                Output::new().note(format_args!(
                    "warning: `{program}` failed ({cause}); open the link yourself"
                ));
            }
        });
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

/// Returns an environment variable unless it is empty.
fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
