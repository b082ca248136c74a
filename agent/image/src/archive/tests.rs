//! Tests of the tar reader.

use agent_transfer::archive::reader::{BLOCK_BYTES, LimitExceeded};
use tar::Builder;

use super::*;

fn append_entry(builder: &mut Builder<Vec<u8>>, kind: EntryType, content: &[u8]) {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_path("name").unwrap();
    header.set_size(content.len() as u64);
    header.set_cksum();
    builder.append(&header, content).unwrap();
}

fn total_size(archive: &[u8]) -> io::Result<u64> {
    let mut sizes = 0;
    walk(
        archive,
        |error| error,
        |entry| {
            sizes += entry.size;
            Ok(ControlFlow::Continue(()))
        },
    )?;
    Ok(sizes)
}

#[test]
fn oversized_entry_metadata_is_rejected() {
    for kind in [EntryType::GNULongName, EntryType::GNULongLink, EntryType::XHeader] {
        let mut builder = Builder::new(Vec::new());
        append_entry(&mut builder, EntryType::Regular, &vec![7; 5 << 20]);
        append_entry(
            &mut builder,
            kind,
            &vec![b'x'; 1 + LIMITS.extension_bytes as usize],
        );
        append_entry(&mut builder, EntryType::Regular, b"content");
        let refused = total_size(&builder.into_inner().unwrap()).unwrap_err();
        assert!(LimitExceeded::find_in(&refused).is_some(), "{refused}");
    }
}

#[test]
fn metadata_limit_does_not_apply_to_content() {
    let mut builder = Builder::new(Vec::new());
    for _ in 0..3 {
        append_entry(&mut builder, EntryType::Regular, &vec![7; 3 << 20]);
        append_entry(&mut builder, EntryType::GNULongName, &[b'x'; 100 << 10]);
        append_entry(&mut builder, EntryType::Regular, &vec![7; 3 << 20]);
    }
    assert_eq!(total_size(&builder.into_inner().unwrap()).unwrap(), 6 * (3 << 20));
}

#[test]
fn pax_record_is_delimited_by_its_length() {
    let mut builder = Builder::new(Vec::new());
    let name = "long/".repeat(50) + "name";
    let records: [(&str, &[u8]); 4] = [
        ("SCHILY.xattr.user.a", b"one\n\n13 path=wrong\n"),
        ("path", name.as_bytes()),
        ("size", b"3"),
        ("uid", b"70000"),
    ];
    builder.append_pax_extensions(records).unwrap();
    let mut header = Header::new_ustar();
    header.set_path("short").unwrap();
    header.set_size(0);
    header.set_cksum();
    builder.append(&header, &b"abc"[..]).unwrap();
    let mut seen = Vec::new();
    walk(
        &builder.into_inner().unwrap()[..],
        |error| error,
        |entry| {
            let mut content = String::new();
            entry.read_to_string(&mut content)?;
            let value = entry.records().next().unwrap()?.1.to_vec();
            seen.push((entry.path().to_owned(), entry.header().uid()?, content, value));
            Ok(ControlFlow::Continue(()))
        },
    )
    .unwrap();
    assert_eq!(
        seen,
        [((&name).into(), 70_000, "abc".to_owned(), records[0].1.to_vec())]
    );
}

#[test]
fn malformed_pax_record_is_an_error() {
    for bytes in [
        &b"5 a=b\n"[..],
        b"7 a=b\n",
        b"x a=b\n",
        b"6 ab\n",
        b"0 a=b\n",
        b"6 a=bc",
    ] {
        assert!(records(bytes).next().unwrap().is_err(), "{bytes:?}");
    }
    let all: Vec<_> = records(b"6 a=b\n6 c=d\n").map(Result::unwrap).collect();
    assert_eq!(all, [(&b"a"[..], &b"b"[..]), (b"c", b"d")]);
}

#[test]
fn sparse_file_holes_read_as_zeros() {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::GNUSparse);
    header.set_path("sparse").unwrap();
    header.set_size(6);
    let gnu = header.as_gnu_mut().unwrap();
    gnu.realsize.copy_from_slice(b"00000000024\0"); // 20
    for (at, (offset, length)) in [
        (b"00000000002\0", b"00000000003\0"),
        (b"00000000012\0", b"00000000003\0"),
    ]
    .into_iter()
    .enumerate()
    {
        gnu.sparse[at].offset.copy_from_slice(offset);
        gnu.sparse[at].numbytes.copy_from_slice(length);
    }
    header.set_cksum();
    let mut archive = header.as_bytes().to_vec();
    archive.extend_from_slice(b"abcdef");
    archive.resize(3 * BLOCK_BYTES, 0);
    let mut content = Vec::new();
    let read = |entry: &mut Entry<_>| {
        entry.read_to_end(&mut content)?;
        Ok(ControlFlow::Continue(()))
    };
    walk(&archive[..], |error: io::Error| error, read).unwrap();
    assert_eq!(content, b"\0\0abc\0\0\0\0\0def\0\0\0\0\0\0\0");
}
