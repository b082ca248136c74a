//! Repairs the node's network, for example after a restart of the machine's networking, `nft flush ruleset`, or a crash between two steps.

use std::collections::{BTreeMap, BTreeSet};

use rtnetlink::Handle;

use super::encryption::Said;
use super::plan::{Step, Wanted, steps};
use super::{Bandwidth, Network, NetworkError, State, forward, kernel, link, node, pod, shape};

/// The result of one repair pass.
#[derive(Debug, Default)]
pub struct Mended {
    /// The number of changes that were needed, including failed ones.
    pub steps: usize,
    /// Uids of pods whose interface was missing or broken and has been restored.
    pub pods: Vec<String>,
    /// Pods that still have no interface, each with the cause.
    pub cut_off: Vec<(String, NetworkError)>,
    /// The other failures.
    pub failed: Vec<NetworkError>,
}

impl Mended {
    /// Returns the first failure, if there is one.
    pub fn whole(self) -> Result<(), NetworkError> {
        let cut_off = self.cut_off.into_iter().map(|(_, error)| error);
        self.failed.into_iter().chain(cut_off).next().map_or(Ok(()), Err)
    }
}

impl Network {
    /// Compares the desired network with the kernel's, and restores missing parts. Objects of other programs are not changed.
    pub async fn mend(&self) -> Mended {
        let done = async {
            let pods = self.state.lock().await.pods.clone();
            // The lock is released, so that other pods can be attached meanwhile.
            let pods = pods.into_iter().collect();
            let unplugged = pod::unplugged(&self.config, pods).await?;
            let mut state = self.state.lock().await;
            self.put_right(&link::connect()?, &mut state, &unplugged).await
        };
        done.await.unwrap_or_else(|error| Mended {
            failed: vec![error],
            ..Mended::default()
        })
    }

    /// Runs one repair pass. `unplugged` lists the pods whose own end of the veth pair has changed.
    pub(super) async fn put_right(
        &self,
        handle: &Handle,
        state: &mut State,
        unplugged: &[String],
    ) -> Result<Mended, NetworkError> {
        let pods = state.pods.iter().map(|(uid, pod)| (uid.as_str(), pod.address));
        let guarded = self.guard.has_begun().await;
        let told = state.said.told();
        let others = node::Others {
            peers: state.peers.as_deref().filter(|_| state.said != Said::Nothing),
            told,
            is_able: self.is_able,
        };
        let wanted = node::wanted(&self.config, self.mtu(state), others, pods, guarded);
        let mut found = kernel::look(handle, &wanted).await?;
        for uid in unplugged {
            let port = pod::host_name(uid);
            found.links.remove(&port);
            found.entries.retain(|entry| entry.link() != Some(&port));
        }
        let mut mended = Mended::default();
        self.carry_out(handle, state, &wanted, steps(&wanted, &found), &mut mended)
            .await;
        mended.pods.extend(unplugged.iter().cloned());
        let is_cut_off = |uid: &String| mended.cut_off.iter().any(|(other, _)| other == uid);
        mended
            .pods
            .retain(|uid| state.pods.contains_key(uid) && !is_cut_off(uid));
        mended.pods.sort();
        mended.pods.dedup();
        if mended.steps > 0 {
            tracing::debug!(steps = mended.steps, "changed the node's network");
        }
        for done in [
            self.encrypt_links(state, &mut mended.steps),
            self.limit(handle, state, &mut mended.steps).await,
            self.rule(state, &mut mended.steps).await,
            self.keep_guard(&mut mended.steps).await,
        ] {
            mended.failed.extend(done.err());
        }
        Ok(mended)
    }

    /// Executes the steps and continues after failures, so that one pod's problem does not affect other pods.
    async fn carry_out(
        &self,
        handle: &Handle,
        state: &State,
        wanted: &Wanted,
        steps: Vec<Step>,
        mended: &mut Mended,
    ) {
        let pods = state.pods.iter();
        let pods: BTreeMap<String, _> = pods.map(|pod| (pod::host_name(pod.0), pod)).collect();
        let mut without = BTreeSet::new();
        mended.steps = steps.len();
        for step in steps {
            let of_pod = match &step {
                Step::Make(name) | Step::Set(name) => pods.get(name),
                // The missing interface has already been reported.
                Step::Add(entry) if entry.link().is_some_and(|link| without.contains(link)) => continue,
                _ => None,
            };
            let done = match of_pod {
                Some((uid, pod)) => match pod::plug(handle, &self.config, self.mtu(state), uid, pod).await {
                    Ok(plugged) => {
                        mended.pods.extend(plugged.fresh.then(|| uid.to_string()));
                        continue;
                    }
                    Err(error) => {
                        mended.cut_off.push((uid.to_string(), error));
                        Ok(())
                    }
                },
                None => change(handle, wanted, &step).await,
            };
            if let Step::Make(name) | Step::Set(name) = step
                && (of_pod.is_some() || done.is_err())
            {
                without.insert(name);
            }
            mended.failed.extend(done.err());
        }
    }

    async fn limit(&self, handle: &Handle, state: &State, steps: &mut usize) -> Result<(), NetworkError> {
        let limited = state.pods.iter();
        let limited: Vec<_> = limited
            .filter(|(_, pod)| pod.bandwidth != Bandwidth::default())
            .collect();
        if limited.is_empty() {
            return Ok(());
        }
        let uids: Vec<&str> = limited.iter().map(|(uid, _)| uid.as_str()).collect();
        for ((uid, pod), found) in limited.iter().zip(shape::read(handle, &uids).await?) {
            if !shape::are_same(found, pod.bandwidth) {
                *steps += 1;
                shape::apply(handle, uid, found, pod.bandwidth).await?;
            }
        }
        Ok(())
    }

    /// Writes the keys and peers of the WireGuard interfaces.
    fn encrypt_links(&self, state: &mut State, steps: &mut usize) -> Result<(), NetworkError> {
        if let Some(told) = state.said.told().filter(|_| self.is_able) {
            *steps += state.keys.write(&self.config.bridge, told)?;
        }
        Ok(())
    }

    async fn rule(&self, state: &mut State, steps: &mut usize) -> Result<(), NetworkError> {
        state
            .firewall
            .close(state.said.told().is_some_and(|told| told.closed));
        if !state.firewall.stands()? {
            *steps += 1;
            state.firewall.write(&self.config).await?;
        }
        if state.firewall.others_changed() || forward::is_legacy() {
            self.let_through().await;
        }
        Ok(())
    }

    async fn keep_guard(&self, steps: &mut usize) -> Result<(), NetworkError> {
        *steps += usize::from(self.guard.look(&self.config).await?);
        Ok(())
    }

    /// Makes the host's firewall accept pod traffic. A failure is only logged, because the network may work regardless.
    async fn let_through(&self) {
        if let Err(error) = forward::open(&self.config.bridge).await {
            let cause = runtime::monitor::chain(&error);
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
async fn change(handle: &Handle, wanted: &Wanted, step: &Step) -> Result<(), NetworkError> {
    match step {
        Step::Remove(name) => link::remove(handle, name).await,
        Step::Make(name) => kernel::make(handle, name, wanted.link(name)).await,
        Step::Set(name) => kernel::set(handle, name, wanted.link(name)).await,
        Step::Delete(entry) => kernel::delete(handle, entry).await,
        Step::Add(entry) => {
            let index = match entry.link() {
                Some(link) => link::index(link)?,
                None => 0,
            };
            kernel::add(handle, entry, index).await
        }
    }
}
