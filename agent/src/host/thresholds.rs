//! Eviction thresholds in the syntax of the kubelet's `--eviction-hard`, and the pressure conditions that follow from them. Pure.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// An eviction signal. Pressure is relieved in this order; memory is first, because the OOM killer does not wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signal {
    Memory,
    Disk,
    Inodes,
}

impl Signal {
    const ALL: [Signal; 3] = [Signal::Memory, Signal::Disk, Signal::Inodes];

    fn name(self) -> &'static str {
        match self {
            Signal::Memory => "memory.available",
            Signal::Disk => "nodefs.available",
            Signal::Inodes => "nodefs.inodesFree",
        }
    }

    /// The kubelet's name for the signal's resource.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Signal::Memory => "memory",
            Signal::Disk => "ephemeral-storage",
            Signal::Inodes => "inodes",
        }
    }
}

/// The free and the total amount of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Availability {
    pub(crate) free: u64,
    pub(crate) total: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum MinimumFree {
    Amount(u64),
    Percent(f64),
}

/// The minimum free amount of one resource.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Threshold {
    pub(crate) signal: Signal,
    minimum: MinimumFree,
    /// The amount as written in the flag.
    text: String,
}

impl Threshold {
    pub(crate) fn is_crossed(&self, supply: Availability) -> bool {
        supply.free < self.minimum_free(supply.total)
    }

    /// The least free amount that does not cross the threshold.
    pub(crate) fn minimum_free(&self, total: u64) -> u64 {
        match self.minimum {
            MinimumFree::Amount(least) => least,
            MinimumFree::Percent(least) => (total as f64 * least / 100.0).ceil() as u64,
        }
    }
}

/// Formats as `memory.available is below 100Mi`.
impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is below {}", self.signal.name(), self.text)
    }
}

impl FromStr for Threshold {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let (name, text) = word
            .split_once('<')
            .ok_or_else(|| format!("`{word}` is not SIGNAL<AMOUNT, as memory.available<100Mi"))?;
        let signal = Signal::ALL.into_iter().find(|signal| signal.name() == name);
        let signal = signal.ok_or_else(|| {
            let names = Signal::ALL.map(Signal::name).join(", ");
            format!("`{name}` is not one of the signals {names}")
        })?;
        let least = match text.strip_suffix('%') {
            Some(number) => {
                let percent = number
                    .parse()
                    .ok()
                    .filter(|percent| (0.0..=100.0).contains(percent));
                MinimumFree::Percent(percent.ok_or_else(|| format!("`{text}` is not from 0% to 100%"))?)
            }
            None => {
                let amount = model::quantity::parse(text).map_err(|error| format!("{name}: {error}"))?;
                let amount = u64::try_from(amount.bytes());
                MinimumFree::Amount(amount.map_err(|_| format!("`{text}` is negative"))?)
            }
        };
        let text = text.to_owned();
        Ok(Threshold {
            signal,
            minimum: least,
            text,
        })
    }
}

/// The node's eviction thresholds. The default is empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Thresholds {
    /// Sorted by signal, with at most one threshold per signal.
    pub(crate) all: Vec<Threshold>,
    /// How long pressure is still reported after a threshold was last crossed. This keeps a node near a threshold from alternately
    /// admitting and evicting pods.
    pub(crate) transition_period: Duration,
}

impl Thresholds {
    /// The kubelet's default thresholds, except `imagefs.available<15%`. Images are on the same disk, and image garbage collection (`gc`)
    /// enforces that threshold.
    pub const DEFAULT: &str = "memory.available<100Mi,nodefs.available<10%,nodefs.inodesFree<5%";

    /// Sets how long pressure is still reported after a threshold was last crossed.
    pub fn with_transition_period(self, lasts: Duration) -> Self {
        Self {
            transition_period: lasts,
            ..self
        }
    }
}

/// The reason why a list of thresholds is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidThresholds(String);

impl FromStr for Thresholds {
    type Err = InvalidThresholds;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let words = text.split(',').map(str::trim).filter(|word| !word.is_empty());
        let all: Result<Vec<Threshold>, _> = words.map(str::parse).collect();
        let mut all = all.map_err(InvalidThresholds)?;
        all.sort_by_key(|one| one.signal);
        match all.windows(2).find(|pair| pair[0].signal == pair[1].signal) {
            Some(pair) => Err(InvalidThresholds(format!(
                "{} is named twice",
                pair[0].signal.name()
            ))),
            None => Ok(Self {
                all,
                transition_period: Duration::ZERO,
            }),
        }
    }
}

/// The messages of the node's pressure conditions. They do not change while the pressure lasts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pressure {
    pub(crate) memory: Option<String>,
    /// The message of the DiskPressure condition, which covers both bytes and inodes.
    pub(crate) disk: Option<String>,
}

impl Pressure {
    /// Builds the conditions for the thresholds that are crossed.
    pub(crate) fn from_crossed<'a>(passed: impl Iterator<Item = &'a Threshold>) -> Pressure {
        let mut pressure = Pressure::default();
        for threshold in passed {
            let kind = match threshold.signal {
                Signal::Memory => &mut pressure.memory,
                Signal::Disk | Signal::Inodes => &mut pressure.disk,
            };
            kind.get_or_insert_with(|| format!("{threshold}, or was recently"));
        }
        pressure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threshold_is_crossed_below_its_amount_or_percentage() {
        let usual: Thresholds = Thresholds::DEFAULT.parse().unwrap();
        let [memory, disk, inodes] = usual.all.as_slice() else {
            panic!("{usual:?}");
        };
        for (threshold, least, all) in [
            (memory, 100 << 20, 1 << 40),
            (disk, 100, 1_000),
            (inodes, 50, 1_000),
        ] {
            let passed =
                [least - 1, least].map(|free| threshold.is_crossed(Availability { free, total: all }));
            assert_eq!(passed, [true, false], "{threshold}");
        }
        // btrfs reports zero inodes, because it allocates them on demand.
        assert!(!inodes.is_crossed(Availability { free: 0, total: 0 }));
        assert_eq!("".parse(), Ok(Thresholds::default()));
    }

    #[test]
    fn invalid_thresholds_are_rejected() {
        for (text, part) in [
            ("imagefs.available<15%", "not one of the signals"),
            ("memory.available>1Gi", "is not SIGNAL<AMOUNT"),
            ("memory.available<101%", "from 0% to 100%"),
            ("memory.available<NaN%", "from 0% to 100%"),
            ("memory.available<-1", "negative"),
            ("memory.available<much", "memory.available: "),
            (
                "nodefs.available<1%,memory.available<1,nodefs.available<2%",
                "twice",
            ),
        ] {
            let why = text.parse::<Thresholds>().unwrap_err().to_string();
            assert!(why.contains(part), "{text}: {why}");
        }
    }
}
