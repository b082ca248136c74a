//! CA rotation: a new CA signs only after every member has its key, and every member finally trusts only that CA.

use identity::authorities::Authorities;
use rpc::v1::RotateCaRequest;
use state::State;
use state::rotation::{FINISHED, SPREADING};
use tokio::time::Instant;

use super::{Request, Scenario, require};

impl Scenario {
    /// Makes one member miss the start of the rotation.
    pub(super) fn stop_a_follower(&mut self) {
        let follower = self.machines.keys().find(|id| Some(**id) != self.leader());
        let follower = *follower.expect("three members");
        self.crash(follower, false);
        self.starts
            .insert(follower, Instant::now() + self.random.millis(2000, 6000));
    }

    pub(super) async fn rotate_ca(&mut self, step: &str) -> Result<(), String> {
        // Simulated agents have no certificates to renew.
        let (force, step) = (step == "FINISH", step.to_owned());
        self.send_until_confirmed(Request::RotateCa(RotateCaRequest { step, force }))
            .await
    }

    /// A member without the key of the signing CA would reject new certificates and tokens. Stopped members count too.
    pub(super) fn check_signing_key_is_everywhere(&self, state: &State) -> Result<(), String> {
        let Some(rotation) = state.ca_rotation() else {
            return Ok(());
        };
        let signing = if rotation.phase == SPREADING {
            &rotation.before
        } else {
            &rotation.ca
        };
        self.machines.iter().try_for_each(|(id, machine)| {
            require(machine.authorities.get(signing).is_some(), || {
                format!("member {id} lacks the signing CA in phase {}", rotation.phase)
            })
        })
    }

    /// Returns the members' CAs once all members have reached `phase`.
    pub(super) fn check_rotation(&self, state: &State, phase: &str) -> Result<&Authorities, String> {
        let rotation = state.ca_rotation().filter(|rotation| rotation.phase == phase);
        let rotation = rotation.ok_or_else(|| format!("the CA rotation is not {phase}"))?;
        for (id, machine) in &self.machines {
            let trusts_old = machine.authorities.get(&rotation.before).is_some();
            require(trusts_old != (phase == FINISHED), || {
                format!("member {id} has the wrong CAs in phase {phase}")
            })?;
        }
        Ok(&self.machines.values().next().expect("three members").authorities)
    }
}
