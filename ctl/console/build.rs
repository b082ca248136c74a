//! Generates the list of files in `assets/`, which the crate embeds.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The only style sheet that is served. The others are inlined into it.
const STYLE_SHEET: &str = "assets/style.css";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=assets");
    let mut files = Vec::new();
    collect(Path::new("assets"), &mut files)?;
    files.retain(|file| file.extension().is_none_or(|extension| extension != "css"));
    files.sort();
    let entry = |file: &PathBuf| {
        let path = format!("/{}", file.display());
        format!("({path:?}, include_bytes!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))),\n")
    };
    let entries: String = files.iter().map(entry).collect();
    let style = format!("(\"/{STYLE_SHEET}\", {:?}.as_bytes())", inline_imports()?);
    let output = Path::new(&env::var("OUT_DIR")?).join("assets.rs");
    Ok(fs::write(output, format!("&[\n{entries}{style}]\n"))?)
}

/// Returns the style sheet with each `@import` line replaced by the imported file.
fn inline_imports() -> io::Result<String> {
    let inline = |line: &str| match line
        .strip_prefix("@import '")
        .and_then(|rest| rest.strip_suffix("';"))
    {
        Some(file) => fs::read_to_string(Path::new("assets").join(file)),
        None => Ok(format!("{line}\n")),
    };
    fs::read_to_string(STYLE_SHEET)?.lines().map(inline).collect()
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        match path.is_dir() {
            true => collect(&path, files)?,
            false => files.push(path),
        }
    }
    Ok(())
}
