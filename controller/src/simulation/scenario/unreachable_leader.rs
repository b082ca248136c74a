//! A leader that replicates, but fails every call of its followers.

use std::time::Duration;

use tokio::time::Instant;
use tonic::service::Routes;

use crate::simulation::check_seeds;
use crate::simulation::network::Port;

/// This scenario runs once for this many seeds of the general one.
const GENERAL_SEEDS_PER_RUN: u64 = 20;
/// One heartbeat interval and three probes. No agent reconnects or reports a status in this time.
const DETECTION: Duration = Duration::from_millis(3500);

#[test]
fn failed_lease_renewals_reveal_an_unreachable_leader() {
    check_seeds(GENERAL_SEEDS_PER_RUN, async |scenario| {
        scenario.level = state::SCHEMA_LEVEL;
        scenario.bootstrap(3).await?;
        let leader = scenario.leader().ok_or("there is no leader")?;
        scenario.world.endpoints.forget(leader); // all agents connect to followers
        scenario.converge().await?;
        scenario.pass_time(Instant::now() + DETECTION).await;
        scenario
            .world
            .network
            .serve(leader, Port::Members, Routes::default());
        scenario.pass_time(Instant::now() + DETECTION).await;
        let mut members = scenario.machines.values().filter_map(|machine| machine.node());
        let has_noticed = members.any(|member| {
            member.progress().leader_unreachable || member.leadership().borrow().leader != Some(leader)
        });
        assert!(has_noticed, "no follower reports the leader as unreachable");
        Ok(())
    });
}
