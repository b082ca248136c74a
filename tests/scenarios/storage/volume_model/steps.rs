//! Generates the steps and the file trees of a seed. Pure.

use tests::Random;

/// Formats for `printf`. There are few names, so that entries often replace each other.
const NAMES: [&str; 8] = [
    "a",
    "a.b",
    "data",
    r"\055rf",
    r"\303\244 \377",
    r"\042q\042\n*",
    r"\134x41",
    "%255s",
];
const MODES: [&str; 6] = ["0", "444", "640", "1777", "2750", "4755"];
const CHANGES_PER_WRITE: usize = 12;
const DEPTH_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// The pod runs the [`write_script`] of this seed.
    Write(u64),
    /// The pod deletes all files.
    Wipe,
    /// Includes the retention.
    Backup {
        consistency: &'static str,
        crash: Option<Crash>,
    },
    /// Stock restic forgets a snapshot, unless it is the only one, and repacks the repository.
    Prune(usize),
    /// Deletes the claim, and starts the pod with a new, empty one.
    Recreate,
    /// Deletes the claim, and restores into a new one while the pod waits. The first restore names a missing snapshot.
    Recover {
        source: Source,
        crash: Option<Crash>,
    },
    Restore {
        source: Source,
        overwrite: bool,
        crash: Option<Crash>,
    },
    Move(Option<Crash>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    Default,
    /// The position among the retained snapshots, modulo their number.
    Snapshot(usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Crash {
    pub(super) victim: Victim,
    /// The number of files that the operation creates or removes before the kill.
    pub(super) after_changes: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    Leader,
    /// The agent of the volume's node.
    Agent,
    /// The agent that receives a moved volume.
    TargetAgent,
    /// The agent's child process that runs a backup job.
    Worker,
}

/// Returns a first write and backup, and then `sets` sets of all operations in a random order.
pub(super) fn generate(seed: u64, sets: usize) -> Vec<Step> {
    let random = &mut Random(seed);
    let mut steps = vec![write(random), backup(random)];
    let mut remaining = Vec::from_iter((0..sets).flat_map(|_| operations(random)));
    while !remaining.is_empty() {
        match random.below(10) {
            0 => steps.push(Step::Wipe),
            1..=6 => steps.push(write(random)),
            _ => {}
        }
        steps.push(remaining.swap_remove(random.below(remaining.len())));
    }
    steps
}

fn operations(random: &mut Random) -> [Step; 7] {
    [
        backup(random),
        backup(random),
        Step::Prune(random.below(100)),
        Step::Recreate,
        Step::Recover {
            source: source(random),
            crash: crash(random, Victim::Worker),
        },
        Step::Restore {
            source: source(random),
            overwrite: random.below(4) > 0,
            crash: crash(random, Victim::Worker),
        },
        Step::Move(crash(random, Victim::TargetAgent)),
    ]
}

fn write(random: &mut Random) -> Step {
    Step::Write(random.below(1 << 30) as u64)
}

fn backup(random: &mut Random) -> Step {
    Step::Backup {
        consistency: ["Frozen", "Live"][random.below(2)],
        crash: crash(random, Victim::Worker),
    }
}

fn source(random: &mut Random) -> Source {
    match random.below(2) {
        0 => Source::Default,
        _ => Source::Snapshot(random.below(100)),
    }
}

fn crash(random: &mut Random, third_victim: Victim) -> Option<Crash> {
    // Operations change between ten and a hundred files.
    let changes_max = *random.pick(&[8, 16, 64]);
    (random.below(2) == 0).then(|| Crash {
        victim: *random.pick(&[Victim::Leader, Victim::Agent, third_victim]),
        after_changes: 1 + random.below(changes_max),
    })
}

/// Returns a shell script that changes any tree in the current directory. The file `version` distinguishes the result from all earlier trees.
pub(super) fn write_script(seed: u64) -> String {
    let random = &mut Random(seed);
    let mut script = format!("echo {seed} >version; previous=.\n");
    for _ in 0..CHANGES_PER_WRITE {
        script += "path=.\n";
        for _ in 0..=random.below(DEPTH_MAX) {
            script += r#"[ -d "$path" ] || { rm -f "$path"; mkdir "$path"; }; "#;
            script += &format!("path=$path/$(printf '{}')\n", random.pick(&NAMES));
        }
        script += &format!("{}\nprevious=$path\n", change_entry(random));
    }
    script
}

fn change_entry(random: &mut Random) -> String {
    let number = random.below(60_000);
    let set_metadata = format!(
        r#"chown {number}:7 "$path"; chmod {} "$path""#,
        random.pick(&MODES)
    );
    let create = match random.below(13) {
        0 => r#"mkdir "$path""#.to_owned(),
        1 => format!(r#"mkdir "$path"; {set_metadata}"#),
        // restic stores an empty directory as a tree blob with these bytes.
        2 | 3 => r#"echo '{"nodes":[]}' >"$path""#.to_owned(),
        4 => r#"ln -s ../missing "$path""#.to_owned(),
        5 => r#"[ -f "$previous" ] || previous=version; ln "$previous" "$path""#.to_owned(),
        6 => r#"[ ! -f "$previous" ] || mv "$previous" "$path""#.to_owned(),
        // The data crosses a chunk boundary, between two holes.
        7 => format!(r#"truncate -s 1048573 "$path"; echo {number} >>"$path"; truncate -s 2200000 "$path""#),
        8 => format!(r#"seq {number} >"$path"; {set_metadata}"#),
        9 => format!(r#"touch -d @{number} "$path""#),
        10 => r#"mkfifo "$path""#.to_owned(),
        // Repeated writes keep the inode, the size and the modification time.
        11 => return format!("printf %05d {number} >in-place; touch -d @1 in-place"),
        _ => String::new(),
    };
    format!(r#"rm -rf "$path"; {create}"#)
}
