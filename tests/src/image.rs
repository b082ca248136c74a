//! Builds images from the machine's own programs.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::run;
use crate::{Cluster, machine};

/// The root file system of an image. It starts with the content of `hello:1`.
pub struct ImageRoot(PathBuf);

impl ImageRoot {
    /// Creates it as the directory `name` in the test's directory.
    #[track_caller]
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        let root = cluster.directory().join(name);
        let made = run(Command::new(machine::root().join("deploy/hello-image")).arg(&root));
        assert_eq!(made.code, 0, "{}", made.stderr);
        Self(root)
    }

    /// Returns its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Copies a program or library to `place`, and its shared libraries to the paths that they have on this machine.
    #[track_caller]
    pub fn add_program(&self, program: &Path, place: &Path) {
        self.add(program, place);
        let linked = run(Command::new("ldd").arg(program));
        let libraries = linked.stdout.split_whitespace().map(Path::new);
        for library in libraries.filter(|word| word.is_absolute() && word.is_file()) {
            self.add(library, library);
        }
    }

    /// Copies a file or directory to `place`. Symlinks are replaced with their targets.
    #[track_caller]
    pub fn add(&self, from: &Path, place: &Path) {
        let to = self.0.join(place.strip_prefix("/").unwrap_or(place));
        let directory = to.parent().expect("a place below the root");
        std::fs::create_dir_all(directory).expect("a directory");
        let copied = run(Command::new("cp").arg("-rLT").arg(from).arg(&to));
        assert_eq!(copied.code, 0, "{}", copied.stderr);
    }

    /// Imports the image on every node.
    #[track_caller]
    pub fn import(&self, cluster: &Cluster, reference: &str) {
        cluster.ctl_ok(&["image", "import", &self.0.display().to_string(), reference]);
    }
}
