//! No test opens a real watchdog. `Kernel` follows `watchdog_release` in drivers/watchdog/watchdog_dev.c.

use std::cell::RefCell;
use std::fs;

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::feeder::{Machine, Record, TIMEOUT_SECONDS};
use super::*;

const LEASE_MS: u64 = 6_000;

#[derive(Default)]
struct Kernel {
    now_ms: u64,
    /// The time of the reset, while the device runs. It no longer changes once it has passed.
    deadline_ms: Option<u64>,
    timeout_seconds: u16,
    /// The driver rounds shorter timeouts up to this one.
    shortest_seconds: u16,
    is_open: bool,
    has_no_way_out: bool,
    file: Option<Record>,
    /// The faults before the next operations, from last to first.
    faults: Vec<Fault>,
    /// No operation has an effect until the next agent starts.
    is_killed: bool,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Freeze(u64),
    Fail,
    Kill,
}

impl Kernel {
    fn is_reset(&self) -> bool {
        self.deadline_ms.is_some_and(|deadline| deadline <= self.now_ms)
    }

    fn ping(&mut self) {
        self.deadline_ms = Some(self.now_ms + 1000 * u64::from(self.timeout_seconds));
    }

    fn close(&mut self) {
        if std::mem::take(&mut self.is_open) && !self.is_reset() {
            self.ping();
        }
    }

    fn enter(&mut self) -> Result<&mut Self, WatchdogError> {
        match self.faults.pop() {
            Some(Fault::Freeze(ms)) => self.now_ms += ms,
            Some(Fault::Fail) => return Err(failure()),
            Some(Fault::Kill) => self.is_killed = true,
            None => {}
        }
        match self.is_killed || self.is_reset() {
            true => Err(failure()),
            false => Ok(self),
        }
    }
}

fn failure() -> WatchdogError {
    WatchdogError::Thread(io::Error::other("injected"))
}

impl Machine for &RefCell<Kernel> {
    fn now_ms(&mut self) -> u64 {
        self.borrow().now_ms
    }

    fn open(&mut self, _: &Path) -> Result<(), WatchdogError> {
        self.borrow_mut().enter()?.ping();
        assert!(!std::mem::replace(&mut self.borrow_mut().is_open, true));
        Ok(())
    }

    fn configure(&mut self, seconds: u16) -> Result<u16, WatchdogError> {
        self.borrow_mut().enter().map(|kernel| {
            kernel.timeout_seconds = seconds.max(kernel.shortest_seconds);
            kernel.ping();
            kernel.timeout_seconds
        })
    }

    fn feed(&mut self) -> Result<(), WatchdogError> {
        assert!(self.borrow().is_open);
        self.borrow_mut().enter().map(Kernel::ping)
    }

    fn stop(&mut self) -> Result<(), WatchdogError> {
        let mut kernel = self.borrow_mut();
        if kernel.enter()?.has_no_way_out {
            return Err(failure());
        }
        (kernel.deadline_ms, kernel.is_open) = (None, false);
        Ok(())
    }

    fn save(&mut self, record: Option<&Record>) -> Result<(), WatchdogError> {
        self.borrow_mut().enter()?.file = record.cloned();
        Ok(())
    }
}

type Agent<'a> = Feeder<&'a RefCell<Kernel>>;

fn boot(shortest_seconds: u16) -> RefCell<Kernel> {
    RefCell::new(Kernel {
        timeout_seconds: 60,
        shortest_seconds,
        ..Kernel::default()
    })
}

fn restart<'a>(kernel: &'a RefCell<Kernel>, device: Option<&str>, downtime_ms: u64) -> Agent<'a> {
    let mut state = kernel.borrow_mut();
    state.close();
    state.is_killed = false;
    state.now_ms += downtime_ms;
    Feeder::new(kernel, device.map(PathBuf::from), state.file.clone())
}

fn arm(kernel: &RefCell<Kernel>) -> Agent<'_> {
    let mut agent = restart(kernel, Some("device"), 0);
    agent.renew(LEASE_MS);
    assert!(agent.cover("a").unwrap());
    agent
}

/// Runs the agent without a new lease, and returns whether the machine is still up.
fn survives(kernel: &RefCell<Kernel>, agent: &mut Agent, seconds: u64) -> bool {
    for _ in 0..seconds {
        drop(agent.tick());
        kernel.borrow_mut().now_ms += 1000;
    }
    !kernel.borrow().is_reset()
}

#[derive(Clone, Debug)]
enum Event {
    Tick,
    Wait(u64),
    /// A lease arrives this long after its heartbeat was sent.
    Lease(u64),
    Mount(&'static str),
    Unmount(&'static str),
    Restart(Option<&'static str>),
}

fn any_event() -> impl Strategy<Value = (Event, Vec<Fault>)> {
    let delay = || prop_oneof![3 => 0..2_000_u64, 4 => 7_000..8_000_u64, 1 => 0..60_000_u64];
    let volume = || prop_oneof![Just("a"), Just("b")];
    let event = prop_oneof![
        4 => Just(Event::Tick),
        2 => delay().prop_map(Event::Wait),
        2 => delay().prop_map(Event::Lease),
        3 => volume().prop_map(Event::Mount),
        1 => volume().prop_map(Event::Unmount),
        2 => prop_oneof![3 => Just(Some("device")), 1 => Just(None)].prop_map(Event::Restart),
    ];
    let fault = prop_oneof![
        12 => Just(Fault::Freeze(0)),
        6 => delay().prop_map(Fault::Freeze),
        1 => Just(Fault::Fail),
        1 => Just(Fault::Kill),
    ];
    (event, prop::collection::vec(fault, 0..6))
}

/// Returns the least time that was left between the device's deadline and a promised one. It is negative if a promise was broken.
fn least_margin_ms(shortest_seconds: u16, events: Vec<(Event, Vec<Fault>)>) -> i64 {
    let kernel = boot(shortest_seconds);
    let mut agent = restart(&kernel, Some("device"), 0);
    let (mut lease_ms, mut reset_ms, mut mounted, mut margin) = (LEASE_MS, 0, BTreeSet::new(), i64::MAX);
    agent.renew(lease_ms);
    for (event, faults) in events {
        kernel.borrow_mut().faults = faults;
        match event {
            Event::Tick => drop(agent.tick()),
            Event::Wait(ms) => kernel.borrow_mut().now_ms += ms,
            Event::Lease(delay_ms) => {
                let until_ms = kernel.borrow().now_ms.saturating_sub(delay_ms) + LEASE_MS;
                lease_ms = lease_ms.max(until_ms);
                agent.renew(until_ms);
            }
            Event::Mount(volume) => {
                if matches!(agent.cover(volume), Ok(true)) {
                    mounted.insert(volume.to_owned());
                    reset_ms = agent.promise().1;
                }
            }
            Event::Unmount(volume) => {
                mounted.remove(volume);
                agent.retain(&mounted);
            }
            Event::Restart(device) => agent = restart(&kernel, device, 0),
        }
        if !mounted.is_empty() {
            let deadline_ms = kernel.borrow().deadline_ms.map_or(i64::MAX, u64::cast_signed);
            margin = margin.min(lease_ms.cast_signed() + i64::from(reset_ms) - deadline_ms);
        }
        if kernel.borrow().is_reset() {
            break;
        }
    }
    margin
}

#[test]
fn mounted_volume_never_outlasts_the_promise() {
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(1000)
    };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let runs = (
        prop_oneof![3 => Just(1_u16), 1 => Just(30)],
        prop::collection::vec(any_event(), 20),
    );
    let result = runner.run(&runs, |(shortest_seconds, events)| {
        prop_assert!(least_margin_ms(shortest_seconds, events) >= 0);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn freezes_before_a_write_and_before_a_kill_use_the_whole_promise() {
    let mut events = Vec::from(
        [
            Event::Mount("a"),
            Event::Wait(7_000),
            Event::Tick,
            Event::Wait(4_000),
            Event::Tick,
        ]
        .map(|it| (it, vec![])),
    );
    events.push((Event::Tick, vec![Fault::Freeze(7_999)]));
    events.extend([Event::Wait(7_999), Event::Restart(None)].map(|it| (it, vec![])));
    assert_eq!(least_margin_ms(1, events), 2);
}

#[test]
fn only_a_long_outage_resets_the_machine() {
    let kernel = boot(1);
    let mut agent = arm(&kernel);
    assert!(survives(&kernel, &mut agent, 18));
    agent.renew(18_000 + LEASE_MS);
    assert!(survives(&kernel, &mut agent, 18));
    assert!(!survives(&kernel, &mut agent, 1));
}

#[test]
fn restarted_agent_keeps_the_promise_even_without_the_flag() {
    let kernel = boot(1);
    let promise = arm(&kernel).promise();
    let mut agent = restart(&kernel, None, 7_000);
    assert!(!agent.cover("b").unwrap());
    assert_eq!(agent.promise(), promise);
    assert!(survives(&kernel, &mut agent, 11));
    assert!(!survives(&kernel, &mut agent, 1));
}

#[test]
fn crash_loop_does_not_feed_the_device() {
    let kernel = boot(1);
    arm(&kernel);
    assert!((0..25).any(|_| !survives(&kernel, &mut restart(&kernel, Some("device"), 0), 1)));
}

#[test]
fn machine_without_volumes_is_not_reset() {
    for has_no_way_out in [false, true] {
        let kernel = boot(1);
        kernel.borrow_mut().has_no_way_out = has_no_way_out;
        let mut agent = arm(&kernel);
        assert!(survives(&kernel, &mut agent, 15));
        agent.retain(&BTreeSet::new());
        assert!(survives(&kernel, &mut agent, 100));
        assert_eq!(kernel.borrow().deadline_ms.is_some(), has_no_way_out);
    }
}

#[test]
fn interrupted_arming_is_undone() {
    for (fault, operations) in (0..5).flat_map(|count| [(Fault::Fail, count), (Fault::Kill, count)]) {
        let kernel = boot(1);
        kernel.borrow_mut().faults = [vec![fault], vec![Fault::Freeze(0); operations]].concat();
        let mut agent = restart(&kernel, Some("device"), 0);
        agent.renew(LEASE_MS);
        assert!(agent.cover("a").is_err() && agent.promise().0.is_empty());
        assert!(survives(&kernel, &mut restart(&kernel, None, 0), 100));
        assert_eq!(kernel.borrow().file, None);
    }
}

#[test]
fn rebooted_node_covers_nothing_before_its_first_lease() {
    let kernel = boot(1);
    assert!(matches!(
        restart(&kernel, Some("device"), 0).cover("a"),
        Err(WatchdogError::NoLease)
    ));
    assert_eq!(kernel.borrow().deadline_ms, None);
}

#[test]
fn promise_uses_the_timeout_that_the_device_reports() {
    assert_eq!(
        [1, 60].map(|seconds| arm(&boot(seconds)).promise().1),
        [29_000, 185_000]
    );
    let kernel = boot(481);
    let mut agent = restart(&kernel, Some("device"), 0);
    agent.renew(LEASE_MS);
    assert!(matches!(agent.cover("a"), Err(WatchdogError::Unsuitable { .. })));
}

#[test]
fn other_files_are_not_accepted_as_devices() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let error = linux::validate_device(file.path()).unwrap_err();
    assert!(error.to_string().contains("is not a watchdog device"), "{error}");
}

#[test]
fn record_belongs_to_one_agent_and_one_boot() {
    let directory = tempfile::tempdir().unwrap();
    let record = Record {
        device: directory.path().join("device"),
        timeout_seconds: TIMEOUT_SECONDS,
        lease_ms: 1,
        volumes: ["a".to_owned()].into(),
    };
    let (mut machine, _) = Linux::load(directory.path()).unwrap();
    machine.save(Some(&record)).unwrap();
    assert!(Linux::load(directory.path()).is_err());
    let saved = fs::read(directory.path().join(linux::RECORD_FILE)).unwrap();
    let load = |bytes: &[u8]| {
        let copy = tempfile::tempdir().unwrap();
        fs::write(copy.path().join(linux::RECORD_FILE), bytes).unwrap();
        Linux::load(copy.path()).map(|(_, record)| record)
    };
    assert_eq!(load(&saved).unwrap(), Some(record));
    assert_eq!(load(&saved[1..]).unwrap(), None);
    assert!(load(&saved[..saved.len() - 1]).is_err());
}
