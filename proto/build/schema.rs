//! Shared by the build scripts of `proto` and `rpc`: compiles the schema with the custom options of `options.proto`, and redacts secret
//! fields in `Debug` output.

use std::error::Error;
use std::fmt::Write;
use std::path::PathBuf;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Value};
use tonic_prost_build::Builder;

/// Compiles schema files into types, descriptors and `Debug` implementations.
///
/// `modules` maps each protobuf package to its Rust module. `list` names the macro that the generated code calls with all message types.
pub(crate) fn compile(
    schema: &str,
    files: &[&str],
    modules: &[(&str, &str)],
    list: &str,
    builder: Builder,
) -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={schema}");
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    let mut compiler = protox::Compiler::new([schema])?;
    compiler
        .include_source_info(true)
        .include_imports(true)
        .open_files(files)?;
    let commented = compiler.file_descriptor_set();
    std::fs::write(
        out.join("comments.txt"),
        collect_comments(&compiler.descriptor_pool())?,
    )?;
    // Encode with protox, because prost's types drop custom options. Omit the source locations, which account for most of the descriptors'
    // memory.
    let descriptors = compiler.include_source_info(false).encode_file_descriptor_set();
    std::fs::write(out.join("descriptors.bin"), descriptors)?;

    let pool = compiler.descriptor_pool();
    let secret = pool
        .get_extension_by_name("bulkhead.secret")
        .ok_or("no option `secret`")?;
    let is_secret = |field: &FieldDescriptor| *field.options().get_extension(&secret) == Value::Bool(true);
    let mut without_debug = Vec::new();
    let mut debug = String::new();
    let mut messages = String::new();
    for message in pool.all_messages() {
        let module = modules
            .iter()
            .find(|(package, _)| *package == message.package_name());
        // Skip nested messages, which are handled as part of their parent.
        let Some((_, module)) = module.filter(|_| message.parent_message().is_none()) else {
            continue;
        };
        let name = message.name();
        writeln!(messages, "    {module}::{},", type_name(name))?;
        if !message.fields().any(|field| is_secret(&field)) {
            continue;
        }
        writeln!(debug, "impl ::std::fmt::Debug for {module}::{name} {{")?;
        writeln!(
            debug,
            "    fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {{"
        )?;
        writeln!(debug, "        f.debug_struct({name:?})")?;
        for field in message.fields() {
            let member = field_name(field.name());
            let value = match (is_secret(&field), field.is_map()) {
                (false, _) => format!("&self.{member}"),
                (true, true) => format!("&self.{member}.keys()"),
                (true, false) => "&format_args!(\"(secret)\")".to_owned(),
            };
            writeln!(debug, "            .field({:?}, {value})", field.name())?;
        }
        writeln!(debug, "            .finish()\n    }}\n}}")?;
        without_debug.push(format!(".{}", message.full_name()));
    }
    std::fs::write(out.join("debug.rs"), debug)?;
    std::fs::write(out.join("messages.rs"), format!("{list}! {{\n{messages}}}\n"))?;
    builder
        .btree_map(".")
        .skip_debug(without_debug)
        .compile_fds(commented)?;
    Ok(())
}

/// Returns one line for each documented Bulkhead message and field: its full name, a space and its comment.
fn collect_comments(pool: &DescriptorPool) -> Result<String, std::fmt::Error> {
    let mut lines = String::new();
    for message in pool
        .all_messages()
        .filter(|it| it.package_name().starts_with("bulkhead."))
    {
        let (file, fields): (_, Vec<_>) = (message.parent_file(), message.fields().collect());
        let places = file
            .file_descriptor_proto()
            .source_code_info
            .iter()
            .flat_map(|info| &info.location);
        let named = fields.iter().map(|field| (field.full_name(), field.path()));
        for (name, path) in named.chain([(message.full_name(), message.path())]) {
            let place = places.clone().find(|place| place.path == path);
            if let Some(comment) = place.and_then(|place| place.leading_comments.as_deref()) {
                let words: Vec<&str> = comment.split_whitespace().collect();
                writeln!(lines, "{name} {}", words.join(" "))?;
            }
        }
    }
    Ok(lines)
}

/// Returns prost's Rust name for a message.
fn type_name(name: &str) -> String {
    let snake = field_name(name);
    let parts = snake.split('_').map(|part| match part.split_at_checked(1) {
        Some((first, rest)) => first.to_uppercase() + rest,
        None => String::new(),
    });
    parts.collect()
}

/// Returns prost's Rust name for a field.
fn field_name(name: &str) -> String {
    if name == "type" {
        return "r#type".to_owned();
    }
    let letters: Vec<char> = name.chars().collect();
    let mut member = String::new();
    for (index, letter) in letters.iter().enumerate() {
        let before = index.checked_sub(1).and_then(|before| letters.get(before));
        let after = letters.get(index + 1);
        let begins = before.is_some_and(|before| !before.is_uppercase())
            || before.is_some() && after.is_some_and(|after| after.is_lowercase());
        if letter.is_uppercase() && begins {
            member.push('_');
        }
        member.extend(letter.to_lowercase());
    }
    member
}
