//! A simulated operator that adds, removes and replaces members through the API, concurrently with faults and client load.

use std::collections::BTreeMap;

use identity::MemberId;
use raft::Member;
use rpc::v1::join_client::JoinClient;
use rpc::v1::{CreateTokenRequest, JoinMemberRequest, MembersRequest, RemoveMemberRequest};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Code;

use super::client::Client;
use super::member::Machine;

/// The cluster sizes to choose from.
const SIZES: [usize; 3] = [1, 3, 5];
/// How often to poll for a new member's promotion before moving on.
const VOTER_POLLS_MAX: u32 = 40;
/// The call timeout in milliseconds, which exceeds the members' own deadline for a change.
const CHANGE_TIMEOUT_MS: (u64, u64) = (11_000, 15_000);

/// An action on a member's machine.
#[derive(Debug)]
pub(super) enum MachineCommand {
    /// Starts a member that has joined, on empty disks.
    Start { id: MemberId },
    /// Destroys the machine and its disks. It stays in the membership.
    Lose { id: MemberId },
    /// Stops a removed member, and removes it from the endpoints.
    Retire { id: MemberId },
}

/// The client that changes the membership.
pub(super) struct MembershipOperator {
    client: Client,
    orders: mpsc::Sender<MachineCommand>,
    /// The current members, by name.
    members: BTreeMap<String, MemberId>,
    joined: u64,
}

impl MembershipOperator {
    /// Starts with a cluster of this one member.
    pub(super) fn new(client: Client, orders: mpsc::Sender<MachineCommand>, first: (&str, MemberId)) -> Self {
        Self {
            client,
            orders,
            members: BTreeMap::from([(first.0.to_owned(), first.1)]),
            joined: 1,
        }
    }

    /// Changes the membership repeatedly. A change in progress is completed after the deadline.
    pub(super) async fn run(&mut self, until: Instant) {
        while Instant::now() < until {
            self.client.sleep_random(300, 4000).await;
            let size = SIZES[self.client.random.below(3) as usize];
            if self.members.len() >= 3 && self.client.random.below(3) == 0 {
                self.destroy_and_replace_member().await;
            } else if size != self.members.len() {
                self.resize(size, until).await;
            }
        }
    }

    /// Adds or removes one member. The first attempt goes to `member` and waits for its response.
    pub(super) async fn change_one_via(&mut self, member: MemberId) {
        self.client.timeout_ms = CHANGE_TIMEOUT_MS;
        self.client.pinned_member = Some(member);
        match self.client.random.below(2) {
            0 => self.add().await,
            _ => {
                let name = self.random_member();
                self.remove(&name).await;
            }
        }
    }

    /// Adds or removes members until the cluster has `size`, or the deadline passes.
    pub(super) async fn resize(&mut self, size: usize, until: Instant) {
        while self.members.len() != size && Instant::now() < until {
            match self.members.len() < size {
                true => self.add().await,
                false => {
                    let name = self.random_member();
                    self.remove(&name).await;
                }
            }
        }
    }

    fn random_member(&mut self) -> String {
        let which = self.client.random.below(self.members.len() as u64) as usize;
        self.members.keys().nth(which).cloned().expect("one of them")
    }

    /// Destroys a member's machine and replaces the member. With at least three voters, the survivors form a quorum, so the cluster must
    /// stay available.
    async fn destroy_and_replace_member(&mut self) {
        let ids: Vec<MemberId> = self.members.values().copied().collect();
        for id in ids {
            if !self.is_voter(id).await {
                return;
            }
        }
        let name = self.random_member();
        let id = self.members[&name];
        self.send_command(MachineCommand::Lose { id }).await;
        self.client.sleep_random(0, 3000).await;
        self.remove(&name).await;
        self.add().await;
    }

    async fn send_command(&self, order: MachineCommand) {
        self.client.world.network.log(format_args!("{order:?}"));
        self.orders
            .send(order)
            .await
            .expect("the scenario outlives this client");
    }

    /// Joins a member with a token, as `bulkhead-controller join` does.
    async fn add(&mut self) {
        self.joined += 1;
        let name = format!("c{}", self.joined);
        let id = loop {
            let joined = self.join(&name).await;
            self.client.pinned_member = None;
            if let Some(id) = joined {
                break id;
            }
            self.client.sleep_random(20, 300).await;
        };
        self.send_command(MachineCommand::Start { id }).await;
        self.members.insert(name, id);
        for _ in 0..VOTER_POLLS_MAX {
            if self.is_voter(id).await {
                return;
            }
            self.client.sleep_random(100, 400).await;
        }
    }

    async fn join(&mut self, name: &str) -> Option<MemberId> {
        let wanted = CreateTokenRequest {
            role: "member".to_owned(),
            name: name.to_owned(),
            ..CreateTokenRequest::default()
        };
        let member = self.client.any_member();
        let mut api = self.client.api(member);
        let made = self.client.with_timeout(api.create_token(wanted)).await.ok()?;
        let Member {
            name,
            address,
            peer_address,
        } = Machine::member(name);
        let asked = JoinMemberRequest {
            token: made.token,
            name: name.clone(),
            address,
            peer_address,
            schema_level: state::SCHEMA_LEVEL,
            ..JoinMemberRequest::default()
        };
        let member = self.client.any_member();
        let mut joins = JoinClient::new(self.client.link(member));
        match self.client.with_timeout(joins.join_member(asked)).await {
            Ok(answer) => Some(answer.member_id),
            // An earlier response was lost, so the member's id is unknown.
            Err(status) if status.code() == Code::AlreadyExists => {
                self.remove_with_retries(&name).await;
                None
            }
            Err(_) => None,
        }
    }

    async fn is_voter(&mut self, id: MemberId) -> bool {
        let member = self.client.any_member();
        let mut api = self.client.api(member);
        let Ok(answer) = self.client.with_timeout(api.members(MembersRequest {})).await else {
            return false;
        };
        let voter = |role: &str| matches!(role, "leader" | "follower");
        answer
            .members
            .iter()
            .any(|member| member.id == id && voter(&member.role))
    }

    /// Removes a member, and stops its process a little later.
    async fn remove(&mut self, name: &str) {
        self.remove_with_retries(name).await;
        let id = self.members.remove(name).expect("it joined");
        self.client.sleep_random(0, 2000).await;
        self.send_command(MachineCommand::Retire { id }).await;
    }

    /// Retries until the member is removed, possibly by an earlier call whose response was lost.
    async fn remove_with_retries(&mut self, name: &str) {
        let request = RemoveMemberRequest {
            name: name.to_owned(),
            force: false,
        };
        loop {
            let member = self.client.any_member();
            self.client.pinned_member = None;
            let mut api = self.client.api(member);
            match self.client.with_timeout(api.remove_member(request.clone())).await {
                Ok(_) => break,
                Err(status) if status.code() == Code::NotFound => break,
                Err(_) => self.client.sleep_random(50, 500).await,
            }
        }
        self.client
            .world
            .network
            .log(format_args!("{name} is no member any more"));
    }
}
