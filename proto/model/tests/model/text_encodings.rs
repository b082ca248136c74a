//! Manifests as users paste and save them: lookalike characters are reported, and equivalent encodings are accepted.

use model::read::manifests;

/// Returns the lines of the error output.
fn error_lines(text: &str) -> Vec<String> {
    match manifests("f.yaml", text.as_bytes()) {
        Ok(read) => panic!("nothing refused, {} objects read", read.len()),
        Err(refusals) => refusals.to_string().lines().map(str::to_owned).collect(),
    }
}

#[test]
fn lookalike_character_is_reported_with_its_position() {
    let begin = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n";
    for (right, wrong, place, what) in [
        (
            "kind: C",
            "kind:\u{a0}C",
            "2:6",
            "a no-break space (U+00A0): type a plain space",
        ),
        ("kind: C", "kind\u{ff1a}C", "2:5", "(U+FF1A): type : and a space"),
        (
            "kind: C",
            "kind\u{200b}: C",
            "2:1",
            "a zero-width space (U+200B): remove it",
        ),
        ("  name", "\u{a0}\u{a0}name", "4:1", "a no-break space (U+00A0)"),
        (
            "name: a",
            "name:\u{a0}a",
            "4:3",
            "at column 8: this is a no-break space (U+00A0)",
        ),
        (
            "name: a",
            "name: \u{201c}a\u{201d}",
            "4:9",
            "a typographic quote (U+201C): type \"",
        ),
        (
            "name: a",
            "name: a\u{2013}b",
            "4:9",
            "a typographic dash (U+2013): type -",
        ),
        ("name: a", "name: a\u{a0}", "4:9", "a no-break space (U+00A0)"),
        (
            "metadata",
            "\u{feff}metadata",
            "3:1",
            "a byte-order mark (U+FEFF): remove it",
        ),
    ] {
        let refused = error_lines(&begin.replace(right, wrong));
        let start = format!("f.yaml:{place}: ");
        assert!(
            refused
                .iter()
                .any(|line| line.starts_with(&start) && line.contains(what)),
            "{refused:#?}\n{start}{what}"
        );
    }
}

#[test]
fn markdown_code_fence_is_recognized() {
    let fenced = error_lines("```yaml\napiVersion: v1\nkind: Namespace\nmetadata: {name: a}\n```\n");
    assert_eq!(
        fenced[0],
        "f.yaml:1:1: not valid YAML: ``` begins and ends code in Markdown; remove the line"
    );
}

#[test]
fn errors_keep_non_latin_text_and_escape_control_sequences() {
    let named = |name: &str| {
        let refused = error_lines(&format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: \"{name}\"}}\n"
        ));
        refused[0].clone()
    };
    for name in [
        "\u{43c}\u{430}\u{433}\u{430}\u{437}\u{438}\u{43d}",
        "\u{928}\u{92e}\u{938}\u{94d}\u{924}\u{947}",
        "stra\u{df}e",
    ] {
        assert!(
            named(name).contains(&format!("`{name}` is not a DNS-1123 label")),
            "{}",
            named(name)
        );
    }
    let steering = named("a\\e[31m");
    assert!(steering.contains("`a\\u{1b}[31m`"), "{steering}");
    let key =
        error_lines("apiVersion: v1\nkind: Namespace\nmetadata: {name: a, labels: {\"a\\e[31m\": b}}\n");
    assert!(!key[0].contains('\u{1b}'), "{key:?}");
}

#[test]
fn manifest_parses_in_every_supported_encoding() {
    let text = "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\ndata:\n  k: \"\u{e4}\u{6211}\"\n";
    let wanted = &manifests("f.yaml", text.as_bytes()).unwrap()[0].object;
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let joined = format!("{}---\n\u{feff}{text}", text.replace("name: a", "name: b"));
    for bytes in [
        utf16.clone(),
        [b"\xff\xfe", utf16.as_slice()].concat(),
        text.replace('\n', "\r\n").into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        joined.into_bytes(),
    ] {
        let read = manifests("f.yaml", &bytes).unwrap_or_else(|refusals| panic!("{refusals}"));
        assert_eq!(&read.last().unwrap().object, wanted);
    }
}
