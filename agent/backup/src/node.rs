//! Converts between the entries of a volume and the nodes of a restic tree (restic, "References: Design", "Trees and Data").

use std::path::Path;

use agent_transfer::tree::{Attributes, Entry, Kind, Time};
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{Metadata, Node, NodeType};

use crate::error::Error;

/// The path of the volume in a snapshot. restic stores no owner or mode for a snapshot's root directory.
pub(crate) const VOLUME_PATH: &str = "/data";

/// restic stores Go's `fs.FileMode`. These are its bits for set-uid, set-gid and sticky, each with the Unix bit.
const SPECIAL_BITS: [(u32, u32); 3] = [(1 << 23, 0o4000), (1 << 22, 0o2000), (1 << 20, 0o1000)];
/// The type bits of `fs.FileMode`.
const DIRECTORY: u32 = 1 << 31;
const SYMLINK: u32 = 1 << 27;
const DEVICE: u32 = 1 << 26;
const FIFO: u32 = 1 << 25;
const SOCKET: u32 = 1 << 24;
const CHARACTER: u32 = 1 << 21;
/// The seconds of the years 1 to 9999, without a day at each end. restic cannot parse a tree with another time.
const SECONDS_MIN: i64 = -62_135_510_400;
const SECONDS_MAX: i64 = 253_402_128_000;

/// Returns the node of an entry, without its content.
pub(crate) fn from_entry(entry: &Entry) -> Result<Node, Error> {
    let (node_type, type_bits) = match &entry.kind {
        Kind::File => (NodeType::File, 0),
        Kind::Directory => (NodeType::Dir, DIRECTORY),
        Kind::Symlink(target) => (NodeType::from_link(target), SYMLINK),
        Kind::Fifo => (NodeType::Fifo, FIFO),
        Kind::Socket => (NodeType::Socket, SOCKET),
        Kind::CharDevice(device) => (NodeType::Chardev { device: *device }, DEVICE | CHARACTER),
        Kind::BlockDevice(device) => (NodeType::Dev { device: *device }, DEVICE),
    };
    let stat = &entry.stat;
    let special = SPECIAL_BITS.iter().filter(|(_, unix)| stat.mode & unix != 0);
    let links = if entry.kind == Kind::Directory {
        0
    } else {
        stat.links
    };
    let mut meta = Metadata {
        mode: Some(special.fold(stat.mode & 0o777 | type_bits, |mode, (go, _)| mode | go)),
        mtime: Some(to_timestamp(stat.mtime)),
        // As in restic, reading a file must not change its tree.
        atime: Some(to_timestamp(stat.mtime)),
        ctime: Some(to_timestamp(stat.ctime)),
        uid: Some(stat.uid),
        gid: Some(stat.gid),
        inode: stat.inode,
        // Only hard links need the device, whose number can change at each mount.
        device_id: if links > 1 { stat.device } else { 0 },
        size: if entry.kind == Kind::File { stat.size } else { 0 },
        links,
        ..Metadata::default()
    };
    for (name, value) in entry.attributes()?.xattrs {
        // restic's format has no other names than UTF-8.
        let name = String::from_utf8_lossy(&name);
        // rustic does not export the type of an attribute.
        let attribute = serde_json::from_value(serde_json::json!({"name": name, "value": null}));
        meta.extended_attributes.push(attribute.map_err(Error::invalid)?);
        if let Some(attribute) = meta.extended_attributes.last_mut() {
            attribute.value = Some(value);
        }
    }
    let name = entry.path.file_name().or(Path::new(VOLUME_PATH).file_name());
    Ok(Node::new_node(name.unwrap_or_default(), node_type, meta))
}

pub(crate) fn kind(node: &Node) -> Kind {
    match &node.node_type {
        NodeType::File => Kind::File,
        NodeType::Dir => Kind::Directory,
        link @ NodeType::Symlink { .. } => Kind::Symlink(link.to_link().to_owned()),
        NodeType::Fifo => Kind::Fifo,
        NodeType::Socket => Kind::Socket,
        NodeType::Chardev { device } => Kind::CharDevice(*device),
        NodeType::Dev { device } => Kind::BlockDevice(*device),
    }
}

pub(crate) fn attributes(meta: &Metadata) -> Attributes {
    let mode = meta.mode.unwrap_or_default();
    let special = SPECIAL_BITS.iter().filter(|(go, _)| mode & go != 0);
    let nanos = meta.mtime.unwrap_or_default().as_nanosecond();
    let xattrs = meta.extended_attributes.iter().cloned();
    Attributes {
        uid: meta.uid.unwrap_or_default(),
        gid: meta.gid.unwrap_or_default(),
        mode: special.fold(mode & 0o777, |mode, (_, unix)| mode | unix),
        mtime: Time {
            seconds: nanos.div_euclid(1_000_000_000) as i64, // a timestamp has less than 40 bits of seconds
            nanos: nanos.rem_euclid(1_000_000_000) as u32,
        },
        xattrs: xattrs
            .map(|xattr| (xattr.name.into_bytes(), xattr.value.unwrap_or_default()))
            .collect(),
    }
}

pub(crate) fn to_timestamp(time: Time) -> Timestamp {
    let nanos = i32::try_from(time.nanos).unwrap_or_default();
    Timestamp::new(time.seconds.clamp(SECONDS_MIN, SECONDS_MAX), nanos).unwrap_or_default()
}
