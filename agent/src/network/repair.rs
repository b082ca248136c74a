//! Repairs the node's network, for example after a restart of the machine's networking, `nft flush ruleset`, or a crash between two steps.

use std::collections::{BTreeMap, BTreeSet};

use base::error_chain;
use rtnetlink::Handle;

use super::encryption::EncryptionMode;
use super::plan::{DesiredNetwork, Step, plan_steps};
use super::{Bandwidth, Network, NetworkError, State, bandwidth, iptables, kernel, link, node, pod};

/// The result of one repair pass.
#[derive(Debug, Default)]
pub struct RepairReport {
    /// The number of changes that were needed, including failed ones.
    pub steps: usize,
    /// Uids of pods whose interface was missing or broken and has been restored.
    pub restored_pods: Vec<String>,
    /// Pods that still have no interface, each with the cause.
    pub disconnected_pods: Vec<(String, NetworkError)>,
    /// The other failures.
    pub errors: Vec<NetworkError>,
}

impl RepairReport {
    /// Returns the first failure, if there is one.
    pub fn into_result(self) -> Result<(), NetworkError> {
        let cut_off = self.disconnected_pods.into_iter().map(|(_, error)| error);
        self.errors.into_iter().chain(cut_off).next().map_or(Ok(()), Err)
    }
}

impl Network {
    /// Compares the desired network with the kernel's, and restores missing parts. Objects of other programs are not changed.
    pub async fn repair(&self) -> RepairReport {
        let done = async {
            let pods = self.state.lock().await.pods.clone();
            // The lock is released, so that other pods can be attached meanwhile.
            let pods = pods.into_iter().collect();
            let unplugged = pod::find_broken_pods(&self.config, pods).await?;
            let mut state = self.state.lock().await;
            let handle = link::connect()?;
            // DHCP or an administrator can change the MTU after the agent has started.
            if let Some(mtu) = link::read_mtu(&handle, self.interface).await? {
                state.interface_mtu = mtu;
            }
            self.reconcile(&handle, &mut state, &unplugged).await
        };
        done.await.unwrap_or_else(|error| RepairReport {
            errors: vec![error],
            ..RepairReport::default()
        })
    }

    /// Runs one repair pass. `unplugged` lists the pods whose own end of the veth pair has changed.
    pub(super) async fn reconcile(
        &self,
        handle: &Handle,
        state: &mut State,
        unplugged: &[String],
    ) -> Result<RepairReport, NetworkError> {
        let pods = state.pods.iter().map(|(uid, pod)| (uid.as_str(), pod.address));
        let guarded = self.enforcer.has_written().await;
        let encryption_config = state.encryption.config();
        let others = node::RemoteNodes {
            peers: state
                .peers
                .as_deref()
                .filter(|_| state.encryption != EncryptionMode::Unknown),
            encryption: encryption_config,
            has_wireguard: self.has_wireguard,
        };
        let desired = node::desired_state(&self.config, self.mtu(state), others, pods, guarded);
        let mut found = kernel::observe(handle, &desired).await?;
        for uid in unplugged {
            let port = pod::host_veth_name(uid);
            found.links.remove(&port);
            found.entries.retain(|entry| entry.link() != Some(&port));
        }
        let mut report = RepairReport::default();
        self.execute_steps(handle, state, &desired, plan_steps(&desired, &found), &mut report)
            .await;
        report.restored_pods.extend(unplugged.iter().cloned());
        let is_cut_off = |uid: &String| report.disconnected_pods.iter().any(|(other, _)| other == uid);
        report
            .restored_pods
            .retain(|uid| state.pods.contains_key(uid) && !is_cut_off(uid));
        report.restored_pods.sort();
        report.restored_pods.dedup();
        if report.steps > 0 {
            tracing::debug!(steps = report.steps, "changed the node's network");
        }
        for done in [
            self.reconcile_wireguard(state, &mut report.steps),
            self.reconcile_bandwidth(handle, state, &mut report.steps).await,
            self.reconcile_firewall(state, &mut report.steps).await,
            self.reconcile_policies(&mut report.steps).await,
        ] {
            report.errors.extend(done.err());
        }
        Ok(report)
    }

    /// Executes the steps and continues after failures, so that one pod's problem does not affect other pods.
    async fn execute_steps(
        &self,
        handle: &Handle,
        state: &State,
        desired: &DesiredNetwork,
        steps: Vec<Step>,
        report: &mut RepairReport,
    ) {
        let pods = state.pods.iter();
        let pods: BTreeMap<String, _> = pods.map(|pod| (pod::host_veth_name(pod.0), pod)).collect();
        let mut missing_links = BTreeSet::new();
        report.steps = steps.len();
        for step in steps {
            let of_pod = match &step {
                Step::Create(name) | Step::Update(name) => pods.get(name),
                // The missing interface has already been reported.
                Step::Add(entry) if entry.link().is_some_and(|link| missing_links.contains(link)) => continue,
                _ => None,
            };
            let done = match of_pod {
                Some((uid, pod)) => {
                    match pod::ensure_veth(handle, &self.config, self.mtu(state), uid, pod).await {
                        Ok(plugged) => {
                            report
                                .restored_pods
                                .extend(plugged.is_new.then(|| uid.to_string()));
                            continue;
                        }
                        Err(error) => {
                            report.disconnected_pods.push((uid.to_string(), error));
                            Ok(())
                        }
                    }
                }
                None => execute_step(handle, desired, &step).await,
            };
            if let Step::Create(name) | Step::Update(name) = step
                && (of_pod.is_some() || done.is_err())
            {
                missing_links.insert(name);
            }
            report.errors.extend(done.err());
        }
    }

    async fn reconcile_bandwidth(
        &self,
        handle: &Handle,
        state: &State,
        steps: &mut usize,
    ) -> Result<(), NetworkError> {
        let limited = state.pods.iter();
        let limited: Vec<_> = limited
            .filter(|(_, pod)| pod.bandwidth != Bandwidth::default())
            .collect();
        if limited.is_empty() {
            return Ok(());
        }
        let uids: Vec<&str> = limited.iter().map(|(uid, _)| uid.as_str()).collect();
        for ((uid, pod), found) in limited.iter().zip(bandwidth::read(handle, &uids).await?) {
            if !bandwidth::limits_equal(found, pod.bandwidth) {
                *steps += 1;
                bandwidth::apply(handle, uid, found, pod.bandwidth).await?;
            }
        }
        Ok(())
    }

    /// Writes the keys and peers of the WireGuard interfaces.
    fn reconcile_wireguard(&self, state: &mut State, steps: &mut usize) -> Result<(), NetworkError> {
        if let Some(encryption) = state.encryption.config().filter(|_| self.has_wireguard) {
            *steps += state.keys.write(&self.config, encryption)?;
        }
        Ok(())
    }

    async fn reconcile_firewall(&self, state: &mut State, steps: &mut usize) -> Result<(), NetworkError> {
        state.firewall.set_drops_plaintext(
            state
                .encryption
                .config()
                .is_some_and(|encryption| encryption.drops_plaintext),
        );
        if !state.firewall.check_intact()? {
            *steps += 1;
            state.firewall.write(&self.config).await?;
        }
        if state.firewall.take_others_changed() || iptables::is_legacy() {
            self.open_host_firewall().await;
        }
        Ok(())
    }

    async fn reconcile_policies(&self, steps: &mut usize) -> Result<(), NetworkError> {
        *steps += usize::from(self.enforcer.repair(&self.config).await?);
        Ok(())
    }

    /// Makes the host's firewall accept pod traffic. A failure is only logged, because the network may work regardless.
    async fn open_host_firewall(&self) {
        if let Err(error) = iptables::insert_rules(&self.config.bridge).await {
            let cause = error_chain(&error);
            self.warned.call_once(|| {
                tracing::warn!(
                    cause,
                    "failed to add iptables rules; the host's firewall may drop pod traffic"
                );
            });
        }
    }
}

/// Executes a step that does not concern a pod's veth pair.
async fn execute_step(handle: &Handle, desired: &DesiredNetwork, step: &Step) -> Result<(), NetworkError> {
    match step {
        Step::Remove(name) => link::remove(handle, name).await,
        Step::Create(name) => kernel::create_link(handle, name, desired.link(name)).await,
        Step::Update(name) => kernel::update_link(handle, name, desired.link(name)).await,
        Step::Delete(entry) => kernel::delete_entry(handle, entry).await,
        Step::Add(entry) => {
            let index = match entry.link() {
                Some(link) => link::index(link)?,
                None => 0,
            };
            kernel::add_entry(handle, entry, index).await
        }
    }
}
