//! Generates manual pages from the clap definitions when the packages are built.

use std::io;
use std::path::Path;

use clap::Command;
use clap_mangen::Man;

/// Writes a section 8 page for `command`, and one for each of its subcommands, into `directory`.
pub fn write(command: Command, directory: &Path) -> io::Result<()> {
    let mut command = command.disable_help_subcommand(true);
    command.build();
    write_pages(&command, directory)
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    for subcommand in command
        .get_subcommands()
        .filter(|subcommand| !subcommand.is_hide_set())
    {
        write_pages(subcommand, directory)?;
    }
    let page = Man::new(command.clone()).section("8").manual("Bulkhead");
    page.generate_to(directory).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Arg;

    #[test]
    fn each_visible_subcommand_has_a_page_with_its_flags() {
        let run = Command::new("run").arg(Arg::new("listen").long("listen").help("Where to listen"));
        let hidden = Command::new("manual").hide(true);
        let directory = tempfile::tempdir().unwrap();
        write(Command::new("some").subcommands([run, hidden]), directory.path()).unwrap();
        let mut names: Vec<_> = std::fs::read_dir(directory.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(names, ["some-run.8", "some.8"]);
        let page = std::fs::read_to_string(directory.path().join("some-run.8")).unwrap();
        assert!(page.contains("Where to listen"), "{page}");
    }
}
