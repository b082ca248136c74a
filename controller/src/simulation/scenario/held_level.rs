//! An upgrade in which one member holds the schema level. The cluster suffers faults under load, returns to the previous version with all
//! acknowledged writes, and is upgraded again. A member of the previous version exits if its log or snapshot needs a higher level.

use std::time::Duration;

use proto::Feature;
use state::SCHEMA_LEVEL;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Code;

use super::Scenario;
use crate::simulation::check_seeds;

/// This scenario runs once for this many seeds of the general one.
const GENERAL_SEEDS_PER_RUN: u64 = 8;
/// Enough time for all members to restart, and for a leader to raise a level that is not held.
const RESTART_TIME: Duration = Duration::from_secs(20);
const FAULT_TIME: Duration = Duration::from_secs(15);

impl Scenario {
    async fn run_held_upgrade(&mut self) -> Result<(), String> {
        let previous = Feature::LeaseChanges.level() - 1;
        self.level = previous;
        self.bootstrap(3).await?;
        self.converge().await?;
        let hold = tempfile::NamedTempFile::new().expect("a file");
        let holder = self.machines.values_mut().nth(self.random.below(3) as usize);
        holder.expect("three members").hold_file = Some(hold.path().to_owned());

        self.restart_members_at(SCHEMA_LEVEL);
        self.pass_time(Instant::now() + RESTART_TIME).await;
        let rejection = self.try_set_lease(9000).await.map_err(|status| status.code());
        assert_eq!(
            rejection,
            Err(Code::FailedPrecondition),
            "a write above the held level"
        );
        let (until, (goal, goals)) = (Instant::now() + FAULT_TIME, watch::channel(None));
        let (clients, watchers) = self.start_clients(until, &goals);
        self.inject_faults(until).await;

        self.restart_members_at(previous);
        let state = self.heal_and_converge(clients, watchers, &goal).await?;
        assert_eq!(state.level(), previous);

        self.restart_members_at(SCHEMA_LEVEL);
        self.pass_time(Instant::now() + RESTART_TIME).await;
        hold.close().expect("the file exists");
        assert_eq!(self.converge().await?.level(), SCHEMA_LEVEL);
        self.set_lease(9000).await
    }

    fn restart_members_at(&mut self, level: u32) {
        self.level = level;
        for id in Vec::from_iter(self.machines.keys().copied()) {
            self.crash(id, false);
        }
    }
}

#[test]
fn held_schema_level_allows_a_rollback_after_faults() {
    check_seeds(GENERAL_SEEDS_PER_RUN, Scenario::run_held_upgrade);
}
