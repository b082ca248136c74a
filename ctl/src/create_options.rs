//! Creates or prints an object that a subcommand builds from its arguments.

use model::object;
use proto::state::v1::Key;
use proto::v1::Object;
use rpc::apply_mode::ApplyMode;

use crate::cluster::Cluster;
use crate::commands::apply;
use crate::error::CtlError;
use crate::output::Output;
use crate::{custom_resources, rows, target};

/// The flags of commands that create an object from their arguments.
#[derive(clap::Args, Default)]
pub(crate) struct CreateOptions {
    /// Do not create the object: `client` only builds it locally, `server` also validates it in the cluster
    #[arg(long, value_name = "WHERE", value_parser = ["client", "server", "none"], default_value = "none")]
    dry_run: String,
    /// Print the object in this format
    #[arg(short, long, value_name = "FORMAT", value_parser = ["yaml", "json", "name"])]
    output: Option<String>,
    /// Suppresses the output about the created objects.
    #[arg(skip)]
    pub(crate) is_silent: bool,
}

impl CreateOptions {
    /// Returns whether `--dry-run=client` is set.
    pub(crate) fn is_client_dry_run(&self) -> bool {
        self.dry_run == "client"
    }

    /// Returns whether `--dry-run=server` is set.
    pub(crate) fn is_server_dry_run(&self) -> bool {
        self.dry_run == "server"
    }

    /// Creates the objects in the selected namespace, in one transaction that fails if one of them exists. Returns the connection and the
    /// key of the first object, or `None` after a dry run.
    pub(crate) async fn create(
        &self,
        verb: &str,
        mut objects: Vec<Object>,
        open: impl FnOnce() -> Result<Cluster, CtlError>,
        namespace: Option<&str>,
        out: &mut Output,
    ) -> Result<Option<(Cluster, Key)>, CtlError> {
        let mut place = |namespace: &str| {
            for object in objects
                .iter_mut()
                .filter(|object| object::kind(object).namespaced())
            {
                namespace.clone_into(&mut object::meta_mut(object).namespace);
            }
        };
        if self.is_client_dry_run() {
            // The namespace is omitted unless it was given, so the manifest can be applied to any namespace.
            namespace.into_iter().for_each(place);
            self.print(&objects, out)?;
            return Ok(None);
        }
        let cluster = open()?;
        place(&cluster.namespace);
        let dry_run = self.is_server_dry_run();
        let response = apply::apply_objects(&cluster, objects, ApplyMode::Create, verb, dry_run)
            .await
            .map_err(|status| cluster.convert_status(status))?;
        apply::print_warnings(&[], &response, out);
        let created: Vec<Object> = response
            .results
            .into_iter()
            .filter_map(|result| result.object)
            .collect();
        if !self.is_silent {
            self.print(&created, out)?;
        }
        let first = created.first().map(object::key);
        Ok(first.filter(|_| !dry_run).map(|key| (cluster, key)))
    }

    /// Prints the objects that were created, or that a dry run would create.
    pub(crate) fn print(&self, objects: &[Object], out: &mut Output) -> Result<(), CtlError> {
        let suffix = match self.dry_run.as_str() {
            "client" => " (dry run)",
            "server" => " (server dry run)",
            _ => "",
        };
        for (index, object) in objects.iter().enumerate() {
            let shown = target::display_key(&object::key(object));
            match self.output.as_deref() {
                Some("yaml") => {
                    let between = if index > 0 { "---\n" } else { "" };
                    out.data(&format!("{between}{}", custom_resources::to_yaml(object)))?;
                }
                Some("json") => out.json(&(rows::json_text(object)? + "\n"))?,
                Some(_) => out.line(shown)?,
                None => out.line(format_args!("{shown} created{suffix}"))?,
            }
        }
        Ok(())
    }
}

/// Derives a container or pod name from the last path segment of an image reference.
pub(crate) fn name_from_image(image: &str) -> String {
    // Only the last path segment counts, because a registry's port also has a colon.
    let last = image.rsplit('/').next().unwrap_or_default();
    let base = last.split(['@', ':']).next().unwrap_or_default();
    let letter = |letter: char| match letter.is_ascii_alphanumeric() {
        true => letter.to_ascii_lowercase(),
        false => '-',
    };
    let base: String = base.chars().map(letter).collect();
    match base.trim_matches('-') {
        "" => "pod".to_owned(),
        base => base.to_owned(),
    }
}
